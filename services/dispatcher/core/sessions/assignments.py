"""Builds one node's assignment stream: the full set of its assignments first, then incremental changes.

There is one builder per stream. It receives only changes that the store has applied, never in-flight writes.
``next_message`` returns the messages, which contain new assignments and changes to a task's desired state or template.
They don't contain status changes, because the node itself reports those.

Secrets, configs, and networks are sent before the first task that uses them, and are removed with the last one. So are
the secrets with the registry logins for a task's image. Volumes are sent when they are published on the node, and are
listed as removed until the node confirms that it unpublished them.

Invariants:

- Messages are numbered without gaps, and each fits in one bus frame.
- If the full set takes several messages, all but the last set ``more_follows``. Otherwise, a node with many tasks would
  treat the tasks that it hasn't received yet as removed.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.rules_part import RulesPart
from swarmbus.dispatcher.core.local_volumes.app_directories import get_app_role
from swarmbus.dispatcher.core.local_volumes.assignments import list_pinned_volumes, list_required_volumes
from swarmbus.dispatcher.core.local_volumes.bind_directories import list_task_directories, list_unpinned_sources
from swarmbus.dispatcher.core.permissions.image_logins import find_task_logins
from swarmbus.dispatcher.core.permissions.operator_volumes import has_operator_registry, list_isolated_volumes
from swarmbus.dispatcher.core.planning.transactions import estimate_write_bytes
from swarmbus.dispatcher.core.sessions.allowed_hosts import list_allowed_hosts
from swarmbus.dispatcher.core.sessions.port_access import find_port_access
from swarmbus.kit.features import load_parts
from swarmbus.kit.messages.session import AssignedTask, AssignedVolume, Assignments
from swarmbus.kit.model.ids import ConfigId, NetworkId, NodeId, SecretId, ServiceId, TaskId, VolumeId
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.objects import Config, Network, Secret, SpecVersion, Task, Volume
from swarmbus.kit.model.specs import GenericResource
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.storage.app_directories import AppRole
from swarmbus.kit.model.storage.volumes import PublicationState
from swarmbus.kit.model.value import Value
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import encode_object
from swarmbus.kit.state.view import StoreView, get_task_spec

TASKS_MAX = 1000
"""The maximum number of tasks per message. The rest follow in later messages."""
BYTES_MAX = 1 << 20
"""The size limit for a message's tasks and templates. The same limit applies separately to its secrets, configs, and
networks.

A single object can exceed this limit, but not the store's transaction size limit. Even then, the whole message fits in
a bus frame.
"""

_WITH_SECRETS = frozenset({PublicationState.PUBLISHED, PublicationState.PENDING_NODE_UNPUBLISH})
"""The publication states in which a node gets a volume's secrets.

The driver also needs them to unpublish the volume.
"""


class _SentTaskState(Value):
    """The mutable fields of a task as last sent to the node, and the objects that the task uses there."""

    template: tuple[ServiceId, int]
    desired_state: TaskState
    generic: tuple[GenericResource, ...] = ()
    secrets: tuple[str, ...] = ()
    configs: tuple[str, ...] = ()
    networks: tuple[str, ...] = ()


class _RefCounts:
    """Counts the node's tasks that use each object, and reports the objects added and removed since the last call."""

    def __init__(self) -> None:
        self._counts: Counter[str] = Counter()
        self._sent_ids: set[str] = set()

    def add(self, ids: Iterable[str], step: int) -> None:
        for each in ids:
            self._counts[each] += step
            if not self._counts[each]:
                del self._counts[each]

    def take_changes(self) -> tuple[list[str], tuple[str, ...]]:
        now = set(self._counts)
        added, removed = sorted(now - self._sent_ids), tuple(sorted(self._sent_ids - now))
        self._sent_ids = now
        return added, removed


