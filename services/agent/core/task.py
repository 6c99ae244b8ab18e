"""State machine for a task's lifecycle on its node. It makes the same transitions as SwarmKit's agent and does no I/O.

``next_state_or_operation`` computes the next transition from a task's desired and observed states, and ``TaskStateMachine`` applies it. The
input events are a change of the desired state, the result of a driver operation, a retry timer, and the task's
unassignment from this node. The output actions run or cancel a driver operation, report a status, or drop the task from
the agent (``StopTrackingTask``). The agent's I/O layer (``agent/shell``) runs the operations, at most one at a time per task.

Invariants:

- The observed state never moves backward.
- After the task reaches a terminal state, REMOVE is the only operation that runs.
- An unassigned task produces exactly one ``StopTrackingTask``.
- A task that writes to data that its replacement also uses (``writes``) never reaches a terminal state while it may
  still be running.
"""

from __future__ import annotations

from enum import StrEnum
from typing import assert_never

import msgspec
from msgspec import Struct

from swarmbus.agent.core.driver_results import NOT_OBSERVED, Exit, Handle, Observed
from swarmbus.kit.model.backoff import back_off_s
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.objects import TaskStatus
from swarmbus.kit.model.previous_release.status_compatibility import omit_unsupported_reason
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.reasons import Reason, ReasonCode
from swarmbus.kit.model.status.status_text import NO_DISK_SPACE_MESSAGE

RETRY_FIRST_S = 1.0
RETRY_MAX_S = 30.0
REMOVE_ATTEMPTS_MAX = 8
"""The agent stops tracking a task after this many failed removals.

It cleans up the task's resources on its next start.
"""


class EventTime(Struct, frozen=True):
    """The time of an event on both the monotonic clock and the wall clock."""

    monotonic: float
    """Monotonic time in seconds, used for deadlines."""
    wall: float
    """Wall-clock time in seconds, used for timestamps shown to users."""


class DriverOperation(StrEnum):
    """An operation that the agent runs on a task's controller, the driver object that manages the task."""

    PREPARE = "prepare"
    START = "start"
    READY = "ready"
    """Wait for the first passing health check. Only for controllers that report readiness."""
    WAIT = "wait"
    SHUTDOWN = "shutdown"
    REMOVE = "remove"


# -- transition rule


def next_state_or_operation(desired: TaskState, state: TaskState) -> tuple[TaskState, str] | DriverOperation | None:
    """Return the next state and its message, the operation that reaches it, or None if there is nothing to do."""
    if desired >= TaskState.SHUTDOWN:
        return DriverOperation.SHUTDOWN if state < TaskState.COMPLETE else None
    if state > desired:
        return None
    match state:
        case TaskState.PREPARING:
            return DriverOperation.PREPARE
        case TaskState.STARTING:
            return DriverOperation.START
        case TaskState.RUNNING:
            return DriverOperation.WAIT
        case _ if state == desired:
            return None
        case TaskState.NEW | TaskState.PENDING | TaskState.ASSIGNED:
            return TaskState.ACCEPTED, "accepted"
        case TaskState.ACCEPTED:
            return TaskState.PREPARING, "preparing"
        case TaskState.READY:
            return TaskState.STARTING, "starting"
        case _:
            return None


# -- events -----------------------------------------------------------------------------------------------------------


class StartManagingTask(Struct, frozen=True):
    """The agent has started managing the task, which was either newly assigned or restored after an agent restart."""


class DesiredStateChanged(Struct, frozen=True):
    """The dispatcher set a desired state. A state earlier than the current desired state is ignored."""

    state: TaskState


class Prepared(Struct, frozen=True):
    """The PREPARE operation succeeded."""


class Started(Struct, frozen=True):
    handle: Handle
    observed: Observed
    gated: bool
    """Whether the task must pass a readiness check before it is reported as running.

    If so, the READY operation runs next.
    """


class BecameReady(Struct, frozen=True):
    """The READY operation succeeded: the task passed its first health check."""

    observed: Observed


class Exited(Struct, frozen=True):
    """The WAIT operation returned, because the task exited."""

    exit: Exit


