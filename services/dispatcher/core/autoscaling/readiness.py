"""Counts a service's slots by whether they can handle load. The counts limit how far the service scales out.

Load is high whenever tasks crash or can't be scheduled, and more replicas would fix neither problem.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from swarmbus.dispatcher.core.autoscaling.law import HEADROOM, STEP_MIN
from swarmbus.dispatcher.core.planning.control_loop import PlannerView
from swarmbus.dispatcher.core.tasks.lifecycle import is_in_future
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.liveness import get_task_finish_time, is_task_active
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.states import TaskState

PROVEN_S: Final = 30.0
"""A task that has been running for this long isn't in a crash loop."""


class SlotCounts(Struct, kw_only=True):
    """Numbers of slots. A slot counts once, even if it also has a canary task or a replacement."""

    running: int = 0
    reported: int = 0
    """The running slots that started early enough for their work to appear in the reports."""
    proven: int = 0
    """The slots that have been running for ``PROVEN_S``."""
    failing: int = 0
    """The slots whose task replaces one that exited, and isn't proven yet."""
    unscheduled: int = 0
    working: int = 0
    """The running slots that aren't failing."""
    starting: int = 0

    def compute_growth_limit(self, factor: float) -> float:
        """Return the maximum number of replicas. Without problems, it is ``factor`` times the ready slots."""
        if not self.failing and not self.unscheduled:
            return max(self.reported + STEP_MIN, self.reported * factor)
        ready = self.proven if self.failing else self.reported
        return max(ready + STEP_MIN, ready * HEADROOM) if ready else 0

    def describe_problem(self) -> str:
        if self.failing:
            return "tasks are failing"
        return "tasks are waiting to be scheduled" if self.unscheduled else ""


def count_slots(view: PlannerView, service_id: ServiceId, lag_s: float, now: float) -> SlotCounts:
    counts = SlotCounts()
    for slot in view.get_tasks_by_slot(service_id).values():
        tasks = [task for task in slot.values() if is_task_active(task)]
        if not tasks:
            continue
        age_s = max(_get_running_time(task, now) for task in tasks)
        is_failing = age_s < PROVEN_S and all(task.attempt for task in tasks)
        counts.running += age_s >= 0
        counts.reported += age_s >= lag_s
        counts.proven += age_s >= PROVEN_S
        counts.failing += is_failing
        counts.working += age_s >= 0 and not is_failing
        counts.starting += age_s < 0
        counts.unscheduled += all(task.status.state < TaskState.ASSIGNED for task in tasks)
    return counts


def _get_running_time(task: Task, now: float) -> float:
    """Return for how many seconds a task has been running, or -1 if it isn't running."""
    if task.status.state is not TaskState.RUNNING:
        return -1.0
    started_at = get_task_finish_time(task)
    return PROVEN_S if is_in_future(started_at, now) else max(0.0, now - started_at)
