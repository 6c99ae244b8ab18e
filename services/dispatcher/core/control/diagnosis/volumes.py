"""Explains why a task is waiting for the node that stores the task's volumes.

``core/volume_affinity.py`` defines which node a task with pinned volumes must run on.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from msgspec import Struct

from swarmbus.dispatcher.core.control.backup_status import backup_problem, jobs_by_volume, saved_at
from swarmbus.dispatcher.core.control.diagnosis.placement import PlacementAnalyzer
from swarmbus.dispatcher.core.control.duplicate_volumes import (
    copies_of,
    describe_duplicates,
    pin_copy_command,
    stale_copy_remedy,
)
from swarmbus.dispatcher.core.control.refs import listed
from swarmbus.dispatcher.core.planning.loop import PlannerView, is_usable
from swarmbus.dispatcher.core.tasks import is_global, is_wanted
from swarmbus.dispatcher.core.volume_affinity import (
    describe_obstacle,
    describe_stale_copy,
    is_unpinned,
    old_copy,
    pinned_volumes_for,
)
from swarmbus.kit.messages.volumes import BACKUP_LOST, BACKUP_UNREACHABLE, VolumeProblem
from swarmbus.kit.model.data_mounts import data_mounts
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import LocalVolume, Service, Task
from swarmbus.kit.model.states import Availability, NodeState, TaskState
from swarmbus.kit.model.storage.local_volumes import key_of
from swarmbus.kit.state.view import View, node_name

PROBLEMS_MAX = 100


class DataWait(Struct, frozen=True):
    """The reason that a task can't use its volumes."""

    waits_for: str
    remedy: str
    volume: str
    since: float = 0.0
    """The time when the node went down, or 0 if the cause is something else."""
    needs_user: bool = False


def why_data(view: PlannerView, service: Service, task: Task, placements: PlacementAnalyzer) -> DataWait | None:
    """Return the volume problem that blocks a task, or None if there is none."""
    volumes = _volumes(view, service, task)
    if not volumes:
        old = _old_copy(view, service, task)
        return (
            None
            if old is None
            else DataWait(describe_stale_copy(view, old), stale_copy_remedy(view, old), old.name, needs_user=True)
        )
    pinned, name = volumes[0], node_name(view, volumes[0].node_id)
    problem = describe_obstacle(view, volumes)
    if problem:
        since = _node_down_since(view, pinned)
        return DataWait(problem, _remedy(view, service.name, volumes), pinned.name, since, needs_user=not since)
    if task.status.state is not TaskState.PENDING or task.node_id != pinned.node_id:
        return None
    placement = placements.of(task)
    if placement is None or placement.nearest is None:
        return None
    lacks = "; ".join(placement.nearest.lacks)
    remedy = next((rejection.mend for rejection in placement.rejections), "")
    return DataWait(f"node {name}, which has its volume {pinned.name}: {lacks}", remedy, pinned.name)


def tasks_waiting_for_node(view: View, node_id: NodeId) -> Iterator[Task]:
    """Yield the tasks that can't run without this node, because it has their volumes."""
    if not any(volume.kept and volume.node_id == node_id for volume in view.local_volumes.values()):
        return
    for service, task in _tasks_with_mounts(view):
        if any(volume.node_id == node_id for volume in _volumes(view, service, task)):
            yield task


def volume_problems(view: View) -> tuple[VolumeProblem, ...]:
    """Return the volumes that are unavailable, and those with several copies that a user must choose between."""
    waiting = list(_blocked_task_problems(view))
    named = {volume for each in waiting for volume in each.volume.split(", ")}
    idle = (each for each in view.local_volumes.values() if each.kept and each.held.made_at and each.name not in named)
    return (*waiting, *_unreachable_volume_problems(view, idle), *_ambiguous_volume_problems(view))[:PROBLEMS_MAX]


def _blocked_task_problems(view: View) -> Iterator[VolumeProblem]:
    """Yield the volume problems that block tasks. Tasks of a service that have the same problem are grouped."""
    found: dict[tuple[str, str], tuple[Service, list[LocalVolume], list[str]]] = {}
    for service, task in _tasks_with_mounts(view):
        node = None if task.node_id is None else view.nodes.get(task.node_id)
        if task.status.state is TaskState.NEW or (task.node_id is not None and not is_usable(node)):
            volumes = _volumes(view, service, task)
            problem = describe_obstacle(view, volumes) if volumes else ""
            if problem:
                found.setdefault((service.id, problem), (service, volumes, []))[2].append(f"{service.name}.{task.slot}")
    for (_, problem), (service, volumes, tasks) in found.items():
        yield VolumeProblem(
            volume=", ".join(dict.fromkeys(volume.name for volume in volumes)),
            node=node_name(view, volumes[0].node_id),
            what=f"{listed(tasks)} {'waits' if len(tasks) == 1 else 'wait'} for {problem}",
            mend=_remedy(view, service.name, volumes),
            service=service.name,
            tasks=tuple(sorted(tasks)),
            since=_node_down_since(view, volumes[0]),
        )


