"""Proxies UDP datagrams from published ports to backend tasks.

Each client gets a session, which assigns it a task and a connection to that task. The session lasts for as long as
datagrams flow in either direction.

Invariants:

- A client's datagrams go to the same task while that task accepts new traffic. If the task is draining or removed, the
  next datagram goes to another task.
- A session's only datagram is sent to another task if the first is unreachable. No datagram is delivered twice.
- A port tracks at most ``CLIENTS_MAX`` clients, and evicts the least recently active one first.
"""

from __future__ import annotations

import socket
from collections import OrderedDict
from collections.abc import Callable, Container
from typing import Any, Protocol

from swarmbus.gateway.core.load_balancing.load_balancer import BackendTarget
from swarmbus.gateway.core.load_balancing.proxy_protocol import Address
from swarmbus.gateway.plane.load_balancing.access_review import AccessReview
from swarmbus.gateway.plane.load_balancing.connections import ConnectionTracker
from swarmbus.gateway.plane.load_balancing.published_port import PublishedPort
from swarmbus.gateway.plane.mesh.connector import RelayHeader
from swarmbus.gateway.plane.transport.loop import READ
from swarmbus.gateway.plane.transport.sockets import bind_transparent
from swarmbus.gateway.plane.transport.udp_socket import DATAGRAM_BYTES_MAX, DatagramSource, UdpSocket
from swarmbus.kit.runtime.host.local_address import get_socket_family

IDLE_S = 60.0
CLIENTS_MAX = 10_000
DATAGRAMS_PER_TURN = 64
RETRIES_MAX = 3
RETRY_BYTES_MAX = 1500


class DatagramPath(Protocol):
    def send(self, data: bytes) -> None:
        """Send a datagram. Raises BlockingIOError if the buffer is full, and another OSError if it is undeliverable."""

    def close(self) -> None:
        """Close the connection to the task."""


class UdpSessionCallbacks(Protocol):
    """The client-facing side of UDP sessions."""

    def send_reply(self, data: bytes, source: Any) -> None:
        """Forward a task's datagram to the client."""

    def remove(self, session: UdpSession) -> None:
        """Remove a session that has closed."""


OpenPath = Callable[["UdpSession", RelayHeader], DatagramPath]
"""Opens a client's connection to a task through the gateway on the task's node. Raises OSError on failure."""


