"""Accepts incoming ZeroMQ connections from many peers on one ROUTER socket, over TCP or a Unix socket.

Created by ``ZmqBus``.

A peer is accepted and then authenticated, by its CURVE key on TCP or by its user ID on a Unix socket. It then has
limited time to send its HELLO frame. After that, a ``ServerConnection`` serves the peer until it disconnects.

Invariants:

- No frame other than HELLO is processed before the peer is admitted.
- Remote peers can't choose their ZeroMQ routing ID.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import math
import os
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import zmq

from swarmbus.kit.bus.accepted_connections import AcceptedConnections
from swarmbus.kit.bus.call_types import Caller, Limits
from swarmbus.kit.bus.handshake import encode_goaway, encode_welcome, read_hello
from swarmbus.kit.bus.local_connect import is_uid_allowed
from swarmbus.kit.bus.local_socket import ClaimedSocket
from swarmbus.kit.bus.peer_accounts import describe_account
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.bus.server_connection import ServerConnection, get_peer_limits, is_anonymous
from swarmbus.kit.bus.zmq_admission import Authenticator, CurveAuthenticator, ZapHandler
from swarmbus.kit.bus.zmq_descriptors import (
    PendingConnections,
    disconnect,
    find_peer_pid,
    get_inode,
    is_near_file_limit,
    peer_uid,
)
from swarmbus.kit.bus.zmq_socket import (
    DONTWAIT,
    DRAIN_ALL,
    LINGER_MS,
    TCP_OPTIONS,
    Context,
    Options,
    Socket,
    SocketEventMonitor,
    SocketReader,
    open_socket,
)
from swarmbus.kit.errors import (
    FailedPrecondition,
    InvalidArgument,
    PermissionDenied,
    ResourceExhausted,
    SwarmError,
    Unauthenticated,
    Unavailable,
)
from swarmbus.kit.messages.method import USER
from swarmbus.kit.model.text import format_address
from swarmbus.kit.runtime.host.processes import raise_descriptor_limit
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.notifier import wait_at_most
from swarmbus.kit.wire import frames

CLOSE_DELAY_S = 0.1
"""The time that a rejected peer gets to read the reason before its connection is closed."""
ADDRESS_FREE_WITHIN_S = 2.0
"""The maximum wait for libzmq to close a listening socket, which it does in its own thread."""
_BACKLOG = 4096
_SRCFD = 2
"""The ZMQ_SRCFD message property, which is the file descriptor of the message's connection.