class AssignmentsBuilder:
    """Tracks the assignments that were sent to a node and those that are pending."""

    def __init__(
        self,
        node: NodeId,
        view: StoreView,
        agent_view: Callable[[Task], Task] = lambda task: task,
        locate_image: Callable[[str], str] = str,
    ) -> None:
        """``agent_view`` returns the version of a task to send, which can differ from the stored task.

        See ``connection_draining.py``. ``locate_image`` returns the name by which the node pulls an image.
        """
        self.node = node
        self._agent_view = agent_view
        self._locate_image = locate_image
        self._sent: dict[TaskId, _SentTaskState] = {}
        self._changed: dict[TaskId, Task | None] = {}
        self._templates: Counter[tuple[ServiceId, int]] = Counter()
        self._secrets = _RefCounts()
        self._configs = _RefCounts()
        self._volumes: dict[VolumeId, tuple[str, ...]] = {}
        """The volumes that were sent to the node, each with its secrets."""
        self._changed_volumes: dict[VolumeId, None] = {}
        """The volumes that changed since the last message."""
        self._networks = _RefCounts()
        self._number = 0
        self._is_full_set_sent = False
        """Whether the last part of the full set has been built."""
        self._waiting: deque[Assignments] = deque()
        """Messages that have been built but not yet returned."""
        for task in view.tasks_of_node(node).values():
            if task.status.state >= TaskState.ASSIGNED:
                self._changed[task.id] = agent_view(task)
        self._changed_volumes.update(
            (volume.id, None)
            for volume in view.volumes.values()
            if _get_volume_publication_state(volume, node) is not None
        )

    @property
    def has_updates(self) -> bool:
        """Whether ``next_message`` would return a message."""
        return self._number == 0 or bool(self._waiting) or bool(self._changed) or bool(self._changed_volumes)

    def on_task_change(self, event: ObjectChangeEvent) -> bool:
        """Process a task change. Return True if the node must be notified."""
        old, new = event.old, event.new
        if isinstance(new, Task) and new.node_id == self.node and new.status.state >= TaskState.ASSIGNED:
            new = self._agent_view(new)
            sent = self._sent.get(new.id)
            if new.id not in self._changed and sent is not None and not _has_task_changed(sent, new):
                return False
            self._changed[new.id] = new
            return True
        if not isinstance(old, Task) or (old.id not in self._sent and old.id not in self._changed):
            return False
        if old.id in self._sent:
            self._changed[old.id] = None
        else:
            del self._changed[old.id]
        return True

    def resend_task(self, task: Task) -> None:
        """Include a task in the next message, because information about its service has changed."""
        if task.id in self._sent:
            self._changed.setdefault(task.id, self._agent_view(task))

    def on_volume_change(self, event: ObjectChangeEvent) -> bool:
        """Process a volume change. Return True if the node must be notified."""
        old, new = event.old, event.new
        before = _get_volume_publication_state(old, self.node) if isinstance(old, Volume) else None
        after = _get_volume_publication_state(new, self.node) if isinstance(new, Volume) else None
        secrets_changed = isinstance(old, Volume) and isinstance(new, Volume) and old.spec.secrets != new.spec.secrets
        if before is after and (after is None or not secrets_changed):
            return False
        self._changed_volumes[VolumeId(event.object.id)] = None
        return True

    def next_message(self, view: StoreView) -> Assignments | None:
        """Return the next message, or None if there is nothing to send."""
        if not self.has_updates:
            return None
        if not self._waiting:
            is_full_set = not self._is_full_set_sent
            self._waiting.extend(_split_message(self._build_next_update(view), is_full_set))
        number, self._number = self._number, self._number + 1
        return replace(self._waiting.popleft(), full=number == 0, applies_to=number, results_in=self._number)

    def _build_next_update(self, view: StoreView) -> Assignments:
        """Build the next update, without a size limit on its secrets and configs."""
        tasks: list[AssignedTask] = []
        removed: list[TaskId] = []
        specs: list[SpecVersion] = []
        size = 0
        for task_id, task in list(self._changed.items())[:TASKS_MAX]:
            if size > BYTES_MAX:
                break
            del self._changed[task_id]
            self._remove_sent_task(task_id)
            if task is None:
                removed.append(task_id)
                continue
            size += estimate_write_bytes((None, task))
            spec = get_task_spec(view, task)
            if spec is not None and not self._templates[task.service_id, task.spec_version]:
                size += len(encode_object(spec))
                container = replace(spec.task.container, image=self._locate_image(spec.task.container.image))
                specs.append(replace(spec, task=replace(spec.task, container=container)))
            tasks.append(_build_assigned_task(view, task, spec))
            self._record_sent_task(task, spec, tasks[-1].login_ids)
        volumes, removed_volumes = self._collect_volume_changes(view)
        secrets, removed_secrets = self._secrets.take_changes()
        configs, removed_configs = self._configs.take_changes()
        more_follows = not self._is_full_set_sent and bool(self._changed)
        self._is_full_set_sent = not more_follows
        networks, removed_networks = self._networks.take_changes()
        return Assignments(
            full=False,
            applies_to=0,
            results_in=0,
            more_follows=more_follows,
            tasks=tuple(tasks),
            removed_tasks=tuple(removed),
            specs=tuple(specs),
            secrets=tuple(self._iter_secrets(view, secrets)),
            removed_secrets=removed_secrets,
            configs=tuple(c for each in configs if (c := view.configs.get(ConfigId(each))) is not None),
            removed_configs=removed_configs,
            volumes=volumes,
            removed_volumes=removed_volumes,
            networks=tuple(n for each in networks if (n := view.networks.get(NetworkId(each))) is not None),
            removed_networks=removed_networks,
        )

    def _iter_secrets(self, view: StoreView, ids: Iterable[str]) -> Iterator[Secret]:
        for secret in filter(None, (view.secrets.get(SecretId(each)) for each in ids)):
            for part in load_parts(RulesPart):
                secret = part.adapt_secret_to_node(view, secret, self.node)
            yield secret

    def _collect_volume_changes(self, view: StoreView) -> tuple[tuple[AssignedVolume, ...], tuple[VolumeId, ...]]:
        given: list[AssignedVolume] = []
        removed: list[VolumeId] = []
        for volume_id in self._changed_volumes:
            volume = view.volumes.get(volume_id)
            self._secrets.add(self._volumes.pop(volume_id, ()), -1)
            state = None if volume is None else _get_volume_publication_state(volume, self.node)
            if volume is not None and state in _WITH_SECRETS:
                self._volumes[volume_id] = secrets = tuple(secret.secret_id for secret in volume.spec.secrets)
                self._secrets.add(secrets, 1)
            if volume is not None and state is PublicationState.PUBLISHED:
                given.append(_build_assigned_volume(volume, self.node))
            elif state is not PublicationState.PENDING_PUBLISH:
                removed.append(volume_id)
        self._changed_volumes.clear()
        return tuple(given), tuple(removed)

    def _record_sent_task(self, task: Task, spec: SpecVersion | None, login_ids: tuple[str, ...]) -> None:
        template = (task.service_id, task.spec_version)
        sent = _SentTaskState(template=template, desired_state=task.desired_state, generic=task.generic)
        if spec is not None and not task.status.state.terminal and is_task_active(task):
            container = spec.task.container
            sent = replace(
                sent,
                secrets=(*(reference.secret_id for reference in container.secrets), *login_ids),
                configs=tuple(reference.config_id for reference in container.configs),
                networks=tuple(attachment.target for attachment in spec.task.networks),
            )
        self._sent[task.id] = sent
        self._templates[template] += 1
        self._secrets.add(sent.secrets, 1)
        self._configs.add(sent.configs, 1)
        self._networks.add(sent.networks, 1)

    def _remove_sent_task(self, task_id: TaskId) -> None:
        sent = self._sent.pop(task_id, None)
        if sent is not None:
            self._templates[sent.template] -= 1
            self._secrets.add(sent.secrets, -1)
            self._configs.add(sent.configs, -1)
            self._networks.add(sent.networks, -1)


