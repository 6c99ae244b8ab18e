"""The state machine of one child process: start, readiness, restart with backoff, stop, and permanent failure.

The state machine takes events and the current time, and returns actions. ``shell/children.py`` runs one for each child,
and handles the actual processes, signals, and timers.

Invariants: each child has at most one process at a time, and a child that was stopped is never started again.
"""

from __future__ import annotations

import random
from enum import StrEnum

from swarmbus.kit.lifecycle.exit_codes import ExitCode
from swarmbus.kit.model.backoff import back_off_s
from swarmbus.kit.model.value import FrozenStruct

BACK_OFF_FIRST_S = 0.1
BACK_OFF_MAX_S = 15.0
STEADY_S = 10.0
"""If a child exits after running for at least this long, it is restarted immediately, and its backoff is reset."""
CRASH_LOOP_FAILURES = 3
"""The number of consecutive failures after which a child that isn't serving counts as failed."""
STOP_GRACE_S = 10.0
"""The time between SIGTERM and SIGKILL. It is longer than a child's own shutdown timeout."""
UNRESPONSIVE_FIRST_S = 10.0
UNRESPONSIVE_MAX_S = 300.0
"""The initial and maximum time that a child can run without a connection to the supervisor before it is killed.

The timeout doubles each time it expires, which can happen repeatedly on a host that is swapping.
"""
LATE_S = 1.0
"""If the unresponsiveness timer fires later than this, the host or the supervisor was paused.

The timer then restarts, and the child isn't killed.
"""
RECOVERED_S = 600.0
"""After a child has run for this long, its unresponsiveness timeout is reset to the initial value."""


class ChildState(StrEnum):
    STARTING = "starting"
    READY = "ready"
    SILENT = "silent"
    """The child's connection to the supervisor is lost. The child may have exited or hung."""
    BACKING_OFF = "backing-off"
    STOPPING = "stopping"
    STOPPED = "stopped"
    FAILED = "failed"


# -- events


class StartRequested(FrozenStruct):
    """Run the child."""


class ChildReady(FrozenStruct):
    """The child reported that it is ready."""


class ChildDisconnected(FrozenStruct):
    """The child's connection was lost, because the child is exiting or has stopped responding."""


class ChildExited(FrozenStruct):
    """The process exited. ``code`` is its exit code, or the negated number of the signal that killed it."""

    code: int


class StopRequested(FrozenStruct):
    """Stop the child. With ``force``, kill it immediately."""

    force: bool = False


class TimerExpired(FrozenStruct):
    """The deadline passed."""


ChildEvent = StartRequested | ChildReady | ChildDisconnected | ChildExited | StopRequested | TimerExpired

# -- actions


class SpawnAction(FrozenStruct):
    """Start the process."""


class TerminateAction(FrozenStruct):
    """Send SIGTERM."""


class KillAction(FrozenStruct):
    """Send SIGKILL."""


class LogExitAction(FrozenStruct):
    """Log an unexpected exit."""

    event: str
    cause: str
    restart_in_s: float


class FailNodeAction(FrozenStruct):
    """Stop the node with this reason, because a restart can't help."""

    code: ExitCode
    reason: str


ChildAction = SpawnAction | TerminateAction | KillAction | LogExitAction | FailNodeAction

_KNOWN = {int(code): code for code in ExitCode}
_REASONS = {
    ExitCode.USAGE: "its settings are invalid",
    ExitCode.IDENTITY_LOST: "the cluster has removed this node or rejects its certificate. The node's tasks are still running, and the "
    "cluster may have started replacements; run `supervisor leave --force` to stop them and empty the state "
    "directory, then join again with a token",
    ExitCode.STORE_DAMAGED: "its store is corrupt",
    ExitCode.LOCKED: "a port or its state is in use, or its state is locked",
    ExitCode.OUTDATED: "a newer version wrote data that this version cannot read; install the version that the other managers run",
}
_RETRYABLE = frozenset({ExitCode.USAGE, ExitCode.LOCKED})
"""The exit codes that are normally fatal, but are retried if the child has been ready before.

The child's settings haven't changed since then, so the cause must be temporary, such as a port that is in use.
"""


