"""Reports volumes on unsuitable nodes, local volume problems that no task waits for, and volume driver errors."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from swarmbus.dispatcher.core.health.context import (
    IssueContext,
    find_unavailable_node_key,
)
from swarmbus.dispatcher.core.health.placement import PlacementAnalyzer
from swarmbus.dispatcher.core.local_volumes.affinity import (
    find_last_used_node,
    find_slot_pinned_volumes,
    list_volumes_to_pin,
)
from swarmbus.dispatcher.core.local_volumes.duplicates import (
    describe_copies,
    format_constraint_removal,
    list_volume_copies,
    suggest_copy_choice,
)
from swarmbus.dispatcher.core.local_volumes.problems import VolumeWaitReason
from swarmbus.dispatcher.core.planning.control_loop import PlannerView
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.messages.volumes import (
    VolumeProblem,
)
from swarmbus.kit.model.objects import LocalVolume, Service, Task, get_stack_name
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.health_summary import WARN
from swarmbus.kit.model.status.remedy import NO_REMEDY, Placeholder, get_remedy, suggest, swarmctl
from swarmbus.kit.model.storage.local_volumes import get_volume_key
from swarmbus.kit.state.view import get_node_name


def diagnose_volume_node(
    view: PlannerView, service: Service, task: Task, placements: PlacementAnalyzer
) -> VolumeWaitReason | None:
    """Return the reason that the node with a slot's volumes rejects a pending task, or else a replacement."""
    is_pending = task.status.state is TaskState.PENDING
    volume = _find_required_copy(view, service, task) if task.slot else None
    if volume is None or (is_pending and task.node_id != volume.node_id):
        return None
    placement = placements.of(task) if is_pending else placements.analyze_next_task(service, volume.node_id)
    if placement is None or placement.nearest is None:
        return None
    name, lacks = get_node_name(view, volume.node_id), "; ".join(placement.nearest.lacks)
    removal = format_constraint_removal(view, service.spec, volume)
    copies = [each for each in list_volume_copies(view, get_volume_key(volume.held)) if each.moved_to is None]
    if removal and len(copies) > 1:
        choice = f"a choice between the copies of its volume {volume.name} on {describe_copies(view, copies)}"
        remedy = suggest_copy_choice(view, service.spec, copies)
        return VolumeWaitReason(f"{choice}: its constraints exclude {name}", remedy, volume.name, needs_user=True)
    remedy = next(map(get_remedy, placement.rejections), NO_REMEDY)
    if removal:
        move = suggest(", move the volume with ", swarmctl("volume mv", volume.name, Placeholder("NODE")))
        remedy = suggest("run ", removal, move if volume.kept else "", f", or make {name} satisfy the constraints")
    return VolumeWaitReason(f"node {name}, which has its volume {volume.name}: {lacks}", remedy, volume.name)


def _find_required_copy(view: PlannerView, service: Service, task: Task) -> LocalVolume | None:
    """Return the copy that determines the node of a slot's next task: a pinned one, or else the one in use last."""
    if pinned := find_slot_pinned_volumes(view, service, task.slot, service.spec):
        return pinned[0]
    for key in list_volumes_to_pin(view, service, task.slot, service.spec):
        node_id = find_last_used_node(view, view.get_slot_tasks(service.id, task.slot), key)
        if copy := next((each for each in list_volume_copies(view, key) if each.node_id == node_id), None):
            return copy
    return None


def find_volume_node_key(context: IssueContext, problem: VolumeProblem) -> str:
    """Return the issue of the node that stores a problem's volumes, if that node is down."""
    names = problem.volume.split(", ")
    volumes = (each for each in context.view.local_volumes.values() if each.kept and each.name in names)
    return find_unavailable_node_key(context, (each.node_id for each in volumes)) if problem.since else ""


def find_volume_issues(context: IssueContext, problems: Iterable[VolumeProblem]) -> Iterator[Issue]:
    for each in problems:
        if not each.tasks:
            service = context.view.find_service_by_name(each.service) if each.service else None
            yield Issue(
                kind="volume",
                id=f"{each.volume}@{each.node}",
                name=each.volume,
                stack="" if service is None else get_stack_name(service),
                severity=WARN,
                since=each.since,
                text=each.what,
                **get_remedy(each).fields,
                caused_by=find_volume_node_key(context, each),
                service_id="" if service is None else service.id,
            )


def find_volume_driver_issues(context: IssueContext) -> Iterator[Issue]:
    """Yield the cluster volumes that their driver fails to create, attach, detach, or delete."""
    for volume in context.state.volumes.values():
        if error := volume.message or next((each.message for each in volume.publications if each.message), ""):
            yield Issue(
                kind="volume",
                id=volume.id,
                name=volume.name,
                stack=get_stack_name(volume),
                severity=WARN,
                text=f"the driver of volume {volume.name} fails: {error}",
                remedy=f"fix the error of driver {volume.spec.driver.name}; the operation is retried automatically",
            )
