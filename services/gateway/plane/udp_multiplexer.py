"""Multiplexes the datagrams of all clients over one mutual TLS connection between two gateways.

``ports`` creates the outgoing end for each peer gateway when the first client needs it, and the incoming end when a
peer connects. Each client has its own channel, for which the gateway on the task's node opens a separate socket to the
task.

Invariants:
- Datagrams are never split or merged.
- At most ``WAITING_BYTES_MAX`` bytes are buffered for a slow connection, and further datagrams are dropped.
- If the connection is lost, each client's next datagram opens a new session.
"""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Callable, Container

from swarmbus.gateway.core.load_balancing.load_balancer import BackendPool, BackendTarget, RandomSource
from swarmbus.gateway.core.load_balancing.proxy_protocol import Address
from swarmbus.gateway.core.load_balancing.traffic_counters import RequestMeter
from swarmbus.gateway.plane.load_balancing.access_review import AccessReview
from swarmbus.gateway.plane.load_balancing.connections import ConnectionTracker
from swarmbus.gateway.plane.load_balancing.dialer import BackendDialer
from swarmbus.gateway.plane.load_balancing.published_port import PublishedPort
from swarmbus.gateway.plane.mesh.connector import (
    ACCEPTED,
    DATAGRAMS,
    PREFACE_BYTES_MAX,
    RelayHeader,
    decode_relay_header,
    encode_relay_header,
)
from swarmbus.gateway.plane.transport.framed_tls import FramedTlsSocket
from swarmbus.gateway.plane.transport.loop import BOTH_ON_EDGE, Timer
from swarmbus.gateway.plane.transport.relay import SharedWorkerResources
from swarmbus.gateway.plane.udp import UdpSession, open_session
from swarmbus.kit import portable

WAITING_BYTES_MAX = 1 << 20
READS_PER_TURN = 16
SEND_BYTES = 1 << 14
UNUSED_S = 60.0
"""How long a connection without clients stays open."""
ACK_TIMEOUT = struct.pack("i", 5000)
"""The TCP_USER_TIMEOUT, in milliseconds, after which a gateway that acknowledges nothing is considered down.

UDP clients can't be notified of the failure with a reset.
"""
_HEAD = struct.Struct("!BIH")
"""The message header: type, channel number, and payload length."""
_OPEN, _DATA, _CLOSE, _UNREACHABLE = range(4)
_NO_ADDRESS = Address("", 0)

Receive = Callable[[int, int, bytes], None]


class Multiplexer:
    """A connection between gateways that carries messages for many channels."""

    def __init__(
        self, shared: SharedWorkerResources, receive: Receive, lost: Callable[[], None], first: bytes = b""
    ) -> None:
        """``receive`` is called with each message's type, channel, and payload.

        ``lost`` is called once, when the connection is lost.
        """
        self.bytes_transferred = 0
        """The number of bytes transferred in both directions."""
        self.is_closed = False
        self._shared = shared
        self._loop = shared.loop
        self._receive = receive
        self._lost = lost
        self._tls: FramedTlsSocket | None = None
        self._inbox = bytearray()
        self._outbox = bytearray(first)

    def attach_connection(self, tls: FramedTlsSocket) -> None:
        """Attach a connection that the event loop already watches, and send any buffered messages."""
        self._tls = tls
        tls.reuse = None
        self._loop.set_handler(tls.fileno(), self.on_event)
        self._flush_and_read()

    def send(self, kind: int, channel: int, data: bytes = b"") -> None:
        """Queue a message. Raises BlockingIOError if the buffer is full."""
        if self.is_closed:
            return
        if data and len(self._outbox) + len(data) > WAITING_BYTES_MAX:
            raise BlockingIOError(errno.EAGAIN, "send buffer for the peer gateway is full")
        was_empty = not self._outbox
        self._outbox += _HEAD.pack(kind, channel, len(data)) + data
        if was_empty and self._tls is not None:
            self._loop.call_soon(self._flush_and_read)

    def close(self) -> None:
        """Close the connection without calling ``lost``. Safe to call more than once."""
        self.is_closed = True
        if self._tls is not None:
            self._loop.close_later(self._tls)
            self._tls = None

    def on_event(self, events: int) -> None:
        del events
        self._flush_and_read()

    def abort(self) -> None:
        """Close the connection and call the ``lost`` callback."""
        self._close_and_report_loss()

    def _flush_and_read(self) -> None:
        if self._tls is None:
            return
        try:
            self._flush(self._tls)
            is_empty = self._read(self._tls)
        except OSError:
            self._close_and_report_loss()
            return
        if not is_empty:
            self._loop.call_soon(self._flush_and_read)

    def _close_and_report_loss(self) -> None:
        if not self.is_closed:
            self.close()
            self._lost()

    def _flush(self, tls: FramedTlsSocket) -> None:
        try:
            while self._outbox:
                sent = tls.send(bytes(self._outbox[:SEND_BYTES]))
                self.bytes_transferred += sent
                del self._outbox[:sent]
        except BlockingIOError:
            return

    def _read(self, tls: FramedTlsSocket) -> bool:
        """Read and handle the available messages. Return False if more data may be available."""
        shared = self._shared
        for _ in range(READS_PER_TURN):
            try:
                count = tls.recv_into(shared.buffer)
            except BlockingIOError:
                return True
            if not count:
                raise ConnectionResetError("peer gateway closed the connection")
            self.bytes_transferred += count
            self._inbox += shared.view[:count]
            self._dispatch_messages()
            if self.is_closed:
                return True
        return False

    def _dispatch_messages(self) -> None:
        inbox, start = self._inbox, 0
        while len(inbox) - start >= _HEAD.size:
            kind, channel, size = _HEAD.unpack_from(inbox, start)
            end = start + _HEAD.size + size
            if end > len(inbox):
                break
            data = bytes(inbox[start + _HEAD.size : end])
            start = end
            self._receive(kind, channel, data)
        del inbox[:start]