It is deprecated, but there is no other way to close a single connection.
"""

_log = Log("bus")


class ListenerDependencies(NamedTuple):
    """The resources that a bus passes to each of its listeners."""

    context: Context
    zap: ZapHandler
    limits: Limits
    on_broken: Callable[[BaseException], None]


class RouterSocket(ABC):
    """A ROUTER or STREAM socket that limits its connections. Subclasses read its messages.

    libzmq accepts connections in its own thread, can't be paused, and aborts the process if ``accept(2)`` on a Unix
    socket fails with EMFILE. A process that listens therefore raises its open file limit, and ``PendingConnections``
    closes new connections well before that limit. See design note 0021.
    """

    EVENTS = zmq.EVENT_ACCEPTED | zmq.EVENT_DISCONNECTED | zmq.EVENT_CLOSED

    def __init__(self, socket: Socket, *, pending_s: float, pending_max: int) -> None:
        raise_descriptor_limit()
        self.endpoint = ""
        self.on_closed: Callable[[], None]
        """Called after the listener has closed. The bus sets this callback to stop tracking the listener."""
        self._socket = socket
        self._closing = False
        self._unbound = asyncio.Event()
        self._monitor = SocketEventMonitor(socket, self.EVENTS, self._on_event)
        self._pending = PendingConnections(self._monitor.catch_up, timeout_s=pending_s, limit=pending_max)
        self._drained = SocketReader(socket, self._receive_one)

    def bind(self, host: str, ip: str, port: int) -> None:
        """Listen on TCP. On failure, close the socket and raise FailedPrecondition."""
        try:
            self._socket.bind(f"tcp://{format_address(ip, port)}")
        except zmq.ZMQError as error:
            self._release_resources()
            raise FailedPrecondition(f"cannot listen on {format_address(host, port)}: {error}") from None
        self.endpoint = format_address(host, int(self._get_bound_endpoint().rpartition(":")[2]))

    def _get_bound_endpoint(self) -> str:
        return self._socket.getsockopt_string(zmq.LAST_ENDPOINT).rstrip("\0")

    async def _unbind(self) -> None:
        """Close all connections and the socket, and wait until the address is free."""
        self._socket.unbind(self._get_bound_endpoint())
        await wait_at_most(ADDRESS_FREE_WITHIN_S, self._unbound)
        self._release_resources()

    def _release_resources(self) -> None:
        self._pending.clear()
        self._monitor.close()
        self._drained.close()

    def _on_event(self, event: int, descriptor: int) -> None:
        if event == zmq.EVENT_CLOSED:
            self._unbound.set()
        elif event == zmq.EVENT_ACCEPTED:
            self._pending.add(descriptor)
        elif event == zmq.EVENT_DISCONNECTED:
            self._pending.remove(descriptor)

    @abstractmethod
    def _receive_one(self) -> None: ...


class _PeerConnection:
    """One connection of the ROUTER."""

    __slots__ = ("close", "descriptor", "end", "inode", "routing_id", "send")

    def __init__(self, listener: ZmqListener, routing_id: bytes, descriptor: int) -> None:
        self.routing_id = routing_id
        self.descriptor = descriptor
        self.inode = get_inode(descriptor)
        self.end: ServerConnection | None = None
        """The bus connection that serves this peer. None before HELLO is accepted and after the connection closes."""
        self.send = partial(listener.send, self)
        self.close = partial(listener.disconnect_after_flush, self)


class ZmqListener(RouterSocket):
    """See ``api.Listener``. Subclasses authenticate peers."""

    def __init__(
        self, setup: ListenerDependencies, table: Table, options: Options, authenticator: Authenticator
    ) -> None:
        self._limits = limits = setup.limits
        options = {zmq.ROUTER_MANDATORY: 1, **options, **setup.zap.register_authenticator(authenticator)}
        socket = open_socket(setup.context, zmq.ROUTER, options, frame_bytes_max=limits.frame_bytes_max)
        super().__init__(socket, pending_s=limits.hello_timeout_s, pending_max=limits.pending_peers_max)
        self.connections = AcceptedConnections(limits)
        self._anonymous = PendingConnections(self._monitor.catch_up, timeout_s=math.inf, limit=limits.pending_peers_max)
        self._users = PendingConnections(self._monitor.catch_up, timeout_s=math.inf, limit=limits.pending_peers_max)
        self._table = table
        self._on_broken = setup.on_broken
        self._release_authenticator = partial(setup.zap.release, authenticator)
        self._trusted = False
        self._loop = asyncio.get_running_loop()
        self._peers: dict[bytes, _PeerConnection] = {}
        self._by_descriptor: dict[int, _PeerConnection] = {}
        self._peer_disconnected = asyncio.Event()

    def cut(self, public_key: bytes, why: SwarmError) -> None:
        self.connections.cut(public_key, why)

    def cut_later(self, public_key: bytes, why: SwarmError, delay_s: float) -> None:
        self.connections.cut_later(public_key, why, delay_s)

    def revoke(self, public_key: bytes) -> None:
        self.cut(public_key, Unauthenticated("the peer's public key is revoked"))

    def demote(self, node_id: str) -> None:
        self.connections.demote(node_id)

    async def close(self, *, drain_s: float = 0.0) -> None:
        if self._closing:
            return
        self._closing = True
        await self.connections.close(drain_s, Unavailable("the listener was closed"))
        # Give peers time to read their last frames and disconnect, because unbinding discards unsent frames regardless
        # of LINGER.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LINGER_MS / 1000):
                while self._by_descriptor:
                    self._peer_disconnected.clear()
                    await self._peer_disconnected.wait()
        await self._unbind()
        await self.connections.wait_for_handlers()
        self.on_closed()

    def send(self, peer: _PeerConnection, data: bytes) -> bool:
        """Pass one frame for a peer to libzmq. Return False if the peer's send buffer is full."""
        try:
            return self._drained.send(data, peer.routing_id)
        except zmq.ZMQError:
            self._loop.call_soon(self._remove_peer, peer)
            return True

    def disconnect_after_flush(self, peer: _PeerConnection) -> None:
        """Close a peer's connection after giving the last frame time to be sent."""
        peer.end = None
        if not self._closing:
            self._loop.call_later(CLOSE_DELAY_S, self._disconnect_peer, peer)

    @abstractmethod
    def _authenticate(self, first: zmq.Frame, hello: frames.Hello) -> tuple[Caller, bytes]:
        """Authenticate the sender of a connection's first frame. Raises SwarmError if it is rejected.

        Return the sender's identity and the certificate that this listener sends in WELCOME.
        """

    def _release_resources(self) -> None:
        super()._release_resources()
        self._anonymous.clear()
        self._users.clear()
        self._release_authenticator()

    def _disconnect_peer(self, peer: _PeerConnection) -> None:
        self._monitor.catch_up()
        if self._by_descriptor.get(peer.descriptor) is peer:
            disconnect(peer.descriptor, peer.inode)
            self._drained.schedule_read()

    def _receive_one(self) -> None:
        routing_id = self._socket.recv(DONTWAIT)
        peer = self._peers.get(routing_id)
        if peer is None:
            self._on_first_frame(routing_id, self._socket.recv(copy=False))
            return
        data = self._socket.recv()
        is_multipart = self._drained.discard_other_parts()
        if peer.end is None:
            return
        if is_multipart:
            peer.end.kill(InvalidArgument("the peer sent an unexpected multipart ZeroMQ message"))
        else:
            self._users.record_message(peer.descriptor, len(data))
            peer.end.feed(data)

    def _on_first_frame(self, routing_id: bytes, first: zmq.Frame) -> None:
        """Handle the first frame of a connection, which must be a HELLO from an acceptable peer."""
        is_multipart = self._drained.discard_other_parts()
        self._monitor.catch_up()
        descriptor = _get_source_descriptor(first)
        if descriptor not in self._pending:
            return  # The connection is already closed.
        try:
            if is_multipart:
                raise InvalidArgument("the peer sent an unexpected multipart ZeroMQ message")
            caller, certificate = self._accept_hello(first)
            limits = get_peer_limits(caller, self._limits)
            response = encode_welcome(certificate, limits)
        except SwarmError as error:
            _log.debug("connection from peer rejected", listener=self.endpoint, reason=str(error))
            caller, limits, response = None, self._limits, encode_goaway(error)
        try:
            self._drained.send(response, routing_id)
        except zmq.ZMQError:
            # This message's connection is already closed. Leave the pending entry, which belongs to a newer connection
            # with the same descriptor number.
            return
        self._pending.remove(descriptor)
        peer = self._peers[routing_id] = self._by_descriptor[descriptor] = _PeerConnection(self, routing_id, descriptor)
        if caller is None:
            self.disconnect_after_flush(peer)
            return
        peer.end = ServerConnection(
            peer, self._table, peer=caller, limits=limits, inside=self._trusted, on_broken=self._on_broken
        )
        self.connections.add(peer.end)
        if is_anonymous(caller):
            self._anonymous.add(descriptor)
        elif caller.role == USER:
            self._users.add(descriptor)

    def _accept_hello(self, first: zmq.Frame) -> tuple[Caller, bytes]:
        hello = read_hello(first.bytes)
        if self._closing:
            raise Unavailable("connection rejected: the listener is closing")
        if is_near_file_limit(_get_source_descriptor(first)):  # HELLO arrived before the connection was closed.
            raise ResourceExhausted("connection rejected: the process is near its open file limit")
        caller, certificate = self._authenticate(first, hello)
        self.connections.check_capacity(caller)
        return caller, certificate

    def _on_event(self, event: int, descriptor: int) -> None:
        super()._on_event(event, descriptor)
        if event == zmq.EVENT_DISCONNECTED and (peer := self._by_descriptor.pop(descriptor, None)):
            self._anonymous.remove(descriptor)
            self._users.remove(descriptor)
            self._peer_disconnected.set()
            self._loop.call_soon(self._remove_peer, peer)

    def _remove_peer(self, peer: _PeerConnection) -> None:
        """Process the frames that a peer sent before it disconnected, and then remove the peer."""
        self._drained.drain(DRAIN_ALL)
        if self._peers.get(peer.routing_id) is peer:
            del self._peers[peer.routing_id]
        if self._by_descriptor.get(peer.descriptor) is peer:
            del self._by_descriptor[peer.descriptor]
        end, peer.end = peer.end, None
        if end is not None:
            end.lose(Unavailable("the connection was closed by the other end"))


