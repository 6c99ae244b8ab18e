"""Proxies one client's TCP connection to a task, from accept until both sockets are closed.

``ports`` creates a ``TcpProxyFlow`` for each connection.

Invariants:

- A connection counts toward the open connections of exactly one task, from when the task is selected until both sockets
  are closed.
- A client is dropped only after three connection attempts, or when no task is left to try.
- If the port expects a PROXY protocol header, nothing is forwarded until the header is complete.
"""

from __future__ import annotations

import select
import socket
from collections.abc import Container
from contextlib import suppress

from swarmbus.gateway.core.load_balancing import proxy_protocol
from swarmbus.gateway.core.load_balancing.load_balancer import BackendTarget
from swarmbus.gateway.core.load_balancing.proxy_protocol import Address, InvalidHeader
from swarmbus.gateway.core.load_balancing.traffic_counters import RequestMeter
from swarmbus.gateway.plane.load_balancing.access_review import AccessReview
from swarmbus.gateway.plane.load_balancing.connections import ConnectionTracker
from swarmbus.gateway.plane.load_balancing.dialer import BackendDialer
from swarmbus.gateway.plane.load_balancing.published_port import PublishedPort
from swarmbus.gateway.plane.mesh.connector import ACCEPTED, REJECTED
from swarmbus.gateway.plane.transport.framed_tls import FramedTlsSocket
from swarmbus.gateway.plane.transport.loop import BOTH_ON_EDGE, READ, Timer
from swarmbus.gateway.plane.transport.relay import RelayEndpoint
from swarmbus.gateway.plane.transport.sockets import was_last_activity_send
from swarmbus.gateway.plane.transport.tls_stream import TlsStream

HEADER_TIMEOUT_S = 3.0
FIRST_READ_BYTES = len(b"HTTP/1.1 5")


def send_rejection(client: FramedTlsSocket) -> None:
    """Notify another gateway that its connection is rejected, if that is possible without blocking."""
    try:
        client.send(REJECTED)
    except OSError:
        return  # The other gateway detects the rejection when the connection closes.


