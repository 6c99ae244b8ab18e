"""A user's call to any manager reaches the leader despite leader changes and connection failures.

It is forwarded between managers at most once, and it runs only once unless it is safe to repeat.
"""

from __future__ import annotations

import random

from hypothesis import given, note
from hypothesis import strategies as st

from swarmbus.gateway.core.forwarding import (
    FailedAttempt,
    ForwardToLeader,
    RequestOrigin,
    ReturnError,
    WaitForLeaderChange,
    decide_retry_action,
)
from swarmbus.kit.errors import Details, Unavailable

MANAGERS = ("m1", "m2", "m3")
ATTEMPTS_MAX = 100


class Call:
    """One call in flight."""

    def __init__(self, seed: int, *, may_repeat: bool) -> None:
        self.rng = random.Random(seed)
        self.may_repeat = may_repeat
        self.leader = self.rng.choice(MANAGERS)
        self.known = dict.fromkeys(MANAGERS, self.leader)
        """Each manager's view of the current leader."""
        self.ran = 0
        self.failures = self.rng.randrange(6)
        """The number of failures left to inject."""

    def at(self, manager: str, origin: RequestOrigin, hops: int) -> Unavailable | None:
        """Handle the call on a manager's gateway. Return None on success, or the error for the caller."""
        assert hops <= 1, "a call was forwarded more than once"
        target = ""
        for number in range(1, ATTEMPTS_MAX):
            error = self.at(target, RequestOrigin.MANAGER_GATEWAY, hops + 1) if target else self._run_on(manager)
            if error is None:
                return None
            attempt = FailedAttempt(number=number, forwarded_to=target, error=error)
            match decide_retry_action(attempt, origin=origin, may_repeat=self.may_repeat, local_id=manager):
                case ReturnError():
                    return error
                case ForwardToLeader(node_id=leader):
                    target = leader
                case WaitForLeaderChange():
                    target = ""
                    self.known[manager] = self.leader
        raise AssertionError("the call never finished")

    def _run_on(self, manager: str) -> Unavailable | None:
        """Run the call on a manager's local process, which succeeds only on the leader."""
        has_failure = self.failures > 0 and self.rng.random() < 0.6
        self.failures -= has_failure
        if has_failure and self.rng.random() < 0.5:
            self.leader = self.rng.choice(MANAGERS)
        if manager != self.leader:
            return Unavailable("another leads", Details(leader=self.known[manager], leader_addr="somewhere"))
        self.ran += 1
        return Unavailable("connection lost", Details(maybe_executed=True)) if has_failure else None


@given(
    seed=st.integers(0, 2**32),
    may_repeat=st.booleans(),
    origin=st.sampled_from((RequestOrigin.USER, RequestOrigin.JOINER)),
)
def test_forwarded_call_reaches_leader_and_runs_once(seed: int, may_repeat: bool, origin: RequestOrigin) -> None:
    note(f"seed {seed}")
    call = Call(seed, may_repeat=may_repeat)
    error = call.at(call.rng.choice(MANAGERS), origin, 0)
    assert call.ran == 1 or may_repeat
    assert error is None or error.details.maybe_executed, "an error for a call that ran must have maybe_executed set"
    assert error is None or not may_repeat
