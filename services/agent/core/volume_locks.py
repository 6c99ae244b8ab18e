"""Determines which task on this node must exit before another task may start writing to the same volume.

A stopping task can take a long time to exit, and can write until it does. Its replacement uses the same volume, and a
database in one container can't detect an instance in another container. The replacement therefore waits for the old
task to exit, regardless of the length of the stop grace period. The node enforces this rule from its local state. Tasks
that are meant to run at the same time don't wait for each other, such as several replicas on one volume, or the old and
new tasks of a start-first update.

A backup can require that nothing writes to the volume while it runs (``VolumeCopy.stop``). The backup task then waits
for all of the volume's writers to exit. The next writer in turn waits until the backup has read the whole volume or has
a clone of it to read.

Invariant: a task that may still be running counts as a writer, regardless of what happened to its node, agent, or
container engine.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from msgspec import Struct

from swarmbus.agent.core.task_bundle import NodeFacts, build_template_scope
from swarmbus.agent.core.templates import TemplateError, render_mount_source
from swarmbus.kit.model.ids import ServiceId, TaskId
from swarmbus.kit.model.objects import SpecVersion, Task
from swarmbus.kit.model.states import MountType, TaskState
from swarmbus.kit.model.storage.local_volumes import get_volume_engine
from swarmbus.kit.model.validation.template_limits import mount_source_template_limits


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


def get_writable_locations(task: Task, spec: SpecVersion, node: NodeFacts) -> frozenset[WritableLocation]:
    """Return the locations where a task writes persistent data.

    A task with invalid templates never starts, so it has none.
    """
    copied = spec.task.copies
    if copied is not None:
        return frozenset({WritableLocation(copied.engine, copied.name)} if copied.stop or copied.is_new else ())
    engine, found = get_volume_engine(spec.task.driver), set[WritableLocation]()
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
            found.add(WritableLocation("", source.rstrip("/") or "/"))
    return frozenset(found)


def reason_to_wait(
    new: VolumeWriterTask,
    others: Iterable[VolumeWriterTask],
    *,
    unknown_tasks: Iterable[TaskId] = (),
    unrecovered_driver: str = "",
) -> str:
    """Return a message that explains what a new task must wait for, or an empty string if it may start.

    The new task waits for a task that writes to the same location, if that task is either its predecessor in the same
    slot or is being removed permanently. The second case occurs, for example, when a service is removed and recreated.

    ``unknown_tasks`` are running tasks whose write targets are unknown. ``unrecovered_driver`` is the name of the new
    task's driver if that driver hasn't reported its running tasks yet.
    """
    for other in sorted(others, key=lambda writer: writer.task_id):
        if new.needs_quiescence or other.needs_quiescence:
            if new.needs_quiescence is not other.needs_quiescence and other.has_started and new.targets & other.targets:
                return (
                    f"blocked until task {other.task_id} has {'exited' if new.needs_quiescence else 'read its volume'}"
                )
            continue
        is_replaced = other.slot == new.slot and other.desired > TaskState.COMPLETE
        if (is_replaced or other.desired >= TaskState.REMOVE) and other.task_id != new.task_id:
            for target in sorted(new.targets & other.targets):
                return f"blocked until task {other.task_id} has exited, because it still writes to {target}"
    for unknown_task in sorted(unknown_tasks):
        return (
            f"blocked until task {unknown_task} has exited, because it ran on this node before and may write to the same "
            "location"
        )
    return f"blocked until the {unrecovered_driver} driver has reported its running tasks" if unrecovered_driver else ""