class ChildStateMachine:
    def __init__(self, name: str, rng: random.Random, *, has_served: bool) -> None:
        """Set ``has_served`` if the node has already run successfully with this child's settings."""
        self.name = name
        self.state = ChildState.STOPPED
        self.since = 0.0
        self.restarts = 0
        self._rng = rng
        self._spawned_at = 0.0
        self._failures = 0
        self._timeouts = 0
        self._has_served = has_served
        self._stop_wanted = False
        self._deadline: float | None = None

    @property
    def is_alive(self) -> bool:
        """Whether the process exists."""
        return self.state in {ChildState.STARTING, ChildState.READY, ChildState.SILENT, ChildState.STOPPING}

    def deadline(self) -> float | None:
        """Return the time at which to send Timer, or None if no timer is pending."""
        return self._deadline

    def check_invariants(self) -> None:
        waiting = self.state in {ChildState.BACKING_OFF, ChildState.STOPPING, ChildState.SILENT}
        assert waiting or self._deadline is None, f"{self.name}: a timer is pending in state {self.state}"

    def step(self, now: float, event: ChildEvent) -> list[ChildAction]:
        """Process one event and return the actions to perform, in order."""
        actions = self._dispatch_event(now, event)
        self.check_invariants()
        return actions

    @property
    def has_failed(self) -> bool:
        """Whether the child has failed permanently, or keeps crashing."""
        is_restarting = self.state in {ChildState.STARTING, ChildState.BACKING_OFF}
        return self.state is ChildState.FAILED or (is_restarting and self._failures >= CRASH_LOOP_FAILURES)

    def _dispatch_event(self, now: float, event: ChildEvent) -> list[ChildAction]:
        match event:
            case StartRequested():
                assert not self._stop_wanted, f"{self.name} was already stopped"
                return [] if self.is_alive or self.state is ChildState.BACKING_OFF else self._spawn(now)
            case ChildReady():
                self._has_served = True
                if self.state is ChildState.STARTING:
                    self._enter_state(ChildState.READY, now)
                return []
            case ChildDisconnected():
                if self.state in {ChildState.STARTING, ChildState.READY}:
                    self._enter_state(ChildState.SILENT, now, deadline=now + self._unresponsive_timeout_s())
                return []
            case ChildExited(code=code):
                return self._on_exited(now, code)
            case StopRequested(force=force):
                return self._on_stop_requested(now, force=force)
            case TimerExpired():
                return self._on_timer_expired(now)

    def _spawn(self, now: float) -> list[ChildAction]:
        self._enter_state(ChildState.STARTING, now)
        self._spawned_at = now
        return [SpawnAction()]

    def _on_exited(self, now: float, code: int) -> list[ChildAction]:
        assert self.is_alive, f"{self.name} exited but was not running"
        if self._stop_wanted:
            self._enter_state(ChildState.STOPPED, now)
            return []
        known = _KNOWN.get(code)
        if known is not None and known.is_permanent and not (self._has_served and known in _RETRYABLE):
            self._enter_state(ChildState.FAILED, now)
            reason = f"the {self.name} process cannot continue: {_REASONS[known]} (see its log for details)"
            return [FailNodeAction(code=known, reason=reason)]
        lived_s = now - self._spawned_at
        was_unresponsive = self.state is ChildState.SILENT and (self._deadline is None or code == ExitCode.OK)
        if lived_s >= RECOVERED_S and not was_unresponsive:
            self._timeouts = 0
        if was_unresponsive:
            self._timeouts += 1
            self._failures = self._timeouts
        else:
            self._failures = 0 if lived_s >= STEADY_S else self._failures + 1
        self.restarts += 1
        delay_s = self._next_restart_delay_s()
        note = LogExitAction(event="process died", cause=_describe_exit_code(code), restart_in_s=round(delay_s, 3))
        if delay_s == 0:
            return [note, *self._spawn(now)]
        self._enter_state(ChildState.BACKING_OFF, now, deadline=now + delay_s)
        return [note]

    def _next_restart_delay_s(self) -> float:
        """Return the restart delay.

        It is zero after a stable run, and doubles with each consecutive failure. Jitter reduces it by up to half.
        """
        if self._failures == 0:
            return 0.0
        full_s = back_off_s(self._failures, first_s=BACK_OFF_FIRST_S, max_s=BACK_OFF_MAX_S)
        return full_s * (0.5 + self._rng.random() / 2)

    def _unresponsive_timeout_s(self) -> float:
        return min(UNRESPONSIVE_MAX_S, UNRESPONSIVE_FIRST_S * 2.0 ** min(self._timeouts, 20))

    def _on_stop_requested(self, now: float, *, force: bool) -> list[ChildAction]:
        first = not self._stop_wanted
        self._stop_wanted = True
        if not self.is_alive:
            if self.state is not ChildState.FAILED:
                self._enter_state(ChildState.STOPPED, now)
            return []
        if force:
            self._enter_state(ChildState.STOPPING, now)
            return [KillAction()]
        if not first:
            return []
        self._enter_state(ChildState.STOPPING, now, deadline=now + STOP_GRACE_S)
        return [TerminateAction()]

    def _on_timer_expired(self, now: float) -> list[ChildAction]:
        if self._deadline is None or now < self._deadline:
            return []
        if self.state is ChildState.BACKING_OFF:
            return self._spawn(now)
        if self.state is ChildState.SILENT:
            if now - self._deadline > LATE_S:
                self._deadline = now + self._unresponsive_timeout_s()
                return []
            self._deadline = None
            return [
                LogExitAction(
                    event="process unresponsive",
                    cause="the process is not responding and will be killed",
                    restart_in_s=0.0,
                ),
                KillAction(),
            ]
        assert self.state is ChildState.STOPPING
        self._deadline = None
        return [KillAction()]

    def _enter_state(self, state: ChildState, now: float, *, deadline: float | None = None) -> None:
        self.state = state
        self.since = now
        self._deadline = deadline


def _describe_exit_code(code: int) -> str:
    if code < 0:
        return f"killed by signal {-code}"
    if code == ExitCode.CRASH:
        return "a broken invariant or an unexpected error; the traceback is in the process's log"
    return f"exit code {_KNOWN[code].name if code in _KNOWN else code}"
