"""Finds the lower-priority tasks that the scheduler can preempt to make capacity for pending tasks."""

from __future__ import annotations

from collections.abc import Iterator

from swarmbus.dispatcher.core.planning.control_loop import PlannerView
from swarmbus.dispatcher.core.planning.time_slicing import Slices
from swarmbus.dispatcher.core.scheduler.node_index.preempt import Eviction, PreemptionCandidate, select_evictions
from swarmbus.dispatcher.core.scheduler.node_index.priority_usage import ResourceUsageByPriority
from swarmbus.dispatcher.core.scheduler.node_index.task_group import SchedulingGroup
from swarmbus.dispatcher.core.scheduler.scheduler_state import SchedulerState
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.workloads.scaling import get_canary_status


def remaining_eviction_budget(scheduler: SchedulerState, view: PlannerView) -> int:
    """Return the number of additional tasks that can be preempted without exceeding the cluster's eviction limit."""
    cluster = view.cluster
    return (0 if cluster is None else cluster.spec.scheduling.evictions_max) - scheduler.evictions.victim_count


def find_evictions(
    scheduler: SchedulerState, view: PlannerView, group: SchedulingGroup, wanted: int, budget: int
) -> Slices[list[Eviction]]:
    """Return evictions that free capacity for up to ``wanted`` tasks of a group.

    Nodes that already have a preemption in progress are skipped. A canary never evicts its own service's tasks.
    """
    fleet = scheduler.fleet
    if fleet.usage is None:
        fleet.usage = yield from _compute_usage_by_priority(scheduler)

    service = view.services.get(ServiceId(group.key[0]))
    spared = service.id if service is not None and get_canary_status(service) is not None else None

    def iter_preemptible_tasks(row: int) -> Iterator[PreemptionCandidate]:
        """Yield a row's preemptible tasks, which are those that aren't already stopping."""
        for task_id in view.tasks_of_node(fleet.node_ids[row]):
            entry = scheduler.reservations.entries.get(task_id)
            if entry is not None and entry.counted and entry.group.key[0] != spared:
                yield PreemptionCandidate(task_id, entry.group)

    return (
        yield from select_evictions(
            fleet,
            fleet.usage,
            group,
            wanted,
            iter_preemptible_tasks,
            budget,
            within=~scheduler.evictions.nodes_being_freed(),
        )
    )


def _compute_usage_by_priority(scheduler: SchedulerState) -> Slices[ResourceUsageByPriority]:
    """Compute the initial resource usage by priority."""
    usage = ResourceUsageByPriority()
    for entry in scheduler.reservations.entries.values():
        yield
        usage.add(entry.group, entry.row, 1)
    return usage
