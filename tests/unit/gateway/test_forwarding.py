"""Tests for the forwarding decision after a failed attempt."""

from __future__ import annotations

import pytest

from swarmbus.gateway.core.forwarding import (
    PAUSE_LONGEST_S,
    FailedAttempt,
    ForwardToLeader,
    Next,
    RequestOrigin,
    ReturnError,
    WaitForLeaderChange,
    decide_retry_action,
)
from swarmbus.kit.errors import BY_CODE, Details, SwarmError, Unavailable
from swarmbus.kit.messages.consensus import build_superseded_error

LEADER_IS_M2 = Unavailable("m2 leads", Details(leader="m2", leader_addr="10.0.0.2:4242"))
NO_LEADER = Unavailable("nobody leads")


def step(
    error: SwarmError,
    origin: RequestOrigin = RequestOrigin.USER,
    *,
    target_node: str = "",
    may_repeat: bool = False,
    number: int = 1,
) -> Next:
    return decide_retry_action(
        FailedAttempt(number=number, forwarded_to=target_node, error=error),
        origin=origin,
        may_repeat=may_repeat,
        local_id="m1",
    )


def test_user_request_is_forwarded_to_leader() -> None:
    assert step(LEADER_IS_M2) == ForwardToLeader(node_id="m2", addr="10.0.0.2:4242")


def test_join_request_is_forwarded_to_leader() -> None:
    assert isinstance(step(LEADER_IS_M2, RequestOrigin.JOINER), ForwardToLeader)


def test_node_request_is_redirected_to_leader() -> None:
    assert step(LEADER_IS_M2, RequestOrigin.NODE) == ReturnError()


def test_forwarded_request_is_not_forwarded_again() -> None:
    assert step(LEADER_IS_M2, RequestOrigin.MANAGER_GATEWAY) == ReturnError()


def test_request_to_superseded_manager_fails_immediately() -> None:
    assert step(build_superseded_error()) == ReturnError()


def test_request_waits_when_there_is_no_leader() -> None:
    assert isinstance(step(NO_LEADER), WaitForLeaderChange)


def test_request_waits_when_local_leader_is_not_ready() -> None:
    assert isinstance(step(Unavailable("warming up", Details(leader="m1"))), WaitForLeaderChange)


def test_second_leader_redirect_is_not_followed() -> None:
    assert isinstance(step(LEADER_IS_M2, target_node="m3"), WaitForLeaderChange)


def test_possibly_executed_request_is_retried_only_when_safe() -> None:
    lost = Unavailable("connection lost", Details(maybe_executed=True))
    assert step(lost, target_node="m2") == ReturnError()
    assert isinstance(step(lost, target_node="m2", may_repeat=True), WaitForLeaderChange)


@pytest.mark.parametrize("kind", [kind for kind in BY_CODE.values() if kind is not Unavailable])
def test_non_retryable_errors_are_returned_to_caller(kind: type[SwarmError]) -> None:
    assert step(kind("no", Details(leader="m2"))) == ReturnError()


def test_backoff_grows_to_limit_and_honors_retry_hint() -> None:
    def pause_s(number: int, retry_ms: int = 0) -> float:
        found = step(Unavailable("no", Details(retry_ms=retry_ms)), number=number)
        assert isinstance(found, WaitForLeaderChange)
        return found.at_most_s

    pauses = [pause_s(number) for number in range(1, 30)]
    assert pauses == sorted(pauses)
    assert pauses[0] < 0.1
    assert pauses[-1] == PAUSE_LONGEST_S
    assert pause_s(1, retry_ms=700) == 0.7
