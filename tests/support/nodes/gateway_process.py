"""A real gateway process for tests, with a stub supervisor, a stub dispatcher that serves routes, and certificates."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from swarmbus.kit.bus.api import Context, LocalAddress
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.bus.identity import save_key_and_certificate, save_root_certificates
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.bus.zmq import ZmqBus
from swarmbus.kit.errors import ResourceExhausted
from swarmbus.kit.messages import routes, supervise
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.messages.routes import AckRoutes, Route, RouteTable
from swarmbus.kit.messages.supervise import Facts, Order
from swarmbus.kit.model.ids import ClusterId, NodeId
from swarmbus.kit.model.objects import ManagerPeer
from swarmbus.kit.model.states import Role
from swarmbus.kit.runtime.clock import SystemClock
from tests.support.fakes.pki import CLUSTER, Authority
from tests.support.hosts.ports import free_remote_api
from tests.support.nodes.data_plane import is_zombie, wait_for_exit
from tests.support.paths import ROOT
from tests.support.waiting import eventually, scaled


class GatewayHarness:
    """The node around a gateway process."""

    def __init__(self, state_dir: Path) -> None:
        self.state_dir = state_dir
        self.run_dir = state_dir / "run"
        self.control_socket = str(state_dir / "control.sock")
        self.remote_addr = free_remote_api()
        self.acks: list[AckRoutes] = []
        self.acks_to_reject = 0
        """The number of upcoming acknowledgments to reject, as an overloaded leader would."""
        self.watchers: list[Context] = []
        self.ready = 0
        self.process: asyncio.subprocess.Process | None = None
        self._tables: list[RouteTable] = []
        self._wake = asyncio.Event()
        self._drain = asyncio.Event()
        self._bus = ZmqBus(clock=SystemClock(), process="test")
        self._facts: Facts

    async def open(self) -> None:
        """Create the certificates, and listen as the supervisor and the dispatcher."""
        self.run_dir.mkdir(parents=True)
        certificates = self.state_dir / "certificates"
        authority = Authority()
        me = authority.manager("m1")
        save_root_certificates(certificates, me.roots)
        save_key_and_certificate(certificates, me.key, me.certificate)
        peer = ManagerPeer(node_id=NodeId("m1"), addr=self.remote_addr, certificate=me.certificate)
        self._facts = Facts(
            node_id=NodeId("m1"),
            cluster_id=ClusterId(CLUSTER),
            role=Role.MANAGER,
            certificates_dir=str(certificates),
            identity_serial=1,
            remote_addr=self.remote_addr,
            managers=(peer,),
        )
        supervisor = Table(trusted=True)
        supervisor.on_feed(supervise.ORDERS, self._orders)
        supervisor.on_call(supervise.READY, self._on_ready)
        await self._bus.listen_local(str(self.run_dir / "supervisor.sock"), supervisor)
        dispatcher = Table(trusted=True)
        dispatcher.on_feed(routes.WATCH, self._watch)
        dispatcher.on_call(routes.ACK, self._ack)
        await self._bus.listen_local(str(self.run_dir / "dispatcher.sock"), dispatcher)

    async def close(self) -> None:
        """Stop all processes."""
        if self.process is not None and self.process.returncode is None:
            self.process.kill()
            await self.process.wait()
        await self._bus.close()
        report = self.run_dir / "plane.log"
        assert not report.exists() or not report.read_text(), report.read_text()

    @property
    def environment(self) -> dict[str, str]:
        """The environment that the supervisor passes to a gateway."""
        return {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": str(ROOT),
            "SWARMBUS_STATE_DIR": str(self.state_dir),
            "SWARMBUS_LISTEN_REMOTE_API": self.remote_addr,
            "SWARMBUS_CLAIM_WELL_KNOWN_SOCKET": "false",
            "SWARMBUS_PLANE_ORPHAN_S": str(scaled(20)),
            "SWARMBUS_PLANE_DRAIN_S": "1",
        }

    async def start(self, *wrapper: str) -> None:
        """Start a gateway and wait until it is ready."""
        expected = self.ready + 1
        self.process = await asyncio.create_subprocess_exec(
            *wrapper, sys.executable, "-P", "-m", "swarmbus.gateway", cwd=self.run_dir, env=self.environment
        )
        await eventually(lambda: self.ready >= expected)

    async def crash(self) -> None:
        """Kill the gateway."""
        assert self.process is not None
        self.process.kill()
        await self.process.wait()

    async def drain(self) -> int:
        """Stop the gateway gracefully and return its exit code."""
        assert self.process is not None
        self._drain.set()
        return await self.process.wait()

    def show(self, table: RouteTable) -> None:
        """Send a table to every watching gateway, and to later ones until the next full table."""
        if table.full:
            self._tables.clear()
        self._tables.append(table)
        self._wake.set()
        self._wake = asyncio.Event()

    async def wait_for_ack(self, epoch: int) -> None:
        """Wait until the gateway has confirmed an epoch."""
        await eventually(lambda: any(ack.epoch == epoch for ack in self.acks))

    async def user(self) -> Connection:
        """Return a connection to the control socket."""
        return await self._bus.dial(LocalAddress(path=self.control_socket))

    async def _orders(self, context: Context, request: supervise.Attach) -> AsyncIterator[Order]:
        yield Order(facts=self._facts)
        await self._drain.wait()
        yield Order(drain=True)

    async def _on_ready(self, context: Context, request: supervise.ReadyReport) -> Empty:
        self.ready += 1
        return Empty()

    async def _watch(self, context: Context, request: routes.WatchRoutes) -> AsyncIterator[RouteTable]:
        self.watchers.append(context)
        sent = 0
        while True:
            if sent < len(self._tables):
                sent += 1
                yield self._tables[sent - 1]
            else:
                await self._wake.wait()

    async def _ack(self, context: Context, request: AckRoutes) -> Empty:
        if self.acks_to_reject:
            self.acks_to_reject -= 1
            raise ResourceExhausted("too much is under way")
        self.acks.append(request)
        return Empty()


@asynccontextmanager
async def gateway(state_dir: Path) -> AsyncIterator[GatewayHarness]:
    """Run a node with a gateway. On exit, no process remains, including the data plane."""
    harness = GatewayHarness(state_dir)
    await harness.open()
    planes: set[int] = set()
    try:
        await harness.start()
        planes |= plane_pids(harness.run_dir)
        yield harness
    finally:
        planes |= plane_pids(harness.run_dir)
        await harness.close()
        for pid in planes:
            if not is_zombie(pid):
                os.kill(pid, signal.SIGTERM)
                await wait_for_exit(pid)


def plane_pids(run_dir: Path) -> set[int]:
    """Return the PIDs of the data plane whose socket is in this directory."""
    found = set()
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                line = (entry / "cmdline").read_bytes().split(b"\0")
            except FileNotFoundError, ProcessLookupError:
                continue
            if b"swarmbus.gateway.plane" in line and str(run_dir / "plane.sock").encode() in line:
                found.add(int(entry.name))
    return found


def full(epoch: int, *found: Route) -> RouteTable:
    """Return a full table."""
    return RouteTable(epoch=epoch, full=True, routes=found)