class Stopped(Struct, frozen=True):
    """The SHUTDOWN operation succeeded. ``exit`` is the task's exit status if it ever ran."""

    exit: Exit | None


class Removed(Struct, frozen=True):
    """The REMOVE operation succeeded."""


class OperationFailed(Struct, frozen=True):
    """The current operation failed."""

    message: str
    exit: Exit | None = None
    retry_after_s: float | None = None
    """Minimum delay before a retry, or None if the failure is permanent."""
    is_stopped: bool = False
    """Whether it is certain that none of the task's processes are running."""
    is_disk_full: bool = False
    """Whether this node lacks the disk space for the task's files."""
    is_polling: bool = False
    """Whether the retry checks a condition again, so that its delay doesn't grow."""
    reason: Reason | None = None
    """The typed form of ``message``, if it has one."""


class Progress(Struct, frozen=True):
    """The current operation reported progress."""

    message: str


class RetryTimerExpired(Struct, frozen=True):
    """Timer event: the time to retry the failed operation has been reached."""


class RetryNow(Struct, frozen=True):
    """A dependency that the last operation lacked is now available, so the retry can run immediately."""


class Unassigned(Struct, frozen=True):
    """The task is no longer assigned to this node."""


Event = (
    StartManagingTask
    | DesiredStateChanged
    | Prepared
    | Started
    | BecameReady
    | Exited
    | Stopped
    | Removed
    | OperationFailed
    | Progress
    | RetryTimerExpired
    | RetryNow
    | Unassigned
)

# -- actions ----------------------------------------------------------------------------------------------------------


class RunOperation(Struct, frozen=True):
    """Run this operation once any canceled operations have finished."""

    operation: DriverOperation


class CancelOperation(Struct, frozen=True):
    """Cancel the current operation and discard its result."""


class ReportTaskStatus(Struct, frozen=True):
    """Store this status and report it to the dispatcher."""

    status: TaskStatus
    handle: Handle | None


class StopTrackingTask(Struct, frozen=True):
    """Stop tracking the task, because the agent has nothing left to do for it."""

    left_behind: str = ""
    """Why the task couldn't be removed, or empty if it was removed."""


Action = RunOperation | CancelOperation | ReportTaskStatus | StopTrackingTask

# -- state machine


