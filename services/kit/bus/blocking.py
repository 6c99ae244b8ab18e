"""A synchronous connection to a local socket, using a pyzmq DEALER socket.

The client uses it until an event loop starts. It makes one call at a time and blocks the thread. It doesn't support
streams or one-way messages. Frames that arrive between two calls are handled before the next call.

Invariant: no frame is sent until the kernel's peer credentials show that the listener runs as a trusted user.
"""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from typing import TypeVar

import zmq  # noqa: TID251 - this module is one of the bus's transports

from swarmbus.kit.bus.api import Limits, Meta
from swarmbus.kit.bus.flow_control import compute_credit_cost
from swarmbus.kit.bus.handshake import negotiate_limits, read_welcome
from swarmbus.kit.bus.local_connect import connect, get_peer_uid, is_uid_allowed
from swarmbus.kit.bus.requests import MAYBE_EXECUTED, MULTIPART_TIMEOUT_FACTOR, may_lack_multipart, request
from swarmbus.kit.errors import DeadlineExceeded, InvalidArgument, SwarmError, Unavailable, from_wire
from swarmbus.kit.messages.method import Call
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.wire import frames
from swarmbus.kit.wire.chunking import join_parts
from swarmbus.kit.wire.codec import decode, decode_frame, encode, encode_frame

RequestT = TypeVar("RequestT", bound=Value)
ReplyT = TypeVar("ReplyT", bound=Value)

_NEVER_MS = 1 << 30
"""A reconnect interval that is long enough never to elapse.

Reconnecting isn't simply disabled, because libzmq would then discard unread frames when the peer disconnects.
"""
_EVENTS = zmq.EVENT_CONNECTED | zmq.EVENT_CONNECT_RETRIED | zmq.EVENT_DISCONNECTED
_HANDSHAKE_EVENTS = zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
_CLOSED = "the connection was closed by the other end"


