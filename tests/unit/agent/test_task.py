"""Tests for the task state machine: SwarmKit's transitions, retries, cancellation, and removal."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.agent.core.driver_results import Exit, Handle, Observed, build_node_exit
from swarmbus.agent.core.task import (
    REMOVE_ATTEMPTS_MAX,
    Action,
    BecameReady,
    CancelOperation,
    DesiredStateChanged,
    DriverOperation,
    Event,
    EventTime,
    Exited,
    OperationFailed,
    Prepared,
    Progress,
    Removed,
    ReportTaskStatus,
    RetryNow,
    RetryTimerExpired,
    RunOperation,
    Started,
    StartManagingTask,
    Stopped,
    StopTrackingTask,
    TaskStateMachine,
    Unassigned,
    next_state_or_operation,
)
from swarmbus.agent.drivers.api import DriverError, ExitedBeforeHealthy, Failed, NoSpace, Rejected, Temporary
from swarmbus.agent.shell.driver_calls import error_to_event
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.objects import PortStatus, TaskStatus
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.reasons import Reason, ReasonCode
from swarmbus.kit.model.status.status_reasons import get_status_reason, lacked_disk_space
from tests.support.oracles.core_invariants import check_task_machine

SEEN = Observed(container_id="c1", pid=7, ports=(PortStatus(target_port=80, port=20001),))
HANDLE = Handle(b"handle")


class TaskRunner:
    """Runs a task state machine with a manual clock."""

    def __init__(
        self,
        state: TaskState = TaskState.ASSIGNED,
        desired: TaskState = TaskState.RUNNING,
        handle: Handle | None = None,
        *,
        writes: bool = False,
    ) -> None:
        self.machine = TaskStateMachine(
            TaskId("t"),
            desired=desired,
            status=TaskStatus(state=state),
            handle=handle,
            writes=writes,
            prepares_late=False,
        )
        self.time = 100.0

    def step(self, event: Event) -> list[Action]:
        actions = self.machine.step(EventTime(self.time, 1_000_000.0 + self.time), event)
        check_task_machine(self.machine)
        return actions

    def steps(self, *events: Event) -> list[Action]:
        actions: list[Action] = []
        for event in events:
            actions = self.step(event)
        return actions

    @property
    def state(self) -> TaskState:
        return self.machine.status.state


def states(actions: list[Action]) -> list[TaskState]:
    return [action.status.state for action in actions if isinstance(action, ReportTaskStatus)]


def verbs(actions: list[Action]) -> list[DriverOperation]:
    return [action.operation for action in actions if isinstance(action, RunOperation)]


@pytest.mark.parametrize(
    ("desired", "state", "expected"),
    [
        (TaskState.RUNNING, TaskState.NEW, (TaskState.ACCEPTED, "accepted")),
        (TaskState.RUNNING, TaskState.PENDING, (TaskState.ACCEPTED, "accepted")),
        (TaskState.RUNNING, TaskState.ASSIGNED, (TaskState.ACCEPTED, "accepted")),
        (TaskState.RUNNING, TaskState.ACCEPTED, (TaskState.PREPARING, "preparing")),
        (TaskState.RUNNING, TaskState.PREPARING, DriverOperation.PREPARE),
        (TaskState.RUNNING, TaskState.READY, (TaskState.STARTING, "starting")),
        (TaskState.RUNNING, TaskState.STARTING, DriverOperation.START),
        (TaskState.RUNNING, TaskState.RUNNING, DriverOperation.WAIT),
        (TaskState.COMPLETE, TaskState.RUNNING, DriverOperation.WAIT),
        (TaskState.ASSIGNED, TaskState.ASSIGNED, None),
        (TaskState.ACCEPTED, TaskState.ACCEPTED, None),
        (TaskState.PREPARING, TaskState.PREPARING, DriverOperation.PREPARE),
        (TaskState.READY, TaskState.READY, None),
        (TaskState.READY, TaskState.STARTING, None),
        (TaskState.READY, TaskState.RUNNING, None),
        *((TaskState.SHUTDOWN, state, DriverOperation.SHUTDOWN) for state in TaskState if state < TaskState.COMPLETE),
        *((TaskState.REMOVE, state, DriverOperation.SHUTDOWN) for state in TaskState if state < TaskState.COMPLETE),
        *((TaskState.SHUTDOWN, state, None) for state in TaskState if state >= TaskState.COMPLETE),
        *((TaskState.REMOVE, state, None) for state in TaskState if state >= TaskState.COMPLETE),
        *((TaskState.RUNNING, state, None) for state in TaskState if state >= TaskState.COMPLETE),
    ],
)
def test_next_driver_operation_is_determined_by_desired_and_observed_state(
    desired: TaskState, state: TaskState, expected: tuple[TaskState, str] | DriverOperation | None
) -> None:
    assert next_state_or_operation(desired, state) == expected


def test_task_advances_through_lifecycle_states_with_one_driver_call_per_transition() -> None:
    runner = TaskRunner()
    actions = runner.step(StartManagingTask())
    assert (states(actions), verbs(actions)) == ([TaskState.ACCEPTED, TaskState.PREPARING], [DriverOperation.PREPARE])
    actions = runner.step(Prepared())
    assert (states(actions), verbs(actions)) == ([TaskState.READY, TaskState.STARTING], [DriverOperation.START])
    actions = runner.step(Started(HANDLE, SEEN, gated=False))
    assert (states(actions), verbs(actions)) == ([TaskState.RUNNING], [DriverOperation.WAIT])
    assert actions[0] == ReportTaskStatus(runner.machine.status, HANDLE)
    assert (runner.machine.status.container_id, runner.machine.status.pid, runner.machine.status.ports) == (
        "c1",
        7,
        SEEN.ports,
    )
    actions = runner.step(Exited(Exit(code=0)))
    assert (states(actions), verbs(actions)) == ([TaskState.COMPLETE], [])
    assert (runner.machine.status.exit_code, runner.machine.status.message) == (0, "finished")


def test_task_with_health_check_reports_running_only_when_healthy() -> None:
    runner = TaskRunner(TaskState.STARTING)
    runner.step(StartManagingTask())
    actions = runner.step(Started(HANDLE, SEEN, gated=True))
    assert (states(actions), verbs(actions)) == ([TaskState.STARTING], [DriverOperation.READY])
    assert actions[0] == ReportTaskStatus(runner.machine.status, HANDLE), (
        "the handle must be stored before the task is healthy"
    )
    assert states(runner.step(BecameReady(SEEN))) == [TaskState.RUNNING]


@pytest.mark.parametrize(
    ("end", "code", "error"),
    [
        (Exit(code=3), 3, "task: non-zero exit (3)"),
        (Exit(signal=11), 139, "task: killed by signal 11"),
        (Exit(signal=9, oom=True), 137, "task: killed for exceeding its memory limit"),
        (Exit(), None, "task: exit status unknown"),
        (Exit(code=1, message="unhealthy container"), 1, "unhealthy container"),
    ],
)
def test_unclean_exit_fails_task(end: Exit, code: int | None, error: str) -> None:
    runner = TaskRunner(TaskState.RUNNING)
    runner.steps(StartManagingTask(), Exited(end))
    assert runner.state is TaskState.FAILED
    assert (runner.machine.status.exit_code, runner.machine.status.error) == (code, error)


@pytest.mark.parametrize(
    ("state", "expected"),
    [
        (TaskState.ASSIGNED, TaskState.REJECTED),
        (TaskState.PREPARING, TaskState.REJECTED),
        (TaskState.STARTING, TaskState.FAILED),
        (TaskState.RUNNING, TaskState.FAILED),
    ],
)
def test_permanent_error_marks_task_rejected_before_start_and_failed_after_start(
    state: TaskState, expected: TaskState
) -> None:
    runner = TaskRunner(state)
    runner.steps(StartManagingTask(), OperationFailed("no"))
    assert (runner.state, runner.machine.status.error) == (expected, "no")


@pytest.mark.parametrize("writes", [False, True])
@pytest.mark.parametrize(
    ("error", "code"),
    [
        (
            Rejected(Reason(code=ReasonCode.IMAGE_UNAVAILABLE, subject="a:1", detail="404")),
            ReasonCode.IMAGE_UNAVAILABLE,
        ),
        (Failed(Reason(code=ReasonCode.NEVER_HEALTHY, detail="exit code 1: no")), ReasonCode.NEVER_HEALTHY),
        (ExitedBeforeHealthy(Exit(code=3)), ReasonCode.EXITED),
        (NoSpace("the disk is full"), ReasonCode.NO_DISK_SPACE),
    ],
)
def test_failure_has_typed_reason_that_matches_its_text(error: DriverError, code: ReasonCode, *, writes: bool) -> None:
    runner = TaskRunner(TaskState.PREPARING, writes=writes)
    failure = error_to_event(error, DriverOperation.PREPARE)
    assert failure is not None
    runner.steps(StartManagingTask(), failure)
    if not runner.state.terminal:
        runner.step(Stopped(None))
    status = runner.machine.status
    assert status.reason == get_status_reason(replace(status, reason=None))
    assert get_status_reason(status).code is code


def test_reason_of_wait_lasts_as_long_as_its_error() -> None:
    wait = Reason(code=ReasonCode.VOLUME_IN_USE, subject="data", detail="db uses it", remedy="stop db")
    runner = TaskRunner(TaskState.PREPARING)
    failure = error_to_event(Temporary(wait), DriverOperation.PREPARE)
    assert failure is not None
    runner.steps(StartManagingTask(), failure)
    runner.time += 60
    runner.steps(RetryTimerExpired(), Progress("pulling a"))
    assert runner.machine.status.reason == wait
    runner.step(Prepared())
    assert get_status_reason(runner.machine.status).code is ReasonCode.NONE


@pytest.mark.parametrize(
    ("code", "is_typed"),
    [(ReasonCode.ENGINE_STOPPED, True), (ReasonCode.ADDRESS_CHANGED, False), (ReasonCode.PORT_ACCESS_CHANGED, False)],
)
def test_code_that_previous_release_lacks_is_reported_only_as_text(code: ReasonCode, *, is_typed: bool) -> None:
    runner = TaskRunner(TaskState.RUNNING)
    runner.steps(StartManagingTask(), Exited(build_node_exit(code)))
    assert (runner.machine.status.reason is not None) is is_typed
    assert get_status_reason(runner.machine.status) == Reason(code=code)


def test_task_reports_lack_of_disk_space() -> None:
    runner = TaskRunner(TaskState.PREPARING)
    runner.step(StartManagingTask())
    rejection = error_to_event(NoSpace("the disk is full"), DriverOperation.PREPARE)
    assert isinstance(rejection, OperationFailed)
    runner.step(rejection)
    assert lacked_disk_space(runner.machine.status)
    assert runner.machine.status.error == "the disk is full"


def test_temporary_error_is_retried_with_backoff_and_then_cleared() -> None:
    runner = TaskRunner(TaskState.PREPARING)
    runner.step(StartManagingTask())
    pauses = []
    for _ in range(7):
        assert runner.step(OperationFailed("not now", retry_after_s=0.0)) in (
            [ReportTaskStatus(runner.machine.status, None)],
            [],
        )
        deadline = runner.machine.deadline()
        assert deadline is not None
        pauses.append(deadline - runner.time)
        runner.time = deadline - 0.001
        assert runner.step(RetryTimerExpired()) == []
        runner.time = deadline
        assert verbs(runner.step(RetryTimerExpired())) == [DriverOperation.PREPARE]
    assert pauses == [1.0, 2.0, 4.0, 8.0, 16.0, 30.0, 30.0]
    assert (runner.state, runner.machine.status.error) == (TaskState.PREPARING, "not now")
    runner.step(Prepared())
    assert runner.machine.status.error == ""


def test_driver_can_request_longer_retry_delay() -> None:
    runner = TaskRunner(TaskState.PREPARING)
    runner.steps(StartManagingTask(), OperationFailed("busy", retry_after_s=60.0))
    assert runner.machine.deadline() == runner.time + 60.0


def test_repeated_error_is_reported_once() -> None:
    runner = TaskRunner(TaskState.PREPARING)
    runner.step(StartManagingTask())
    assert len(runner.step(OperationFailed("busy", retry_after_s=0.0))) == 1
    runner.time += 10
    runner.step(RetryTimerExpired())
    assert runner.step(OperationFailed("busy", retry_after_s=0.0)) == []


@pytest.mark.parametrize(
    "events",
    [
        (),
        (StartManagingTask(),),
        (StartManagingTask(), Prepared()),
        (StartManagingTask(), Prepared(), Started(HANDLE, SEEN, False)),
    ],
)
def test_shutdown_request_interrupts_operation_in_progress(events: tuple[Event, ...]) -> None:
    runner = TaskRunner()
    runner.steps(*events)
    actions = runner.step(DesiredStateChanged(TaskState.SHUTDOWN))
    assert actions == ([CancelOperation()] if events else []) + [RunOperation(DriverOperation.SHUTDOWN)]
    actions = runner.step(Stopped(Exit(signal=15) if len(events) == 3 else None))
    assert states(actions) == [TaskState.SHUTDOWN]
    assert runner.machine.status.exit_code == (143 if len(events) == 3 else None)


def test_task_retries_immediately_when_dependency_becomes_available() -> None:
    runner = TaskRunner()
    assert runner.step(RetryNow()) == [], "a task that isn't waiting must ignore the retry"
    runner.steps(StartManagingTask(), OperationFailed("no driver", retry_after_s=50.0))
    report, run = runner.step(RetryNow())
    assert isinstance(report, ReportTaskStatus)
    assert report.status.error == ""
    assert run == RunOperation(DriverOperation.PREPARE)
    assert runner.step(RetryNow()) == [], "a retry must be ignored while an operation is in progress"


def test_shutdown_request_cancels_retry_delay() -> None:
    runner = TaskRunner(TaskState.PREPARING)
    runner.steps(StartManagingTask(), OperationFailed("busy", retry_after_s=50.0))
    assert runner.step(DesiredStateChanged(TaskState.SHUTDOWN)) == [RunOperation(DriverOperation.SHUTDOWN)]
    assert runner.machine.deadline() is None


def test_temporary_shutdown_failure_is_retried() -> None:
    runner = TaskRunner(TaskState.RUNNING)
    runner.steps(
        StartManagingTask(),
        DesiredStateChanged(TaskState.SHUTDOWN),
        OperationFailed("engine is away", retry_after_s=0.0),
    )
    runner.time += 1.0
    assert runner.step(RetryTimerExpired()) == [RunOperation(DriverOperation.SHUTDOWN)]


def test_task_is_shut_down_when_marked_for_removal_unless_already_finished() -> None:
    runner = TaskRunner(TaskState.RUNNING)
    assert runner.steps(StartManagingTask(), DesiredStateChanged(TaskState.REMOVE)) == [
        CancelOperation(),
        RunOperation(DriverOperation.SHUTDOWN),
    ]
    ended = TaskRunner(TaskState.FAILED)
    assert ended.steps(StartManagingTask(), DesiredStateChanged(TaskState.REMOVE)) == []


def test_desired_state_cannot_move_backward() -> None:
    runner = TaskRunner(TaskState.RUNNING)
    runner.step(StartManagingTask())
    assert runner.steps(DesiredStateChanged(TaskState.READY)) == []
    assert runner.steps(DesiredStateChanged(TaskState.RUNNING)) == []


def test_ready_task_starts_when_desired_state_becomes_running() -> None:
    runner = TaskRunner(desired=TaskState.READY)
    runner.step(StartManagingTask())
    assert states(runner.step(Prepared())) == [TaskState.READY]
    assert verbs(runner.step(DesiredStateChanged(TaskState.RUNNING))) == [DriverOperation.START]


def test_desired_state_change_to_running_does_not_interrupt_prepare() -> None:
    runner = TaskRunner(desired=TaskState.READY)
    runner.step(StartManagingTask())
    assert runner.step(DesiredStateChanged(TaskState.RUNNING)) == []
    assert verbs(runner.step(Prepared())) == [DriverOperation.START]


@pytest.mark.parametrize("state", [TaskState.ASSIGNED, TaskState.RUNNING, TaskState.FAILED])
def test_unassigned_task_is_cleaned_up_exactly_once(state: TaskState) -> None:
    runner = TaskRunner(state)
    initial_actions = runner.step(StartManagingTask())
    actions = runner.step(Unassigned())
    assert actions == ([CancelOperation()] if verbs(initial_actions) else []) + [RunOperation(DriverOperation.REMOVE)]
    assert runner.step(Unassigned()) == []
    assert runner.step(Removed()) == [StopTrackingTask()]


def test_failed_removal_is_retried_and_finally_abandoned() -> None:
    runner = TaskRunner(TaskState.FAILED)
    runner.steps(StartManagingTask(), Unassigned())
    for _ in range(REMOVE_ATTEMPTS_MAX - 1):
        assert runner.step(OperationFailed("stuck")) == []
        deadline = runner.machine.deadline()
        assert deadline is not None
        runner.time = deadline
        assert runner.step(RetryTimerExpired()) == [RunOperation(DriverOperation.REMOVE)]
    assert runner.step(OperationFailed("stuck")) == [StopTrackingTask(left_behind="stuck")]


@pytest.mark.parametrize(
    ("state", "expected"),
    [
        (TaskState.PREPARING, TaskState.REJECTED),
        (TaskState.STARTING, TaskState.FAILED),
        (TaskState.RUNNING, TaskState.FAILED),
    ],
)
def test_task_that_writes_to_volume_is_stopped_before_it_is_marked_failed(
    state: TaskState, expected: TaskState
) -> None:
    runner = TaskRunner(state, writes=True)
    runner.step(StartManagingTask())
    actions = runner.step(OperationFailed("the driver broke"))
    assert (runner.state, verbs(actions)) == (state, [DriverOperation.SHUTDOWN])
    runner.step(OperationFailed("the engine refuses"))
    assert runner.state is state, "the state must not change while the task may be writing"
    runner.time += 1.0
    assert runner.step(RetryTimerExpired()) == [RunOperation(DriverOperation.SHUTDOWN)]
    runner.step(Stopped(Exit(signal=9)))
    assert (runner.state, runner.machine.status.error) == (expected, "the driver broke")
    assert runner.machine.status.exit_code == 137


@pytest.mark.parametrize(
    "error", [OperationFailed("unhealthy", exit=Exit(code=1)), OperationFailed("no driver", is_stopped=True)]
)
def test_task_that_writes_to_volume_is_marked_failed_immediately_if_it_already_exited(error: OperationFailed) -> None:
    runner = TaskRunner(TaskState.RUNNING, writes=True)
    runner.steps(StartManagingTask(), error)
    assert runner.state is TaskState.FAILED


def test_unassigned_task_that_writes_to_volume_is_stopped_before_removal() -> None:
    runner = TaskRunner(TaskState.RUNNING, writes=True)
    assert runner.steps(StartManagingTask(), Unassigned()) == [
        CancelOperation(),
        RunOperation(DriverOperation.SHUTDOWN),
    ]
    for _ in range(2 * REMOVE_ATTEMPTS_MAX):
        assert StopTrackingTask not in map(type, runner.step(OperationFailed("the engine is away", retry_after_s=0.0)))
        runner.time += 60.0
        assert runner.step(RetryTimerExpired()) == [RunOperation(DriverOperation.SHUTDOWN)]
    assert verbs(runner.step(Stopped(None))) == [DriverOperation.REMOVE]
    assert runner.step(Removed()) == [StopTrackingTask()]


@pytest.mark.parametrize(
    ("state", "verb"),
    [
        (TaskState.PREPARING, DriverOperation.PREPARE),
        (TaskState.STARTING, DriverOperation.START),
        (TaskState.RUNNING, DriverOperation.WAIT),
    ],
)
def test_task_recovered_after_agent_restart_resumes_from_its_last_state(
    state: TaskState, verb: DriverOperation
) -> None:
    assert TaskRunner(state, handle=HANDLE).step(StartManagingTask()) == [RunOperation(verb)]


def test_status_timestamps_never_decrease() -> None:
    runner = TaskRunner(TaskState.RUNNING)
    runner.step(StartManagingTask())
    runner.machine = TaskStateMachine(
        TaskId("t"),
        desired=TaskState.RUNNING,
        status=TaskStatus(state=TaskState.RUNNING, timestamp=9e9),
        handle=None,
        writes=False,
        prepares_late=False,
    )
    runner.steps(StartManagingTask(), Exited(Exit(code=0)))
    assert runner.machine.status.timestamp == 9e9


def test_task_with_deferred_preparation_is_not_prepared_until_restart_delay_ends() -> None:
    runner = TaskRunner()
    status = TaskStatus(state=TaskState.ASSIGNED)
    runner.machine = TaskStateMachine(
        TaskId("t"), desired=TaskState.READY, status=status, prepares_late=True, handle=None, writes=False
    )
    assert RunOperation(DriverOperation.PREPARE) not in runner.step(StartManagingTask())
    assert RunOperation(DriverOperation.PREPARE) in runner.step(DesiredStateChanged(TaskState.COMPLETE))
    assert RunOperation(DriverOperation.START) in runner.step(Prepared())
