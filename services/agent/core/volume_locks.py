"""Determines which tasks and other containers must exit before a task may start writing to a volume.

A stopping task can take a long time to exit, and can write until it does. Its replacement uses the same volume, and a
database in one container can't detect an instance in another container. The replacement therefore waits for the old
task to exit, regardless of the length of the stop grace period. The node enforces this rule from its local state. Tasks
that are meant to run at the same time don't wait for each other, such as several replicas on one volume, or the old and
new tasks of a start-first update.

Two database servers never start on the same files, whatever their services and update settings are. The leader rejects
such changes, but an earlier release may have stored one, and a paused update can restart a task of an older spec.

A backup can require that nothing writes to the volume while it runs (``VolumeCopy.stop``). The backup task then waits
for all of the volume's writers to exit. The next writer in turn waits until the backup has read the whole volume or has
a clone of it to read.

A pinned volume has one writer, counting everything on the host. Its task therefore also waits for *foreign* containers
and processes, which are those that aren't this node's tasks. ``shell.foreign_writers`` finds them.

A migrated stack's data has writers in only one cluster. A task therefore waits for that stack's Docker Swarm containers
on any volume. On a host path, only the stack's own tasks wait, because stacks often share one, such as a log directory.
A container also waits for the Docker Swarm service with its own name, as after an import.

Invariant: a task that may still be running counts as a writer, regardless of what happened to its node, agent, or
container engine.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from swarmbus.agent.core.task_bundle import NodeFacts, build_template_scope
from swarmbus.agent.core.templates import TemplateError, render_mount_source
from swarmbus.kit.model.ids import ServiceId, TaskId
from swarmbus.kit.model.objects import SpecVersion, Task
from swarmbus.kit.model.states import MountType, TaskState
from swarmbus.kit.model.status.volume_waits import VolumeWait
from swarmbus.kit.model.storage.app_directories import get_app_directory
from swarmbus.kit.model.storage.databases import POSTGRESQL
from swarmbus.kit.model.storage.local_volumes import SLOT, get_volume_engine
from swarmbus.kit.model.storage.mounted_data import DataLocation, locate_data
from swarmbus.kit.model.validation.template_limits import mount_source_template_limits
from swarmbus.kit.model.workloads.writers import find_database_conflict

SWARM_RESTART_S = 10.0
"""How long an exited container of a Docker Swarm service counts as a writer, because Swarm may be replacing it."""

NO_ASSIGNMENT_MESSAGE = "blocked until the leader has sent the task's assignment"


class WritableLocation(NamedTuple):
    """A volume or host directory that a task writes to and that the task's replacement also uses."""

    engine: str
    """The container engine that owns the volume.

    If empty, ``name`` is a node-managed volume or a host directory path.
    """
    name: str

    def __str__(self) -> str:
        return self.name if self.name.startswith("/") else f"volume {self.name}"


class VolumeWriterTask(Struct, frozen=True, kw_only=True):
    """A task that this node has accepted and that hasn't exited."""

    task_id: TaskId
    slot: tuple[ServiceId, int]
    """The service ID and the task's slot number. Global services have one slot on each node."""
    targets: frozenset[WritableLocation]
    desired: TaskState
    """The last desired state that this node received, or REMOVE once the task is unassigned."""
    has_started: bool = False
    """Whether the task has started, and so may be writing to its targets."""
    needs_quiescence: bool = False
    """Whether the task only reads the volume, as a backup does, and requires that no other task writes to it meanwhile."""
    template: SpecVersion | None = None


def get_writable_locations(task: Task, spec: SpecVersion, node: NodeFacts) -> frozenset[WritableLocation]:
    """Return the locations where a task writes persistent data.

    A task with invalid templates never starts, so it has none.
    """
    copied = spec.task.copies
    if copied is not None:
        return frozenset({WritableLocation(copied.engine, copied.name)} if copied.stop or copied.is_new else ())
    engine, directory = get_volume_engine(spec.task.driver), get_app_directory(spec.task)
    found = {WritableLocation("", directory)} if directory else set[WritableLocation]()
    mounts = [mount for mount in spec.task.container.mounts if mount.source and not mount.read_only]
    scope = build_template_scope(task, spec, node) if mounts else None
    budget = mount_source_template_limits()
    for mount in mounts:
        assert scope is not None, "the scope must exist if there are mounts"
        try:
            source = render_mount_source(mount, scope, budget)
        except TemplateError:
            return frozenset()
        if mount.type is MountType.VOLUME:
            found.add(WritableLocation(engine, source))
        elif mount.type is MountType.BIND and not source.endswith(".sock"):
            found.add(WritableLocation("", locate_data(source).path or source))
    return frozenset(found)