class OutgoingUdpTunnel(BackendDialer):
    """The outgoing end of the connection that carries UDP datagrams to another node's gateway."""

    __slots__ = ("_channels", "_closed", "_multiplexer", "_next_channel", "_unused")

    def __init__(
        self, connections: ConnectionTracker, target: BackendTarget, closed: Callable[[OutgoingUdpTunnel], None]
    ) -> None:
        """``target`` can be any task on the remote node. It only identifies that node's gateway."""
        gateway = BackendTarget("", target.addr, target.port, node_id=target.node_id, via=target.via)
        port = PublishedPort(DATAGRAMS, BackendPool(RandomSource(0)))
        super().__init__(connections, port, _NO_ADDRESS, RequestMeter(connections.loop), gateway)
        self._multiplexer = Multiplexer(connections.shared, self._handle_message, self._on_connection_lost)
        self._channels: dict[int, UdpSession] = {}
        self._next_channel = 0
        self._unused: Timer | None = None
        self._closed = closed

    def open_channel(self, session: UdpSession, preface: RelayHeader) -> UdpTunnelChannel:
        """Open a channel to a task for a client's datagrams. Raises OSError if the gateway is unreachable."""
        if self._multiplexer.is_closed:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "the gateway on the task's node is not responding")
        if self._unused is not None:
            self._unused.cancel()
            self._unused = None
        self._next_channel += 1
        number = self._next_channel
        self._multiplexer.send(_OPEN, number, encode_relay_header(preface))
        self._channels[number] = session
        return UdpTunnelChannel(self, number)

    def send(self, channel: int, data: bytes) -> None:
        """Queue a datagram on a channel. Raises BlockingIOError if the buffer is full."""
        self._multiplexer.send(_DATA, channel, data)

    def close_channel(self, channel: int) -> None:
        if self._channels.pop(channel, None) is not None:
            self._multiplexer.send(_CLOSE, channel)
            if not self._channels and not self._multiplexer.is_closed:
                self._unused = self._connections.loop.call_later(UNUSED_S, self._close)

    def abort(self) -> None:
        self._release_target()
        self._on_connection_lost()

    @property
    def _original_destination(self) -> Address:
        return _NO_ADDRESS

    def _on_connected(self, events: int) -> None:
        assert isinstance(self._upstream, FramedTlsSocket), "gateway connections use TLS"
        self._connections.cancel_connect_timeout(self)
        self._connections.remove_connect_attempt(self)
        self._upstream.setsockopt(socket.IPPROTO_TCP, portable.TCP_USER_TIMEOUT, ACK_TIMEOUT)
        self._multiplexer.attach_connection(self._upstream)

    def _drop_client(self) -> None:
        """Fail all sessions, because the gateway is unreachable."""
        self._close()
        for session in list(self._channels.values()):
            session.on_unreachable()

    def _on_connection_lost(self) -> None:
        self._close()
        for session in list(self._channels.values()):
            session.close()

    def _close(self) -> None:
        self._closed(self)
        self._multiplexer.close()

    def _handle_message(self, kind: int, channel: int, data: bytes) -> None:
        session = self._channels.get(channel)
        if session is None:
            return  # The session was closed while this message was in transit.
        if kind == _DATA:
            session.send_reply(data)
        elif kind == _UNREACHABLE:
            session.on_unreachable()
        else:
            session.close()


