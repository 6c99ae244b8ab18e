"""Opens outgoing ZeroMQ connections for ``ZmqBus``.

Each connection attempt has its own DEALER socket, which then carries that one connection. libzmq's automatic
reconnection isn't used, because it would lose frames that were sent to the old peer, and send stale ones to the new
peer.
"""

from __future__ import annotations

import asyncio
import math
import os
from collections.abc import Callable
from typing import TYPE_CHECKING

import zmq

from swarmbus.kit.bus.call_types import Caller, Limits, RemoteAddress
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.bus.handshake import negotiate_limits, read_welcome
from swarmbus.kit.bus.local_connect import connect, is_uid_allowed
from swarmbus.kit.bus.requests import resolve_future
from swarmbus.kit.bus.zmq_descriptors import peer_uid
from swarmbus.kit.bus.zmq_socket import (
    DONTWAIT,
    DRAIN_ALL,
    LINGER_MS,
    TCP_OPTIONS,
    Context,
    Options,
    SocketEventMonitor,
    SocketReader,
    open_socket,
    resolve_host,
)
from swarmbus.kit.errors import (
    DeadlineExceeded,
    Distrusted,
    InvalidArgument,
    PermissionDenied,
    SwarmError,
    Unauthenticated,
    Unavailable,
)
from swarmbus.kit.messages.method import MANAGER
from swarmbus.kit.model.text import format_address
from swarmbus.kit.wire import frames
from swarmbus.kit.wire.codec import encode_frame

if TYPE_CHECKING:
    from swarmbus.kit.bus.identity import Identity
    from swarmbus.kit.runtime.clock import Clock

_NEVER_MS = 1 << 30
"""A reconnect interval that is long enough never to elapse.

The value -1 would disable reconnecting, but libzmq would then discard unread frames when the peer closes.
"""
_HANDSHAKE_FAILED = zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
_ENDED = zmq.EVENT_DISCONNECTED | zmq.EVENT_CONNECT_RETRIED | zmq.EVENT_HANDSHAKE_FAILED_AUTH | _HANDSHAKE_FAILED


class _DialAttempt:
    """A DEALER socket that connects once, exchanges HELLO and WELCOME, and then carries the connection's frames."""

    def __init__(
        self, context: Context, display_address: str, options: Options, limits: Limits, hello: frames.Hello
    ) -> None:
        """``display_address`` is the peer's address as shown in error messages."""
        self._hello = hello
        self._limits = limits
        self._connection: Connection | None = None
        self._welcomed: asyncio.Future[Connection] = asyncio.get_running_loop().create_future()
        self.identify: Callable[[bytes], Caller] = lambda _certificate: Caller()
        """Returns the node that the certificate in WELCOME belongs to, or raises a SwarmError if it is invalid.

        Local listeners send no certificate, so the default returns an empty identity.
        """
        self._display_address = display_address
        self._linger_ms = 0
        options = {zmq.RECONNECT_IVL: _NEVER_MS, **options}
        self._socket = open_socket(context, zmq.DEALER, options, frame_bytes_max=limits.frame_bytes_max)
        self._monitor = SocketEventMonitor(self._socket, zmq.EVENT_CONNECTED | _ENDED, self._on_event)
        self._drained = SocketReader(self._socket, self._receive_one)
        self.send = self._drained.send

    def connect(self, endpoint: str) -> None:
        try:
            self._socket.connect(os.fsencode(endpoint))  # type: ignore[arg-type]  # a path can be any bytes
        except zmq.ZMQError as error:
            raise Unavailable(f"cannot connect to {self._display_address}: {error}") from None
        self._drained.schedule_read()

    def close(self) -> None:
        self._monitor.close()
        self._drained.close(linger_ms=self._linger_ms)

    def _receive_one(self) -> None:
        data = self._socket.recv(DONTWAIT)
        if self._drained.discard_other_parts():
            self._fail(InvalidArgument("the peer sent an unexpected multipart ZeroMQ message"))
        else:
            self._on_frame(data)

    def _on_event(self, event: int, descriptor: int) -> None:
        if event == zmq.EVENT_CONNECTED:
            self._on_connected(descriptor)
        else:
            self._linger_ms = 0
            self._drained.drain(DRAIN_ALL)  # Deliver the frames that the peer sent before it closed.
            self._fail(self._event_to_error(event))

    def _on_connected(self, descriptor: int) -> None:
        self.send(encode_frame(self._hello))

    async def run(self, endpoint: str, timeout_s: float) -> Connection:
        """Connect and wait for WELCOME. On failure, raise a SwarmError and leave nothing open."""
        try:
            async with asyncio.timeout(timeout_s):
                self.connect(endpoint)
                return await self._welcomed
        except BaseException as error:
            if self._connection is None:
                self.close()
            else:  # WELCOME arrived just before this task was canceled.
                await self._connection.close()
            if isinstance(error, TimeoutError):
                raise DeadlineExceeded(f"{self._display_address} did not respond within {timeout_s:g} s") from None
            raise

    def _on_frame(self, data: bytes) -> None:
        if self._connection is not None:
            self._connection.feed(data)
        elif not self._welcomed.done():
            try:
                welcome = read_welcome(data, self._display_address)
                peer = self.identify(welcome.certificate)
            except SwarmError as error:
                self._fail(error)
                return
            limits, heartbeat_s = negotiate_limits(welcome, self._limits)
            self._linger_ms = LINGER_MS
            self._connection = Connection(self, peer=peer, limits=limits, heartbeat_s=heartbeat_s)
            self._connection.accept_batches()
            self._welcomed.set_result(self._connection)

    def _event_to_error(self, event: int) -> SwarmError:
        if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:
            return Unauthenticated(f"{self._display_address} rejected this node's key")
        if event & _HANDSHAKE_FAILED:
            return Unavailable(f"the handshake with {self._display_address} failed: its key may have changed")
        if self._connection is None:
            return Unavailable(f"no process is listening on {self._display_address}")
        return Unavailable(f"the connection to {self._display_address} was closed by the other end")

    def _fail(self, error: SwarmError) -> None:
        if self._connection is not None:
            self._connection.kill(error)
        else:
            resolve_future(self._welcomed, error)


