"""State machine of this node's session with the leader's dispatcher: registration, heartbeats, and reconnection.

This module does no I/O. It returns actions, and the agent's I/O layer (``agent/shell``) runs them by finding
managers and opening and closing streams.

A session consists of the registration, heartbeats, the task assignment stream, and log subscriptions. If one of them
fails, all are closed. The next registration includes the previous session ID, so that the dispatcher can resume the
session. Losing or replacing a session never affects tasks.
"""

from __future__ import annotations

import random
from enum import StrEnum
from typing import assert_never

from msgspec import Struct

from swarmbus.kit.model.backoff import back_off_s
from swarmbus.kit.model.ids import SessionId

BACK_OFF_FIRST_S = 0.1
BACK_OFF_MAX_S = 8.0
REJECTED_BACK_OFF_MAX_S = 1.0
"""Maximum reconnection backoff after a manager rejects this node.

It is short because the manager is reachable, and a node that was removed from the cluster should detect that quickly.
"""
REGISTER_TIMEOUT_S = 5.0
REJECTIONS_MAX = 5
"""Number of rejections by managers after which the node concludes that it was removed from the cluster.

Only a successful registration resets the count. Other failures don't, because a removed node with an outdated manager
list also tries managers that are gone, unreachable, or demoted between rejections.
"""
STABLE_S = 8.0
"""A session that lasts this long resets the reconnection backoff.

The dispatcher rejects nodes that register at shorter intervals.
"""


class Stage(StrEnum):
    IDLE = "idle"
    WAITING = "waiting"
    SEARCHING = "searching"
    REGISTERING = "registering"
    REGISTERED = "registered"


# -- events -----------------------------------------------------------------------------------------------------------


class StartSession(Struct, frozen=True):
    """Open a session, and reopen it whenever it is lost."""


class Connected(Struct, frozen=True):
    """A manager was found, and the registration request was sent."""

    extra_s: float = 0.0
    """The time that a large cluster's leader gets in addition to ``REGISTER_TIMEOUT_S``."""


class Registered(Struct, frozen=True):
    """The dispatcher sent the first message of the session, which confirms the registration."""

    session_id: SessionId


class HeartbeatAcknowledged(Struct, frozen=True):
    """A heartbeat was acknowledged."""

    period_s: float


class AssignmentMessageMissed(Struct, frozen=True):
    """A message in the dispatcher's task assignment stream was missed."""


class SessionLost(Struct, frozen=True):
    """A part of the session failed."""

    reason: str
    session_unknown: bool = False
    """Whether the dispatcher didn't recognize the session ID. If so, the next registration doesn't include that ID."""
    immediately: bool = False
    """Whether to reconnect without a delay, because the node was redirected or closed the session itself.

    If the previous attempt was also immediate, the normal backoff applies.
    """
    rejected: bool = False
    """Whether a manager on another node didn't recognize this node or rejected its certificate."""


class SessionTimerExpired(Struct, frozen=True):
    """Timer event: the time returned by ``deadline()`` has been reached."""


Event = (
    StartSession
    | Connected
    | Registered
    | HeartbeatAcknowledged
    | AssignmentMessageMissed
    | SessionLost
    | SessionTimerExpired
)

# -- actions ----------------------------------------------------------------------------------------------------------


class OpenSession(Struct, frozen=True):
    """Find a manager and register with it, requesting to resume the session that has this ID."""

    session_id: SessionId


class CloseSession(Struct, frozen=True):
    """Close all parts of the current session."""

    reason: str


class OpenAssignmentsStream(Struct, frozen=True):
    """Open the assignments stream, replacing any existing one."""

    session_id: SessionId


class SendHeartbeat(Struct, frozen=True):
    """Send a heartbeat."""

    session_id: SessionId


class ResendAllTaskStatuses(Struct, frozen=True):
    """Report the status of every task again."""


class SignalReady(Struct, frozen=True):
    """Signal readiness, because the first session has been registered."""


class StopReconnecting(Struct, frozen=True):
    """Stop reconnecting, because this node isn't a member of the cluster."""

    reason: str


Action = (
    OpenSession
    | CloseSession
    | OpenAssignmentsStream
    | SendHeartbeat
    | ResendAllTaskStatuses
    | SignalReady
    | StopReconnecting
)

# -- state machine