def reason_to_wait(
    new: VolumeWriterTask,
    others: Iterable[VolumeWriterTask],
    *,
    unknown_tasks: Iterable[TaskId] = (),
    unrecovered_driver: str = "",
    has_assignment: bool = True,
) -> str:
    """Return a message that explains what a new task must wait for, or an empty string if it may start.

    The new task waits for a task that writes to the same location, if that task is either its predecessor in the same
    slot or is being removed permanently. The second case occurs, for example, when a service is removed and recreated.

    ``unknown_tasks`` are running tasks whose write targets are unknown. ``unrecovered_driver`` is the name of the new
    task's driver if that driver hasn't reported its running tasks yet. ``has_assignment`` is False after an agent
    restart, until the leader has sent the task again with the names of its pinned volumes.
    """
    # Tasks take turns in an application's directory only if it has data (``app_tasks.py``).
    directory = WritableLocation("", "" if new.template is None else get_app_directory(new.template.task))
    for other in sorted(others, key=lambda writer: writer.task_id):
        if new.needs_quiescence or other.needs_quiescence:
            if new.needs_quiescence is not other.needs_quiescence and other.has_started and new.targets & other.targets:
                return (
                    f"blocked until task {other.task_id} has {'exited' if new.needs_quiescence else 'read its volume'}"
                )
            continue
        is_replaced = other.slot == new.slot and other.desired > TaskState.COMPLETE
        if (is_replaced or other.desired >= TaskState.REMOVE) and other.task_id != new.task_id:
            for target in sorted(new.targets & other.targets - {directory}):
                return f"blocked until task {other.task_id} has exited, because it still writes to {target}"
        # Without this check, a renamed database service can start a second server on the same files, which loses rows.
        if reason := _describe_other_server(new, other):
            return reason
    for unknown_task in sorted(unknown_tasks):
        return (
            f"blocked until task {unknown_task} has exited, because it ran on this node before and may write to the same "
            "location"
        )
    # Until the driver reports, a task from before the agent's restart may still be writing, and two databases could
    # share one directory.
    if unrecovered_driver:
        return f"blocked until the {unrecovered_driver} driver has reported its running tasks"
    return "" if has_assignment else NO_ASSIGNMENT_MESSAGE


def _describe_other_server(new: VolumeWriterTask, other: VolumeWriterTask) -> str:
    if new.template is None or other.template is None or other.task_id == new.task_id or not other.has_started:
        return ""
    files = find_database_conflict(new.template, other.template) if new.targets & other.targets else None
    if files is None:
        return ""
    if other.slot[1] != new.slot[1] and SLOT in files.data.name:
        return ""
    is_replica = other.slot[0] == new.slot[0] and other.slot != new.slot
    if is_replica and files.other_slots and {other.slot[1], new.slot[1]} & {2, 3}:
        return ""  # With ``SLOT_SUFFIX``, only these two slots have their own volumes.
    if is_replica and files.engine != POSTGRESQL:
        return ""  # Replicas of other engines lock their files, or serve as caches.
    return f"blocked until task {other.task_id} has exited, because it runs {files.engine} on {files.data}"


# -- foreign writers


@dataclass(frozen=True, slots=True, kw_only=True)
class ContainerMount:
    path: str
    """The host path of a bind mount's source, or of a volume's data."""
    volume: str = ""
    is_writable: bool = True

    @property
    def data(self) -> DataLocation:
        return locate_data(self.volume or self.path, directory=self.path)