class TcpProxyFlow(BackendDialer):
    __slots__ = (
        "_client",
        "_destination",
        "_header_timer",
        "bytes_at_last_check",
        "client_side",
        "idle_since",
        "is_counted",
        "upstream_side",
    )

    def __init__(
        self,
        connections: ConnectionTracker,
        published: PublishedPort,
        client: socket.socket | FramedTlsSocket | TlsStream,
        host: str,
        port: int,
        *,
        only: BackendTarget | None = None,
        destination: Address | None = None,
    ) -> None:
        """``only`` and ``destination`` are set for a connection that another gateway relayed.

        ``only`` is the task that the other gateway selected, and ``destination`` is the address that the client
        connected to.
        """
        super().__init__(connections, published, Address(host, port), RequestMeter(connections.loop), only)
        self._client = client
        self._destination = destination
        self.is_counted = only is None
        self._header_timer: Timer | None = None
        self.client_side: RelayEndpoint | None = None
        self.upstream_side: RelayEndpoint | None = None
        self.bytes_at_last_check = 0
        self.idle_since = 0.0

    @property
    def bytes_transferred(self) -> int:
        if self.client_side is None or self.upstream_side is None:
            return 0
        return self.client_side.bytes_transferred + self.upstream_side.bytes_transferred

    @property
    def is_silent(self) -> bool:
        return self.bytes_transferred <= 0

    @property
    def awaits_response(self) -> bool:
        """Whether the client is waiting for a response, which is assumed if it sent the most recent data."""
        if self._upstream is None or self.client_side is None or self.upstream_side is None:
            return False
        return (
            was_last_activity_send(self._upstream)
            if self.upstream_side.bytes_transferred
            else self.client_side.bytes_transferred > 0
        )

    @property
    def idle_s(self) -> float:
        return self.published.idle_s

    def start(self) -> None:
        if not self.published.expects_proxy_header(self._source.host):
            self._dial_if_allowed()
            return
        loop = self._connections.loop
        self._header_timer = loop.call_later(HEADER_TIMEOUT_S, self._drop_without_proxy_header)
        loop.watch_fd(self._client.fileno(), self._on_proxy_header_readable, BOTH_ON_EDGE)

    def start_admitted(self) -> None:
        """Count the connection as load, and connect to a task. The client must have passed the access controls."""
        self._meter.start(self.published.traffic)
        self.dial()

    def abort_if_denied(self, review: AccessReview) -> None:
        address = self._source.host if self._header_timer is None else ""
        # A relayed connection is checked by the gateway that its client connected to.
        if self._only is None and review.denies(self.published, lambda _: address, self._original_destination.host):
            self.abort()

    def abort_if_using(self, targets: Container[BackendTarget]) -> None:
        if self._target in targets:
            self.abort()

    def announce_shutdown(self) -> None:
        """Notify the gateway that relayed this connection, so that it can move an HTTP client to another task."""
        if isinstance(self._client, FramedTlsSocket):
            self._client.send_shutdown_notice()

    def abort(self) -> None:
        if self.client_side is not None:
            self.client_side.abort()
        else:
            self._release_target()
            self._drop_client()

    def close(self) -> None:
        if self.client_side is not None:
            self.client_side.close_gracefully()

    def over(self) -> None:
        target = self._target
        assert target is not None, "an established connection has a task"
        assert self.client_side is not None, "an established connection has two sides"
        assert self.upstream_side is not None, "an established connection has two sides"
        self._meter.finish(is_timed=False)
        self.upstream_side.on_first_read = None
        target.open -= 1
        target.bytes_in += self.client_side.bytes_transferred
        target.bytes_out += self.upstream_side.bytes_transferred
        self._target = self._upstream = self.client_side = self.upstream_side = None
        self._connections.remove(self)

    def _on_proxy_header_readable(self, events: int) -> None:
        del events
        assert isinstance(self._client, socket.socket), "other gateways never send a PROXY header"
        try:
            data = self._client.recv(proxy_protocol.HEADER_BYTES_MAX, socket.MSG_PEEK)
            header = proxy_protocol.parse(data) if data else None
            if data and header is None:
                return
        except BlockingIOError:
            return
        except InvalidHeader:
            self._drop_without_proxy_header()
            return
        except OSError:
            header = None
        if header is None:
            self._drop_client()
            return
        self._client.recv(header.length)
        self._source = header.source or self._source
        self._cancel_header_timer()
        self._connections.loop.unwatch_fd(self._client.fileno())
        self._dial_if_allowed()

    def _drop_without_proxy_header(self) -> None:
        self.published.record_missing_proxy_header(self._source.host, self._connections.loop.now)
        self._drop_client()

    def _dial_if_allowed(self) -> None:
        if self.published.is_client_allowed(self._source.host):
            self.start_admitted()
        else:
            self._drop_client()

    def _on_connected(self, events: int) -> None:
        connections, upstream = self._connections, self._upstream
        assert upstream is not None, "an attempt has a socket"
        assert self._target is not None, "an attempt has a task"
        self._record_connect_success(self._target)
        self._tried = ()
        client = self._client
        is_logged = self.published.settings.logged_as and self._only is None
        is_raw = isinstance(client, socket.socket) and isinstance(upstream, socket.socket) and not is_logged
        client_side = self.client_side = RelayEndpoint(client, connections.shared, self, is_raw=is_raw)
        upstream_side = self.upstream_side = RelayEndpoint(upstream, connections.shared, self, is_raw=is_raw)
        client_side.peer = upstream_side
        upstream_side.peer = client_side
        if header_bytes := self._build_proxy_protocol_header():
            client_side.queue_initial_bytes(header_bytes)
        if self._only is not None:
            upstream_side.queue_initial_bytes(ACCEPTED)
        self._meter.record_sent(self._target)
        # A connection that another gateway relayed here isn't inspected, because that gateway counts it.
        if is_logged:
            from swarmbus.gateway.plane.request_tap import RequestTap  # noqa: PLC0415 - few ports are logged

            tap = RequestTap(connections, self.published, self._source.host, self._target.task_id, self._record_outcome)
            client_side.on_first_read, upstream_side.on_first_read = tap.on_client_data, tap.on_task_data
        elif self._only is None and not is_raw:
            upstream_side.on_first_read = self._record_outcome
        on_upstream_event = self._sample_first_response if is_raw and self._only is None else upstream_side.on_event
        connections.loop.set_handler(upstream.fileno(), on_upstream_event)
        connections.loop.watch_fd(client.fileno(), client_side.on_event, BOTH_ON_EDGE)
        on_upstream_event(events)
        if not is_raw:
            client_side.forward_to_peer()  # Read now, because data already buffered by TLS triggers no epoll event.

    def _sample_first_response(self, events: int) -> None:
        """Peek at the task's first bytes, which keeps the relay's fast path free of this check."""
        upstream, side = self._upstream, self.upstream_side
        if side is None or not isinstance(upstream, socket.socket):
            return
        if events & READ:
            self._connections.loop.set_handler(upstream.fileno(), side.on_event)
            # Don't peek at the response after a socket error, because peeking would clear the error before it can be
            # passed on to the client.
            if events & select.EPOLLERR:
                self._record_outcome(None)
            elif side.bytes_transferred <= 0:
                with suppress(OSError):
                    self._record_outcome(upstream.recv(FIRST_READ_BYTES, socket.MSG_PEEK))
        side.on_event(events)

    def _record_outcome(self, start: bytes | None) -> None:
        """Count the connection as an error if the task resets it, closes it without responding, or sends a 5xx status.

        ``start`` is the task's first data. Its status line is checked, because many TCP ports carry HTTP.
        """
        client = self.client_side
        assert client is not None, "an established connection has two sides"
        if client.on_first_read is None:  # Otherwise, a tap needs the later reads too.
            client.peer.on_first_read = None
        status = start[:FIRST_READ_BYTES][-2:] if start and start.startswith(b"HTTP/1.") else b""
        is_error = status == b" 5" if start else not client.ended and (start is None or client.bytes_transferred > 0)
        self._meter.record_response(is_error, is_timed=False, is_client_error=status == b" 4")

    @property
    def _original_destination(self) -> Address:
        if self._destination is not None:
            return self._destination
        host, port = self._client.getsockname()[:2]
        return Address(host, port)

    def _cancel_header_timer(self) -> None:
        if self._header_timer is not None:
            self._header_timer.cancel()
            self._header_timer = None

    def _drop_client(self) -> None:
        self._cancel_header_timer()
        if isinstance(self._client, FramedTlsSocket):
            send_rejection(self._client)
        self._meter.record_response(is_error=True, is_timed=False)
        self._meter.finish()
        self._connections.rejected += 1
        self._connections.loop.close_later(self._client)
        self._connections.remove(self)