class SessionStateMachine:
    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self.stage = Stage.IDLE
        self.session_id = SessionId("")
        """The ID of the latest session, or empty before the first one."""
        self._back_off_s = 0.0
        self._retried_immediately = False
        self._rejections = 0
        self._gaps = 0
        self._registered_at = 0.0
        self._ready_signaled = False
        self._open_at: float | None = None
        self._register_deadline: float | None = None
        self._heartbeat_at: float | None = None
        self._assign_at: float | None = None

    def deadline(self) -> float | None:
        times = (self._open_at, self._register_deadline, self._heartbeat_at, self._assign_at)
        return min((time for time in times if time is not None), default=None)

    def step(self, now: float, event: Event) -> list[Action]:
        """Process one event at monotonic time ``now``. The caller must run the returned actions in order."""
        match event:
            case StartSession():
                assert self.stage is Stage.IDLE, "the state machine must be started only once"
                return self._open_session()
            case Connected(extra_s):
                if self.stage is Stage.SEARCHING:
                    self.stage = Stage.REGISTERING
                    self._register_deadline = now + REGISTER_TIMEOUT_S + extra_s
                return []
            case Registered(session_id):
                return self._on_registered(now, session_id)
            case HeartbeatAcknowledged(period_s):
                if self.stage is Stage.REGISTERED:
                    self._heartbeat_at = now + period_s
                return []
            case AssignmentMessageMissed():
                return self._on_assignment_missed(now)
            case SessionLost():
                return self._on_session_lost(now, event)
            case SessionTimerExpired():
                return self._on_timer_expired(now)
            case _:
                assert_never(event)

    def _open_session(self) -> list[Action]:
        self.stage = Stage.SEARCHING
        self._open_at = None
        return [OpenSession(self.session_id)]

    def _on_registered(self, now: float, session_id: SessionId) -> list[Action]:
        if self.stage is not Stage.REGISTERING:
            return []
        self.stage = Stage.REGISTERED
        self.session_id = session_id
        self._register_deadline = None
        self._registered_at = now
        self._retried_immediately = False
        self._rejections = 0
        self._gaps = 0
        actions: list[Action] = [SendHeartbeat(session_id), OpenAssignmentsStream(session_id), ResendAllTaskStatuses()]
        if not self._ready_signaled:
            self._ready_signaled = True
            actions.append(SignalReady())
        return actions

    def _on_assignment_missed(self, now: float) -> list[Action]:
        if self.stage is not Stage.REGISTERED:
            return []
        self._gaps += 1
        if self._gaps == 1:
            return [OpenAssignmentsStream(self.session_id)]
        self._assign_at = now + back_off_s(self._gaps + 1, first_s=BACK_OFF_FIRST_S, max_s=BACK_OFF_MAX_S)
        return []

    def _on_session_lost(self, now: float, event: SessionLost) -> list[Action]:
        if self.stage in {Stage.IDLE, Stage.WAITING}:
            return []
        if self.stage is Stage.REGISTERED and now - self._registered_at >= STABLE_S:
            self._back_off_s = 0.0
        self._rejections += event.rejected
        longest_s = REJECTED_BACK_OFF_MAX_S if event.rejected else BACK_OFF_MAX_S
        self._back_off_s = min(BACK_OFF_FIRST_S + 2 * self._back_off_s, longest_s)
        self._retried_immediately = event.immediately and not self._retried_immediately
        delay_s = 0.0 if self._retried_immediately else self._rng.uniform(0.0, self._back_off_s)
        self.stage = Stage.WAITING
        self._open_at = now + delay_s
        self._register_deadline = self._heartbeat_at = self._assign_at = None
        if event.session_unknown:
            self.session_id = SessionId("")
        if self._rejections >= REJECTIONS_MAX:
            return [CloseSession(event.reason), StopReconnecting(event.reason)]
        return [CloseSession(event.reason)]

    def _on_timer_expired(self, now: float) -> list[Action]:
        if self._open_at is not None and now >= self._open_at:
            return self._open_session()
        if self._register_deadline is not None and now >= self._register_deadline:
            return self._on_session_lost(now, SessionLost("session initiation timed out"))
        actions: list[Action] = []
        if self._heartbeat_at is not None and now >= self._heartbeat_at:
            self._heartbeat_at = None
            actions.append(SendHeartbeat(self.session_id))
        if self._assign_at is not None and now >= self._assign_at:
            self._assign_at = None
            actions.append(OpenAssignmentsStream(self.session_id))
        return actions
