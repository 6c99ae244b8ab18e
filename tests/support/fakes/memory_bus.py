"""A bus without sockets, for tests and the simulator. It passes the same contract suite as ``kit.bus.zmq``.

All buses of a test share one ``MemoryNetwork``. Each bus is on a named host, so the network between two hosts can be
slow, reset, or partitioned. As with TCP, data that a partition holds back arrives afterward unless the connection has
timed out. A bus's identity is simply a declared ``Caller``.

Frames are really encoded. They arrive in order through the event loop, never inside ``send``, and in the context in
which the receiving bus was created. The simulator uses that context to distinguish processes.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from swarmbus.kit.bus.accepted_connections import AcceptedConnections
from swarmbus.kit.bus.api import Address, Caller, Limits, LocalAddress
from swarmbus.kit.bus.channel import Channel
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.bus.server_connection import ServerConnection, get_peer_limits
from swarmbus.kit.errors import (
    DeadlineExceeded,
    FailedPrecondition,
    PermissionDenied,
    SwarmError,
    Unauthenticated,
    Unavailable,
)
from swarmbus.kit.messages.method import MANAGER
from swarmbus.kit.model.text import format_address
from swarmbus.kit.runtime.notifier import ChangeNotifier

if TYPE_CHECKING:
    from swarmbus.kit.bus.identity import Identity

PIPE_FRAMES_MAX = 1000
FIRST_PORT = 20_000


class MemoryNetwork:
    """The network that one test's buses share, and its faults."""

    def __init__(self) -> None:
        self.delay_s: Callable[[str, str], float] = _no_delay
        """The delay of a frame between two hosts, or 0 on the same host."""
        self.copies: Callable[[str, str, bytes], int] = _one_copy
        """The number of times that a frame is delivered.

        Tests can use it to drop or duplicate frames that allow that.
        """
        self._listeners: dict[str, MemoryListener] = {}
        self._public_endpoints: dict[str, MemoryPublicEndpoint] = {}
        self._stalled: set[tuple[str, str]] = set()
        self._moved = ChangeNotifier()
        self._pairs: dict[_Pair, None] = {}
        self._next_port = FIRST_PORT

    def stall(self, source: str, target: str) -> None:
        """Hold back traffic from one host to another, in one direction only."""
        self._stalled.add((source, target))

    def resume(self, source: str, target: str) -> None:
        """Deliver the traffic that was held back."""
        self._stalled.discard((source, target))
        for pair in list(self._pairs):
            pair.resume(source, target)
        self._moved.notify_all()

    def partition(self, host: str, other: str) -> None:
        """Hold back all traffic between two hosts. Connections detect this through their heartbeats."""
        self.stall(host, other)
        self.stall(other, host)

    def restore(self, host: str, other: str) -> None:
        """Heal a partition. Connections that haven't timed out continue."""
        self.resume(host, other)
        self.resume(other, host)

    def cut(self, host: str, other: str) -> None:
        """Reset all connections between two hosts. New connections are still possible."""
        for pair in [pair for pair in self._pairs if pair.hosts == frozenset((host, other))]:
            pair.cut()

    async def round_trip(self, host: str, other: str, *, timeout_s: float, failure: str) -> None:
        """Wait for one round trip between two hosts. Raises DeadlineExceeded if they can't reach each other in time."""
        try:
            async with asyncio.timeout(timeout_s):
                while self.is_stalled(host, other) or self.is_stalled(other, host):
                    await self._moved.wait()
                if host != other:
                    await asyncio.sleep(self.delay_s(host, other) + self.delay_s(other, host))
        except TimeoutError:
            raise DeadlineExceeded(f"{failure} within {timeout_s:g} s") from None

    def free_port(self) -> int:
        """Return a port that has never been used."""
        self._next_port += 1
        return self._next_port

    def is_stalled(self, source: str, target: str) -> bool:
        """Return whether traffic from one host to another is held back."""
        return (source, target) in self._stalled


