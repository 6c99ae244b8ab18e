"""Runs user load on whole nodes with delayed and broken connections, skewed and jumping clocks, and full disks."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.chaos.story import ROUNDS, SEED, WITHIN_S, ChaosRun, Fault, wait
from tests.support.hosts.small_disk import SmallDisk, is_possible
from tests.support.nodes.faulty_proxy import FaultyProxy
from tests.support.nodes.modified_builds import WrongClock
from tests.support.nodes.swarm import UNSCALED_ELECTIONS, Swarm, SwarmNode

pytestmark = [pytest.mark.ci, pytest.mark.chaos, pytest.mark.timeout(WITHIN_S + 60.0)]
DISK_BYTES = 24 << 20
OFFSET_MAX_S = 45.0


class FaultyHost:
    """One node with its faulty connection, clock, and disk."""

    def __init__(self, swarm: Swarm, number: int, directory: Path, stack: ExitStack) -> None:
        name = f"n{number}"
        self.node = swarm.joining(name, role="manager") if swarm.nodes else swarm.node(name)
        self.line = stack.enter_context(FaultyProxy(self.node.remote_api, random.Random(SEED + number)))
        self.clock = WrongClock(directory / name)
        self.clock.set((number - 2) * OFFSET_MAX_S / 2)
        self.node.source = self.clock.source
        self.disk = stack.enter_context(SmallDisk(self.node.state_dir, DISK_BYTES)) if is_possible() else None
        self.node.start("--advertise-remote-api", self.line.address)


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[list[FaultyHost]]:
    with Swarm(tmp_path, UNSCALED_ELECTIONS) as swarm, ExitStack() as stack:
        yield [FaultyHost(swarm, number, tmp_path, stack) for number in (1, 2, 3)]
        for node in reversed(swarm.nodes.values()):
            node.end()


def test_history_is_linearizable_under_network_clock_and_disk_faults(hosts: list[FaultyHost]) -> None:
    at = {host.node.name: host for host in hosts}

    def bad_line(story: ChaosRun, node: SwarmNode) -> None:
        line = at[node.name].line
        line.delay_s, line.loss = story.rng.uniform(0.0, 0.08), story.rng.uniform(0.0, 0.3)
        wait(story.rng.uniform(0.5, 3.0))
        line.delay_s = line.loss = 0.0

    def cut(story: ChaosRun, node: SwarmNode) -> None:
        at[node.name].line.cut()

    def other_time(story: ChaosRun, node: SwarmNode) -> None:
        at[node.name].clock.set(story.rng.uniform(-OFFSET_MAX_S, OFFSET_MAX_S))

    def full_disk(story: ChaosRun, node: SwarmNode) -> None:
        disk = at[node.name].disk
        assert disk is not None
        disk.fill()
        wait(story.rng.uniform(0.3, 2.0))
        disk.spare()

    harms: tuple[Fault, ...] = (bad_line, cut, other_time)
    if is_possible():
        harms = (*harms, full_disk)
    ChaosRun([host.node for host in hosts]).play(harms, max(len(harms), ROUNDS // 2))
