"""A data plane for tests, with real workers, tasks that respond with their name, and clients that verify responses."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from swarmbus.ca.core.issuance import RootCaMaterial
from swarmbus.ca.shell.crypto import RootCaSigner
from swarmbus.gateway.core.load_balancing.route_table import RouteTableChange
from swarmbus.gateway.plane.messages import HeldClientsReport, MeshIdentity
from swarmbus.gateway.shell.data_plane_workers import DataPlaneWorkerPool
from swarmbus.gateway.shell.worker_link import SILENT_S
from swarmbus.kit.bus.identity import save_key_and_certificate, save_root_certificates
from swarmbus.kit.messages.routes import Backend, Route
from swarmbus.kit.model.ids import ClusterId, NodeId, ServiceId, TaskId
from swarmbus.kit.model.specs import IngressConfig
from swarmbus.kit.model.states import Protocol, Role
from swarmbus.kit.runtime.clock import SystemClock
from tests.support.fakes.pki import Authority
from tests.support.running import abort_server
from tests.support.waiting import eventually

HOST = "127.0.0.1"
NODE = "n1"
CLUSTER = "cluster-1"


Handler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


class Server:
    """Accepts connections. Closing it aborts the open ones and waits until every socket is closed."""

    def __init__(self, handler: Handler) -> None:
        self._handler = handler
        self._server: asyncio.Server | None = None
        self._open: set[asyncio.StreamWriter] = set()
        self.port = 0

    @property
    def connections(self) -> int:
        """The number of open connections."""
        return len(self._open)

    async def open(self, port: int = 0) -> None:
        """Listen on the given port, or on any free port."""
        self._server = await asyncio.start_server(self._serve, HOST, port, limit=1 << 20)
        self.port = self._server.sockets[0].getsockname()[1]

    async def close(self) -> None:
        """Stop listening and abort all connections."""
        assert self._server is not None
        await abort_server(self._server)
        await eventually(lambda: not self._open)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._open.add(writer)
        try:
            await self._handler(reader, writer)
        except ConnectionError:
            writer.transport.abort()
        finally:
            writer.close()
            with contextlib.suppress(ConnectionError):
                await writer.wait_closed()
            self._open.discard(writer)


@asynccontextmanager
async def serving(handler: Handler, port: int = 0) -> AsyncIterator[int]:
    """Serve connections, and yield the port."""
    server = Server(handler)
    await server.open(port)
    try:
        yield server.port
    finally:
        await server.close()


class NamedTask(Server):
    """A task that echoes each line with its name as a prefix, and sends "bye" when the client half-closes."""

    def __init__(self, name: str) -> None:
        super().__init__(self._greet)
        self.name = name
        self.greeted = 0
        """The number of connections so far."""

    def backend(self, *, draining: bool = False) -> Backend:
        """Return this task's route table entry."""
        return backend(self.name, self.port, draining=draining)

    async def _greet(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.greeted += 1
        while line := await reader.readline():
            writer.write(self.name.encode() + b":" + line)
            await writer.drain()
        writer.write(b"bye\n")
        await writer.drain()


def backend(name: str, port: int, *, draining: bool = False, node: str = "n1", addr: str = HOST) -> Backend:
    """Return a task's route table entry."""
    return Backend(task_id=TaskId(name), node_id=NodeId(node), addr=addr, port=port, draining=draining)


def route(
    port: int,
    *backends: Backend,
    ingress: IngressConfig | None = None,
    protocol: Protocol = Protocol.TCP,
    nodes: tuple[NodeId, ...] | None = None,
) -> Route:
    """Return a published port."""
    return Route(
        service_id=ServiceId("web"),
        service_name="web",
        published_port=port,
        protocol=protocol,
        ingress=ingress or IngressConfig(),
        nodes=nodes,
        backends=backends,
    )


@asynccontextmanager
async def tasks(*names: str) -> AsyncIterator[list[NamedTask]]:
    """Run these tasks."""
    running = [NamedTask(name) for name in names]
    for task in running:
        await task.open()
    try:
        yield running
    finally:
        for task in running:
            await task.close()


class NextBuild:
    """A replacement for ``worker_link.BUILD`` that differs from the build of the next worker only."""

    is_first = True

    def __ne__(self, other: object) -> bool:
        was_first, self.is_first = self.is_first, False
        return was_first


class Plane:
    """The data plane workers and their confirmations."""

    def __init__(
        self,
        directory: Path,
        *,
        workers: int = 1,
        orphan_s: float = 30.0,
        host: str = HOST,
        node: str = NODE,
        cluster: str = CLUSTER,
        silent_s: float = SILENT_S,
    ) -> None:
        self.confirmations: list[tuple[int, dict[str, int]]] = []
        self.held_reports: list[HeldClientsReport] = []
        self.epoch = 0
        self.plane = DataPlaneWorkerPool(
            directory,
            host,
            node_id=node,
            cluster_id=cluster,
            workers=workers,
            orphan_s=orphan_s,
            clock=SystemClock(),
            confirmed=lambda epoch, counts: self.confirmations.append((epoch, counts)),
            on_held_clients=self.held_reports.append,
            silent_s=silent_s,
            mesh_port=0,
            access_log=None,
        )

    async def show(self, *routes: Route, removed_nodes: tuple[NodeId, ...] = ()) -> None:
        """Apply a route table and wait until every worker has confirmed it."""
        self.epoch += 1
        self.plane.apply(
            RouteTableChange(epoch=self.epoch, full=True, routes=routes, removed=(), removed_nodes=removed_nodes)
        )
        await eventually(lambda: any(epoch == self.epoch for epoch, _ in self.confirmations))

    async def counts(self, task: str, port: int) -> dict[str, int]:
        """Return the first worker's counters for a task on a port, or an empty dict if the task is unknown."""
        return (await self.plane.collect_counters())[0].tasks.get(f"{task}@{port}/tcp", {})

    @property
    def pids(self) -> list[int]:
        """The PIDs of the workers."""
        return [line.pid for line in self.plane._links]


def identity(directory: Path, root: RootCaMaterial, node: str, cluster: str = CLUSTER) -> MeshIdentity:
    """Return the files of a node's certificate under a root."""
    key = ec.generate_private_key(ec.SECP256R1())
    signed = RootCaSigner(root).sign_tls(
        public_key=key.public_key().public_bytes(
            serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
        ),
        node_id=NodeId(node),
        cluster_id=ClusterId(cluster),
        role=Role.WORKER,
        validity_s=3600.0,
        now=SystemClock().wall(),
    )
    private = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    directory.mkdir(exist_ok=True)
    paths = [directory / name for name in ("roots", "certificate", "key")]
    for path, content in zip(paths, (root.certificate, signed.certificate, private), strict=True):
        path.write_bytes(content)
    return MeshIdentity(str(paths[0]), str(paths[1]), str(paths[2]), cluster)


def make_run_dir(directory: Path, cluster: str) -> Path:
    """Create a node's certificates for this cluster, and return its run directory."""
    run_dir = directory / "run"
    run_dir.mkdir(parents=True)
    me = Authority().worker(directory.name, cluster)
    save_key_and_certificate(directory / "certificates", me.key, me.certificate)
    save_root_certificates(directory / "certificates", me.roots)
    return run_dir


@asynccontextmanager
async def plane(
    directory: Path,
    *,
    workers: int = 1,
    orphan_s: float = 30.0,
    host: str = HOST,
    node: str = NODE,
    cluster: str = CLUSTER,
    silent_s: float = SILENT_S,
    mesh_port: int = 0,
) -> AsyncIterator[Plane]:
    """Run a data plane. On exit, none of its processes remain."""
    running = Plane(
        directory, workers=workers, orphan_s=orphan_s, host=host, node=node, cluster=cluster, silent_s=silent_s
    )
    running.plane.mesh_port = mesh_port
    await running.plane.start()
    try:
        yield running
    finally:
        pids = running.pids
        await running.plane.drain(0.2)
        for pid in pids:
            await wait_for_exit(pid)


@contextmanager
def halted(*pids: int) -> Iterator[None]:
    """Suspend processes for the duration of the block."""
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


async def wait_for_exit(pid: int) -> None:
    """Wait for a process to exit. If it doesn't, kill it and fail."""
    try:
        await eventually(lambda: not Path(f"/proc/{pid}").exists() or is_zombie(pid), 5.0)
    except AssertionError:
        os.kill(pid, signal.SIGKILL)
        raise


def is_zombie(pid: int) -> bool:
    """Return whether a process has exited but wasn't reaped."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except FileNotFoundError, ProcessLookupError:
        return True


def descriptors(pid: int) -> int:
    """Count the open files of a process."""
    return len(os.listdir(f"/proc/{pid}/fd"))


class PlaneClient:
    """A client with one connection."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    @classmethod
    async def connect(cls, port: int, host: str = HOST) -> PlaneClient:
        """Connect."""
        return cls(*await asyncio.open_connection(host, port))

    async def send_line(self, text: str = "hello") -> str:
        """Send a line and return the name of the task that echoed it."""
        self.writer.write(f"{text}\n".encode())
        line = (await self.reader.readline()).decode()
        name, _, echoed = line.rstrip("\n").partition(":")
        assert echoed == text, f"unexpected response {line!r}"
        return name

    async def disconnect(self) -> None:
        """Close the connection."""
        self.writer.close()
        with contextlib.suppress(OSError):
            await self.writer.wait_closed()


async def request_once(port: int) -> str:
    """Connect, send one line, and disconnect. Returns the name of the task that responded."""
    client = await PlaneClient.connect(port)
    try:
        return await client.send_line()
    finally:
        await client.disconnect()