def _split_message(message: Assignments, is_full_set: bool) -> Iterator[Assignments]:
    """Yield an update, preceded by separate messages for its secrets, configs, and networks if they are large.

    Volumes go in the first message. When a node receives the first message of a full set, it unpublishes every volume
    that the message doesn't list.
    """
    used: list[Secret | Config | Network] = [*message.secrets, *message.configs, *message.networks]
    portions: list[list[Secret | Config | Network]] = [[]]
    size = 0
    for each in used:
        length = _encoded_size(each)
        if portions[-1] and size + length > BYTES_MAX:
            portions.append([])
            size = 0
        portions[-1].append(each)
        size += length
    if len(portions) == 1:
        yield message
        return
    volumes, removed_volumes = message.volumes, message.removed_volumes
    for portion in portions:
        yield Assignments(
            full=False,
            applies_to=0,
            results_in=0,
            more_follows=is_full_set,
            secrets=tuple(each for each in portion if isinstance(each, Secret)),
            configs=tuple(each for each in portion if isinstance(each, Config)),
            networks=tuple(each for each in portion if isinstance(each, Network)),
            volumes=volumes,
            removed_volumes=removed_volumes,
        )
        volumes, removed_volumes = (), ()
    yield replace(message, secrets=(), configs=(), networks=(), volumes=(), removed_volumes=())