class MemoryBus:
    """Creates connections and listeners in a ``MemoryNetwork`` (see ``api.Bus``)."""

    def __init__(
        self,
        network: MemoryNetwork,
        identity: Caller | None = None,
        *,
        host: str = "",
        limits: Limits | None = None,
        process: str = "",
    ) -> None:
        self.identity = identity or Caller()
        self.host = host
        self.limits = limits or Limits()
        self.process = process
        self.network = network
        self.broken: asyncio.Future[BaseException] | None = None
        self.context = contextvars.copy_context()
        """The context in which incoming frames are handled."""
        self._dead = False
        self._listeners: dict[MemoryListener, None] = {}
        self._public_endpoints: dict[MemoryPublicEndpoint, None] = {}
        self._connections: dict[Connection, None] = {}

    def set_identity(self, identity: Identity) -> None:
        """Use this identity for new connections."""
        self.identity = Caller(
            node_id=identity.node_id,
            role=identity.role,
            cluster_id=identity.cluster_id,
            public_key=identity.public_key,
        )

    async def failed(self) -> BaseException:
        """Wait until a handler violates an invariant, and return the exception."""
        if self.broken is None:
            self.broken = asyncio.get_running_loop().create_future()
        return await asyncio.shield(self.broken)

    async def dial(self, address: Address, *, timeout_s: float = 5.0) -> Connection:
        """Make one attempt to connect."""
        local = isinstance(address, LocalAddress)
        name = (
            self._local_name(address.path)
            if isinstance(address, LocalAddress)
            else format_address(address.host, address.port)
        )
        await asyncio.sleep(0)
        listener = self.network._listeners.get(name)
        if listener is not None:
            await self.network.round_trip(
                self.host, listener.bus.host, timeout_s=timeout_s, failure=f"{name} did not respond"
            )
            listener = self.network._listeners.get(name)
        if listener is None or self._dead:
            raise Unavailable(f"no process is listening on {name}")
        if not local and listener.bus.identity.role != MANAGER:
            raise PermissionDenied(f"{name} is not a manager")
        caller = (
            Caller(addr="uid:0", process=self.process)
            if local
            else msgspec.structs.replace(self.identity, addr=self.host, process=self.process)
        )
        connection = listener.accept(self, caller, Caller() if local else listener.bus.identity)
        self._connections[connection] = None
        return connection

    async def listen_local(self, path: str, table: Table, *, trusted: bool = True, keeper: str = "") -> MemoryListener:
        """Listen on a path of this bus's host."""
        return self._listen(self._local_name(path), path, table, local=True, trusted=trusted)

    async def listen_remote(self, host: str, port: int, table: Table, *, grace_s: float = 0.0) -> MemoryListener:
        """Listen on an address that all hosts can reach."""
        if not self.identity.role:
            raise FailedPrecondition("cannot listen for cluster connections: this node has no certificate")
        name = format_address(host, port or self.network.free_port())
        return self._listen(name, name, table, local=False, trusted=False)

    async def open_public_endpoint(self, host: str, port: int, response: bytes) -> MemoryPublicEndpoint:
        """Serve a fixed response to any caller on an address."""
        name = format_address(host, port or self.network.free_port())
        if name in self.network._public_endpoints:
            raise FailedPrecondition(f"another process is already listening on {name}")
        public_endpoint = self.network._public_endpoints[name] = MemoryPublicEndpoint(
            self.network, name, self.host, response
        )
        self._public_endpoints[public_endpoint] = None
        return public_endpoint

    async def fetch_public(self, host: str, port: int, *, timeout_s: float = 5.0) -> bytes:
        """Return the response of a public endpoint."""
        name = format_address(host, port)
        await asyncio.sleep(0)
        public_endpoint = self.network._public_endpoints.get(name)
        if public_endpoint is None:
            raise Unavailable(f"no join endpoint on {name}")
        await self.network.round_trip(
            self.host, public_endpoint.host, timeout_s=timeout_s, failure=f"the join endpoint on {name} did not respond"
        )
        return public_endpoint.response

    def die(self, *, silently: bool = False) -> None:
        """Simulate a killed process: it stops sending and receiving, and the kernel closes its connections.

        With ``silently``, the whole host fails, and peers detect that through their heartbeats.
        """
        self._dead = True
        for public_endpoint in list(self._public_endpoints):
            self.network._public_endpoints.pop(public_endpoint.endpoint, None)
        for listener in list(self._listeners):
            self.network._listeners.pop(listener._name, None)
        for pair in list(self.network._pairs):
            pair.die(self, silently=silently)

    async def close(self) -> None:
        """Close every connection and listener. Idempotent."""
        for public_endpoint in list(self._public_endpoints):
            await public_endpoint.close()
        for listener in list(self._listeners):
            await listener.close()
        for connection in list(self._connections):
            await connection.close()

    def _listen(self, name: str, endpoint: str, table: Table, *, local: bool, trusted: bool) -> MemoryListener:
        if name in self.network._listeners:
            raise FailedPrecondition(f"another process is already listening on {endpoint}")
        listener = MemoryListener(self, name, endpoint, table, local=local, trusted=trusted)
        self.network._listeners[name] = listener
        self._listeners[listener] = None
        return listener

    def _local_name(self, path: str) -> str:
        return f"{self.host}:{path}"


