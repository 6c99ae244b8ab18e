"""A read index is never older than the latest commit at the time of the request, even if the leader was replaced
without noticing.

Each member is modeled as a term and its known commit index. Any member can lead, and pings and responses arrive in any
order.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field

from hypothesis import given, note
from hypothesis import strategies as st

from swarmbus.kit.model.ids import NodeId
from swarmbus.raft.core.members import quorum_size
from swarmbus.raft.core.reads import LeaderState, ReadIndex

STEPS = 200


@dataclass
class Member:
    """A member that can become the leader."""

    name: NodeId
    reads: ReadIndex
    term: int = 0
    leads: bool = False
    committed: tuple[int, int] = (0, 0)
    """The index and term of the latest entry that the member knows to be committed."""
    in_flight: list[Callable[[], None]] = field(default_factory=list)
    """The member's in-flight pings and their responses."""

    @property
    def leading(self) -> LeaderState:
        index, term = self.committed
        return LeaderState(term=self.term if self.leads else None, commit_index=index, commit_term=term)


class Group:
    """Members that hold elections, commit entries, and serve reads."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.now = 0.0
        names = [NodeId(each) for each in "abcde"[: self.rng.choice((3, 4, 5))]]
        self.ids = frozenset(names)
        self.members = [Member(name, ReadIndex(name, timeout_s=50, retry_s=1)) for name in names]
        self.committed = (0, 0)
        self.completed_reads = 0
        self._elect()

    def step(self) -> None:
        member = self.rng.choice([member for member in self.members if member.leads])
        self.now += 0.1
        match self.rng.randrange(20):
            case 0:
                self._elect()
            case 1 | 2:
                self._commit()
            case 3 | 4 | 5:
                self._request_read(member)
                self._turn(member)
            case 6 | 7:
                self._turn(member)
            case _ if member.in_flight:
                member.in_flight.pop(self.rng.randrange(len(member.in_flight)))()
            case _:
                pass

    def _random_quorum(self, first: Member) -> list[Member]:
        """Return a random quorum that includes this member."""
        others = [member for member in self.members if member is not first]
        return [first, *self.rng.sample(others, quorum_size(len(self.members)) - 1)]

    def _elect(self) -> None:
        """Elect a new leader with a random quorum. An old leader outside that quorum doesn't notice."""
        leader, term = self.rng.choice(self.members), max(member.term for member in self.members) + 1
        for member in self._random_quorum(leader):
            member.term, member.leads = term, member is leader
        if self.rng.random() < 0.5:
            self._commit()

    def _commit(self) -> None:
        """Commit an entry in the newest leader's term. The other members of its quorum may not learn of the commit."""
        leader = max(self.members, key=lambda member: (member.leads, member.term))
        if leader.leads and leader.term == max(member.term for member in self.members):
            self.committed = leader.committed = (self.committed[0] + 1, leader.term)
            for member in self._random_quorum(leader)[1:]:
                member.term, member.leads = leader.term, False
                member.committed = self.rng.choice((member.committed, self.committed))

    def _request_read(self, member: Member) -> None:
        newest = self.committed[0]

        def on_result(index: int | None) -> None:
            assert index is None or index >= newest, f"{member.name} returned index {index}, but {newest} was committed"
            self.completed_reads += index is not None

        member.reads.enqueue_read(on_result)

    def _turn(self, member: Member) -> None:
        number = member.reads.start_round(member.leading, self.now)
        if number is not None:
            member.in_flight += [self._ping(member, other, member.term, number) for other in self.members]
        member.reads.complete_finished_rounds(member.leading, self.ids, self.now)

    def _ping(self, leader: Member, other: Member, term: int, number: int) -> Callable[[], None]:
        def pong() -> None:
            leader.reads.record_ping_response(other.name, term, number)
            leader.reads.complete_finished_rounds(leader.leading, self.ids, self.now)

        def ping() -> None:
            if other.term == term and not other.leads:
                leader.in_flight.append(pong)

        return ping


@given(seed=st.integers(0, 2**32))
def test_read_index_includes_all_prior_commits(seed: int) -> None:
    note(f"seed {seed}")
    group = Group(seed)
    for _ in range(STEPS):
        group.step()


def test_read_index_simulation_completes_enough_reads_to_be_meaningful() -> None:
    groups = [Group(seed) for seed in range(20)]
    for group in groups:
        for _ in range(STEPS):
            group.step()
    assert sum(group.completed_reads for group in groups) > 100