class RemoteListener(ZmqListener):
    """Listens on TCP with CURVE encryption.

    The listener's key is fixed when it's created. If the certificate for that key is renewed, the listener presents the
    new certificate.
    """

    def __init__(self, setup: ListenerDependencies, table: Table, admission: CurveAuthenticator) -> None:
        self._admission = admission
        curve: Options = {zmq.CURVE_SERVER: 1, zmq.CURVE_SECRETKEY: admission.bound.key.secret}
        super().__init__(setup, table, {**TCP_OPTIONS, zmq.BACKLOG: _BACKLOG, **curve}, admission.authenticate)

    def revoke(self, public_key: bytes) -> None:
        self._admission.revoke(public_key)
        super().revoke(public_key)

    def _authenticate(self, first: zmq.Frame, hello: frames.Hello) -> tuple[Caller, bytes]:
        user_id = _get_connection_property(first, "User-Id")
        if not user_id or _get_connection_property(first, "Identity") != "":
            raise Unauthenticated("the connection has no authenticated key, or sets its own routing ID")
        caller = self._admission.check_hello(hello, user_id, _get_connection_property(first, "Peer-Address") or "")
        return self._table.introduced(caller), self._admission.certificate()


class LocalListener(ZmqListener):
    """Listens on a Unix socket.

    libzmq closes connections from any user other than the current user and root, before it reads from them.
    """

    EVENTS = RouterSocket.EVENTS | zmq.EVENT_ACCEPT_FAILED

    def __init__(self, setup: ListenerDependencies, table: Table, *, trusted: bool) -> None:
        # Install an authenticator (ZAP) that admits every peer. Its only purpose is a side effect: without one, libzmq
        # treats input in an unknown protocol as ZMTP 1.0 instead of rejecting it.
        super().__init__(setup, table, {}, lambda _address, _mechanism, _credentials: "local")
        self._trusted = trusted
        for uid in (0, os.geteuid()):
            self._socket.setsockopt(zmq.IPC_FILTER_UID, ctypes.c_int32(uid).value)  # pyzmq requires a signed int.

    def bind_path(self, path: str, keeper: str) -> None:
        """Listen on a path. If ``ClaimedSocket`` raises an error, close the ROUTER socket and propagate the error."""
        try:
            self._claimed = ClaimedSocket(path, keeper=keeper)
        except BaseException:
            self._release_resources()
            raise
        self.endpoint = path
        self._socket.setsockopt(zmq.USE_FD, os.dup(self._claimed.socket.fileno()))  # libzmq closes the duplicate.
        self._socket.bind("ipc://inherited")  # With USE_FD, libzmq ignores this path.

    async def close(self, *, drain_s: float = 0.0) -> None:
        if not self._closing:
            self._claimed.close()
        await super().close(drain_s=drain_s)

    async def _unbind(self) -> None:
        self._release_resources()  # ``close`` has already released the path, so there is nothing to wait for.

    def _authenticate(self, first: zmq.Frame, hello: frames.Hello) -> tuple[Caller, bytes]:
        uid = peer_uid(_get_source_descriptor(first))
        if uid is None or not is_uid_allowed(uid):
            raise PermissionDenied(f"the socket {self.endpoint} belongs to another user")
        account = describe_account(uid, find_peer_pid(_get_source_descriptor(first)))
        return Caller(addr=f"uid:{uid}", process=hello.process, account=account), b""

    def _on_event(self, event: int, descriptor: int) -> None:
        super()._on_event(event, descriptor)
        if event == zmq.EVENT_ACCEPT_FAILED:
            _log.warning(
                "connection to local socket rejected: the client may be running as another user", listener=self.endpoint
            )


def _get_connection_property(first: zmq.Frame, name: str) -> str | None:
    """Return a property of a message's connection, or None if it is missing or isn't text."""
    try:
        return str(first.get(name))
    except zmq.ZMQError, UnicodeDecodeError:
        return None


def _get_source_descriptor(first: zmq.Frame) -> int:
    descriptor = first.get(_SRCFD)
    assert isinstance(descriptor, int)
    return descriptor
