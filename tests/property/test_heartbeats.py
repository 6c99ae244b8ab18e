"""With delayed and lost messages, a node has one session and is marked down exactly when its heartbeats time out."""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable
from functools import partial
from itertools import count

from hypothesis import given, note
from hypothesis import strategies as st

from swarmbus.agent.core import session as agent
from swarmbus.dispatcher.core.sessions.sessions import GRACE, JITTER, AgentSessions
from swarmbus.kit.errors import InvalidArgument, NotFound, Unavailable
from swarmbus.kit.model.ids import NodeId, SessionId

NODE = NodeId("n")
PERIOD_S = 5.0
LATE_S = 0.5
TIMEOUT_S = 5.0
RUN_S = 400.0


class Simulation:
    """An agent and a leader in virtual time."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.now = 0.0
        self.leader = AgentSessions(random.Random(seed), PERIOD_S)
        self.machine = agent.SessionStateMachine(random.Random(seed))
        self.generation = 0
        """Incremented when the agent restarts, so that messages for the previous run are ignored."""
        self.valid = SessionId("")
        self.last_contact_at = 0.0
        """When the leader last received a message from the node."""
        self.cut_until = 0.0
        self._numbers = count()
        self._due: list[tuple[float, int, Callable[[], None]]] = []

    def run(self) -> None:
        self._at(0.0, lambda: self._step(agent.StartSession()))
        self._at(20.0, self._inject_fault)
        while self.now < RUN_S:
            self.now, _, do = heapq.heappop(self._due)
            do()
            self._check_expiry()

    def _at(self, when: float, do: Callable[[], None]) -> None:
        heapq.heappush(self._due, (when, next(self._numbers), do))

    def _inject_fault(self) -> None:
        """Cut the connection temporarily, or restart the agent while its last heartbeat is in flight."""
        if self.rng.random() < 0.7:
            self.cut_until = self.now + self.rng.uniform(1, 40)
        else:
            old = self.valid
            self._send(partial(self._beat, old), lambda _: None, late_s=2.0)
            self.generation += 1
            self.machine = agent.SessionStateMachine(self.rng)
            self._step(agent.StartSession())
        self._at(self.now + self.rng.uniform(30, 60), self._inject_fault)

    # -- the node

    def _step(self, event: agent.Event) -> None:
        for action in self.machine.step(self.now, event):
            match action:
                case agent.OpenSession(offered):
                    self._step(agent.Connected())
                    self._send(partial(self._register, offered), self._step)
                case agent.SendHeartbeat(session):
                    self._send(partial(self._beat, session), self._step)
                case _:
                    pass
        deadline, generation = self.machine.deadline(), self.generation
        if deadline is not None:
            self._at(max(self.now, deadline), lambda: self._wake(generation))

    def _wake(self, generation: int) -> None:
        deadline = self.machine.deadline()
        if generation == self.generation and deadline is not None and deadline <= self.now:
            self._step(agent.SessionTimerExpired())

    def _send(
        self, request: Callable[[], agent.Event], then: Callable[[agent.Event], None], late_s: float = 0.0
    ) -> None:
        """Send a request to the leader, and deliver its response or a timeout."""
        generation = self.generation

        def deliver(event: agent.Event) -> None:
            if generation == self.generation:
                then(event)

        def arrive() -> None:
            event = request()
            self._at(self.now + self.rng.uniform(0, LATE_S), lambda: deliver(event))

        if self.now < self.cut_until:
            self._at(self.now + TIMEOUT_S, lambda: deliver(agent.SessionLost("no answer")))
        else:
            self._at(self.now + late_s + self.rng.uniform(0, LATE_S), arrive)

    # -- the leader

    def _register(self, offered: SessionId) -> agent.Event:
        try:
            self.valid = self.leader.register(NODE, offered, SessionId(f"s{next(self._numbers)}"), self.now)
        except Unavailable:
            return agent.SessionLost("too often")
        self.last_contact_at = self.now
        return agent.Registered(self.valid)

    def _beat(self, session: SessionId) -> agent.Event:
        try:
            period_s = self.leader.record_heartbeat(NODE, session, self.now)
        except InvalidArgument, NotFound:
            return agent.SessionLost("session invalid", session_unknown=True)
        assert session == self.valid, "a node must have only one valid session"
        self.last_contact_at = self.now
        return agent.HeartbeatAcknowledged(period_s)

    def _check_expiry(self) -> None:
        """Check for expired nodes, as the leader does at each deadline."""
        silent_s = self.now - self.last_contact_at
        if self.leader.close_expired_sessions(self.now):
            assert silent_s > GRACE * PERIOD_S * (1 - 2 * JITTER), "the session expired despite a recent heartbeat"
            assert self.cut_until > self.last_contact_at, "the session expired although heartbeats were not blocked"
            self.valid = SessionId("")
        elif self.valid:
            assert silent_s <= GRACE * PERIOD_S * (1 + 2 * JITTER) + TIMEOUT_S, "the unresponsive node was not detected"


@given(seed=st.integers(0, 2**32))
def test_node_expires_exactly_when_heartbeats_time_out(seed: int) -> None:
    note(f"seed {seed}")
    Simulation(seed).run()
