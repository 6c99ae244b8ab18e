"""A runner process on an in-memory bus, which restarts after it is killed."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from swarmbus.kit.lifecycle.app import AppDependencies
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.runner.config import RunnerSettings
from swarmbus.runner.shell.app import RunnerApp
from tests.support.components.dispatching import StubSupervisorLink
from tests.support.fakes.clock_and_ids import SeededIds
from tests.support.fakes.memory_bus import MemoryBus, MemoryNetwork

RESTART_S = 0.1


class RunnerHarness:
    def __init__(self, network: MemoryNetwork, directory: Path) -> None:
        self._network, self._settings = network, RunnerSettings(state_dir=directory)
        self._killed = asyncio.Event()
        self._bus: MemoryBus | None = None
        self.can_start = asyncio.Event()
        self.can_start.set()

    def kill(self) -> None:
        self._bus.die()
        self._killed.set()

    async def supervise(self) -> None:
        ids = SeededIds(1 << 20)
        while await self.can_start.wait():
            self._bus = bus = MemoryBus(self._network, process="runner")
            runtime = AppDependencies(
                process="runner", clock=SystemClock(), ids=ids, rng=random.Random(3), bus=bus, node=StubSupervisorLink()
            )
            try:
                async with TaskOwner("runner") as owner:
                    owner.spawn("serve", RunnerApp(self._settings, runtime).serve())
                    await self._killed.wait()
            finally:
                await bus.close()
            self._killed.clear()
            await asyncio.sleep(RESTART_S)  # sleep: simulates the supervisor's backoff


@asynccontextmanager
async def run_runner(network: MemoryNetwork, directory: Path) -> AsyncIterator[RunnerHarness]:
    async with TaskOwner("supervisor") as owner:
        runner = RunnerHarness(network, directory)
        owner.spawn("runner", runner.supervise())
        yield runner