class MemoryPublicEndpoint:
    """An in-memory public endpoint (see ``api.PublicEndpoint``)."""

    def __init__(self, network: MemoryNetwork, endpoint: str, host: str, response: bytes) -> None:
        self.endpoint = endpoint
        self.host = host
        self.response = response
        self._network = network

    async def close(self) -> None:
        """Close the endpoint. Idempotent."""
        if self._network._public_endpoints.get(self.endpoint) is self:
            del self._network._public_endpoints[self.endpoint]


class MemoryListener:
    """The server side of a ``MemoryBus`` (see ``api.Listener``)."""

    def __init__(self, bus: MemoryBus, name: str, endpoint: str, table: Table, *, local: bool, trusted: bool) -> None:
        self.bus = bus
        self.endpoint = endpoint
        self._name = name
        self._table = table
        self._local = local
        self._inside = local and trusted
        self._revoked: set[bytes] = set()
        self.connections = AcceptedConnections(bus.limits)

    def accept(self, dialer: MemoryBus, caller: Caller, server: Caller) -> Connection:
        """Create both ends of a connection."""
        if caller.public_key and caller.public_key in self._revoked:
            raise Unauthenticated("the peer's public key is revoked")
        limits = get_peer_limits(caller, self.bus.limits)
        self.connections.check_capacity(caller)
        pair = _Pair(self.bus.network, dialer, self.bus)
        heartbeat_s = min(dialer.limits.heartbeat_interval_s, limits.heartbeat_interval_s)
        frame_bytes_max = min(dialer.limits.frame_bytes_max, limits.frame_bytes_max)
        theirs = msgspec.structs.replace(dialer.limits, frame_bytes_max=frame_bytes_max)
        connection = Connection(pair.near, peer=server, limits=theirs, heartbeat_s=heartbeat_s)
        end = self.bus.context.run(
            ServerConnection,
            pair.far,
            self._table,
            peer=caller,
            limits=limits,
            inside=self._inside,
            on_broken=self._broken,
        )
        pair.join(connection, end)
        connection.on_lost = lambda error: _drop(dialer._connections, connection)
        self.connections.add(end)
        return connection

    def cut(self, public_key: bytes, why: SwarmError) -> None:
        """See ``api.Listener``."""
        self.connections.cut(public_key, why)

    def cut_later(self, public_key: bytes, why: SwarmError, delay_s: float) -> None:
        self.connections.cut_later(public_key, why, delay_s)

    def revoke(self, public_key: bytes) -> None:
        """Reject this key from now on, and close its connections."""
        self._revoked.add(public_key)
        self.cut(public_key, Unauthenticated("the peer's public key is revoked"))

    def demote(self, node_id: str) -> None:
        """See ``api.Listener``."""
        self.connections.demote(node_id)

    async def close(self, *, drain_s: float = 0.0) -> None:
        """Stop accepting connections, wait up to ``drain_s`` for calls to finish, and close. Idempotent."""
        self.bus.network._listeners.pop(self._name, None)
        self.bus._listeners.pop(self, None)
        await self.connections.close(drain_s, Unavailable("the listener was closed"))
        await self.connections.wait_for_handlers()

    def _broken(self, error: BaseException) -> None:
        if self.bus.broken is None:
            self.bus.broken = asyncio.get_running_loop().create_future()
        if not self.bus.broken.done():
            self.bus.broken.set_result(error)


