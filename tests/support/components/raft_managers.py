"""Runs Raft apps in one event loop over the in-memory bus.

Each has a state directory, node facts, and a join endpoint.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from unittest.mock import patch

import msgspec

from swarmbus.kit.bus.api import Caller, Context, LocalAddress, Meta
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.lifecycle.app import AppDependencies
from swarmbus.kit.messages import store
from swarmbus.kit.messages.method import MANAGER
from swarmbus.kit.messages.supervise import Facts
from swarmbus.kit.model.ids import ClusterId, NodeId
from swarmbus.kit.model.objects import ManagerPeer
from swarmbus.kit.model.states import Role
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.files import REAL_DISK, DurableFileSystem
from swarmbus.kit.runtime.ids import SystemIds
from swarmbus.kit.runtime.notifier import ChangeNotifier
from swarmbus.kit.store.client import StoreClient
from swarmbus.kit.store.replica import StoreReplica
from swarmbus.raft.config import RaftSettings
from swarmbus.raft.shell.app import RaftApp
from tests.support.fakes.memory_bus import MemoryBus, MemoryNetwork
from tests.support.virtual_time import run_in_virtual_time
from tests.support.waiting import scaled

CLUSTER = ClusterId("cluster")


class FakeNode:
    """A fake of the node interface that the supervisor provides."""

    def __init__(self, facts: Facts) -> None:
        self._facts = facts
        self._changed = ChangeNotifier()

    @property
    def facts(self) -> Facts:
        return self._facts

    async def changes(self) -> AsyncIterator[Facts]:
        while True:
            await self._changed.wait()
            yield self._facts

    def set(self, facts: Facts) -> None:
        self._facts = facts
        self._changed.notify_all()

    async def report_lock(self, unlock_key: bytes, *, is_done: bool) -> None:
        """Ignore the report."""

    async def report_managers(self, managers: tuple[ManagerPeer, ...]) -> None:
        mine = tuple(peer for peer in self._facts.managers if peer.node_id == self._facts.node_id)
        self.set(msgspec.structs.replace(self._facts, managers=mine + managers))

    async def report_node(self, report: object) -> None:
        raise AssertionError("raft does not report the node")

    async def report_ready(self) -> None:
        raise AssertionError("the lifecycle does that")


@dataclass
class RaftManager:
    """One manager: its persistent state, and its Raft process while that is running."""

    name: str
    port: int
    directory: Path
    network: MemoryNetwork
    known: tuple[ManagerPeer, ...] = ()
    advertised_port: int = 0
    """The port to advertise instead of ``port``."""
    settings: dict[str, object] = field(default_factory=dict)
    disk: DurableFileSystem = REAL_DISK
    unlock_keys: tuple[bytes, ...] = ()
    app: RaftApp | None = None
    node: FakeNode | None = None
    bus: MemoryBus | None = None
    serving: asyncio.Task[None] | None = None
    connection_count: int = 0
    """Number of connections that were opened."""
    clients: list[StoreClient | StoreReplica] = field(default_factory=list)

    @property
    def peer(self) -> ManagerPeer:
        return ManagerPeer(node_id=NodeId(self.name), addr=f"{self.name}:{self.port}", certificate=self.name.encode())

    @property
    def socket(self) -> str:
        return str(self.directory / "run" / "raft.sock")

    async def start(self, **more: object) -> None:
        """Start the Raft process and the join endpoint."""
        identity = Caller(node_id=self.name, role=MANAGER, cluster_id=CLUSTER)
        self.bus = MemoryBus(self.network, identity, host=self.name, process="raft")
        facts = Facts(
            node_id=NodeId(self.name),
            cluster_id=CLUSTER,
            role=Role.MANAGER,
            certificates_dir="",
            identity_serial=1,
            remote_addr=f"{self.name}:{self.advertised_port or self.port}",
            managers=(self.peer, *self.known),
            unlock_keys=self.unlock_keys,
        )
        self.node = FakeNode(facts)
        runtime = AppDependencies(
            process="raft",
            clock=SystemClock(),
            ids=SystemIds(),
            rng=random.Random(1),
            bus=self.bus,
            node=self.node,
        )
        chosen = {**self.settings, **more}
        settings = RaftSettings(
            state_dir=self.directory,
            listen_remote_api=f"{self.name}:{self.port}",
            **chosen,  # type: ignore[arg-type]
        )
        self.app = RaftApp(settings, runtime, disk=self.disk)
        await self.app.start()
        join_endpoint = Table()
        join_endpoint.on_call(store.JOIN, self._join)
        await self.bus.listen_remote(self.name, self.port, join_endpoint)
        self.serving = asyncio.get_running_loop().create_task(self.app.serve())

    async def _join(self, context: Context, request: store.JoinRequest) -> store.JoinReply:
        assert self.bus is not None
        connection = await self.bus.dial(LocalAddress(path=self.socket))
        try:
            return await connection.call(store.JOIN, request, meta=Meta(caller=context.peer))
        finally:
            await connection.close()

    async def snapshot_taken(self) -> None:
        """Wait until the manager has taken a snapshot."""
        assert self.app is not None
        compaction = self.app._compaction
        await self.app.driver.until(lambda: compaction._last_index > 1)

    async def stop(self) -> None:
        """Stop gracefully."""
        await self._end(polite=True)

    async def stop_failed(self) -> None:
        """Stop after the process has failed, possibly during startup. The test checks the error itself."""
        if self.serving is not None:
            self.serving.cancel()
            await asyncio.gather(self.serving, return_exceptions=True)
            self.serving = None
        await self._end(polite=True)

    async def kill(self) -> None:
        """Stop abruptly, without writing unsynced data or transferring leadership."""
        await self._end(polite=False)

    async def _end(self, *, polite: bool) -> None:
        app, self.app = self.app, None
        if app is None:
            return
        for client in self.clients:
            await client.close()
        self.clients.clear()
        assert self.bus is not None
        if self.serving is not None:
            self.serving.cancel()
            with suppress(asyncio.CancelledError):
                await self.serving
        if polite:
            await app.stop()
        else:
            await app._tasks.close()
            assert app._recovered is not None
            app._recovered.log._close_segment()
            app._lock.release()
        await self.bus.close()

    async def dial(self) -> Connection:
        """Connect to the currently running Raft process."""
        assert self.bus is not None
        connection = await self.bus.dial(LocalAddress(path=self.socket))
        self.connection_count += 1
        return connection

    def client(self) -> StoreClient:
        client = StoreClient(dial=self.dial, client_id=SystemIds().new("client"), clock=SystemClock())
        self.clients.append(client)
        return client

    def replica(self) -> StoreReplica:
        replica = StoreReplica(self.dial)
        self.clients.append(replica)
        return replica

    async def status(self) -> store.RaftStatus:
        return await self.client().status()


class RaftManagers:
    """Several managers of one cluster."""

    def __init__(self, directory: Path, **settings: object) -> None:
        self.directory = directory
        self.network = MemoryNetwork()
        self.settings = settings
        self.all: dict[str, RaftManager] = {}

    def add(self, name: str) -> RaftManager:
        """Add a manager that knows the managers that were added before it."""
        manager = RaftManager(
            name=name,
            port=100 * (len(self.all) + 1),
            directory=self.directory / name,
            network=self.network,
            known=tuple(manager.peer for manager in self.all.values()),
            settings=self.settings,
        )
        self.all[name] = manager
        return manager

    async def grow(self, *names: str) -> None:
        """Start managers one at a time, and wait until each is a member."""
        for name in names:
            manager = self.add(name)
            await manager.start()
            await self.until(manager, lambda status, name=name: _has(status, name))  # type: ignore[misc]

    async def until(self, manager: RaftManager, condition: Callable[[store.RaftStatus], bool]) -> store.RaftStatus:
        """Wait until a member's status meets a condition."""
        client = manager.client()
        async with asyncio.timeout(scaled(20)):
            async for status in client.watch_status():
                if status is not None and condition(status):
                    return status
        raise AssertionError("the status stream ended")

    async def leader(self) -> RaftManager:
        """Wait until a running member is the leader and is ready."""
        running = [manager for manager in self.all.values() if manager.app is not None]
        tasks = [asyncio.ensure_future(self.until(manager, lambda status: status.ready)) for manager in running]
        done, rest = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in rest:
            task.cancel()
        await asyncio.gather(*rest, return_exceptions=True)
        return self.all[done.pop().result().node_id]

    async def close(self) -> None:
        for manager in self.all.values():
            await manager.kill()


def _has(status: store.RaftStatus, name: str) -> bool:
    return any(member.node_id == name for member in status.members) and status.leader is not None


async def _play(managers: RaftManagers, scenario: Callable[[RaftManagers], Awaitable[None]]) -> None:
    try:
        async with asyncio.timeout(scaled(50)):
            await scenario(managers)
    finally:
        await managers.close()


def run_with_managers(directory: Path, scenario: Callable[[RaftManagers], Awaitable[None]], **settings: object) -> None:
    """Run a scenario, and then close everything that it started."""
    asyncio.run(_play(RaftManagers(directory, **settings), scenario))


def simulate_managers(directory: Path, scenario: Callable[[RaftManagers], Awaitable[None]], **settings: object) -> None:
    """Like ``run_with_managers``, in virtual time and without threads."""
    with patch("pysyncobj.syncobj.monotonicTime", lambda: SystemClock().monotonic()):
        run_in_virtual_time(_play(RaftManagers(directory, **settings), scenario))