class _LocalDialAttempt(_DialAttempt):
    """Checks the owner of the connected socket before it sends anything. Root can connect to any user's node."""

    def _on_connected(self, descriptor: int) -> None:
        uid = peer_uid(descriptor)
        if uid is not None and (os.geteuid() == 0 or is_uid_allowed(uid)):
            super()._on_connected(descriptor)
        else:
            self._fail(self._event_to_error(zmq.EVENT_CONNECT_RETRIED))

    def _event_to_error(self, event: int) -> SwarmError:
        if event == zmq.EVENT_CONNECT_RETRIED:
            try:
                connect(self._display_address).close()  # Use a plain socket to get the error, which libzmq omits.
            except SwarmError as error:
                return error
            except OSError as error:
                return Unavailable(f"cannot connect to {self._display_address}: {error}")
        return Unavailable("the connection was closed by the other end")


async def dial_local(context: Context, path: str, process: str, limits: Limits, timeout_s: float) -> Connection:
    """Connect to a Unix socket. Raises PermissionDenied if another user listens on it."""
    hello = frames.Hello(frames.VERSION, frames.VERSION, b"", process)
    endpoint = f"ipc://./{path}" if path.startswith("@") else f"ipc://{path}"  # libzmq treats a leading @ as abstract.
    return await _LocalDialAttempt(context, path, {}, limits, hello).run(endpoint, timeout_s)


async def dial_remote(
    context: Context,
    address: RemoteAddress,
    process: str,
    limits: Limits,
    timeout_s: float,
    *,
    identity: Identity,
    clock: Clock,
) -> Connection:
    """Connect to a manager with CURVE. Tries each IP address of the host once."""

    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    server_key = identity.key_in(address.certificate)

    def verify_manager_certificate(certificate: bytes, grace_s: float = address.grace_s) -> Caller:
        try:
            caller = identity.check(certificate, server_key, now=clock.wall(), grace_s=grace_s)
        except Unauthenticated as error:
            raise Distrusted(str(error)) from None
        if caller.role != MANAGER:
            raise PermissionDenied(f"expected to connect to a manager, but node {caller.node_id} is not a manager")
        return caller

    verify_manager_certificate(address.certificate, math.inf)
    hello = frames.Hello(frames.VERSION, frames.VERSION, b"" if address.incognito else identity.certificate, process)
    options: Options = {
        **TCP_OPTIONS,
        zmq.CURVE_SERVERKEY: server_key,
        zmq.CURVE_PUBLICKEY: identity.key.public,
        zmq.CURVE_SECRETKEY: identity.key.secret,
    }
    failure: SwarmError = Unavailable("no address to dial")
    for ip in await resolve_host(address.host, address.port, timeout_s):
        if loop.time() >= deadline:
            break
        try:
            attempt = _DialAttempt(context, format_address(address.host, address.port), options, limits, hello)
            attempt.identify = verify_manager_certificate
            return await attempt.run(f"tcp://{format_address(ip, address.port)}", deadline - loop.time())
        except Unavailable as error:
            failure = error
    raise failure
