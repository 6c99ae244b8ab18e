"""Data planes on the hosts of ``overlay_hosts``.

Each runs an event loop in its host's network namespace. Requires root.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from swarmbus.ca.core.issuance import RootCaMaterial
from tests.support.hosts.overlay_hosts import Machine
from tests.support.hosts.own_network import in_network
from tests.support.nodes.data_plane import Plane, identity, plane
from tests.support.waiting import scaled

TIMEOUT_S = 60.0


class MachinePlane:
    """The data plane of one host."""

    def __init__(self, loop: asyncio.AbstractEventLoop, running: Plane) -> None:
        self._loop = loop
        self._running = running

    def do[ResultT](self, work: Callable[[Plane], Awaitable[ResultT]]) -> ResultT:
        """Run a coroutine in the host's network namespace."""

        async def done() -> ResultT:
            return await work(self._running)

        return asyncio.run_coroutine_threadsafe(done(), self._loop).result(TIMEOUT_S)

    @property
    def pid(self) -> int:
        """Return the PID of the process that forwards connections."""
        return self._running.pids[0]

    @property
    def mesh_port(self) -> int:
        """Return the port to which other gateways connect."""
        return self._running.plane.mesh_port


@contextmanager
def plane_on(machine: Machine, directory: Path, root: RootCaMaterial) -> Iterator[MachinePlane]:
    """Run a data plane on a host."""
    directory.mkdir(parents=True)
    found: list[MachinePlane] = []
    is_started, is_stopping = threading.Event(), asyncio.Event()

    async def live() -> None:
        async with plane(directory, host=machine.addr, node=machine.id) as running:
            running.plane.set_mesh_identity(identity(directory / "identity", root, machine.id))
            found.append(MachinePlane(asyncio.get_running_loop(), running))
            is_started.set()
            await is_stopping.wait()

    def run() -> None:
        try:
            in_network(machine.space, lambda: asyncio.run(live()))
        finally:
            is_started.set()

    thread = threading.Thread(target=run)
    thread.start()
    assert is_started.wait(scaled(TIMEOUT_S))
    assert found, "the data plane did not start"
    try:
        yield found[0]
    finally:
        found[0]._loop.call_soon_threadsafe(is_stopping.set)
        thread.join()