class UdpListener:
    def __init__(
        self, connections: ConnectionTracker, published: PublishedPort, sock: socket.socket, through_gateway: OpenPath
    ) -> None:
        self.published = published
        self.is_paused = False
        self.has_backlog = False
        self._connections = connections
        self._through_gateway = through_gateway
        self._sock = UdpSocket(sock)
        self._sessions: OrderedDict[DatagramSource, UdpSession] = OrderedDict()
        self._is_ending = False
        published.listeners.append(self)
        connections.loop.watch_fd(sock.fileno(), self.on_event, READ)

    @property
    def sock(self) -> socket.socket:
        """The underlying socket, for passing to other processes."""
        return self._sock.sock

    def pause_or_resume(self) -> None:
        """Do nothing. A UDP listener never pauses, and drops datagrams when it is out of capacity."""

    def on_event(self, events: int) -> None:
        """Forward a limited batch of received datagrams."""
        del events
        for _ in range(DATAGRAMS_PER_TURN):
            try:
                data, source = self._sock.receive()
            except BlockingIOError:
                return
            except OSError:
                continue  # The error reports that an earlier reply was undeliverable, so ignore it.
            self._connections.loop.run_catching_errors(self._forward_datagram, data, source)

    def send_reply(self, data: bytes, source: DatagramSource) -> None:
        """Send a task's datagram to a client, or drop it if the kernel's buffer is full."""
        try:
            self._sock.send_reply(data, source)
        except OSError:
            self._connections.lost += 1

    def remove(self, session: UdpSession) -> None:
        if self._sessions.get(session.source) is session:
            del self._sessions[session.source]
        if self._is_ending and not self._sessions:
            self.sock.close()
        elif session.was_unreachable and session.retry is not None and not self._is_ending:
            # A new task may not listen yet, or its node's gateway may not have it in its route table yet.
            data, tried = session.retry
            self._forward_datagram(data, session.source, (*tried, session.target))

    def end(self) -> None:
        """Forward the queued datagrams and stop receiving new ones.

        The socket, which other processes may share, stays open to send replies until the last session closes.
        """
        self.on_event(READ)
        self._is_ending = True
        self.published.listeners.remove(self)
        self._connections.loop.unwatch_fd(self.sock.fileno())
        if not self._sessions:
            self.sock.close()

    def close(self) -> None:
        """Close the socket and all of its sessions.

        If the socket stayed open for replies, it would receive datagrams meant for the next socket on this port.
        """
        self.end()
        for session in list(self._sessions.values()):
            session.close()

    def _forward_datagram(self, data: bytes, source: DatagramSource, tried: tuple[BackendTarget, ...] = ()) -> None:
        if self.published.settings.allow and not self.published.is_client_allowed(source.client[0]):
            self._connections.rejected += 1
            return
        sessions = self._sessions
        session = sessions.get(source)
        if session is not None and not session.is_backend_eligible:
            session.close()
            session = None
        if session is None:
            session = self._open_session(source, tried)
            if session is None:
                return
            if len(tried) < RETRIES_MAX and len(data) <= RETRY_BYTES_MAX:
                session.retry = data, tried
        else:
            session.retry = None
            sessions.move_to_end(source)
        session.send(data)

    def _open_session(self, source: DatagramSource, tried: tuple[BackendTarget, ...]) -> UdpSession | None:
        connections, published = self._connections, self.published
        client = Address(*source.client[:2])
        target = connections.choose_backend(published, client.host, tried)
        if target is None and tried:
            target = connections.choose_backend(published, client.host)
        if target is not None and target.strikes:  # The gateway on the task's node may not know the task yet.
            standbys = (each for each in published.pool.targets.values() if each.is_standby and not each.strikes)
            target = next(standbys, target)
        if target is None:
            connections.rejected += 1
            return None
        if len(self._sessions) >= CLIENTS_MAX or connections.is_full:
            if not self._sessions:
                connections.rejected += 1
                return None
            next(iter(self._sessions.values())).close()
        preface = RelayHeader(published.key, target.task_id, client, self._sock.original_destination(source))
        open_path = self._through_gateway if target.via else None
        session = open_session(
            connections=connections,
            published=published,
            target=target,
            owner=self,
            source=source,
            preface=preface,
            open_path=open_path,
        )
        if session is not None:
            self._sessions[source] = session
            connections.accepted += 1
        return session


def open_session(
    connections: ConnectionTracker,
    published: PublishedPort,
    target: BackendTarget,
    owner: UdpSessionCallbacks,
    source: object,
    preface: RelayHeader,
    open_path: OpenPath | None = None,
) -> UdpSession | None:
    """Open a UDP session between a client and a task. Return None if that fails.

    ``open_path`` connects through another gateway. Without it, the session sends directly to the task.
    """
    session = UdpSession(owner, connections, published, target, source)
    try:
        session.path = (
            DirectUdpConnection(connections, session, preface.source.host)
            if open_path is None
            else open_path(session, preface)
        )
    except OSError:
        published.pool.record_failure(target, connections.loop.now, timed_out=False)
        return None
    target.open += 1
    target.connections += 1
    connections.add(session)
    return session


class DirectUdpConnection:
    """One client's direct socket to a task."""

    __slots__ = ("_connections", "_session", "_sock")

    def __init__(self, connections: ConnectionTracker, session: UdpSession, client: str) -> None:
        """``client`` is the source address for transparent proxying. Raises OSError."""
        target = session.target
        host = target.dial_at
        sock = socket.socket(get_socket_family(host), socket.SOCK_DGRAM)
        sock.setblocking(False)
        try:
            is_at_its_address = target.local and host == target.addr
            options = target.options or session.published.settings
            if options.transparent and connections.client_mark and is_at_its_address:
                bind_transparent(client, target, sock, connections.client_mark)
            sock.connect((host, target.port))
        except OSError:
            sock.close()
            raise
        self._connections = connections
        self._session = session
        self._sock = sock
        connections.loop.watch_fd(sock.fileno(), self._on_event, READ)

    def send(self, data: bytes) -> None:
        """Send a datagram. Raises BlockingIOError if the buffer is full, and another OSError if nothing listens."""
        self._sock.send(data)

    def close(self) -> None:
        self._connections.loop.close_later(self._sock)

    def abort(self) -> None:
        self._session.close()

    def _on_event(self, events: int) -> None:
        del events
        for _ in range(DATAGRAMS_PER_TURN):
            try:
                data = self._sock.recv(DATAGRAM_BYTES_MAX)
            except BlockingIOError:
                return
            except OSError:
                self._session.on_unreachable()
                return
            self._session.send_reply(data)


