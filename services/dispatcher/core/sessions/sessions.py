"""Tracks the agent sessions and heartbeats of all nodes during one leadership term.

Agents' requests arrive through ``register``, ``record_heartbeat``, and ``close_session``. To detect missed heartbeats, call
``detect_leader_pause`` and then ``expired`` at the time that ``next_heartbeat_deadline`` returns.

Invariants:

- A node has at most one valid session.
- Only missed heartbeats mark a node as down. A broken stream or a paused leader never does.
- A node that announced a restart isn't marked as down during the grace period that it requested.
- A large cluster's new leader marks no missing node as down while other nodes are still reconnecting.
- If two hosts use the same node identity, only one has a session.
"""

from __future__ import annotations

import heapq
import random
from collections.abc import Iterable

from msgspec import Struct

from swarmbus.dispatcher.core.base.pacing import (
    LARGE_CLUSTER_NODES,
    get_heartbeat_period_s,
    get_reconnection_delay_s,
)
from swarmbus.kit.errors import Details, ErrorReason, FailedPrecondition, InvalidArgument, NotFound, Unavailable
from swarmbus.kit.model.backoff import align_delay_s
from swarmbus.kit.model.cluster_specs import DispatcherConfig
from swarmbus.kit.model.ids import NodeId, SessionId
from swarmbus.kit.model.liveness import is_node_up
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.status.node_status_messages import RESTART_GRACE_S_MAX, TWO_MACHINES, expected_by
from swarmbus.kit.state.view import StoreView

GRACE = 3
"""The number of missed heartbeat periods after which a node is down."""
GRACE_AFTER_LEADER_CHANGE = 6
JITTER = 0.1
"""The random variation of each heartbeat period, as a fraction. As in SwarmKit, it is 0.5 s for a period of 5 s."""
REGISTRATIONS_MAX = 3
REGISTRATION_GAP_S = 8.0
"""A node's registrations beyond ``REGISTRATIONS_MAX`` are rejected if each follows the previous one within this time.

Rejected attempts don't count, because a host that keeps retrying would otherwise be locked out indefinitely.
"""
RUNS_MAX = 8
"""The number of a node's earlier process IDs (``run``) to remember, to detect two hosts with the same identity."""
DUPLICATE_WINDOW_S = 60.0
"""A node's identity stops being reported as duplicated when the second host hasn't connected for this long."""
HEARTBEAT_FAILURE = "heartbeat failure"


class _AgentSessionState(Struct):
    session: SessionId | None = None
    expires_at: float = float("inf")
    is_extended: bool = False
    """Whether the heartbeat deadline was extended because the leader was paused.

    It is extended only once between heartbeats, so that a leader that pauses constantly still detects dead nodes.
    """
    queued_at: float = float("inf")
    """The time of the node's only valid entry in the expiry heap.

    ``next_heartbeat_deadline`` requeues it if the expiry was postponed.
    """
    registrations: int = 0
    registered_at: float = float("-inf")
    run: str = ""
    """The ID of the node's process that registered most recently. It changes when the node restarts."""
    earlier_runs: tuple[str, ...] = ()
    replaced_run_seen_at: float = float("-inf")
    """When one of the node's earlier processes last tried to register."""
    duplicate_seen_at: float = float("-inf")
    """When two hosts with this identity were last detected."""


