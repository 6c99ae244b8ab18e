"""Counts the crashes of one service during a release, and decides when the service no longer gets another attempt.

Applications often exit until their database is ready, and Compose files rarely declare that. So a crash fails a release
only if the service doesn't recover from it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from swarmbus.kit.convergence.tracker import ATTEMPTS_MAX
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.releases.records import PlanAction, ReleasePlan, ReleaseStep
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import RestartCondition, TaskState
from swarmbus.kit.model.status.health_summary import SlotKey, get_slot_key
from swarmbus.kit.model.status.reasons import ReasonCode
from swarmbus.kit.model.status.status_reasons import get_status_reason
from swarmbus.kit.model.workloads.completion import (
    get_permitted_completion,
    is_server,
    runs_to_completion,
    was_running_continuously,
)
from swarmbus.releases.core.rollout import limits

CRASHES_MAX: Final = 3
"""The limit for a slot of an application or an update, where each attempt prolongs an outage."""
RECYCLE_MIN_S: Final = 5.0
"""A worker that exits with code 0 after this long has done a batch of work, and expects to be restarted."""


class _Slot:
    def __init__(self, now: float) -> None:
        self.first_crash_at = now
        self.crashes: list[Task] = []


class CrashCount:
    """The crashes of a service's current version after ``since``, in the cluster's time."""

    def __init__(self, spec: ServiceSpec, plan: ReleasePlan, step: ReleaseStep, since: float) -> None:
        self._spec = spec
        self.since = since
        self._is_app = plan.is_app
        self._crashes_max = CRASHES_MAX if plan.is_app or step.verb is PlanAction.UPDATE else ATTEMPTS_MAX
        self._deadline_s = limits.get_recovery_deadline(spec, plan)
        self._is_policy_new = step.old is None or get_permitted_completion(step.old) != get_permitted_completion(spec)
        self._is_worker = False
        self._watch_s = limits.get_watch_period(spec, plan)
        is_default = limits.get_chosen_watch_period(spec, plan) is None and not is_server(spec)
        self._recycle_s = min(RECYCLE_MIN_S, self._watch_s) if is_default else self._watch_s
        self._seen: set[TaskId] = set()
        self._slots: dict[SlotKey, _Slot] = {}
        self.total = 0
        self.has_early_exit = False
        """Whether a worker exited with code 0 within the watch period, and was restarted."""

    def has_crashed(self, task: Task) -> bool:
        """Return whether a task failed, or exited early although it is meant to keep running."""
        if task.status.state in {TaskState.FAILED, TaskState.REJECTED}:
            return not get_status_reason(task.status).is_caused_by_node
        if task.status.state is not TaskState.COMPLETE:
            return False
        if self._is_restarted(task):
            return task.status.ran_s < self._recycle_s and not runs_to_completion(self._spec, (task,))
        return self._is_worker or not runs_to_completion(self._spec, (task,))

    def _is_restarted(self, task: Task) -> bool:
        return task.status.state is not TaskState.COMPLETE or self._spec.task.restart.condition is RestartCondition.ANY

    def is_between_runs(self, task: Task) -> bool:
        """Return whether a task has done a batch of work, and the next one will take its place."""
        return task.status.state is TaskState.COMPLETE and self._is_restarted(task) and not self.has_crashed(task)

    def read_history(self, earlier: Iterable[Task]) -> None:
        """Learn from the tasks of earlier versions whether an exit with code 0 is planned."""
        self._is_worker |= not self._is_policy_new and was_running_continuously(self._spec, earlier)

    def update(self, now: float, tasks: Iterable[Task]) -> list[Task]:
        """Count the crashes among the tasks of the current version, and return the new ones."""
        ended = (each for each in tasks if each.status.state.terminal and each.status.applied_at >= self.since)
        new = sorted((each for each in ended if each.id not in self._seen), key=lambda each: each.meta.created_at)
        self._seen.update(each.id for each in new)
        self.has_early_exit |= any(self._is_early_recycle(each) for each in new)
        crashed = list(filter(self.has_crashed, new))
        for task in crashed:
            self._slots.setdefault(get_slot_key(task), _Slot(now)).crashes.append(task)
        self.total += len(crashed)
        return crashed

    def _is_early_recycle(self, task: Task) -> bool:
        is_planned = runs_to_completion(self._spec, (task,))
        return self.is_between_runs(task) and not is_planned and task.status.ran_s < self._watch_s

    def find_fatal(
        self, now: float, tasks: Sequence[Task], new: Sequence[Task], *, has_peer: Callable[[], bool]
    ) -> tuple[Task, int] | None:
        """Return the last crash of a slot that has had its chances, and the slot's number of crashes.

        ``has_peer`` returns whether another service is starting, which this one may be waiting for.
        """
        started = (each for each in tasks if self._slots and each.status.state >= TaskState.STARTING)
        newest = {get_slot_key(each): each for each in sorted(started, key=lambda each: each.meta.created_at)}
        for key, slot in self._slots.items():
            last, head = slot.crashes[-1], newest.get(key)
            # With a short restart delay, a crash loop almost always has a running task.
            if head is None or not (self.has_crashed(head) or (last in new and not head.status.state.terminal)):
                continue
            # The agent waits a long time for a task to become healthy, so one such failure is enough.
            is_repeated = (
                len(slot.crashes) >= self._crashes_max
                or get_status_reason(last.status).code is ReasonCode.NEVER_HEALTHY
            )
            is_late = now + self._spec.task.restart.delay_s * (last in new) >= slot.first_crash_at + self._deadline_s
            if is_late or not self._is_restarted(last) or (is_repeated and (self._is_app or not has_peer())):
                return last, len(slot.crashes)
        return None

    def get_time_left(self, task: Task, at: float) -> float:
        """Return the remaining watch period of a running task. After a crash, it must outlast the task that crashed."""
        slot = self._slots.get(get_slot_key(task))
        extra_s = 0.0 if slot is None else min(self._watch_s, slot.crashes[-1].status.ran_s)
        return max(0.0, self._watch_s + extra_s - max(0.0, at - task.status.applied_at))
