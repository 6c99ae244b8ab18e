"""One simulated process: the real app in a simulated environment, and the ways in which it can exit.

Created and started by its node. Invariants: after ``kill``, the process has no external effect, whatever its tasks do
while they are cancelled; and a process that exits because of a bug fails the run.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import AsyncIterator, Callable
from typing import TYPE_CHECKING, Any, Protocol

from swarmbus.kit.errors import SwarmError
from swarmbus.kit.lifecycle.app import App, AppDependencies
from swarmbus.kit.messages.supervise import Facts, NodeReport
from swarmbus.kit.model.objects import ManagerPeer
from swarmbus.kit.runtime.notifier import ChangeNotifier
from tests.sim.disk import ProcessDied
from tests.sim.loop import PARTY, Party
from tests.support.fakes.memory_bus import MemoryBus

if TYPE_CHECKING:
    from tests.sim.node import SimNode

CANCELLED_WITHIN_S = 60.0
"""A cancelled task that is still running after this many virtual seconds counts as a bug."""


class Build(Protocol):
    """Creates the app of a process."""

    def __call__(self, runtime: AppDependencies) -> App: ...


class SupervisorLink:
    """A process's connection to its supervisor (``kit.lifecycle.app.Node``)."""

    def __init__(self, node: SimNode, process: SimProcess) -> None:
        self._node = node
        self._process = process

    @property
    def facts(self) -> Facts:
        """The supervisor's current facts."""
        return self._node.facts

    async def changes(self) -> AsyncIterator[Facts]:
        """Yield the current facts, and again whenever they change."""
        seen: Facts | None = None
        while True:
            while self.facts is seen:
                await self._node.facts_changed.wait()
            seen = self.facts
            yield seen

    async def report_lock(self, unlock_key: bytes, *, is_done: bool) -> None:
        """Do nothing: the simulator doesn't lock managers."""

    async def report_managers(self, managers: tuple[ManagerPeer, ...]) -> None:
        """Store the list of managers."""
        self._node.learn_managers(managers)

    async def report_node(self, report: NodeReport) -> None:
        """Apply the cluster's desired state for this node."""
        self._node.keeper.apply(report)
        if report.needs_runner is not None:
            self._node.set_runner_needed(report.needs_runner)

    async def get_shutdown(self) -> None:
        """Do nothing: the simulator has no graceful shutdown notice."""

    async def report_ready(self) -> None:
        """Mark the process as ready."""
        self._process.ready = True
        self._process.changed.notify_all()


class SimProcess(Party):
    """One run of one process."""

    def __init__(self, node: SimNode, name: str, build: Build) -> None:
        super().__init__()
        self.node = node
        self.name = name
        self.ready = False
        self.dead = False
        self.changed = ChangeNotifier()
        self.app: Any = None
        self._build = build
        self._context = contextvars.copy_context()
        self._context.run(PARTY.set, self)
        self.bus: MemoryBus = self._context.run(
            lambda: MemoryBus(node.world.network, node.caller, host=node.name, process=name)
        )
        self._main: asyncio.Task[None] | None = None

    def __str__(self) -> str:
        return f"{self.node.name}/{self.name}"

    def start(self) -> None:
        """Run the app until it exits."""
        loop = self.node.world.loop
        self._main = loop.create_task(self._run_app(), name=f"{self}", context=self._context)

    async def stop(self) -> None:
        """Stop gracefully, as on a signal."""
        if self.dead or self._main is None:
            return
        self.node.world.trace.note(str(self), "stop requested")
        stopping = self.node.world.loop.create_task(self._stop(), name=f"{self}/stop", context=self._context.copy())
        await asyncio.wait({stopping})
        self.kill()
        if not stopping.cancelled() and stopping.exception() is not None:
            self.node.world.on_process_exit(self, stopping.exception())

    def kill(self, *, silently: bool = False) -> None:
        """Kill the process immediately. Use ``silently`` if the whole host fails with it."""
        if self.dead:
            return
        self.dead = True
        self.bus.die(silently=silently)
        release = RELEASES.get(self.name)
        if release is not None and self.app is not None:
            release(self.app)
        if self.halted:
            self.node.world.loop.resume(self)
        for task in list(self.tasks):
            task.cancel()
        self.node.world.verify_exit(self)

    async def _run_app(self) -> None:
        node = self.node
        runtime = AppDependencies(
            process=self.name,
            clock=node.clock,
            ids=node.ids,
            rng=node.rng,
            bus=self.bus,
            node=SupervisorLink(node, self),
        )
        error: BaseException | None = None
        try:
            self.app = self._build(runtime)
            await self.app.start()
            if self.name == "raft":
                node.world.observe_turns(node, self.app)
            if self.name != "agent":
                await SupervisorLink(node, self).report_ready()
            await self._serve()
        except asyncio.CancelledError:
            raise
        except ProcessDied:
            return
        except Exception as ended:  # noqa: BLE001 - the world decides whether the exception is a failure
            error = ended
        if not self.dead:
            node.world.on_process_exit(self, error)
            self.kill()
            node.ended(self)

    async def _serve(self) -> None:
        loop = asyncio.get_running_loop()
        serving = loop.create_task(self.app.serve(), name=f"{self}/serve")
        broken = loop.create_task(self.bus.failed(), name=f"{self}/broken")
        done, _ = await asyncio.wait({serving, broken}, return_when=asyncio.FIRST_COMPLETED)
        if broken in done:
            raise broken.result()
        serving.result()

    async def _stop(self) -> None:
        assert self._main is not None
        self._main.cancel()
        for task in [task for task in self.tasks if task.get_name() == f"{self}/serve"]:
            task.cancel()
        await asyncio.wait({self._main})
        if self.app is None:
            return
        try:
            async with asyncio.timeout(8.0):
                await self.app.stop()
        except TimeoutError, SwarmError:
            return


def _release_raft(app: Any) -> None:
    app._lock.release()


def _release_agent(app: Any) -> None:
    app._database.close()


RELEASES: dict[str, Callable[[Any], None]] = {"raft": _release_raft, "agent": _release_agent}
"""Releases the resources that the kernel would reclaim from a dead process."""
