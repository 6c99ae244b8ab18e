"""Tests the state machine for a supervised child process."""

from __future__ import annotations

import random

import pytest

from swarmbus.kit.lifecycle.exit_codes import ExitCode
from swarmbus.supervisor.core.child import (
    BACK_OFF_MAX_S,
    STEADY_S,
    STOP_GRACE_S,
    UNRESPONSIVE_FIRST_S,
    UNRESPONSIVE_MAX_S,
    ChildDisconnected,
    ChildEvent,
    ChildExited,
    ChildReady,
    ChildState,
    ChildStateMachine,
    FailNodeAction,
    KillAction,
    LogExitAction,
    SpawnAction,
    StartRequested,
    StopRequested,
    TerminateAction,
    TimerExpired,
)
from tests.support.seeds import SEED


def new_child() -> ChildStateMachine:
    return ChildStateMachine("raft", random.Random(1), has_served=False)


def state_of(child: ChildStateMachine) -> ChildState:
    return child.state


def after(child: ChildStateMachine, *events: tuple[float, ChildEvent]) -> ChildStateMachine:
    for now, event in events:
        child.step(now, event)
    return child


def test_child_starts_serves_and_stops() -> None:
    child = new_child()
    assert child.step(0, StartRequested()) == [SpawnAction()]
    assert child.step(1, ChildReady()) == []
    assert state_of(child) is ChildState.READY
    assert child.step(2, StopRequested()) == [TerminateAction()]
    assert child.step(3, ChildExited(code=0)) == []
    assert state_of(child) is ChildState.STOPPED
    assert child.restarts == 0


def test_long_running_child_restarts_immediately_after_kill() -> None:
    child = after(new_child(), (0, StartRequested()), (1, ChildReady()))
    actions = child.step(STEADY_S + 1, ChildExited(code=-9))
    assert [type(action) for action in actions] == [LogExitAction, SpawnAction]
    assert isinstance(actions[0], LogExitAction)
    assert "signal 9" in actions[0].cause
    assert state_of(child) is ChildState.STARTING


def test_crashing_child_restarts_with_capped_backoff() -> None:
    child = after(new_child(), (0, StartRequested()))
    now, waits = 0.0, []
    for _ in range(12):
        child.step(now, ChildExited(code=1))
        deadline = child.deadline()
        assert deadline is not None
        waits.append(deadline - now)
        assert child.step(deadline - 0.001, TimerExpired()) == []
        assert child.step(deadline, TimerExpired()) == [SpawnAction()]
        now = deadline
    assert waits[0] <= 0.1
    assert all(wait <= BACK_OFF_MAX_S for wait in waits)
    assert min(waits[-3:]) >= BACK_OFF_MAX_S / 2
    assert child.restarts == 12


def test_crash_exit_code_is_logged_with_cause() -> None:
    note = after(new_child(), (0, StartRequested())).step(1, ChildExited(code=ExitCode.CRASH))[0]
    assert isinstance(note, LogExitAction)
    assert "broken invariant" in note.cause


@pytest.mark.parametrize("code", [code for code in ExitCode if code.is_permanent])
def test_child_is_not_restarted_after_fatal_exit_code(code: ExitCode) -> None:
    child = after(new_child(), (0, StartRequested()))
    (action,) = child.step(1, ChildExited(code=code))
    assert isinstance(action, FailNodeAction)
    assert action.code is code
    assert "raft" in action.reason
    assert state_of(child) is ChildState.FAILED
    assert child.deadline() is None


def test_child_is_restarted_after_unrequested_clean_exit() -> None:
    child = after(new_child(), (0, StartRequested()), (1, ChildReady()))
    assert child.step(50, ChildExited(code=0))[-1] == SpawnAction()


def test_child_is_killed_after_stop_grace_period() -> None:
    child = after(new_child(), (0, StartRequested()), (1, StopRequested()))
    assert child.deadline() == 1 + STOP_GRACE_S
    assert child.step(1 + STOP_GRACE_S, TimerExpired()) == [KillAction()]
    assert child.step(20, ChildExited(code=-9)) == []
    assert state_of(child) is ChildState.STOPPED


def test_second_stop_request_sends_signal_only_when_forced() -> None:
    child = after(new_child(), (0, StartRequested()), (1, StopRequested()))
    assert child.step(2, StopRequested()) == []
    assert child.step(3, StopRequested(force=True)) == [KillAction()]


def test_stop_during_backoff_cancels_restart() -> None:
    child = after(new_child(), (0, StartRequested()), (1, ChildExited(code=1)))
    assert state_of(child) is ChildState.BACKING_OFF
    assert child.step(1, StopRequested()) == []
    assert state_of(child) is ChildState.STOPPED
    assert child.deadline() is None


def test_crash_during_stop_is_not_failure() -> None:
    child = after(new_child(), (0, StartRequested()), (1, StopRequested()))
    assert child.step(2, ChildExited(code=ExitCode.CRASH)) == []
    assert state_of(child) is ChildState.STOPPED


