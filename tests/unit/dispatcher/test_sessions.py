"""Tests for node sessions: registration, rate limiting, and heartbeat timeouts."""

from __future__ import annotations

import random

import pytest

from swarmbus.dispatcher.core.sessions.sessions import (
    DUPLICATE_WINDOW_S,
    REGISTRATION_GAP_S,
    REGISTRATIONS_MAX,
    AgentSessions,
)
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, NotFound, Unavailable
from swarmbus.kit.model.ids import NodeId, SessionId
from swarmbus.kit.model.objects import Node, NodeStatus
from swarmbus.kit.model.states import NodeState
from swarmbus.kit.model.status.node_status_messages import RESTART_GRACE_S_MAX
from tests.support.inputs.node_messages import format_restarting_message

N = NodeId("n")
NO_SESSION = SessionId("")


def make_sessions(period_s: float = 5.0) -> AgentSessions:
    return AgentSessions(random.Random(7), period_s)


def test_node_registration_resumes_valid_session_or_replaces_stale_one() -> None:
    registry = make_sessions()
    assert registry.register(N, NO_SESSION, SessionId("a"), 0) == "a"
    assert registry.register(N, SessionId("a"), SessionId("b"), 1) == "a"
    assert registry.register(N, SessionId("old"), SessionId("b"), 2) == "b"
    with pytest.raises(InvalidArgument, match="session invalid"):
        registry.record_heartbeat(N, SessionId("a"), 3)


def test_rapid_node_registrations_are_rate_limited_until_cooldown_elapses() -> None:
    registry = make_sessions()
    for attempt in range(3):
        registry.register(N, NO_SESSION, SessionId(str(attempt)), attempt * 8)
    with pytest.raises(Unavailable, match="too many"):
        registry.register(N, NO_SESSION, SessionId("x"), 24)
    assert registry.register(N, NO_SESSION, SessionId("y"), 24 + 8 + 1) == "y"


def test_rejected_retries_do_not_extend_registration_rate_limit() -> None:
    registry = make_sessions()
    for attempt in range(REGISTRATIONS_MAX):
        registry.register(N, NO_SESSION, SessionId(str(attempt)), 0)
    for second in range(1, int(REGISTRATION_GAP_S) + 1):
        with pytest.raises(Unavailable, match="too many"):
            registry.register(N, NO_SESSION, SessionId("x"), second)
    assert registry.register(N, NO_SESSION, SessionId("y"), REGISTRATION_GAP_S + 1) == "y"


def test_duplicate_node_identity_is_distinguished_from_process_restart() -> None:
    registry = make_sessions()
    registry.register(N, NO_SESSION, SessionId("a"), 0, "original")
    registry.register(N, NO_SESSION, SessionId("b"), 1, "started anew, or a copy")
    assert not registry.has_duplicate_host(N, 1)
    for second in (2, 3):
        assert not registry.has_duplicate_host(N, second), "a single call may come from a process that was since killed"
        with pytest.raises(FailedPrecondition, match="two machines have the identity"):
            registry.register(N, SessionId("a"), SessionId("c"), second, "original")
    registry.record_heartbeat(N, SessionId("b"), 4)
    assert registry.has_duplicate_host(N, 4)
    assert not registry.has_duplicate_host(N, 3 + DUPLICATE_WINDOW_S)
    assert registry.close_expired_sessions(100) == [N]
    assert registry.register(N, NO_SESSION, SessionId("d"), 101, "original") == "d", (
        "registration must succeed once the duplicate is gone"
    )


def test_heartbeat_requires_registration_and_matching_session() -> None:
    registry = make_sessions()
    with pytest.raises(NotFound):
        registry.record_heartbeat(N, SessionId("a"), 0)
    registry.register(N, NO_SESSION, SessionId("a"), 0)
    for wrong in ("b", ""):
        with pytest.raises(InvalidArgument):
            registry.record_heartbeat(N, SessionId(wrong), 0)
    assert registry.record_heartbeat(N, SessionId("a"), 0) > 0


