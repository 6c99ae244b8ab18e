"""Integrates ZeroMQ sockets with asyncio: options, readiness, and connection events. Only for the ``zmq_*`` modules.

A socket's notification descriptor (``zmq.FD``) is edge-triggered. It signals a change only once, and any call on the
socket, including a send, may consume that signal.

Invariant: to avoid missing messages, every socket is read until EAGAIN, and is checked again after every send that
happens outside a read.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable, Mapping
from itertools import count
from socket import SOCK_STREAM

import zmq

from swarmbus.kit.bus.zmq_descriptors import require_spare_descriptors
from swarmbus.kit.errors import DeadlineExceeded, Unavailable

BUDGET = 64
"""The number of messages to read before yielding to the event loop."""
DRAIN_ALL = 1 << 20
"""The message limit to use when all queued messages must be read before continuing."""
FRAME_OVERHEAD_BYTES = 64
"""The overhead that CURVE adds to a frame, rounded up."""
MAX_SOCKETS = 8192
RESOLVE_TIMEOUT_S = 5.0
LINGER_MS = 200
"""How long queued frames can take to be sent after a socket is closed."""
ZAP_ENFORCE_DOMAIN = 93
"""Without this option, a CURVE server without a ZAP handler admits every peer. pyzmq has no constant for it."""
ZERO_COPY_RECV = 10
"""With this context option, which is on by default, each small message can keep a whole read buffer allocated."""

Socket = zmq.Socket[bytes]
Context = zmq.Context[zmq.Socket[bytes]]
Options = Mapping[int, int | bytes]

TCP_OPTIONS: Options = {
    zmq.IPV6: 1,
    zmq.HANDSHAKE_IVL: 30_000,
    zmq.TCP_KEEPALIVE: 1,
    zmq.TCP_KEEPALIVE_IDLE: 30,
    zmq.TCP_KEEPALIVE_INTVL: 10,
    zmq.TCP_KEEPALIVE_CNT: 3,
    zmq.TCP_MAXRT: 20_000,
}

# These constants are used for every message. For speed, plain integers and the backend's method bypass pyzmq's enums
# and Python wrapper.
DONTWAIT, _SEND_MORE = int(zmq.DONTWAIT), int(zmq.DONTWAIT | zmq.SNDMORE)
_EVENTS, _POLLIN, _RCVMORE = int(zmq.EVENTS), int(zmq.POLLIN), int(zmq.RCVMORE)
_send = zmq.backend.Socket.send

_EVENT = struct.Struct("=hi")
_monitor_numbers = count(1)


class SocketReader:
    """Reads a socket whenever it has messages.

    The ``receive_one`` callback must receive one message with DONTWAIT, or raise zmq.Again.
    """

    def __init__(self, socket: Socket, receive_one: Callable[[], None]) -> None:
        self.socket = socket
        self.closed = False
        self._receive_one = receive_one
        self._loop = asyncio.get_running_loop()
        self._descriptor = int(socket.getsockopt(zmq.FD))
        self._scheduled = False
        self._reading = False
        self._loop.add_reader(self._descriptor, self.drain)
        self.schedule_read()

    def schedule_read(self) -> None:
        """Schedule a read, regardless of the descriptor's state."""
        if not (self._scheduled or self._reading or self.closed):
            self._scheduled = True
            self._loop.call_soon(self._read)

    def send(self, data: bytes, routing_id: bytes = b"") -> bool:
        """Queue one frame, or return False if the queue is full. Raises ZMQError if a ROUTER's peer is gone."""
        try:
            if routing_id:
                _send(self.socket, routing_id, _SEND_MORE)
            _send(self.socket, data, DONTWAIT)
        except zmq.Again:
            return False
        finally:
            if not (self._scheduled or self._reading or self.closed) and int(self.socket.get(_EVENTS)) & _POLLIN:
                self.schedule_read()
        return True

    def discard_other_parts(self) -> bool:
        """Discard the remaining parts of the current message, and return whether there were any."""
        found = False
        while self.socket.get(_RCVMORE):
            self.socket.recv()
            found = True
        return found

    def drain(self, budget: int = BUDGET) -> None:
        if self._reading:
            return
        self._reading = True
        empty = False
        try:
            for _ in range(budget):
                # Check for input first, which is cheaper than catching zmq.Again at the end of each batch.
                if self.closed or not int(self.socket.get(_EVENTS)) & _POLLIN:
                    empty = True
                    return
                self._receive_one()
        except zmq.Again:
            empty = True
        finally:
            self._reading = False
            if not empty:
                self.schedule_read()

    def close(self, *, linger_ms: int = 0) -> None:
        """Stop reading and close the socket. Idempotent."""
        if not self.closed:
            self.closed = True
            self._loop.remove_reader(self._descriptor)
            self.socket.close(linger_ms)

    def _read(self) -> None:
        self._scheduled = False
        self.drain()