class UdpTunnelChannel:
    __slots__ = ("_number", "_trunk")

    def __init__(self, trunk: OutgoingUdpTunnel, number: int) -> None:
        self._trunk = trunk
        self._number = number

    def send(self, data: bytes) -> None:
        """Queue a datagram for the task. Raises BlockingIOError if the buffer is full."""
        self._trunk.send(self._number, data)

    def close(self) -> None:
        self._trunk.close_channel(self._number)


class IncomingUdpTunnel:
    """The incoming end of a connection that carries UDP datagrams from another gateway.

    Each channel on the connection represents one client of a local task.
    """

    def __init__(
        self,
        connections: ConnectionTracker,
        published: PublishedPort,
        tls: FramedTlsSocket,
        find_local_task: Callable[[RelayHeader], tuple[PublishedPort, BackendTarget] | None],
    ) -> None:
        """``published`` is the port on which other gateways connect.

        ``find_local_task`` returns the local task that a new channel requests.
        """
        self.published = published
        self.is_counted = False
        self.idle_s = 0.0
        self.is_silent = False
        self.bytes_at_last_check = 0
        self.idle_since = 0.0
        self._connections = connections
        self._channels: dict[int, UdpSession] = {}
        self._multiplexer = Multiplexer(connections.shared, self._handle_message, self.close, first=ACCEPTED)
        self._tls = tls
        self._find_local_task = find_local_task

    @property
    def bytes_transferred(self) -> int:
        return self._multiplexer.bytes_transferred

    def start(self) -> None:
        self._connections.loop.watch_fd(self._tls.fileno(), self._multiplexer.on_event, BOTH_ON_EDGE)
        self._multiplexer.attach_connection(self._tls)

    def close(self) -> None:
        """Close the connection. The peer gateway reroutes its clients."""
        if self not in self._connections.flows:
            return
        self._multiplexer.close()
        self._connections.remove(self)
        for session in list(self._channels.values()):
            session.close()

    def abort_if_denied(self, review: AccessReview) -> None:
        """Do nothing, because the gateway that a client connected to checks it."""

    def abort_if_using(self, targets: Container[BackendTarget]) -> None:
        """Do nothing, because each session is tracked separately."""

    def announce_shutdown(self) -> None:
        """Do nothing, because UDP clients need no notice."""

    def abort(self) -> None:
        self.close()

    def send_reply(self, data: bytes, source: int) -> None:
        """Send a task's datagram back to the peer gateway, or drop it if the buffer is full."""
        try:
            self._multiplexer.send(_DATA, source, data)
        except BlockingIOError:
            self._connections.lost += 1

    def remove(self, session: UdpSession) -> None:
        if self._channels.pop(session.source, None) is not None:
            self._multiplexer.send(_UNREACHABLE if session.was_unreachable else _CLOSE, session.source)

    def _handle_message(self, kind: int, channel: int, data: bytes) -> None:
        session = self._channels.get(channel)
        if kind == _OPEN and session is None:
            self._open_channel(channel, data)
        elif session is None:
            return  # The session was closed while this message was in transit.
        elif kind == _DATA:
            session.send(data)
        else:
            session.close()

    def _open_channel(self, channel: int, payload: bytes) -> None:
        connections = self._connections
        session = None
        if len(payload) <= PREFACE_BYTES_MAX and not connections.is_full:
            try:
                preface = decode_relay_header(payload)
            except ValueError:
                self.close()
                return
            found = self._find_local_task(preface)
            if found is not None:
                session = open_session(connections, *found, self, channel, preface)
        if session is None:
            self._multiplexer.send(_UNREACHABLE, channel)
        else:
            self._channels[channel] = session
