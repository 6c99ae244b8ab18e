"""Decides what to do with a failed request: forward it to the leader's gateway, return the error, or wait and retry.

The gateway's API proxy calls this module after each failed attempt.

Invariants:

- A call is forwarded between managers at most once.
- A call that may have taken effect is retried only if it is idempotent.
- Calls from nodes aren't forwarded: the nodes are redirected to the leader. Only calls from users and joining hosts are
  forwarded, because those callers have no other manager's address or can't reconnect.
"""

from __future__ import annotations

from enum import Enum, auto

from swarmbus.kit.errors import ErrorReason, SwarmError, Unavailable
from swarmbus.kit.model.backoff import back_off_s
from swarmbus.kit.model.value import FrozenStruct

PAUSE_FIRST_S = 0.05
PAUSE_LONGEST_S = 1.0


class RequestOrigin(Enum):
    NODE = auto()
    """An agent or gateway in the cluster, which reconnects to the leader itself."""
    USER = auto()
    """A caller on the control socket, or a user on the remote API."""
    JOINER = auto()
    """A joining host without a certificate."""
    MANAGER_GATEWAY = auto()
    """Another manager's gateway, which has already forwarded the call once."""


class FailedAttempt(FrozenStruct):
    """One failed attempt."""

    number: int
    """The attempt number, starting at 1."""
    forwarded_to: str
    """The node ID of the leader that the attempt was forwarded to, or an empty string if it was handled locally."""
    error: SwarmError


class ReturnError(FrozenStruct):
    """Return the error to the caller."""


class ForwardToLeader(FrozenStruct):
    node_id: str
    addr: str


class WaitForLeaderChange(FrozenStruct):
    """Retry the call locally when leadership changes, or after ``at_most_s`` seconds."""

    at_most_s: float


Next = ReturnError | ForwardToLeader | WaitForLeaderChange


def decide_retry_action(attempt: FailedAttempt, *, origin: RequestOrigin, may_repeat: bool, local_id: str) -> Next:
    """Return the next action after a failed attempt. ``may_repeat`` means that the call is safe to repeat."""
    error = attempt.error
    if not isinstance(error, Unavailable) or origin in {RequestOrigin.NODE, RequestOrigin.MANAGER_GATEWAY}:
        return ReturnError()
    if error.details.reason == ErrorReason.SUPERSEDED or (error.details.maybe_executed and not may_repeat):
        return ReturnError()
    leader = error.details.leader
    if not attempt.forwarded_to and leader and leader != local_id:
        return ForwardToLeader(node_id=leader, addr=error.details.leader_addr)
    pause_s = back_off_s(attempt.number, first_s=PAUSE_FIRST_S, max_s=PAUSE_LONGEST_S)
    return WaitForLeaderChange(at_most_s=max(pause_s, error.details.retry_ms / 1000))
