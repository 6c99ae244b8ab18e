"""The simulator's ``process`` driver, whose tasks are coroutines (``volume_programs.py``).

Like native processes, the tasks keep running while the agent is down or halted, and stop when the host loses power.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncGenerator, Callable, Coroutine
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

from swarmbus.agent.drivers.api import (
    API_VERSION,
    AlreadyPrepared,
    AlreadyStarted,
    Capabilities,
    DriverContext,
    Exit,
    Fingerprint,
    Handle,
    Line,
    Observed,
    Option,
    Recovered,
    Stats,
    TaskBundle,
    TaskGone,
)
from swarmbus.agent.drivers.local_volumes import make_volumes
from swarmbus.kit.messages.logs import LogOptions
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.objects import PortStatus
from swarmbus.kit.model.states import MountType
from tests.support.fakes.app_files import WithoutAppFiles

if TYPE_CHECKING:
    from tests.sim.node import SimNode

STOP_DELAYS_S = (0.0, 0.3, 2.0)
HANDLE = Handle(b"simulated")

Program = Callable[["NativeTasks", TaskBundle], Coroutine[Any, Any, int]]
"""Runs a task on a host, and returns its exit code."""


@dataclass(slots=True)
class _Process:
    """A prepared task."""

    work: asyncio.Task[None] | None = None
    """None until the task starts."""
    exit: Exit = field(default_factory=Exit)
    ended: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def is_running(self) -> bool:
        return self.work is not None and not self.ended.is_set()

    def end(self, status: Exit) -> None:
        if self.work is not None and self.is_running:
            self.exit = status
            self.ended.set()
            self.work.cancel()


class NativeTasks:
    """One host's tasks, and the driver of each agent that runs there. It remains when the host joins another cluster."""

    name: ClassVar[str] = "process"
    api: ClassVar[int] = API_VERSION

    def __init__(self, node: SimNode, program: Program) -> None:
        self.node = node
        """The node that this host currently is."""
        self.volumes: Path = node.directory / "worker" / "volumes"
        self.program = program
        self.processes: dict[TaskId, _Process] = {}
        self.rng = random.Random(f"{node.world.seed}/{node.name}/tasks")

    def __str__(self) -> str:
        return self.node.name

    def is_running(self, task_id: TaskId) -> bool:
        return task_id in self.processes and self.processes[task_id].is_running

    def kill_all(self) -> None:
        """Kill all tasks, and lose their exit codes."""
        for process in self.processes.values():
            process.end(Exit())

    async def load(self, context: DriverContext) -> None:
        """Do nothing, because the tasks belong to the host."""

    async def unload(self) -> None:
        """Do nothing, because the tasks outlive the agent."""

    def capabilities(self) -> Capabilities:
        return Capabilities(mounts=frozenset(MountType))

    def options(self) -> tuple[Option, ...]:
        return ()

    async def fingerprint(self) -> AsyncGenerator[Fingerprint]:
        yield Fingerprint(healthy=True)
        await asyncio.Event().wait()

    async def recover(self) -> AsyncGenerator[Recovered]:
        for task_id, process in list(self.processes.items()):
            yield Recovered(task_id=task_id, handle=HANDLE, running=process.is_running)

    async def controller(self, bundle: TaskBundle, handle: Handle | None = None) -> NativeController:
        return NativeController(self, bundle)

    async def discard(self, orphan: Recovered) -> None:
        self.processes.pop(orphan.task_id, _Process()).end(Exit(signal=9))


class NativeController(WithoutAppFiles):
    """Controls one task."""

    def __init__(self, host: NativeTasks, bundle: TaskBundle) -> None:
        self._host = host
        self._bundle = bundle

    async def update(self, bundle: TaskBundle) -> None:
        self._bundle = bundle

    async def prepare(self) -> None:
        if self._bundle.id in self._host.processes:
            raise AlreadyPrepared("the task is already prepared")
        make_volumes(self._bundle.container.mounts, named=self._host.volumes, own=self._host.volumes)
        self._host.processes[self._bundle.id] = _Process()

    async def start(self) -> Handle:
        process = self._host.processes.get(self._bundle.id)
        if process is None:
            raise TaskGone(f"task {self._bundle.id} does not exist")
        if process.work is not None:
            raise AlreadyStarted(HANDLE)

        async def run() -> None:
            process.end(Exit(code=await self._host.program(self._host, self._bundle)))

        process.work = self._host.node.world.spawn(run())
        return HANDLE

    async def ready(self) -> None:
        """Return immediately, because the tasks have no health check."""

    async def inspect(self) -> Observed:
        self._get_started_process()
        ports = tuple(
            PortStatus(
                name=need.name, target_port=need.target_port, port=need.target_port, protocol=need.protocol.value
            )
            for need in self._bundle.ports
        )
        return Observed(container_id=f"sim-{self._bundle.id}", ports=ports, has_network=True)

    async def wait(self) -> Exit:
        process = self._get_started_process()
        await process.ended.wait()
        return process.exit

    async def shutdown(self, grace_s: float) -> None:
        if self._host.is_running(self._bundle.id):
            await asyncio.sleep(min(grace_s, self._host.rng.choice(STOP_DELAYS_S)))
            await self.terminate()

    async def terminate(self) -> None:
        self._host.processes.get(self._bundle.id, _Process()).end(Exit(signal=15))

    async def remove(self) -> None:
        self._host.processes.pop(self._bundle.id, _Process()).end(Exit(signal=9))

    async def close(self) -> None:
        """Do nothing, because there are no local resources."""

    async def stats(self) -> Stats:
        return Stats(cpu_s=0.0, memory_bytes=0, pids=1)

    async def logs(self, options: LogOptions) -> AsyncGenerator[tuple[Line, ...]]:
        batches: tuple[tuple[Line, ...], ...] = ()
        for lines in batches:
            yield lines

    def _get_started_process(self) -> _Process:
        process = self._host.processes.get(self._bundle.id)
        if process is None or process.work is None:
            raise TaskGone(f"task {self._bundle.id} was not started")
        return process