class UdpSession:
    """A UDP session between one client and one task."""

    __slots__ = (
        "_connections",
        "_has_reply",
        "_owner",
        "bytes_at_last_check",
        "bytes_transferred",
        "idle_since",
        "is_counted",
        "path",
        "published",
        "retry",
        "source",
        "target",
        "was_unreachable",
    )

    path: DatagramPath

    def __init__(
        self,
        owner: UdpSessionCallbacks,
        connections: ConnectionTracker,
        published: PublishedPort,
        target: BackendTarget,
        source: Any,
    ) -> None:
        """``source`` is the key by which ``owner`` identifies the client."""
        self.published = published
        self.source = source
        self.target = target
        self.is_counted = isinstance(owner, UdpListener)
        self.bytes_transferred = 0
        self.bytes_at_last_check = 0
        self.idle_since = 0.0
        self.was_unreachable = False
        """Whether the task's port was unreachable."""
        self.retry: tuple[bytes, tuple[BackendTarget, ...]] | None = None
        """The session's only datagram and the tasks that it failed to reach, until another datagram flows."""
        self._owner = owner
        self._connections = connections
        self._has_reply = False

    @property
    def idle_s(self) -> float:
        return min(self.published.idle_s or IDLE_S, IDLE_S)

    @property
    def is_silent(self) -> bool:
        """Always False. The overload check needn't close UDP sessions, because new clients evict them directly."""
        return False

    @property
    def is_backend_eligible(self) -> bool:
        """Whether the task still accepts new traffic. If not, the client's next datagram goes to another task."""
        target = self.target
        is_open = target.is_standby or not target.draining
        return is_open and self.published.pool.targets.get(target.task_id) is target

    def send(self, data: bytes) -> None:
        """Send a client's datagram to the task."""
        try:
            self.path.send(data)
        except BlockingIOError:
            self._connections.lost += 1
        except OSError:
            self.on_unreachable()
        else:
            self.bytes_transferred += len(data)
            self.target.bytes_in += len(data)

    def send_reply(self, data: bytes) -> None:
        """Send the task's datagram to the client."""
        if not self._has_reply:
            self._has_reply, self.retry = True, None
            self.published.pool.record_success(self.target)
            self.published.unserved = ""
        self.bytes_transferred += len(data)
        self.target.bytes_out += len(data)
        self._owner.send_reply(data, self.source)

    def on_unreachable(self) -> None:
        """Handle an unreachable port. The client's next datagram goes to another task."""
        self.was_unreachable = True
        target, now = self.target, self._connections.loop.now
        self.published.pool.record_failure(target, now, timed_out=True)
        if target.task_id in self.published.pool.targets:
            self.published.record_failure_reason(
                f"no task responds: nothing is listening on {target.addr}:{target.port}", now
            )
        target.switch_to_alternate_address()
        self.close()

    def abort_if_denied(self, review: AccessReview) -> None:
        # A session ends with its listener, so its destination needs no check.
        if self.is_counted and review.denies(self.published, lambda _: self.source.client[0], ""):
            self.abort()

    def abort_if_using(self, targets: Container[BackendTarget]) -> None:
        if self.target in targets:
            self.abort()

    def announce_shutdown(self) -> None:
        """Do nothing, because UDP has no way to notify a client that the gateway is stopping."""

    def abort(self) -> None:
        self.close()

    def close(self) -> None:
        """Close the session. Safe to call more than once."""
        if self not in self._connections.flows:
            return
        self.path.close()
        self.target.open -= 1
        self._connections.remove(self)
        self._owner.remove(self)
