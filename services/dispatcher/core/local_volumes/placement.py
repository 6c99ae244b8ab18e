"""The placement that a new task's local volumes require, which the allocator and the scheduler apply."""

from __future__ import annotations

from swarmbus.dispatcher.core.local_volumes.affinity import (
    describe_volume_wait_reason,
)
from swarmbus.dispatcher.core.planning.control_loop import PlannerView, get_slot_key
from swarmbus.dispatcher.core.tasks.lifecycle import find_predecessor
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.liveness import is_node_ready, is_node_up
from swarmbus.kit.model.objects import LocalVolume, Service, Task
from swarmbus.kit.model.specs import VolumeCopy
from swarmbus.kit.model.states import Availability
from swarmbus.kit.model.status.reasons import ReasonCode
from swarmbus.kit.model.status.status_reasons import get_shutdown_reason
from swarmbus.kit.model.value import Value
from swarmbus.kit.state.view import get_task_node, get_task_spec


class VolumePlacement(Value):
    """The node that a task's volumes require."""

    node_id: NodeId | None = None
    """None if the task isn't pinned."""
    is_assigned: bool = False
    """Whether the task is assigned directly, bypassing the scheduler, which would reject a drained node."""
    waits_for: str = ""
    """The reason that the task can't run on that node yet."""
    is_brief: bool = False
    """Whether the wait is expected to be short.

    The allocator polls during a short wait, because the wait can finish without any change to a node or volume.
    """
    awaited: Service | None = None
    """The service that must be awake first, because the task's hooks run in one of its tasks."""


UNPINNED = VolumePlacement()


def get_move_task_placement(
    view: PlannerView, service: Service, copied: VolumeCopy, volumes: list[LocalVolume]
) -> VolumePlacement:
    """Place a task that copies data for a volume move on the volume's current node, even if that node is drained.

    The task for the final copy waits until the volume's record shows that the tasks that use it have stopped.
    """
    for volume in volumes:
        is_still = volume.move is not None and volume.move.service == service.id and volume.move.is_still
        if copied.stop and not is_still:
            return VolumePlacement(waits_for="the tasks that use the volume to stop")
        is_available = is_node_up(view.nodes.get(volume.node_id)) and not volume.missing
        return VolumePlacement(
            node_id=volume.node_id,
            is_assigned=True,
            waits_for="" if is_available else describe_volume_wait_reason(view, volumes),
        )
    return VolumePlacement(waits_for=f"volume {copied.name}, which is not pinned to any node")


def is_backup_on_paused_node(view: PlannerView, task: Task) -> bool:
    """Return whether a task backs up a paused node's volume, or replaces the task that such a backup stopped."""
    node = get_task_node(view, task)
    if node is None or node.spec.availability is not Availability.PAUSE or not is_node_ready(node):
        return False
    template = get_task_spec(view, task)
    if template is not None and template.task.copies is not None:
        return template.task.copies.is_backup
    last = find_predecessor(view.get_slot_tasks(task.service_id, get_slot_key(task)), task)
    if last is None or last.node_id != node.id:
        return False
    return get_shutdown_reason(last).code is ReasonCode.STOPPED_FOR_BACKUP