class AgentSessions:
    """The agent sessions of one leadership term. Times are in seconds on the leader's clock."""

    def __init__(self, rng: random.Random, period_s: float = DispatcherConfig().heartbeat_period_s) -> None:
        self.period_s = period_s
        """The heartbeat period. It can be changed at any time, and applies from the next heartbeat."""
        self.reconnection_delay_s = 0.0
        """The time that a large cluster adds to the deadline after each registration and heartbeat."""
        self._rng = rng
        self._agents: dict[NodeId, _AgentSessionState] = {}
        self._expiries: list[tuple[float, NodeId]] = []
        self._awake_at = float("inf")
        self._awaited: set[NodeId] = set()
        """The nodes that haven't registered with this leader yet."""
        self._arrived_at = float("-inf")
        """When one of those nodes last registered."""

    def adapt_to_cluster(self, view: StoreView) -> None:
        self.period_s, self.reconnection_delay_s = get_heartbeat_period_s(view), get_reconnection_delay_s(view)

    @property
    def sleep_max_s(self) -> float:
        """The maximum time that the leader can sleep between calls to ``detect_leader_pause``."""
        return self.period_s / 2

    def start_heartbeat_deadlines(self, nodes: Iterable[Node], now: float) -> list[NodeId]:
        """Start a heartbeat deadline for every node that isn't known to be down, and return those nodes."""
        known = [node for node in nodes if is_node_up(node)]
        for node in known:
            # Compute how long a restarting node may still be away. Its expected return time and ``since`` may come from
            # a clock that was ahead of this leader's, so if ``since`` is in the future, count from ``since``.
            away_s = expected_by(node) - max(now, node.status.since)
            grace_s = max(self.period_s * GRACE_AFTER_LEADER_CHANGE, away_s)
            self._set_heartbeat_deadline(node.id, self._agents.setdefault(node.id, _AgentSessionState()), now, grace_s)
        self._awaited.update(node.id for node in known)
        return [node.id for node in known]

    def register(self, node: NodeId, offered: SessionId, fresh: SessionId, now: float, run: str = "") -> SessionId:
        """Register a node. Return the ``offered`` session if it is still valid, otherwise the ``fresh`` one.

        Raises Unavailable if the node registers too often.

        Raises FailedPrecondition if a newer process of the same node has registered since the caller's process did, and
        still has a session. A restarted node has only one live process, so this indicates that two hosts use the same
        identity.
        """
        agent = self._agents.setdefault(node, _AgentSessionState())
        if agent.session is not None and run in agent.earlier_runs:
            # Report that two hosts run as this node only when the replaced agent tries to register a second time. A
            # single delayed request can come from a process that was killed, whereas a live process keeps retrying.
            if now - agent.replaced_run_seen_at < DUPLICATE_WINDOW_S:
                agent.duplicate_seen_at = now
            agent.replaced_run_seen_at = now
            details = Details(reason=ErrorReason.DUPLICATE_IDENTITY)
            raise FailedPrecondition(f"{TWO_MACHINES}, and the other one is connected", details)
        if node in self._awaited and len(self._agents) > LARGE_CLUSTER_NODES:
            self._arrived_at = now
        self._awaited.discard(node)
        grace_s = self.period_s * GRACE + 2 * self.reconnection_delay_s  # The node may have abandoned this attempt.
        if offered and offered == agent.session:
            self._set_heartbeat_deadline(node, agent, now, grace_s)
            return offered
        self._check_registration_rate(agent, now)
        if run != agent.run:
            earlier = (each for each in (*agent.earlier_runs, agent.run) if each not in {"", run})
            agent.run, agent.earlier_runs = run, tuple(earlier)[-RUNS_MAX:]
        agent.session = fresh
        self._set_heartbeat_deadline(node, agent, now, grace_s)
        return fresh

    def record_heartbeat(self, node: NodeId, session: SessionId, now: float) -> float:
        """Record a heartbeat and return the time within which the next one is expected."""
        self.check_session(node, session)
        period_s = self.period_s * self._rng.uniform(1 - JITTER, 1 + JITTER)
        if self.reconnection_delay_s:
            period_s = align_delay_s(period_s, now)
        self._set_heartbeat_deadline(node, self._agents[node], now, period_s * GRACE + self.reconnection_delay_s)
        return period_s

    def close_session(self, node: NodeId, session: SessionId, back_within_s: float, now: float) -> float:
        """Close a node's session at its request, and return the deadline for it to reconnect."""
        agent = self._agents.setdefault(node, _AgentSessionState())
        if agent.session is not None and agent.session != session:
            raise invalid_session_error(session)
        agent.session = None
        self._set_heartbeat_deadline(
            node, agent, now, max(self.period_s * GRACE, min(back_within_s, RESTART_GRACE_S_MAX))
        )
        return agent.expires_at

    def has_duplicate_host(self, node: NodeId, now: float) -> bool:
        """Return whether a second host recently connected with this node's identity."""
        agent = self._agents.get(node)
        return agent is not None and now - agent.duplicate_seen_at < DUPLICATE_WINDOW_S

    def check_session(self, node: NodeId, session: SessionId) -> None:
        """Raise unless this is the node's valid session."""
        agent = self._agents.get(node)
        if agent is None:
            raise NotFound(f"node {node} is not registered with the dispatcher")
        if not session or agent.session != session:
            raise invalid_session_error(session)

    def remove(self, node: NodeId) -> None:
        self._agents.pop(node, None)
        self._awaited.discard(node)

    def next_heartbeat_deadline(self) -> float | None:
        """Return the next time at which a node's heartbeat may expire."""
        while self._expiries:
            at, node = self._expiries[0]
            agent = self._agents.get(node)
            if agent is not None and agent.queued_at == at and agent.expires_at <= at:
                return at
            heapq.heappop(self._expiries)
            if agent is not None and agent.queued_at == at:
                self._enqueue_expiry(node, agent)
        return None

    def detect_leader_pause(self, now: float) -> bool:
        """Record that the leader is running, and return whether it had been paused, for example in a suspended VM.

        A paused leader receives no heartbeats. After a pause, all nodes therefore get the same grace period as after a
        leader change.
        """
        was_paused = now - self._awake_at > self.sleep_max_s + self.period_s
        self._awake_at = now
        grace_s = self.period_s * GRACE_AFTER_LEADER_CHANGE
        if not was_paused:
            return was_paused
        for node, agent in self._agents.items():
            if not agent.is_extended and agent.expires_at < now + grace_s:
                self._set_heartbeat_deadline(node, agent, now, grace_s)
                agent.is_extended = True
        return was_paused

    def close_expired_sessions(self, now: float) -> list[NodeId]:
        """Close the sessions of nodes whose heartbeats have expired, and return those nodes."""
        expired_nodes: list[NodeId] = []
        quiet_s = max(self.period_s * GRACE, self.period_s + self.reconnection_delay_s)
        while (at := self.next_heartbeat_deadline()) is not None and at <= now:
            _, node = heapq.heappop(self._expiries)
            agent = self._agents[node]
            if node in self._awaited and (left_s := self._arrived_at + quiet_s - now) > 0:
                agent.queued_at = float("inf")
                self._set_heartbeat_deadline(node, agent, now, max(left_s, 1.0))
                continue
            self._awaited.discard(node)
            agent.session = None
            agent.expires_at = agent.queued_at = float("inf")
            expired_nodes.append(node)
        return expired_nodes

    def _set_heartbeat_deadline(self, node: NodeId, agent: _AgentSessionState, now: float, grace_s: float) -> None:
        """Set the deadline for a node's next heartbeat."""
        agent.expires_at, agent.is_extended = now + grace_s, False
        if agent.expires_at < agent.queued_at:
            self._enqueue_expiry(node, agent)

    def _enqueue_expiry(self, node: NodeId, agent: _AgentSessionState) -> None:
        agent.queued_at = agent.expires_at
        heapq.heappush(self._expiries, (agent.queued_at, node))

    def _check_registration_rate(self, agent: _AgentSessionState, now: float) -> None:
        if now - agent.registered_at > REGISTRATION_GAP_S:
            agent.registrations = 0
        if agent.registrations == REGISTRATIONS_MAX:
            raise Unavailable(f"too many registrations from this node's agent: wait {REGISTRATION_GAP_S:g} seconds")
        agent.registrations += 1
        agent.registered_at = now


def invalid_session_error(session: SessionId) -> InvalidArgument:
    return InvalidArgument.at("session_id", "session invalid", value=session, hint="register again")