def test_late_ready_report_is_ignored_while_stopping() -> None:
    child = after(new_child(), (0, StartRequested()), (1, StopRequested()))
    child.step(2, ChildReady())
    assert state_of(child) is ChildState.STOPPING


def test_child_invariants_hold_for_random_events() -> None:
    seed = SEED
    print(f"seed {seed}")  # noqa: T201
    rng = random.Random(seed)
    for _ in range(300):
        child, now, running, stop_requested = (
            ChildStateMachine("ca", random.Random(rng.random()), has_served=False),
            0.0,
            0,
            False,
        )
        for _ in range(60):
            now += rng.expovariate(0.5)
            choices: list[ChildEvent] = [ChildReady(), TimerExpired(), StopRequested(force=rng.random() < 0.3)]
            if not stop_requested:
                choices.append(StartRequested())
            if running:
                choices.append(ChildExited(code=rng.choice([0, 1, -9, 64, 69, 3])))
            event = rng.choice(choices)
            stop_requested = stop_requested or isinstance(event, StopRequested)
            running -= isinstance(event, ChildExited)
            for action in child.step(now, event):
                running += isinstance(action, SpawnAction)
                assert not (stop_requested and isinstance(action, SpawnAction)), (
                    "a process was started after a stop request"
                )
            assert running in {0, 1}
            assert child.is_alive == bool(running)


def hang(child: ChildStateMachine, now: float) -> tuple[float, float]:
    """Make a serving child hang until it is killed. Return the time until the kill, and the time of the restart."""
    child.step(now, ChildReady())
    assert child.step(now, ChildDisconnected()) == []
    killed_at = child.deadline()
    assert killed_at is not None
    note, kill = child.step(killed_at, TimerExpired())
    assert isinstance(note, LogExitAction)
    assert kill == KillAction()
    child.step(killed_at, ChildExited(code=-9))
    again = child.deadline() or killed_at
    child.step(again, TimerExpired())
    return killed_at - now, again


def test_timeout_before_killing_unresponsive_child_grows_with_each_hang() -> None:
    child = after(new_child(), (0, StartRequested()))
    waits, now = [], 100.0
    for _ in range(8):
        waited, now = hang(child, now)
        waits.append(waited)
        assert state_of(child) is ChildState.STARTING
    assert waits[:3] == [UNRESPONSIVE_FIRST_S, 2 * UNRESPONSIVE_FIRST_S, 4 * UNRESPONSIVE_FIRST_S]
    assert waits[-1] == UNRESPONSIVE_MAX_S
    assert hang(child, now + 3600)[0] == UNRESPONSIVE_MAX_S, (
        "the timeout must stay at its maximum after a previous hang"
    )
    child.step(now + 9000, ChildExited(code=1))
    child.step(child.deadline() or now + 9000, TimerExpired())
    assert hang(child, now + 9100)[0] == UNRESPONSIVE_FIRST_S, (
        "the timeout must reset after a long run and a different failure"
    )


def test_timeout_for_unresponsive_child_restarts_after_host_is_suspended() -> None:
    child = after(new_child(), (0, StartRequested()), (1, ChildReady()), (20, ChildDisconnected()))
    assert child.step(20 + UNRESPONSIVE_FIRST_S + 60, TimerExpired()) == []
    assert child.deadline() == 20 + 2 * UNRESPONSIVE_FIRST_S + 60
    assert state_of(child) is ChildState.SILENT


def test_child_restarts_immediately_when_disconnect_is_followed_by_exit() -> None:
    child = after(new_child(), (0, StartRequested()), (1, ChildReady()), (STEADY_S + 1, ChildDisconnected()))
    assert [type(action) for action in child.step(STEADY_S + 1.01, ChildExited(code=-9))] == [
        LogExitAction,
        SpawnAction,
    ]


def test_unresponsive_child_gets_sigterm_and_grace_period_on_stop() -> None:
    child = after(new_child(), (0, StartRequested()), (1, ChildReady()), (20, ChildDisconnected()))
    assert child.step(21, StopRequested()) == [TerminateAction()]
    assert child.step(21 + STOP_GRACE_S, TimerExpired()) == [KillAction()]


@pytest.mark.parametrize("code", [ExitCode.USAGE, ExitCode.LOCKED])
def test_child_that_was_once_ready_is_restarted_after_transient_error_without_stopping_node(code: ExitCode) -> None:
    child = after(new_child(), (0, StartRequested()), (1, ChildReady()))
    assert [type(action) for action in child.step(STEADY_S + 1, ChildExited(code=code))] == [LogExitAction, SpawnAction]
    assert [type(action) for action in child.step(STEADY_S + 2, ChildExited(code=code))] == [LogExitAction], (
        "later restarts must be delayed"
    )
    final = after(new_child(), (0, StartRequested()), (1, ChildReady())).step(
        9, ChildExited(code=ExitCode.STORE_DAMAGED)
    )
    assert [type(action) for action in final] == [FailNodeAction]
