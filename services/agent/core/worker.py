"""Tracks the tasks that the dispatcher has assigned to this node, with their task templates, secrets, and configs.

This module does no I/O: it takes an ``Assignments`` message and returns the actions for the agent to perform. A message
is either an incremental change or a full set, which is a complete list of the node's assignments. A full set may arrive
in several parts. Tasks that it doesn't list are removed when the last part arrives.

An out-of-sequence message isn't applied at all. The result is then ``ResyncAssignments``, and all messages are ignored until the
next full set.

Secrets and configs are held only in memory. After an agent restart, they arrive with the first full set, and a task
that needs one before then waits (``MissingDependency``).
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable, Mapping

from msgspec import Struct
from msgspec.structs import replace

from swarmbus.agent.core.task_bundle import NodeFacts, TaskBundle, build_bundle
from swarmbus.kit.errors import Unavailable
from swarmbus.kit.messages.session import AssignedTask, Assignments, PortAccess
from swarmbus.kit.model.ids import SpecVersionId, TaskId, VolumeId, build_spec_version_id
from swarmbus.kit.model.objects import Config, Network, Secret, SpecVersion, Task
from swarmbus.kit.model.security.stored_logins import get_secret_auth
from swarmbus.kit.model.states import PublishMode, TaskState


class MissingDependency(Unavailable):
    """One of the task's secrets, configs, or volumes hasn't arrived yet."""


class AddTask(Struct, frozen=True):
    """Start managing this task."""

    task: Task
    spec: SpecVersion


class ChangeDesiredState(Struct, frozen=True):
    """The task's desired state changed."""

    task: Task
    grace_s: float = 0.0
    """The minimum grace period for stopping the task."""


class RemoveAssignedTask(Struct, frozen=True):
    """The task was unassigned from this node."""

    task_id: TaskId


class ResyncAssignments(Struct, frozen=True):
    """Request the complete list of assignments again, because an incremental message was missed."""

    reason: str


WorkerAction = AddTask | ChangeDesiredState | RemoveAssignedTask | ResyncAssignments