class TaskStateMachine:
    """The state machine of one task. ``step`` takes an event and returns the actions to run, in order."""

    __slots__ = (
        "_attempts",
        "_desired",
        "_fault",
        "_operation",
        "_prepares_late",
        "_retry_at",
        "_unassigned",
        "_writes",
        "handle",
        "status",
        "task_id",
    )

    def __init__(
        self,
        task_id: TaskId,
        *,
        desired: TaskState,
        status: TaskStatus,
        handle: Handle | None,
        writes: bool,
        prepares_late: bool,
    ) -> None:
        """Create the state machine.

        Set ``writes`` if the task writes to data that its replacement also uses. Such a task reaches a terminal state
        only after its exit is observed.

        Set ``prepares_late`` if the task's preparation checks a condition that can change. Preparation is then deferred
        until the task is allowed to start.
        """
        self._prepares_late = prepares_late
        self.task_id = task_id
        self._writes = writes
        self._fault: OperationFailed | None = None
        """An error that is reported as the task's failure only after the task has been stopped."""
        self._desired = desired
        self.status = status
        self.handle = handle
        self._operation: DriverOperation | None = None
        self._attempts = 0
        self._retry_at: float | None = None
        self._unassigned = False

    def deadline(self) -> float | None:
        return self._retry_at

    def step(self, now: EventTime, event: Event) -> list[Action]:
        match event:
            case StartManagingTask():
                return self._advance_toward_desired_state(now)
            case DesiredStateChanged(state):
                return self._set_desired_state(now, state)
            case Unassigned():
                return self._on_unassigned(now)
            case RetryTimerExpired() | RetryNow():
                return self._retry_operation_if_due(now, event)
            case OperationFailed():
                return self._on_operation_failed(now, event)
            case Progress(message):
                error, reason = self.status.error, self.status.reason
                return self._update_status(now, message=message, error=error, reason=reason) if self._operation else []
            case Removed():
                self._operation = None
                return [StopTrackingTask()]
            case Prepared() | Started() | BecameReady() | Exited() | Stopped():
                return self._on_operation_succeeded(now, event)
            case _:
                assert_never(event)

    # -- external events --

    def _retry_operation_if_due(self, now: EventTime, event: RetryTimerExpired | RetryNow) -> list[Action]:
        immediately = isinstance(event, RetryNow)
        if self._retry_at is None or (now.monotonic < self._retry_at and not immediately):
            return []
        self._retry_at = None
        return [*(self._update_status(now) if immediately else ()), *self._advance_toward_desired_state(now)]

    def _set_desired_state(self, now: EventTime, state: TaskState) -> list[Action]:
        if state <= self._desired or self._unassigned:
            return []
        self._desired = state
        if state >= TaskState.SHUTDOWN and self._operation is not DriverOperation.SHUTDOWN:
            return self._cancel_operation_and_advance(now)
        if self._operation is None and self._retry_at is None:
            return self._advance_toward_desired_state(now)
        return []

    def _on_unassigned(self, now: EventTime) -> list[Action]:
        if self._unassigned:
            return []
        self._unassigned = True
        return self._cancel_operation_and_advance(now)

    def _cancel_operation_and_advance(self, now: EventTime) -> list[Action]:
        actions: list[Action] = [CancelOperation()] if self._operation else []
        self._operation = None
        self._retry_at = None
        self._attempts = 0
        return actions + self._advance_toward_desired_state(now)

    # -- operation results --

    def _on_operation_succeeded(
        self, now: EventTime, event: Prepared | Started | BecameReady | Exited | Stopped
    ) -> list[Action]:
        self._operation = None
        self._attempts = 0
        match event:
            case Prepared():
                report = self._transition(now, TaskState.READY, "prepared")
            case Started():
                self.handle = event.handle
                if event.gated:
                    self._operation = DriverOperation.READY
                    return [*self._update_status(now, observed=event.observed), RunOperation(DriverOperation.READY)]
                report = self._mark_running(now, event.observed)
            case BecameReady():
                report = self._mark_running(now, event.observed)
            case Exited(exit=end) if end.ok:
                report = self._transition(now, TaskState.COMPLETE, "finished", end=end, error=end.warning)
            case Exited(exit=end):
                report = self._transition(
                    now, TaskState.FAILED, "finished", end=end, error=end.reason, reason=end.typed_reason
                )
            case Stopped(exit=end) if self._fault:
                fault, self._fault = self._fault, None
                report = self._fail(now, fault, end)
            case Stopped(exit=end):
                report = self._transition(now, TaskState.SHUTDOWN, "shutdown", end=end)
            case _:
                assert_never(event)
        return [report, *self._advance_toward_desired_state(now)]

    def _mark_running(self, now: EventTime, observed: Observed) -> ReportTaskStatus:
        message = f"started, {observed.word}" if observed.word else "started"
        return self._transition(now, TaskState.RUNNING, message, observed=observed)

    def _on_operation_failed(self, now: EventTime, event: OperationFailed) -> list[Action]:
        operation, self._operation = self._operation, None
        self._attempts = 1 if event.is_polling else self._attempts + 1
        if operation is DriverOperation.REMOVE:
            if self._attempts >= REMOVE_ATTEMPTS_MAX:
                return [StopTrackingTask(left_behind=event.message)]
            self._schedule_retry(now, event.retry_after_s or 0.0)
            return []
        if event.retry_after_s is not None:
            if operation is DriverOperation.SHUTDOWN and self.status.state < TaskState.STARTING and not self._writes:
                # Nothing runs, so the task's replacement doesn't have to wait for an engine that is down.
                return self._on_operation_succeeded(now, Stopped(None))
            self._schedule_retry(now, event.retry_after_s)
            return self._update_status(now, error=event.message, reason=event.reason)
        if not self._writes or event.exit is not None or event.is_stopped:
            return [self._fail(now, event, event.exit), *self._advance_toward_desired_state(now)]
        if operation is DriverOperation.SHUTDOWN:
            self._schedule_retry(now, 0.0)
            return self._update_status(now, error=event.message, reason=event.reason)
        self._fault, self._attempts = event, 0
        return [
            *self._update_status(now, error=event.message, reason=event.reason),
            *self._advance_toward_desired_state(now),
        ]

    def _fail(self, now: EventTime, failure: OperationFailed, end: Exit | None) -> ReportTaskStatus:
        state = TaskState.REJECTED if self.status.state < TaskState.STARTING else TaskState.FAILED
        message, reason = state.name.lower(), failure.reason
        if failure.is_disk_full:
            message, reason = NO_DISK_SPACE_MESSAGE, Reason(code=ReasonCode.NO_DISK_SPACE, detail=failure.message)
        return self._transition(now, state, message, end=end, error=failure.message, reason=reason)

    def _schedule_retry(self, now: EventTime, at_least_s: float) -> None:
        delay_s = back_off_s(self._attempts, first_s=RETRY_FIRST_S, max_s=RETRY_MAX_S)
        self._retry_at = now.monotonic + max(delay_s, at_least_s)

    # -- transitions --

    def _advance_toward_desired_state(self, now: EventTime) -> list[Action]:
        """Advance the state until an operation starts or there is nothing left to do."""
        if self._fault or (self._unassigned and self._writes and not self.status.state.terminal):
            return [self._start_operation(DriverOperation.SHUTDOWN)]
        if self._unassigned:
            return [self._start_operation(DriverOperation.REMOVE)]
        actions: list[Action] = []
        is_held = self._prepares_late and self._desired is TaskState.READY
        while True:
            match next_state_or_operation(TaskState.ACCEPTED if is_held else self._desired, self.status.state):
                case None:
                    return actions
                case DriverOperation() as operation:
                    return [*actions, self._start_operation(operation)]
                case state, message:
                    actions.append(self._transition(now, state, message))

    def _start_operation(self, operation: DriverOperation) -> RunOperation:
        assert self._operation is None, f"cannot run {operation} while {self._operation} is running"
        self._operation = operation
        self._retry_at = None
        return RunOperation(operation)

    def _transition(
        self,
        now: EventTime,
        state: TaskState,
        message: str,
        *,
        observed: Observed = NOT_OBSERVED,
        end: Exit | None = None,
        error: str = "",
        reason: Reason | None = None,
    ) -> ReportTaskStatus:
        assert state > self.status.state, (
            f"{self.task_id}: cannot move from {self.status.state.name} back to {state.name}"
        )
        status = _add_runtime_info_to_status(self.status, observed)
        self.status = msgspec.structs.replace(
            status,
            state=state,
            timestamp=max(now.wall, status.timestamp),
            message=message,
            error=error,
            reason=omit_unsupported_reason(reason),
            exit_code=status.exit_code if end is None else end.status,
            saved=status.saved if end is None else end.saved,
        )
        return ReportTaskStatus(self.status, self.handle)

    def _update_status(
        self,
        now: EventTime,
        *,
        observed: Observed = NOT_OBSERVED,
        message: str = "",
        error: str = "",
        reason: Reason | None = None,
    ) -> list[Action]:
        """Update the status without a state transition, and report it only if it changed."""
        status = _add_runtime_info_to_status(self.status, observed)
        status = msgspec.structs.replace(
            status, message=message or status.message, error=error, reason=omit_unsupported_reason(reason)
        )
        if status == self.status and observed is NOT_OBSERVED:
            return []
        self.status = msgspec.structs.replace(status, timestamp=max(now.wall, status.timestamp))
        return [ReportTaskStatus(self.status, self.handle)]


def _add_runtime_info_to_status(status: TaskStatus, observed: Observed) -> TaskStatus:
    if observed is NOT_OBSERVED:
        return status
    return msgspec.structs.replace(status, container_id=observed.container_id, pid=observed.pid, ports=observed.ports)