class BlockingConnection:
    """A single connection, which doesn't reconnect. If it is lost, create a new one.

    It sends no pings, so the peer disconnects during a call that takes longer than three of the peer's heartbeat
    intervals.
    """

    def __init__(self, path: str, *, clock: Clock, timeout_s: float) -> None:
        """Connect. Raises the same errors as ``Bus.dial``."""
        self._clock = clock
        self._calls = 0
        self._is_lost = False
        self._limits = Limits()
        self._context = zmq.Context()
        self._context.setsockopt(zmq.LINGER, 0)
        self._socket = self._context.socket(zmq.DEALER)
        self._monitor = self._socket.get_monitor_socket(_EVENTS | _HANDSHAKE_EVENTS)
        until = clock.monotonic() + timeout_s
        try:
            self._connect(path, until)
            self._send(frames.Hello(frames.VERSION, frames.VERSION, b"", "client"))
            self._limits, _ = negotiate_limits(read_welcome(self._receive_message(until), path), self._limits)
        except BaseException as error:
            self.close()
            if isinstance(error, TimeoutError):
                raise DeadlineExceeded(f"{path} did not respond within {timeout_s:g} s") from None
            raise

    def is_lost(self) -> bool:
        """Process the frames received so far, and return whether the connection is unusable.

        An unusable connection is closed.
        """
        try:
            while not self._is_lost:
                self._on_frame(decode_frame(self._receive_message(self._clock.monotonic())))
        except TimeoutError:
            pass
        except SwarmError:
            self._is_lost = True
        if self._is_lost:
            self.close()
        return self._is_lost

    async def call(
        self, method: Call[RequestT, ReplyT], message: RequestT, *, timeout_s: float, meta: Meta | None = None
    ) -> ReplyT:
        """Make a call and block until the reply arrives, without yielding to an event loop. Raises SwarmError."""
        until = self._clock.monotonic() + timeout_s
        body = encode(message)
        if method.in_parts:
            try:
                return join_parts(
                    [decode(method.reply, part) for part in self._iter_reply_parts(method.name, body, meta, until)]
                )
            except InvalidArgument as error:
                if not may_lack_multipart(error):
                    raise
        (whole,) = self._iter_reply_parts(method.name, body, meta, until, window=0)
        return decode(method.reply, whole)

    def _iter_reply_parts(
        self, name: str, body: bytes, meta: Meta | None, until: float, *, window: int | None = None
    ) -> Iterator[bytes]:
        """Make a call and yield the parts of the reply. With a ``window`` of 0, yield the whole reply as one part."""
        self._calls += 1
        timeout_s = until - self._clock.monotonic()
        last = until + (MULTIPART_TIMEOUT_FACTOR - 1) * timeout_s
        window = self._limits.window_bytes if window is None else window
        self._send(request(self._calls, name, body, meta, timeout_s=timeout_s, window=window, limits=self._limits))
        try:
            while True:
                frame = self._next_reply_frame(until)
                if isinstance(frame, frames.End):
                    return
                yield frame.body
                if isinstance(frame, frames.Reply):
                    return
                until = min(self._clock.monotonic() + timeout_s, last)
                self._send(frames.Credit(self._calls, compute_credit_cost(frame.body)))
        except TimeoutError:
            self._send(frames.Cancel(self._calls))
            raise DeadlineExceeded(f"{name} took too long", MAYBE_EXECUTED) from None

    def close(self) -> None:
        """Close the connection. Idempotent."""
        self._is_lost = True
        if not self._socket.closed:
            self._socket.disable_monitor()
            self._context.destroy()

    def _connect(self, path: str, until: float) -> None:
        """Connect, verify that the listener runs as a trusted user, and wait for the ZeroMQ handshake."""
        self._socket.setsockopt(zmq.RECONNECT_IVL, _NEVER_MS)
        self._socket.setsockopt(zmq.MAXMSGSIZE, self._limits.frame_bytes_max)
        # Set a ZAP (authentication) domain, because libzmq would otherwise treat any unknown protocol as ZMTP 1.0.
        self._socket.setsockopt(zmq.ZAP_DOMAIN, b"local")
        # Prefix a path that starts with @ with "./", because libzmq would treat it as an abstract socket name.
        endpoint = os.fsencode(f"ipc://./{path}" if path[:1] == "@" else f"ipc://{path}")
        with suppress(zmq.ZMQError):  # libzmq raises this error if the path is too long.
            self._socket.connect(endpoint)  # type: ignore[arg-type]  # a path isn't always UTF-8
            event, descriptor = self._next_socket_monitor_event(until)
            if event == zmq.EVENT_CONNECTED:
                if not (is_trusted := _is_listener_user_trusted(descriptor)):
                    # Connect with a plain socket, which raises PermissionDenied if the listener's user is untrusted. If
                    # it doesn't, the check above failed only because libzmq had already closed the descriptor.
                    connect(path).close()
                event, _ = self._next_socket_monitor_event(until)
                if event == zmq.EVENT_HANDSHAKE_SUCCEEDED and is_trusted:
                    return
                if event == zmq.EVENT_DISCONNECTED:
                    raise InvalidArgument("the peer does not use the ZeroMQ protocol")
        connect(path).close()  # libzmq doesn't report the cause of a failure, so raise it from a plain socket.
        raise Unavailable(_CLOSED)

    def _next_socket_monitor_event(self, until: float) -> tuple[int, int]:
        self._wait_until_readable(until, self._monitor)
        return struct.unpack("=Hi", self._monitor.recv_multipart()[0])

    def _next_reply_frame(self, until: float) -> frames.Reply | frames.Item | frames.End:
        """Return the next frame of the current call, or raise its error."""
        while True:
            try:
                frame = decode_frame(self._receive_message(until))
                self._on_frame(frame)
            except (InvalidArgument, Unavailable) as error:
                self.close()
                raise Unavailable(error.message, MAYBE_EXECUTED) from None
            if isinstance(frame, frames.Reply | frames.Item | frames.End) and frame.id == self._calls:
                return frame
            if isinstance(frame, frames.ErrorFrame) and frame.id == self._calls:
                raise from_wire(frame.code, frame.message, frame.details)

    def _on_frame(self, frame: frames.Frame | frames.Unknown) -> None:
        """Handle a connection-level frame. Raises Unavailable if the frame closes the connection."""
        if isinstance(frame, frames.Goaway):
            self._is_lost = True
            if frame.code:
                raise Unavailable(frame.reason)
        elif isinstance(frame, frames.Ping):
            self._send(frames.Pong())

    def _receive_message(self, until: float) -> bytes:
        """Return the next message. Raises TimeoutError on timeout, and Unavailable if the peer has disconnected."""
        while True:
            ready = self._wait_until_readable(until, self._socket, self._monitor)
            with suppress(zmq.Again):  # Read first, to deliver frames that arrived before a disconnect.
                data: bytes = self._socket.recv(zmq.DONTWAIT)
                if self._socket.getsockopt(zmq.RCVMORE):
                    raise InvalidArgument("the peer sent an unexpected multipart ZeroMQ message")
                return data
            if self._monitor in ready:  # After the handshake, any monitor event means a disconnect.
                raise Unavailable(_CLOSED)

    def _wait_until_readable(self, until: float, *sockets: zmq.Socket[bytes]) -> list[zmq.Socket[bytes]]:
        """Return the sockets that are readable, or raise TimeoutError."""
        timeout_s = min(max(0.0, until - self._clock.monotonic()), _NEVER_MS / 1000)
        # Add 1 ms so that the wait doesn't end early, because pyzmq rounds the timeout down to whole milliseconds.
        ready, _, _ = zmq.select(list(sockets), [], [], timeout_s and timeout_s + 0.001)
        if not ready:
            raise TimeoutError
        return ready

    def _send(self, frame: frames.Frame) -> None:
        try:
            self._socket.send(encode_frame(frame), zmq.DONTWAIT)
        except zmq.ZMQError:
            self._is_lost = True


def _is_listener_user_trusted(descriptor: int) -> bool:
    """Return whether the listener that libzmq's descriptor is connected to runs as a user that this process trusts."""
    with suppress(OSError), socket.socket(fileno=os.dup(descriptor)) as connected:
        return os.geteuid() == 0 or is_uid_allowed(get_peer_uid(connected))
    return False
