"""Describes the health of a single task, and an update's status, as a level and a reason.

The leader builds a service's issues from these descriptions, and views show them in task lists. The health of a
service or node comes only from its issues (``issues.py``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import takewhile
from typing import NamedTuple, Protocol

from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.liveness import get_task_finish_time, is_task_active
from swarmbus.kit.model.objects import Node, Task, UpdateStatus
from swarmbus.kit.model.states import TaskState, UpdateState
from swarmbus.kit.model.status.reasons import ReasonCode, describe_reason, describe_update_failure
from swarmbus.kit.model.status.status_reasons import get_status_reason, get_update_reason

BAD, WARN, WAIT, GOOD, DONE = "bad", "warn", "wait", "good", "done"
"""The health levels, from worst to best: failing, needs attention, in progress, healthy, and finished."""
RANKS = {BAD: 0, WARN: 1, WAIT: 2, GOOD: 3, DONE: 4}

STEADY_S = 10.0
"""How long a task that replaces failed tasks must run before it counts as healthy.

Without this delay, a task in a crash loop would appear healthy between its failures.
"""
REMAINING_LIFETIME_MIN_RATIO = 0.2
"""The fraction of a certificate's lifetime below which its renewal counts as overdue.

A running node that can reach a manager renews its certificate before this point.
"""
SAME_CAUSE_MIN = 3
"""If this many retained tasks failed for one reason, the pruned tasks before them are assumed to share it."""
_FAILURE_STATES = frozenset({TaskState.FAILED, TaskState.REJECTED, TaskState.ORPHANED})
_DIRECTORY_CODES = frozenset({ReasonCode.DIRECTORY_LOST, ReasonCode.DIRECTORY_MISSING})
_FAILED_UPDATES = {
    UpdateState.PAUSED: "update paused",
    UpdateState.ROLLBACK_STARTED: "update rolled back",
    UpdateState.ROLLBACK_PAUSED: "rollback paused",
    UpdateState.ROLLBACK_COMPLETED: "the last update was rolled back",
}

SlotKey = tuple[ServiceId, int, NodeId | None]
"""Identifies a slot, which a task shares with the earlier tasks that it replaces."""


class ExitCause(NamedTuple):
    text: str
    """Empty if the task didn't fail."""
    code: ReasonCode


class Counts(Protocol):
    """The counts of a service's tasks."""

    @property
    def desired(self) -> int: ...
    @property
    def running(self) -> int: ...
    @property
    def completed(self) -> int: ...
    @property
    def unknown(self) -> int: ...


def get_slot_key(task: Task) -> SlotKey:
    return task.service_id, task.slot, None if task.slot else task.node_id


def should_task_run(task: Task) -> bool:
    """Return whether a task should be running or starting. A job's task should run until it completes."""
    return is_task_active(task) and task.status.state is not TaskState.COMPLETE


def describe_exit_cause(task: Task) -> str:
    """Return the cause of a task's own exit. Empty if it didn't exit by itself, or if its node stopped it."""
    reason = get_status_reason(task.status)
    if task.status.state is TaskState.COMPLETE:
        return "exited with code 0"
    is_failure = task.status.state in {TaskState.FAILED, TaskState.REJECTED} and not reason.is_caused_by_node
    return describe_reason(reason) if is_failure else ""


def latest_errors_by_slot(
    tasks: Iterable[Task], is_planned: Callable[[Task], bool]
) -> Mapping[SlotKey, Sequence[ExitCause]]:
    """Return the exit causes of the tasks that left each slot, the newest first."""
    left = sorted(
        (task for task in tasks if task.status.state.terminal or not should_task_run(task)),
        key=lambda task: (task.meta.created_at, task.status.timestamp, task.id),
    )
    causes: dict[SlotKey, list[ExitCause]] = {}
    for task in reversed(left):
        cause = ExitCause("" if is_planned(task) else describe_exit_cause(task), get_status_reason(task.status).code)
        causes.setdefault(get_slot_key(task), []).append(cause)
    return causes


def describe_failure_streak(attempt: int, causes: Sequence[ExitCause]) -> str:
    """Describe the failures before a task, given their causes with the newest first. Empty if there were none."""
    streak = list(takewhile(lambda each: each.text, causes[:attempt]))
    if not streak:
        return ""
    # The attempt number also counts a periodic service's successful runs.
    count = len(streak) if len(streak) < len(causes[:attempt]) else attempt
    has_one_cause = len({each.code for each in streak}) == 1 and len(streak) >= min(count - 1, SAME_CAUSE_MIN)
    return f"failed {format_occurrence_count(count)}{'' if has_one_cause else ', most recently'}: {streak[0].text}"


def has_recently_restarted(task: Task, now: float) -> bool:
    """Return whether a task has only recently restarted after failures."""
    since = get_task_finish_time(task)
    return task.status.state is TaskState.RUNNING and task.attempt > 0 and now - since < STEADY_S


def has_regained_directory(task: Task, causes: Sequence[ExitCause]) -> bool:
    """Return whether a task runs after its predecessor lacked a bind source, which doesn't suggest a crash loop."""
    return task.status.state is TaskState.RUNNING and bool(causes) and causes[0].code in _DIRECTORY_CODES


def get_task_failure_reason(task: Task, errors: Mapping[SlotKey, Sequence[ExitCause]], now: float) -> str:
    """Return a task's own error, or the error of the failed tasks that it replaces."""
    state, reason = task.status.state, get_status_reason(task.status)
    own = describe_reason(reason) if task.status.error or state < TaskState.ASSIGNED else ""
    if own and (state < TaskState.ASSIGNED or reason.code is ReasonCode.VOLUME_IN_USE):
        return own
    causes = errors.get(get_slot_key(task), ())
    if state < TaskState.RUNNING or (has_recently_restarted(task, now) and not has_regained_directory(task, causes)):
        return describe_failure_streak(task.attempt, causes) or own
    return own


def format_occurrence_count(number: int) -> str:
    return "once" if number == 1 else f"{number} times"


def compute_task_health(task: Task, reason: str, now: float) -> str:
    """Return a task's health level. ``reason`` is the result of ``get_task_failure_reason`` for the task."""
    state = task.status.state
    if state in _FAILURE_STATES:
        return BAD
    if state.terminal:
        return DONE
    if state is TaskState.RUNNING:
        return BAD if reason and has_recently_restarted(task, now) else GOOD
    return BAD if reason and state is not TaskState.NEW else WAIT


def format_update_message(update: UpdateStatus) -> str:
    """Format an update's status for display, with the name of the failed task."""
    reason = get_update_reason(update)
    if not reason.has_failed or update.state not in _FAILED_UPDATES:
        return update.message
    waiting = reason.waiting_for_node and f"; no node can run the next task: {reason.waiting_for_node}"
    return f"{_FAILED_UPDATES[update.state]} because {describe_update_failure(reason)}{waiting}"


def is_cert_renewal_overdue(node: Node, now: float) -> bool:
    """Return whether a node's certificate renewal is overdue."""
    certificate = node.certificate
    life_s = certificate.not_after - certificate.issued_at
    return 0 < certificate.not_after < now + REMAINING_LIFETIME_MIN_RATIO * life_s and certificate.issued_at > 0