@pytest.mark.parametrize("period_s", [5.0, 0.5])
def test_heartbeat_period_has_ten_percent_jitter(period_s: float) -> None:
    registry = make_sessions(period_s)
    registry.register(N, NO_SESSION, SessionId("a"), 0)
    periods = [registry.record_heartbeat(N, SessionId("a"), number) for number in range(200)]
    assert all(period_s * 0.9 <= period <= period_s * 1.1 for period in periods)
    assert (min(periods) < period_s * 0.92, max(periods) > period_s * 1.08) == (True, True)
    assert len({round(period, 4) for period in periods}) > 100


def test_heartbeats_of_a_large_cluster_arrive_in_bursts() -> None:
    registry = make_sessions(50.0)
    registry.reconnection_delay_s = 180.0
    registry.register(N, NO_SESSION, SessionId("a"), 0)
    due = [at / 100 + registry.record_heartbeat(N, SessionId("a"), at / 100) for at in range(200)]
    assert 30 < len({round(each, 3) for each in due}) < 50


@pytest.mark.parametrize("period_s", [5.0, 0.5])
def test_session_expires_after_three_missed_periods(period_s: float) -> None:
    registry = make_sessions(period_s)
    registry.register(N, NO_SESSION, SessionId("a"), 0)
    period = registry.record_heartbeat(N, SessionId("a"), 10)
    assert registry.close_expired_sessions(10 + 3 * period - 0.01) == []
    assert registry.next_heartbeat_deadline() == pytest.approx(10 + 3 * period)
    assert registry.close_expired_sessions(10 + 3 * period) == [N]
    assert registry.close_expired_sessions(1e9) == []
    with pytest.raises(InvalidArgument):
        registry.record_heartbeat(N, SessionId("a"), 1e9)
    assert registry.register(N, SessionId("a"), SessionId("b"), 1e9) == "b"


def test_shorter_heartbeat_period_applies_only_from_next_heartbeat() -> None:
    registry = make_sessions(5.0)
    registry.register(N, NO_SESSION, SessionId("a"), 0)
    registry.period_s = 0.5
    assert registry.close_expired_sessions(10) == [], "the node must keep its earlier five-second period"
    assert registry.record_heartbeat(N, SessionId("a"), 10) < 1
    assert registry.close_expired_sessions(12) == [N]


def test_new_leader_doubles_initial_heartbeat_timeout_and_skips_nodes_already_down() -> None:
    registry = make_sessions(5.0)
    down = Node(id=NodeId("down"), status=NodeStatus(state=NodeState.DOWN))
    ready = Node(id=N, status=NodeStatus(state=NodeState.READY))
    assert registry.start_heartbeat_deadlines([down, ready], 0) == [N]
    assert registry.close_expired_sessions(6 * 5 - 0.1) == []
    assert registry.close_expired_sessions(6 * 5) == [N]


def test_idle_leader_is_not_mistaken_for_stalled_leader() -> None:
    registry = make_sessions(5.0)
    registry.register(N, NO_SESSION, SessionId("a"), 0)
    assert not any(registry.detect_leader_pause(turn * registry.sleep_max_s) for turn in range(7))
    assert registry.close_expired_sessions(15) == [N]


def test_leader_stall_extends_heartbeat_deadline_of_silent_node_only_once() -> None:
    registry = make_sessions(5.0)
    alive, restarts = NodeId("alive"), NodeId("restarts")
    for node in (N, alive, restarts):
        registry.register(node, NO_SESSION, SessionId(node), 0)
    registry.close_session(restarts, SessionId(restarts), 300, 0)
    assert not registry.detect_leader_pause(0)
    assert registry.detect_leader_pause(20)
    assert registry.close_expired_sessions(20) == []
    registry.record_heartbeat(alive, SessionId(alive), 21)
    assert registry.detect_leader_pause(50)
    assert registry.close_expired_sessions(50) == [N]
    assert (registry.close_expired_sessions(299), registry.close_expired_sessions(300)) == ([alive], [restarts])


