"""Runs concurrent clients on a partitioned store in virtual time. Every history must be linearizable, and two-key
transactions must be atomic.

Clients read through any member's read index, write, and compare-and-set by version, while members are partitioned,
isolated, cut off in one direction, killed, and restarted. A failing run reports its seed. ``TEST_SEED`` replays a run,
and ``STORE_HISTORY_RUNS`` sets the number of runs.
"""

from __future__ import annotations

import os
import random
import tempfile
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Node
from swarmbus.kit.state.transaction import ANY_VERSION, Transaction, TxResult, build_update_op, create
from swarmbus.raft.member.member import Member
from tests.support.components.raft_group import Group, use_clock
from tests.support.fakes.clock_and_ids import ManualClock
from tests.support.oracles.linearizability import FOREVER, Kind, Operation, check
from tests.support.seeds import SEED

RUNS = int(os.environ.get("STORE_HISTORY_RUNS", "6"))
FAULTS_S = 17.0
"""The minimum duration of faults. They continue while the history is too short: some seeds rarely have a quorum."""
FAULTS_MAX_S = 120.0
HEALED_S = 3.0
STEP_S = 0.005
KEYS = ("x", "y", "z")
PAIR = ("left", "right")
CLIENTS = 5
PAUSE_S = 0.08
OPERATION_TIMEOUT_S = 1.5


@dataclass
class Client:
    """A client that performs one operation at a time."""

    name: str
    free_at: float = 0.0
    seen: dict[str, tuple[int, int]] = field(default_factory=dict)
    """Value and version of each key as last read."""
    reading: tuple[Member, str, int] | None = None
    """Member, key, and the index to wait for."""
    called: float = 0.0
    abandon: Callable[[], None] = lambda: None