class SocketEventMonitor:
    """Reports a socket's connection events to ``on_event(event, value)``.

    Its queue is unlimited, because a full queue would block libzmq's I/O thread. Close the monitor before the watched
    socket.
    """

    def __init__(self, watched: Socket, events: int, on_event: Callable[[int, int], None]) -> None:
        """Start monitoring ``watched``. If the process is out of descriptors, close it and raise Unavailable."""
        address = f"inproc://monitor-{next(_monitor_numbers)}"
        try:
            watched.monitor(address, events)
            self._socket = open_socket(watched.context, zmq.PAIR, {zmq.RCVHWM: 0})
        except (zmq.ZMQError, Unavailable) as error:
            watched.close(0)
            raise Unavailable(f"cannot monitor a connection: {error}") from None
        self._watched = watched
        self._on_event = on_event
        self._socket.connect(address)
        self._reader = SocketReader(self._socket, self._receive_one)

    def catch_up(self) -> None:
        """Process all pending events."""
        self._reader.drain(DRAIN_ALL)

    def close(self) -> None:
        """Stop monitoring. Idempotent."""
        if not self._watched.closed:
            self._watched.disable_monitor()
        self._reader.close()

    def _receive_one(self) -> None:
        header = self._socket.recv(DONTWAIT)
        self._socket.recv()
        self._on_event(*_EVENT.unpack(header[:6]))


def new_context() -> Context:
    """Return a context whose threads are running. Raises Unavailable if the process is out of descriptors."""
    require_spare_descriptors()
    context: Context = zmq.Context(io_threads=1)
    context.set(zmq.MAX_SOCKETS, MAX_SOCKETS)
    context.set(ZERO_COPY_RECV, 0)
    # Start libzmq's threads now, while file descriptors are available. libzmq aborts the process if starting them fails
    # with EMFILE.
    context.socket(zmq.PAIR).close(0)
    return context


def open_socket(context: Context, kind: int, options: Options, *, frame_bytes_max: int = 0) -> Socket:
    """Create a socket, which by default queues up to 1,000 messages per peer.

    Raises Unavailable if the process is out of descriptors.
    """
    try:
        socket = context.socket(kind)
    except zmq.ZMQError as error:
        raise Unavailable(f"cannot open a socket: {error}") from None
    size_limit = frame_bytes_max + FRAME_OVERHEAD_BYTES if frame_bytes_max else -1
    for option, value in {zmq.LINGER: 0, zmq.MAXMSGSIZE: size_limit, **options}.items():
        socket.setsockopt(option, value)
    return socket


async def resolve_host(host: str, port: int, timeout_s: float = RESOLVE_TIMEOUT_S) -> list[str]:
    """Return the IP addresses of a host.

    Names are resolved here because libzmq would resolve them in its I/O thread, which would block all other traffic.
    """
    import ipaddress  # noqa: PLC0415 - a local connection doesn't need it

    try:
        return [str(ipaddress.ip_address(host))]
    except ValueError:
        pass
    try:
        async with asyncio.timeout(timeout_s):
            found = await asyncio.get_running_loop().getaddrinfo(host, port, type=SOCK_STREAM)
    except TimeoutError:
        raise DeadlineExceeded(f"{host} was not resolved within {timeout_s:g} s") from None
    except (OSError, UnicodeError) as error:
        raise Unavailable(f"{host} cannot be resolved: {error}") from None
    return list(dict.fromkeys(str(entry[4][0]) for entry in found))
