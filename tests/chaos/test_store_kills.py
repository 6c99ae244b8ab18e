"""Repeatedly kills real raft processes under load: the leader, a follower, two members, or all. Half the kills also
simulate a power failure.

At the end, every member must have the same state, with every acknowledged write. ``-s`` prints the number of writes. A
failure reports its seed, and ``TEST_SEED`` reproduces it.
"""

from __future__ import annotations

import asyncio
import random
import sys
from collections.abc import Sequence
from itertools import product
from pathlib import Path

import pytest

from tests.support.nodes.power_loss_raft import MODULE, lose_power
from tests.support.nodes.raft_processes import RaftProcesses
from tests.support.oracles.store_writer import Writer, assert_members_have_writes
from tests.support.seeds import SEED

pytestmark = [pytest.mark.ci, pytest.mark.chaos]

WRITES_A_ROUND = 120
SNAPSHOT_LOG_BYTES = 300_000
"""A small limit, so that snapshots and log compaction happen during the kills."""
Round = tuple[tuple[int, ...], bool]
"""The members to kill, of which 0 is the leader, and whether they also lose power."""
ROUNDS: list[Round] = list(product(((0,), (1,), (0, 1), (0, 1, 2)), (False, True)))


class KillLoop:
    """The rounds of one run."""

    def __init__(self, cluster: RaftProcesses, rng: random.Random) -> None:
        self._cluster = cluster
        self._rng = rng
        self.harmed = 0

    async def run(self, rounds: Sequence[Round]) -> None:
        """Repeatedly kill members, restart them, and check their state."""
        writer = Writer(self._cluster, "w")
        writing = asyncio.ensure_future(writer.run())
        try:
            for members, loses_power in rounds:
                await writer.wait_for(WRITES_A_ROUND)
                await self._round(members, loses_power)
                assert not writing.done(), writing.exception()
        finally:
            writer.stop()
            await writing
        await assert_members_have_writes(self._cluster, writer.acknowledged)
        summary = f"{len(writer.acknowledged)} acknowledged writes, {self.harmed} files harmed by power cuts"
        sys.stdout.write(f"{summary}\n")
        assert self.harmed, "no power failure discarded any data, so the run proves nothing"

    async def _round(self, members: tuple[int, ...], loses_power: bool) -> None:
        leader = await self._cluster.leader()
        followers = [node for node in self._cluster.nodes.values() if node is not leader]
        nodes = [leader, *self._rng.sample(followers, len(followers))]
        victims = [nodes[each] for each in members]
        await asyncio.gather(*(victim.kill() for victim in victims))
        if loses_power:
            self.harmed += sum(lose_power(victim.directory, self._rng) for victim in victims)
        await asyncio.gather(*(victim.start(**self._cluster.settings) for victim in victims))


async def kill_for(directory: Path, rounds: list[Round]) -> None:
    rng = random.Random(SEED)
    rng.shuffle(rounds)
    async with RaftProcesses(directory, module=MODULE, snapshot_log_bytes=SNAPSHOT_LOG_BYTES) as cluster:
        await cluster.grow("a", "b", "c")
        kills = KillLoop(cluster, rng)
        try:
            await kills.run(rounds)
        except AssertionError as error:
            raise AssertionError(f"seed {SEED}: {error}") from error


@pytest.mark.timeout(180)
def test_no_acknowledged_write_is_lost_in_each_kind_of_kill(tmp_path: Path) -> None:
    """A power failure of all members is the most likely to reveal a missing sync, so it occurs three times."""
    asyncio.run(kill_for(tmp_path, [*ROUNDS, ROUNDS[-1], ROUNDS[-1]]))


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_no_acknowledged_write_is_lost_in_200_kills(tmp_path: Path) -> None:
    asyncio.run(kill_for(tmp_path, ROUNDS * 25))