class History:
    """One run."""

    def __init__(self, seed: int, directory: Path, clock: ManualClock) -> None:
        self.rng = random.Random(seed)
        names = ["a", "b", "c"] if seed % 2 else ["a", "b", "c", "d", "e"]
        self.group = Group(directory, names, seed=seed, clock=clock)
        self.clock = clock
        self.clients = [Client(f"c{number}") for number in range(CLIENTS)]
        self.operations: list[Operation] = []
        self.value = 0
        self.sequence = 0
        self.dead: dict[str, float] = {}
        self.splits = 0

    def run(self) -> None:
        self.group.start_all()
        leader = self.group.leader()
        for key in (*KEYS, *PAIR):
            self._propose(leader, key, 0, lambda _: None, creating=True)
        self.group.run(0.5)
        start = self.clock.monotonic()
        while (elapsed := self.clock.monotonic() - start) < FAULTS_S or not self._is_long_enough():
            assert elapsed < FAULTS_MAX_S, f"only {len(self.operations)} operations and {self.splits} faults"
            if self.rng.random() < 0.01:
                self._fault()
            self._step()
        end = self.clock.monotonic() + HEALED_S
        while self.clock.monotonic() < end:
            self.group.heal()
            self._step()
        for client in self.clients:
            client.abandon()

    def _is_long_enough(self) -> bool:
        reads = sum(operation.kind is Kind.READ for operation in self.operations)
        return reads > 100 and len(self.operations) - reads > 50 and self.splits > 5

    def _step(self) -> None:
        now = self.clock.monotonic()
        for name in [name for name, until in self.dead.items() if until <= now]:
            del self.dead[name]
            self.group.start(name)
        for client in self.clients:
            self._advance_client(client, now)
        self.clock.advance(STEP_S)
        for source, target in sorted(self.group.links):
            self.group.deliver(source, target, self.rng.choice((0, 1, 3, 100)))
        for name in sorted(self.group.members):
            self.group.members[name].turn()
            self._check_pair(self.group.members[name])

    # -- clients

    def _advance_client(self, client: Client, now: float) -> None:
        if client.reading is not None:
            member, key, index = client.reading
            if member.machine.applied_index >= index:
                value, version = _register(member, key)
                client.seen[key] = (value, version)
                client.reading = None
                self.operations.append(
                    Operation(key=key, kind=Kind.READ, called=client.called, returned=now, value=value)
                )
                client.free_at = now + self.rng.uniform(0, PAUSE_S)
        if client.free_at <= now:
            client.abandon()
            client.reading = None
            self._start_operation(client, now)

    def _start_operation(self, client: Client, now: float) -> None:
        client.free_at, client.called = now + OPERATION_TIMEOUT_S, now
        if not self.group.members:
            return
        members = sorted(self.group.members.values(), key=lambda member: member.me)
        key = self.rng.choice(KEYS)
        if self.rng.random() < 0.5:
            self._read(client, self.rng.choice(members), key)
            return
        leading = [member for member in members if member.is_leader]
        if not leading:
            return
        member = self.rng.choice(leading)
        if self.rng.random() < 0.1:
            self._write_pair(member)
        elif key in client.seen and self.rng.random() < 0.5:
            self._write(client, member, key, client.seen[key])
        else:
            self._write(client, member, key, None)

    def _read(self, client: Client, member: Member, key: str) -> None:
        called = client.called

        def on_index(index: int | None) -> None:
            if client.called == called and index is not None:
                client.reading = (member, key, index)

        client.abandon = lambda: None
        member.reading.request_read_index(on_index)

    def _write(self, client: Client, member: Member, key: str, seen: tuple[int, int] | None) -> None:
        self.value += 1
        value, called = self.value, client.called
        kind = Kind.WRITE if seen is None else Kind.CAS
        expected = None if seen is None else seen[0]
        responses: list[object] = []

        def note(returned: float, *, succeeded: bool = True) -> None:
            self.operations.append(
                Operation(
                    key=key,
                    kind=kind,
                    called=called,
                    returned=returned,
                    value=value,
                    expected=expected,
                    succeeded=succeeded,
                ),
            )

        def done(result: TxResult | SwarmError) -> None:
            if responses:
                return
            responses.append(result)
            if client.called == called:
                client.free_at = self.clock.monotonic() + self.rng.uniform(0, PAUSE_S)
            if isinstance(result, TxResult):
                note(self.clock.monotonic(), succeeded=result.conflict is None)
            elif result.details.maybe_executed:
                note(FOREVER)

        def give_up() -> None:
            if not responses:
                responses.append(None)
                note(FOREVER)

        client.abandon = give_up
        self._propose(member, key, value, done, base=ANY_VERSION if seen is None else seen[1])

    def _write_pair(self, member: Member) -> None:
        self.value += 1
        ops = tuple(build_update_op(_make_node(key, self.value), base=ANY_VERSION) for key in PAIR)
        self.sequence += 1
        transaction = Transaction(client="pair", sequence=self.sequence, at=0.0, ops=ops)
        member.proposing.propose(transaction, lambda _: None)

    def _propose(
        self,
        member: Member,
        key: str,
        value: int,
        done: Callable[[TxResult | SwarmError], None],
        *,
        base: int = ANY_VERSION,
        creating: bool = False,
    ) -> None:
        self.sequence += 1
        op = create(_make_node(key, value)) if creating else build_update_op(_make_node(key, value), base=base)
        member.proposing.propose(Transaction(client="w", sequence=self.sequence, at=0.0, ops=(op,)), done)

    # -- faults and checks

    def _fault(self) -> None:
        members = sorted(self.group.members)
        names = sorted(self.group.initial_members)
        self.splits += 1
        match self.rng.randrange(5):
            case 0 | 1:
                self.group.heal()
                self.rng.shuffle(names)
                at = self.rng.randrange(1, len(names))
                self.group.split("".join(names[:at]), "".join(names[at:]))
            case 2:
                self.group.cut.add((names[0], self.rng.choice(names[1:])))
            case 3 if len(members) > 1:
                killed = self.rng.choice(members)
                self.group.kill(killed)
                self.dead[killed] = self.clock.monotonic() + self.rng.uniform(0.2, 1.5)
            case _:
                self.group.heal()

    def _check_pair(self, member: Member) -> None:
        nodes = member.machine.state.nodes
        left, right = (nodes.get(NodeId(key)) for key in PAIR)
        if left is not None and right is not None:
            assert left.remote_addr == right.remote_addr, f"{member.me} exposed a partial transaction"


def _make_node(key: str, value: int) -> Node:
    return Node(id=NodeId(key), remote_addr=str(value))


def _register(member: Member, key: str) -> tuple[int, int]:
    node = member.machine.state.nodes[NodeId(key)]
    return int(node.remote_addr), node.meta.version


@pytest.mark.parametrize("seed", range(SEED, SEED + RUNS))
def test_history_is_linearizable_under_partitions(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = ManualClock()
    use_clock(monkeypatch, clock)
    with tempfile.TemporaryDirectory(prefix="swb-history") as directory:
        history = History(seed, Path(directory), clock)
        try:
            history.run()
        finally:
            history.group.close()
    violations = check(history.operations, initial=0)
    assert not violations, f"seed {seed}: {violations[0]}"