def _encoded_size(used: Secret | Config | Network) -> int:
    """Return an object's encoded size without copying its data, because this can run for every node."""
    if isinstance(used, Network):
        return len(encode_object(used))
    return len(used.spec.data) + len(encode_object(replace(used, spec=replace(used.spec, data=b""))))


def _get_volume_publication_state(volume: Volume, node: NodeId) -> PublicationState | None:
    return next((each.state for each in volume.publications if each.node_id == node), None)


def _build_assigned_volume(volume: Volume, node: NodeId) -> AssignedVolume:
    assert volume.info is not None, "a published volume has been created"
    context = next(each.context for each in volume.publications if each.node_id == node)
    return AssignedVolume(
        id=volume.id,
        driver=volume.spec.driver.name,
        driver_options=volume.spec.driver.options,
        volume_id=volume.info.volume_id,
        access_mode=volume.spec.access_mode,
        volume_context=volume.info.context,
        publish_context=context,
        secrets=volume.spec.secrets,
    )


def _has_task_changed(sent: _SentTaskState, new: Task) -> bool:
    """Return whether the node must be notified of a change to a task.

    A task's exit requires a message only if the task had secrets, configs, or networks that the node can now drop.
    """
    if (sent.desired_state, sent.template[1], sent.generic) != (new.desired_state, new.spec_version, new.generic):
        return True
    return new.status.state.terminal and bool(sent.secrets or sent.configs or sent.networks)


def _build_assigned_task(view: StoreView, task: Task, spec: SpecVersion | None) -> AssignedTask:
    service = view.services.get(task.service_id)
    required = () if spec is None else list_required_volumes(view, task, spec)
    directories = list_task_directories(view, task)
    return AssignedTask(
        task=task,
        stop_grace_period_s=_get_stop_grace_period_s(view, task),
        has_changed_stack=service is not None
        and spec is not None
        and service.spec.annotations.labels.get(STACK_LABEL) != spec.annotations.labels.get(STACK_LABEL),
        pinned_volumes=()
        if service is None or spec is None
        else list_pinned_volumes(view, service, task, spec, required),
        required_volumes=required,
        app_role=AppRole.SERVICE if service is None else get_app_role(view, service),
        isolated_volumes=() if spec is None else list_isolated_volumes(view, spec),
        required_directories={
            each.mount.source: each.use.node_name for each in directories if each.use.node_id != task.node_id
        },
        login_ids=tuple(each.id for each in find_task_logins(view, task, spec)),
        checks_registry=spec is not None and has_operator_registry(view, spec),
        used_directories={each.mount.source: each.use.since for each in directories},
        unpinned_directories=() if service is None else list_unpinned_sources(service),
        port_access=find_port_access(view, task),
        allowed_hosts=None if spec is None else list_allowed_hosts(view, spec),
    )


def _get_stop_grace_period_s(view: StoreView, task: Task) -> float:
    """Return a task's stop grace period from its service's current spec."""
    service = view.services.get(task.service_id) if task.desired_state > TaskState.COMPLETE else None
    return 0.0 if service is None else service.spec.task.container.stop_grace_period_s