@dataclass(frozen=True, slots=True, kw_only=True)
class ForeignContainer:
    """A container that isn't one of this node's tasks."""

    id: str
    name: str
    state: str
    """The state as Docker names it, such as ``running``."""
    mounts: tuple[ContainerMount, ...]
    service: str = ""
    """The container's service in Docker Swarm or in another swarmbus cluster, if any."""
    stack: str = ""
    """The container's stack in Docker Swarm, if any."""
    is_global: bool = False
    swarmbus_node: str = ""
    """The ID of the swarmbus node whose task this is, which may be an earlier identity of this host."""
    exited_s_ago: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineMounts:
    """An engine's foreign containers, and the host path of each volume's data by name."""

    volumes: Mapping[str, str]
    containers: tuple[ForeignContainer, ...]


def find_foreign_container(
    volume: str, directory: str, containers: Iterable[ForeignContainer], host: str, *, counts_readers: bool
) -> VolumeWait | None:
    """Return the wait for a container that may write to the volume in ``directory``, or None if there is none.

    A mount of an ancestor doesn't count, because monitoring agents mount ``/`` or the engine's whole directory. Docker's
    ``NAME`` above ``NAME/_data`` is the exception. Set ``counts_readers`` if the directory is about to be replaced.
    """
    data = locate_data(directory.removesuffix("/_data"))
    users = (each for each in containers if _uses(each, data, counts_readers=counts_readers))
    user = min(users, key=lambda each: (each.state != "running", each.name), default=None)
    return None if user is None else _describe_foreign_container(volume, user, host)


def find_migrated_container(
    data: DataLocation, stack: str, containers: Iterable[ForeignContainer], host: str
) -> VolumeWait | None:
    """Return the wait for a container that may write to the data of a task of ``stack``, or None."""
    for each in containers:
        if _uses(each, data, counts_parent=each.stack == stack):
            wait = _describe_foreign_container(data.volume or data.path, each, host)
            move = f"remove this task's service and move the stack with `swarmctl import docker --stack {each.stack}`"
            can_move = each.stack and each.state != "created"
            return replace(wait, remedy=f"{move}, or {wait.remedy}") if can_move else wait
    return None


def _uses(
    container: ForeignContainer, data: DataLocation, *, counts_readers: bool = False, counts_parent: bool = False
) -> bool:
    mounts = (each for each in container.mounts if each.is_writable or counts_readers)
    return _may_run(container) and any(data.overlaps(each.data, counts_parent=counts_parent) for each in mounts)


def _may_run(container: ForeignContainer) -> bool:
    """Return whether a container is running, or will run without user action.

    Docker Swarm creates a task's replacement before the restart delay. A created container of another swarmbus node
    doesn't count, because two nodes would then wait for each other.
    """
    if container.state in {"running", "paused", "restarting"}:
        return True
    has_just_exited = container.exited_s_ago is not None and abs(container.exited_s_ago) < SWARM_RESTART_S
    return bool(container.service) and not container.swarmbus_node and (container.state == "created" or has_just_exited)


def _describe_foreign_container(volume: str, user: ForeignContainer, host: str) -> VolumeWait:
    short_id, owner = user.id[:12], ""
    remedy = f"run `docker stop {short_id}` on {host}"
    if user.swarmbus_node:
        owner = f" of another swarmbus node ({user.swarmbus_node})"
        remedy = f"stop service {user.service} in that node's cluster; if that node no longer runs, {remedy}"
    elif user.service:
        owner = f" of Docker Swarm service {user.service}"
        command = f"rm {user.service}" if user.is_global else f"scale {user.service}=0"
        remedy = f"run `docker service {command}` on a Docker Swarm manager"
        if user.state == "created":  # Swarm retains a container that never started in the service's task history.
            removal = f"run `docker rm {short_id}` on {host}"
            remedy = (
                f"if `docker service ps {user.service}` shows its task as shut down, {removal}; otherwise, {remedy}"
            )
    return VolumeWait(volume=volume, cause=f"container {user.name} ({short_id}){owner} uses it", remedy=remedy)


def describe_foreign_process(volume: str, pid: int, name: str, host: str) -> VolumeWait:
    remedy = f"stop that program on {host}, for example with `kill {pid}`"
    return VolumeWait(volume=volume, cause=f"process {pid} ({name!r}) has files in it open for writing", remedy=remedy)


def describe_engine_outage(volume: str, reason: str, host: str) -> VolumeWait:
    cause = f"cannot check whether another container uses it, because {reason}"
    return VolumeWait(volume=volume, cause=cause, remedy=f"start or restart the container engine on {host}")
