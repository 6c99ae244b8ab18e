"""Checks in virtual time that two tasks never hold a lease concurrently, under random faults.

The model is harsher than Raft: a deposed leader can still read and commit. Any message can be delayed, lost, or
delivered twice, leaders freeze, replicas lag, and clocks run at different rates.
"""

from __future__ import annotations

import heapq
import itertools
import random
from collections.abc import Iterator

import pytest

from swarmbus.dispatcher.core.leases.keeper import CLOCK_RATE_MARGIN, TICK_S, LeaseCall, LeaseKeeper
from swarmbus.kit.errors import ResourceExhausted
from swarmbus.kit.messages.leases import TaskLeaseReply
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.workloads.leases import LeaseAction, LeaseRequest
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import Op, StoredObjectChange, Transaction, TxResult
from tests.support.seeds import SEED
from tests.support.simulated.leased_swarm import DURATION_S, LeasedSwarm

RUN_S = 2500.0
Process = Iterator[float]
"""Yields the seconds to sleep."""


class Leader:
    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.state, self.applied = StoreState(), 0
        self.rate = 1 + world.rng.choice((0, CLOCK_RATE_MARGIN))
        self.frozen_until = 0.0
        self.is_alive = True
        self.keeper = LeaseKeeper(name, self.state, self.now, forced_count=0)
        self.catch_up(len(world.log))

    @property
    def now(self) -> float:
        return self.world.now * self.rate

    def catch_up(self, length: int) -> None:
        for version, changes in self.world.log[self.applied : length]:
            for event in self.state.apply_committed_changes(version, changes, 0.0):
                self.keeper.on_store_event(self.state, event, self.now)
        self.applied = max(self.applied, length)

    def sleep(self, seconds: float) -> Process:
        yield seconds
        while self.world.now < self.frozen_until:
            yield self.frozen_until - self.world.now + self.world.rng.uniform(0.001, 0.1)

    def tick(self) -> Process:
        while self.is_alive:
            for ops in self.keeper.tick(self.state, self.now).values():
                self.world.start(self.commit(ops, []))
            yield from self.sleep(TICK_S)

    def commit(self, ops: tuple[Op, ...], results: list[TxResult]) -> Process:
        yield self.world.choose_delay_s() + self.world.rng.choice((0, 0, 0, 2)) * self.world.rng.random()
        result, length = self.world.apply(ops), len(self.world.log)
        yield from self.sleep(self.world.choose_delay_s())
        self.catch_up(length)
        results.append(result)

    def serve(self, call: LeaseCall, replies: list[TaskLeaseReply]) -> Process:
        yield from self.sleep(self.world.choose_delay_s())
        length = len(self.world.log)
        yield from self.sleep(self.world.choose_delay_s())
        self.catch_up(length)
        for _ in range(8):
            try:
                decision, results = self.keeper.decide(self.state, call, self.now), list[TxResult]()
            except ResourceExhausted:
                return
            if decision.ops:
                yield from self.commit(decision.ops, results)
            if decision.reply is not None and not any(each.conflict for each in results):
                yield self.world.choose_delay_s()
                replies.append(decision.reply)
                return


class World:
    def __init__(self, seed: int) -> None:
        swarm = LeasedSwarm()
        self.rng, self.now = random.Random(seed), 0.0
        self.log: list[tuple[int, tuple[StoredObjectChange, ...]]] = [
            (swarm.state.version, tuple(swarm.state.iter_objects_as_creates()))
        ]
        self.held_until: dict[str, float] = {}
        self.holders_by_number: dict[int, str] = {}
        self._store, self._numbers = swarm.state, itertools.count(1)
        self._queue: list[tuple[float, int, Process]] = []
        self._slow_share = self.rng.choice((0.01, 0.05, 0.15))
        self.leaders: list[Leader] = []
        self.start(self.change_leaders())
        for task in swarm.running():
            self.start(self.use_lease(task))

    def start(self, process: Process, delay_s: float = 0.0) -> None:
        heapq.heappush(self._queue, (self.now + delay_s, next(self._numbers), process))

    def run(self) -> None:
        while self.now < RUN_S:
            self.now, _, process = heapq.heappop(self._queue)
            if (delay_s := next(process, None)) is not None:
                self.start(process, delay_s)

    def choose_delay_s(self) -> float:
        return self.rng.uniform(0, 2 * DURATION_S if self.rng.random() < self._slow_share else 0.02)

    def apply(self, ops: tuple[Op, ...]) -> TxResult:
        result, changes = self._store.apply(Transaction(client=f"c{next(self._numbers)}", sequence=1, at=0.0, ops=ops))
        if changes:
            self.log.append((result.version, changes))
        return result

    def change_leaders(self) -> Process:
        while True:
            self.leaders.append(Leader(self, f"keeper{next(self._numbers)}"))
            self.start(self.leaders[-1].tick())
            yield self.rng.uniform(0, 2 * DURATION_S)
            while len(self.leaders) > 1:
                self.leaders.pop(0).is_alive = False
            yield self.rng.uniform(0, 8 * DURATION_S)
            if self.rng.random() < 0.5:
                self.leaders[-1].frozen_until = self.now + self.rng.uniform(0, 3 * DURATION_S)
                yield self.rng.uniform(0, 3 * DURATION_S)

    def call(self, task: Task, action: LeaseAction, ticket: str, replies: list[TaskLeaseReply]) -> Process:
        assert task.node_id is not None
        request = LeaseRequest(action=action, record_version=self.rng.randrange(3))
        call = LeaseCall(node_id=task.node_id, task_id=task.id, request=request, release_ticket=ticket)
        for _ in range(self.rng.choice((0, 1, 1, 1, 1, 1, 1, 2))):
            self.start(self.rng.choice(self.leaders).serve(call, replies))
        for _ in range(10):
            if not replies:
                yield 0.1

    def use_lease(self, task: Task) -> Process:
        actions = (*[LeaseAction.ACQUIRE] * 12, *[LeaseAction.RELEASE] * self.rng.randrange(3), *LeaseAction)
        while True:
            # A partition or a pause often ends at about the time at which the lease expires.
            yield self.rng.uniform(0.9, 1.3) * DURATION_S if self.rng.random() < 0.15 else self.rng.uniform(0, 1)
            action, sent_at, replies = self.rng.choice(actions), self.now, list[TaskLeaseReply]()
            if action is LeaseAction.RELEASE:
                self.held_until[task.id] = 0.0
            yield from self.call(task, action, "", replies)
            if replies and replies[0].release_ticket:
                yield from self.call(task, action, replies[0].release_ticket, [])
            elif replies and replies[0].reply.is_done and action in {LeaseAction.ACQUIRE, LeaseAction.RENEW}:
                self.held_until[task.id] = sent_at + DURATION_S
                holders = [each for each, until in self.held_until.items() if until > self.now]
                assert holders == [task.id], f"two holders at {self.now}"
                assert self.holders_by_number.setdefault(replies[0].reply.lease_number, task.id) == task.id
                assert replies[0].reply.lease_number == max(self.holders_by_number)


@pytest.mark.parametrize("run", range(6))
def test_lease_has_one_holder_under_random_faults(run: int) -> None:
    world = World(SEED * 100 + run)
    world.run()
    assert len(world.holders_by_number) > 5, "the lease must change hands for the run to prove anything"