def test_sessions_expire_in_order_and_heartbeats_postpone_expiry() -> None:
    registry = make_sessions(1.0)
    for number in range(50):
        registry.register(NodeId(f"n{number}"), NO_SESSION, SessionId(f"s{number}"), number * 0.01)
    for number in range(0, 50, 2):
        registry.record_heartbeat(NodeId(f"n{number}"), SessionId(f"s{number}"), 2.0)
    assert registry.close_expired_sessions(3.6) == [NodeId(f"n{number}") for number in range(1, 50, 2)]
    registry.remove(NodeId("n0"))
    assert len(registry.close_expired_sessions(100)) == 24


def test_announced_node_restart_extends_heartbeat_deadline_by_requested_time() -> None:
    registry = make_sessions(1.0)
    registry.register(N, NO_SESSION, SessionId("a"), 0)
    assert registry.close_session(N, SessionId("a"), 300, 1) == 301
    with pytest.raises(InvalidArgument, match="session invalid"):
        registry.record_heartbeat(N, SessionId("a"), 2)
    assert (registry.close_expired_sessions(300.9), registry.close_expired_sessions(301)) == ([], [N])


def test_node_gets_normal_heartbeat_timeout_again_after_announced_restart() -> None:
    registry = make_sessions(1.0)
    registry.register(N, NO_SESSION, SessionId("a"), 0)
    registry.close_session(N, SessionId("a"), 300, 0)
    registry.register(N, NO_SESSION, SessionId("b"), 10)
    assert (registry.close_expired_sessions(12.9), registry.close_expired_sessions(13)) == ([], [N])
    assert registry.next_heartbeat_deadline() is None


def test_closing_session_requires_matching_session_id_and_works_after_expiry() -> None:
    registry = make_sessions(1.0)
    registry.register(N, NO_SESSION, SessionId("a"), 0)
    with pytest.raises(InvalidArgument, match="session invalid"):
        registry.close_session(N, SessionId("older"), 300, 0)
    registry.close_expired_sessions(100)
    assert registry.close_session(N, SessionId("a"), 300, 100) == 400


def test_restart_grace_period_is_clamped_between_heartbeat_timeout_and_maximum() -> None:
    registry = make_sessions(1.0)
    assert registry.close_session(N, NO_SESSION, 1e9, 0) == RESTART_GRACE_S_MAX
    assert registry.close_session(N, NO_SESSION, 0, 0) == 3


def test_new_leader_honors_restart_deadline_of_previous_leader() -> None:
    registry = make_sessions(1.0)
    away = Node(id=N, status=NodeStatus(state=NodeState.DISCONNECTED, message=format_restarting_message(1000.0)))
    assert registry.start_heartbeat_deadlines([away], 800) == [N]
    assert registry.next_heartbeat_deadline() == 1000


def test_clock_skew_of_previous_leader_does_not_extend_deadline_of_restarting_node() -> None:
    registry = make_sessions(1.0)
    status = NodeStatus(state=NodeState.DISCONNECTED, message=format_restarting_message(90_300.0), since=90_000.0)
    registry.start_heartbeat_deadlines([Node(id=N, status=status)], 3600)
    assert registry.next_heartbeat_deadline() == 3900


def test_session_expires_only_once_after_repeated_reconnects() -> None:
    registry = make_sessions(1.0)
    for day in range(1000):
        registry.register(N, NO_SESSION, SessionId(str(day)), day * 100)
        registry.close_session(N, SessionId(str(day)), 3600, day * 100 + 10)
    assert registry.close_expired_sessions(1e9) == [N]
    assert registry.next_heartbeat_deadline() is None