class AssignmentTracker:
    def __init__(self, stored: Iterable[tuple[Task, SpecVersion]] = ()) -> None:
        self._tasks: dict[TaskId, Task] = {}
        self._specs: dict[SpecVersionId, SpecVersion] = {}
        for task, spec in stored:
            self._tasks[task.id] = task
            self._specs[spec.id] = spec
        self._assigned: dict[TaskId, AssignedTask] = {}
        """The latest assignment of each task, which names its pinned volumes."""
        self._secrets: dict[str, Secret] = {}
        self._configs: dict[str, Config] = {}
        self._networks: dict[str, Network] = {}
        self._follows: int | None = None
        self.complete = False
        """Whether a complete list of assignments has arrived.

        From then on, an unlisted task isn't assigned to this node.
        """
        self._unlisted: set[TaskId] | None = None
        """While a complete list of assignments is arriving in parts, the known tasks that it hasn't listed yet.

        Otherwise None.
        """

    def __contains__(self, task_id: object) -> bool:
        return task_id in self._tasks

    def find(self, task_id: TaskId) -> tuple[Task, SpecVersion] | None:
        task = self._tasks.get(task_id)
        return None if task is None else (task, self._specs[_get_spec_version_id(task)])

    def apply(self, message: Assignments) -> list[WorkerAction]:
        """Apply a message. Removals are returned first, followed by additions and changes in message order."""
        if not message.full and message.applies_to != self._follows:
            reason = f"assignments {message.applies_to}→{message.results_in} do not follow {self._follows}"
            self._follows = None
            return [ResyncAssignments(reason)]
        specs = {spec.id: spec for spec in message.specs}
        known = specs if message.full else {**self._specs, **specs}
        for assigned in message.tasks:
            wanted = _get_spec_version_id(assigned.task)
            if wanted not in known and wanted not in self._specs:
                self._follows = None
                return [ResyncAssignments(f"template {wanted} of task {assigned.task.id} is missing")]
        self._specs.update(specs)
        self._apply_dependencies(message)
        actions = self._apply_tasks(message)
        self._follows = message.results_in
        used = {_get_spec_version_id(task) for task in self._tasks.values()}
        for unused in self._specs.keys() - used:
            del self._specs[unused]
        return actions

    def desired_state(self, task_id: TaskId) -> TaskState:
        """Return a task's desired state, or REMOVE if it is unassigned.

        While a complete list of assignments is arriving in parts, a task that hasn't been listed yet is treated as at
        least SHUTDOWN. It may have been stopped while this node was disconnected.
        """
        task = self._tasks.get(task_id)
        if task is None:
            return TaskState.REMOVE
        return max(task.desired_state, TaskState.SHUTDOWN) if task_id in (self._unlisted or ()) else task.desired_state

    def get_pinned_volumes(self, task_id: TaskId) -> tuple[str, ...] | None:
        """Return the names of a task's pinned volumes, or None if the task hasn't arrived since the agent started."""
        return self._assigned[task_id].pinned_volumes if task_id in self._assigned else None

    def get_required_volumes(self, task_id: TaskId) -> tuple[str, ...] | None:
        """Like ``get_pinned_volumes``, for the volumes that the task must not create."""
        return self._assigned[task_id].required_volumes if task_id in self._assigned else None

    def get_assignment(self, task_id: TaskId) -> AssignedTask | None:
        """Return a task's latest assignment, or None if none has arrived since the agent started."""
        return self._assigned.get(task_id)

    def find_logins(self, task_id: TaskId) -> tuple[str, ...] | None:
        """Return the stored registry logins for a task's image, or None if they haven't arrived yet."""
        assigned = self._assigned.get(task_id)
        if assigned is None or not all(each in self._secrets for each in assigned.login_ids):
            return None
        return tuple(get_secret_auth(self._secrets[each]) for each in assigned.login_ids)

    def secret_values_by_id(self) -> Mapping[str, bytes]:
        return {secret_id: secret.spec.data for secret_id, secret in self._secrets.items()}

    def get_task_networks(self, spec: SpecVersion) -> tuple[Network, ...]:
        """Return the networks that a task spec uses and that the dispatcher has already sent to this node."""
        targets = (attachment.target for attachment in spec.task.networks)
        return tuple(self._networks[target] for target in targets if target in self._networks)

    def get_driver_backed_secrets(self, spec: SpecVersion) -> tuple[Secret, ...]:
        """Return the secrets in a task spec whose data comes from a secret driver on this node."""
        uses = spec.task.container.secrets
        found = (self._secrets[use.secret_id] for use in uses if use.secret_id in self._secrets)
        return tuple(secret for secret in found if secret.spec.driver.name)

    def build_task_bundle(
        self,
        task: Task,
        spec: SpecVersion,
        node: NodeFacts,
        *,
        volume_path: Callable[[VolumeId], str] = lambda _: "",
        provided: Mapping[str, bytes] = frozendict(),
        partial: bool = False,
    ) -> TaskBundle:
        """Build a task's bundle.

        Raises TemplateError. Raises MissingDependency unless ``partial`` is set, which allows a bundle without files.
        ``volume_path`` returns a cluster volume's path on this node, or an empty string if it isn't available yet.
        ``provided`` is the data that drivers supplied for ``get_driver_backed_secrets``.
        """
        container = spec.task.container
        missing = [f"secret {r.secret_name}" for r in container.secrets if r.secret_id not in self._secrets]
        missing += [f"config {r.config_name}" for r in container.configs if r.config_id not in self._configs]
        paths = {use.target: volume_path(use.volume_id) for use in task.volumes}
        missing += [f"volume {use.source}" for use in task.volumes if not paths[use.target]]
        targets = [attachment.target for attachment in spec.task.networks]
        missing += [f"network {target}" for target in targets if target not in self._networks]
        if missing and partial:
            return build_bundle(task, spec, node, partial=True)
        if missing:
            raise MissingDependency(
                f"the task is waiting for the manager to send its dependencies: {', '.join(missing)} not delivered yet"
            )
        bundle = build_bundle(
            task,
            spec,
            node,
            secrets=tuple(_fill_secret_value(self._secrets[r.secret_id], provided) for r in container.secrets),
            configs=tuple(self._configs[r.config_id] for r in container.configs),
            volume_paths=paths,
            networks=tuple(self._networks[target] for target in targets),
        )
        access = self._assigned[task.id].port_access if task.id in self._assigned else {}
        is_routed = all(each.publish_mode is PublishMode.INGRESS for each in bundle.ports)
        if access and is_routed and PortAccess.LISTED not in access.values():
            return dataclasses.replace(bundle, is_for_local_gateway=True)
        return bundle

    def _apply_dependencies(self, message: Assignments) -> None:
        if message.full:
            self._secrets.clear()
            self._configs.clear()
            self._networks.clear()
        self._secrets.update({secret.id: secret for secret in message.secrets})
        self._configs.update({config.id: config for config in message.configs})
        self._networks.update({network.id: network for network in message.networks})
        for secret_id in message.removed_secrets:
            self._secrets.pop(secret_id, None)
        for config_id in message.removed_configs:
            self._configs.pop(config_id, None)
        for network_id in message.removed_networks:
            self._networks.pop(network_id, None)

    def _apply_tasks(self, message: Assignments) -> list[WorkerAction]:
        removed: set[TaskId] = set(message.removed_tasks)
        if message.full:
            self._unlisted = set(self._tasks)
        if self._unlisted is not None:
            self._unlisted -= {assigned.task.id for assigned in message.tasks}
            if not message.more_follows:
                removed |= self._unlisted
                self._unlisted, self.complete = None, True
        gone = sorted(removed & self._tasks.keys())
        for task_id in gone:
            del self._tasks[task_id]
            self._assigned.pop(task_id, None)
        actions: list[WorkerAction] = [RemoveAssignedTask(task_id) for task_id in gone]
        for assigned in message.tasks:
            task = _with_effective_desired_state(assigned.task)
            before = self._tasks.get(task.id)
            self._tasks[task.id] = task
            self._assigned[task.id] = assigned
            if before is None:
                actions.append(AddTask(task, self._specs[_get_spec_version_id(task)]))
            elif before.desired_state != task.desired_state:
                actions.append(ChangeDesiredState(task, assigned.stop_grace_period_s))
        return actions


def _with_effective_desired_state(task: Task) -> Task:
    """Set the desired state to SHUTDOWN for a task that the cluster store records as finished.

    Otherwise, a node whose local state was restored from an earlier point in time would run the task again.
    """
    if task.status.state.terminal and task.desired_state < TaskState.SHUTDOWN:
        return replace(task, desired_state=TaskState.SHUTDOWN)
    return task


def _get_spec_version_id(task: Task) -> SpecVersionId:
    return build_spec_version_id(task.service_id, task.spec_version)


def _fill_secret_value(secret: Secret, provided: Mapping[str, bytes]) -> Secret:
    data = provided.get(secret.id)
    return secret if data is None else replace(secret, spec=replace(secret.spec, data=data))