def _unreachable_volume_problems(view: View, volumes: Iterable[LocalVolume]) -> Iterator[VolumeProblem]:
    for volume in volumes:
        node = view.nodes.get(volume.node_id)
        if not volume.missing and node is not None and node.status.state is not NodeState.DOWN:
            continue
        name = node_name(view, volume.node_id)
        problem = f"on {name}, which is down" if not volume.missing else f"not found on {name}"
        yield VolumeProblem(
            volume=volume.name,
            node=name,
            what=f"volume {volume.name} is {problem}; no task currently needs it",
            mend=_remedy(view, "", [volume]),
            since=_node_down_since(view, volume),
        )


def _ambiguous_volume_problems(view: View) -> Iterator[VolumeProblem]:
    reported = set()
    for service in view.services.values():
        if is_global(service.spec) or not service.spec.task.container.mounts:
            continue
        for mounted in data_mounts(service.spec, service.id, 1):
            if mounted.key in reported or view.pinned_volume(mounted.key) or is_unpinned(view, service.spec, mounted):
                continue
            reported.add(mounted.key)
            copies = copies_of(view, mounted.key)
            old = next((each for each in copies if each.moved_to is not None), None)
            if old is not None:
                yield VolumeProblem(
                    volume=old.name,
                    node=node_name(view, old.node_id),
                    what=f"{service.name} waits for {describe_stale_copy(view, old)}",
                    mend=stale_copy_remedy(view, old),
                    service=service.name,
                )
            elif len(copies) > 1:
                yield VolumeProblem(
                    volume=mounted.key.name,
                    node=node_name(view, copies[0].node_id),
                    what=describe_duplicates(view, service.name, copies),
                    mend=f"run {pin_copy_command(view, copies)} to choose the copy to use",
                )


def _tasks_with_mounts(view: View) -> Iterator[tuple[Service, Task]]:
    """Yield the tasks that should be running and may have volumes."""
    for service in view.services.values():
        if any(spec.task.container.mounts for spec in view.specs_of(service.id).values()):
            for task in view.tasks_of_service(service.id).values():
                if is_wanted(task) and not task.status.state.terminal:
                    yield service, task


def _node_down_since(view: View, volume: LocalVolume) -> float:
    """Return the time when a volume's node went down, or 0 if the node is not down."""
    node = view.nodes.get(volume.node_id)
    return node.status.since if node is not None and node.status.state is NodeState.DOWN else 0.0


def _volumes(view: View, service: Service, task: Task) -> list[LocalVolume]:
    template = view.spec(task.service_id, task.spec_version)
    return [] if template is None or not task.slot else pinned_volumes_for(view, service, task.slot, template)


def _old_copy(view: View, service: Service, task: Task) -> LocalVolume | None:
    """Return the stale copy of a volume that blocks a new task, if the volume's current data was abandoned."""
    template = view.spec(task.service_id, task.spec_version)
    if template is None or not task.slot or task.status.state is not TaskState.NEW or is_global(service.spec):
        return None
    mounts = data_mounts(template, service.id, task.slot)
    keys = (
        each.key for each in mounts if not is_unpinned(view, service.spec, each) and not view.pinned_volume(each.key)
    )
    return next((old for key in keys if (old := old_copy(view, key, view.nodes))), None)


def _remedy(view: View, service: str, volumes: Sequence[LocalVolume]) -> str:
    """Return the remedy for a volume problem."""
    pinned = volumes[0]
    node, name = view.nodes.get(pinned.node_id), node_name(view, pinned.node_id)
    other = next((volume for volume in volumes if volume.node_id != pinned.node_id), None)
    if other is not None:
        return f"run `swarmctl volume mv {other.name} {name}`; if a volume is a cache, set volume-pin=no on its mount"
    missing = next((volume for volume in volumes if volume.missing), None)
    if missing is not None:
        return (
            f"restore the disk, or run `swarmctl volume pin --force {missing.name} {name}` to start with an empty "
            "volume"
        )
    activate = f"`swarmctl node activate {name}`"
    is_drained = node is not None and node.spec.availability is Availability.DRAIN
    if pinned.move is not None:
        return "wait for the remaining data to be copied"
    if node is not None and node.status.state is not NodeState.DOWN:
        return (
            f"run {activate}, or run `swarmctl volume mv {pinned.name} NODE` to move {service or 'the volume'} to "
            "another node"
        )
    start = f"start {name} again" + (f", then {activate}" if is_drained else "")
    subject = service or "its tasks"
    found = jobs_by_volume(view).get(key_of(pinned.held))
    problem = None if found is None else backup_problem(view, *found)
    state = "" if problem is None else problem.backup_state
    if found is not None and saved_at(found[0]) and state != BACKUP_LOST:
        restore = (
            f"{start}. If it is permanently lost, run `swarmctl volume restore {pinned.name}` to resume {subject} from "
            "the backup"
        )
        if state == BACKUP_UNREACHABLE:
            return f"{restore}, which is unreachable now: see `swarmctl why {found[0].name}`"
        return restore
    gone = f"`swarmctl volume rm --force --node {name} {pinned.name}`"
    return f"{start}. If it is permanently lost, run {gone} to start {subject} on another node with an empty volume"