class _Pair:
    """The two directions of one connection."""

    def __init__(self, network: MemoryNetwork, near: MemoryBus, far: MemoryBus) -> None:
        self.network = network
        self.hosts = frozenset((near.host, far.host))
        self.near = _MemoryLink(self, near, far)
        self.far = _MemoryLink(self, far, near)
        self.near.other, self.far.other = self.far, self.near

    def join(self, connection: Connection, end: ServerConnection) -> None:
        """Connect the two ends."""
        self.near.owner, self.far.owner = connection, end
        self.network._pairs[self] = None

    def cut(self) -> None:
        """Reset the connection."""
        for link in (self.near, self.far):
            link.reset()
        self.release_if_idle()

    def die(self, bus: MemoryBus, *, silently: bool) -> None:
        """Handle the failure of one end's process or host."""
        for link in (self.near, self.far):
            if link.bus is bus and silently:
                link.vanish()
            elif link.bus is bus:
                link.close()

    def resume(self, source: str, target: str) -> None:
        """Resume delivery if the direction belongs to this connection."""
        for link in (self.near, self.far):
            if (link.source, link.target) == (source, target):
                link.resume_delivery()

    def release_if_idle(self) -> None:
        """Remove the connection from the network once no frames are in flight."""
        if self.near.idle and self.far.idle:
            self.network._pairs.pop(self, None)


class _MemoryLink:
    """One direction: a pipe whose frames arrive in order, each after its delay."""

    def __init__(self, pair: _Pair, bus: MemoryBus, target: MemoryBus) -> None:
        self.other: _MemoryLink
        self.owner: Channel
        self.bus = bus
        self.source = bus.host
        self.target = target.host
        self.closed = False
        self._pair = pair
        self._receiver = target.context
        self._pipe: deque[tuple[float, bytes | None]] = deque()
        """The frames in flight, with their arrival times. None marks the end of the stream."""
        self._loop = asyncio.get_running_loop()
        self._pumping = False

    @property
    def idle(self) -> bool:
        """Whether this direction will never deliver another frame."""
        return self.closed and not self._pipe

    def send(self, data: bytes) -> bool:
        """Put a frame into the pipe."""
        if self.closed:
            return True
        if len(self._pipe) >= PIPE_FRAMES_MAX:
            return False
        for _ in range(self._pair.network.copies(self.source, self.target, data)):
            self._put(data)
        return True

    def close(self) -> None:
        """Close this direction after the frames in flight are delivered."""
        if not self.closed:
            self.closed = True
            self._put(None)

    def vanish(self) -> None:
        """Stop sending, without notifying the other end."""
        self.closed = True
        self._pipe.clear()

    def reset(self) -> None:
        """Notify the owner that the connection was reset."""
        if not self.closed:
            self._loop.call_soon(self.owner.lose, Unavailable("the connection was cut"), context=self.bus.context)
        self.vanish()

    def resume_delivery(self) -> None:
        """Deliver the frames that were held back."""
        if self._pipe and not self._pumping:
            self._pumping = True
            self._schedule(self._pipe[0][0])

    def _put(self, data: bytes | None) -> None:
        network = self._pair.network
        delay_s = 0.0 if self.source == self.target else network.delay_s(self.source, self.target)
        due = self._loop.time() + delay_s
        if self._pipe:
            due = max(due, self._pipe[-1][0])
        self._pipe.append((due, data))
        self.resume_delivery()

    def _schedule(self, due: float) -> None:
        if due <= self._loop.time():
            self._loop.call_soon(self._pump, context=self._receiver)
        else:
            self._loop.call_at(due, self._pump, context=self._receiver)

    def _pump(self) -> None:
        now = self._loop.time()
        stalled = self._pair.network.is_stalled(self.source, self.target)
        for _ in range(0 if stalled else len(self._pipe)):
            if not self._pipe or self._pipe[0][0] > now:
                break
            _, data = self._pipe.popleft()
            if not self.other.closed:
                self._arrive(data)
        if self._pipe and not stalled:
            self._schedule(self._pipe[0][0])
        else:
            self._pumping = False
            self._pair.release_if_idle()

    def _arrive(self, data: bytes | None) -> None:
        if data is None:
            self.other.closed = True
            self.other.owner.lose(Unavailable("the connection was closed by the other end"))
        else:
            self.other.owner.feed(data)


def _no_delay(source: str, target: str) -> float:
    return 0.0


def _one_copy(source: str, target: str, data: bytes) -> int:
    return 1


def _drop[KeyT](known: dict[KeyT, None], key: KeyT) -> None:
    known.pop(key, None)
