"""Proxies one client connection on an HTTP port. Each request is routed to a task that accepts new requests.

``ports`` creates an ``HttpProxyFlow`` for each connection to a port with HTTP settings. For HTTPS, the flow is created after
the TLS handshake. ``core/http_exchanges`` decides what to send and returns a list of actions. This module performs
those actions: it transfers bytes, connects to tasks, and closes sockets.

Invariants:

- Actions are performed in order.
- The work per event loop iteration is limited.
- A client that sends its headers too slowly is disconnected.
"""

from __future__ import annotations

import socket

from swarmbus.gateway.core.http_exchanges import (
    ADMITTING,
    CLOSING,
    TERMINAL_STATES,
    DialBackendAction,
    HttpProxyAction,
    HttpProxyStateMachine,
    SwitchProtocolAction,
    WriteAccessLogAction,
)
from swarmbus.gateway.core.http_headers import ForwardingHeaders, GatewayResponse
from swarmbus.gateway.core.http_hooks import Admission
from swarmbus.gateway.core.http_messages import RESPONSE_HEAD_BYTES_MAX, HttpMessageParser, Request
from swarmbus.gateway.core.load_balancer import BackendTarget
from swarmbus.gateway.core.proxy_protocol import Address
from swarmbus.gateway.plane.connections import ConnectionTracker
from swarmbus.gateway.plane.framed_tls import FramedTlsSocket
from swarmbus.gateway.plane.http_admission import (
    AccessLogEntry,
    check_rate_limit,
    find_service,
    parse_forwarded_client_ip,
    require_https,
)
from swarmbus.gateway.plane.http_backend import HttpBackendDialer
from swarmbus.gateway.plane.http_connection import HttpConnection
from swarmbus.gateway.plane.http_upgrade import UpgradedFlow
from swarmbus.gateway.plane.lingering_close import LingeringClose
from swarmbus.gateway.plane.loop import Timer
from swarmbus.gateway.plane.messages import PortSettings
from swarmbus.gateway.plane.published_port import PublishedPort
from swarmbus.gateway.plane.relay import RESET_ON_CLOSE
from swarmbus.gateway.plane.tls_stream import TlsStream

READS_PER_TURN = 16


class HttpProxyFlow:
    is_counted = True
    __slots__ = (
        "_backend_request",
        "_client",
        "_connections",
        "_entry",
        "_exchanges",
        "_forwarding",
        "_head_timeout_s",
        "_head_timer",
        "_is_plain",
        "_lingering_close",
        "_service",
        "_source",
        "_task",
        "bytes_at_last_check",
        "idle_since",
        "original_destination",
        "published",
    )

    def __init__(
        self,
        connections: ConnectionTracker,
        published: PublishedPort,
        client: socket.socket | TlsStream,
        source: Address,
        *,
        limits: PortSettings,
        scheme: str,
    ) -> None:
        """``published`` is the port, which several services may share.

        ``limits`` has the port's limits for request headers. ``scheme`` is "http" or "https", as used by the client.
        """
        self.published = published
        self.bytes_at_last_check = 0
        self.idle_since = 0.0
        self.original_destination = Address(*client.getsockname()[:2])
        self._connections = connections
        self._source = source
        self._is_plain = scheme == "http"
        self._forwarding = ForwardingHeaders(
            source.host,
            scheme=scheme,
            local_address=self.original_destination.host,
            port=self.original_destination.port,
            is_trusted=self._is_plain and published.expects_proxy_header(source.host),
        )
        self._service = published
        """The route of the service that the last request was for."""
        self._head_timeout_s = limits.http_head_timeout_s
        self._client = HttpConnection(connections.shared, client, HttpMessageParser(limits.http_head_bytes_max), self)
        self._exchanges = HttpProxyStateMachine(
            self._client, self._forwarding, limits, published.pool, is_encrypted=not self._is_plain
        )
        self._task: HttpConnection | None = None
        self._backend_request: HttpBackendDialer | None = None
        """The connection attempt to a task, while one is in progress."""
        self._head_timer: Timer | None = None
        self._entry: AccessLogEntry | None = None
        """The pending access log entry for the current request."""
        self._lingering_close: LingeringClose | None = None

    # -- interface for Connections

    @property
    def bytes_transferred(self) -> int:
        return self._exchanges.moved

    @property
    def idle_s(self) -> float:
        """The idle timeout, or 0 for none.

        While a response is pending, the response timeout applies instead, if set.
        """
        return self._exchanges.response_timeout_s or self.published.idle_s

    @property
    def is_silent(self) -> bool:
        return self._exchanges.has_no_request_yet

    def start(self) -> None:
        self._client.register_with_event_loop()

    def announce_shutdown(self) -> None:
        self._exchanges.announce_shutdown()

    def close(self) -> None:
        if 0 < self.idle_s <= self._connections.loop.now - self.idle_since:
            self._exchanges.time_out()
        else:
            self._exchanges.close()
        self.on_socket_ready()

    def abort(self) -> None:
        if self._lingering_close is not None:
            self._lingering_close.abort()
        else:
            self._exchanges.abort()
            self._run_actions()

    # -- callbacks from BackendRequest

    def on_backend_connected(
        self, sock: socket.socket | FramedTlsSocket, target: BackendTarget, header_bytes: bytes
    ) -> None:
        self._backend_request = None
        task = self._task = HttpConnection(
            self._connections.shared, sock, HttpMessageParser(RESPONSE_HEAD_BYTES_MAX), self
        )
        task.take_over_socket_events()
        if header_bytes:
            task.send(header_bytes)
        self._exchanges.on_task_connected(task, target)
        self._restart_idle_timer()
        self._connections.loop.call_soon(self.on_socket_ready)

    def on_backend_unreachable(self) -> None:
        self._backend_request = None
        self._connections.rejected += 1
        self._exchanges.on_task_unavailable()
        self._connections.loop.call_soon(self.on_socket_ready)

    # -- reading and writing data

    def on_socket_ready(self) -> None:
        try:
            self._relay_data()
        except OSError:
            self._exchanges.abort()
            self._run_actions()

    def _relay_data(self) -> None:
        """Transfer data between the client and the task, batching the writes.

        The number of reads is limited. If more data remains, the transfer continues in the next event loop iteration.
        """
        client, exchanges = self._client, self._exchanges
        if exchanges.acts:
            self._run_actions()
        for _ in range(READS_PER_TURN):
            progressed, task = False, self._task
            if task is not None and (task.may_read or task.reader.data) and exchanges.wants_task_data():
                progressed = self._receive_from_task(task)
            if (client.may_read or client.reader.data) and exchanges.wants_client_data():
                progressed = self._receive_from_client(client) or progressed
            if exchanges.state in TERMINAL_STATES:
                return
            task = self._task
            if progressed and (client.has_unread_data() or (task is not None and task.has_unread_data())):
                if client.should_flush() or (task is not None and task.should_flush()):
                    self._flush()
            elif not self._flush():
                return
        self._flush()
        self._connections.loop.call_soon(self.on_socket_ready)

    def _receive_from_client(self, client: HttpConnection) -> bool:
        """Read from the client until the HTTP state machine makes progress, and perform the resulting actions.

        Return False if there was no progress.
        """
        exchanges = self._exchanges
        progressed = bool(client.reader.data) and exchanges.apply_client_data()
        while not progressed and client.read():
            progressed = exchanges.apply_client_data()
            if not progressed and not exchanges.wants_client_data():
                break
        if exchanges.state is ADMITTING:
            self._route_and_rate_limit()
        if exchanges.acts:
            self._run_actions()
        return progressed

    def _receive_from_task(self, task: HttpConnection) -> bool:
        exchanges, now = self._exchanges, self._connections.loop.now
        progressed = bool(task.reader.data) and exchanges.apply_task_data(now)
        try:
            while not progressed and task.read():
                progressed = exchanges.apply_task_data(now)
        except OSError:
            exchanges.on_task_connection_lost()
            progressed = True
        if exchanges.acts:
            self._run_actions()
        return progressed

    def _flush(self) -> bool:
        """Write as much as possible to both sockets. Return True if that freed buffer space that a reader needs."""
        client, task, exchanges = self._client, self._task, self._exchanges
        is_unblocked = bool(client.outbox) and client.flush()
        if task is not None and task.outbox:
            try:
                is_unblocked = task.flush() or is_unblocked
            except OSError:
                task.discard_output()
                is_unblocked = True
        if exchanges.state is CLOSING and not client.outbox:
            exchanges.on_client_flushed()
            self._run_actions()
        return is_unblocked

    # -- actions requested by HttpExchanges

    def _run_actions(self) -> None:
        acts = self._exchanges.acts
        while acts:
            match acts.pop(0):
                case HttpProxyAction() as act:
                    _ACTION_HANDLERS[act](self)
                case DialBackendAction() as action:
                    self._dial_backend(action)
                case SwitchProtocolAction(target):
                    self._switch_to_raw_forwarding(target)
                case WriteAccessLogAction() as log:
                    self._write_access_log(log)

    def _route_and_rate_limit(self) -> None:
        """Route the request to a service and apply the rate limit."""
        exchanges, connections, request = self._exchanges, self._connections, self._exchanges.request
        assert request is not None, "there is a request to admit"
        if self._head_timer is not None:
            self._stop_header_timer()
        self._entry = exchanges.admission = None
        try:
            self._service = find_service(connections, self.published, request, is_plain=self._is_plain)
            admission = self._check_request(self._service, request)
        except GatewayResponse as response:
            exchanges.reject(response)
            return
        if admission is not None and admission.is_deferred:
            admission.on_resume = self._resume_request
            exchanges.defer_request()
            self._restart_idle_timer()
        else:
            self._forward_request()

    def _check_request(self, service: PublishedPort, request: Request) -> Admission | None:
        """Apply a service's policy and rate limit. Raises GatewayResponse if the gateway responds itself."""
        settings, policy, admission = service.settings, service.policy, None
        client = self._get_client_ip(request) if policy or settings.logged_as or settings.rate_per_s else ""
        if settings.logged_as:
            self._entry = AccessLogEntry(self._connections, settings.logged_as, request, client)
        if policy is not None:
            admission = self._exchanges.admission = Admission(
                request,
                client_ip=client,
                scheme="http" if self._is_plain else "https",
                forwarding_lines=self._forwarding.header_lines(request.known),
            )
            if self._entry is not None:
                self._entry.admission = admission
            policy.check_client(admission)
        if settings.https_port and self._is_plain:
            require_https(service, request)
        if settings.rate_per_s:
            check_rate_limit(self._connections, service, client)
        if policy is not None and admission is not None:
            policy.check_request(admission)
        return admission

    def _resume_request(self, response: GatewayResponse | None) -> None:
        if response is None:
            self._forward_request()
        else:
            self._exchanges.reject(response)
        self._connections.loop.call_soon(self.on_socket_ready)

    def _forward_request(self) -> None:
        exchanges, service = self._exchanges, self._service
        if exchanges.admission is not None:
            exchanges.request = exchanges.admission.request
        exchanges.forward_request(service.settings, service.pool, self._connections.loop.now)
        self._restart_idle_timer()

    def _get_client_ip(self, request: Request) -> str:
        source = self._source.host
        return (
            parse_forwarded_client_ip(request.known, source, self.published.expects_proxy_header)
            if self._forwarding.is_trusted
            else source
        )

    def _restart_idle_timer(self) -> None:
        """Restart the timer that is used for both the idle timeout and the response timeout."""
        self.bytes_at_last_check = self._exchanges.moved
        self.idle_since = self._connections.loop.now

    def _dial_backend(self, action: DialBackendAction) -> None:
        self._connections.retried += action.is_repeat
        first, admission, pool = action.first, self._exchanges.admission, self._service.pool
        if admission is not None and not action.is_repeat:
            preferred = pool.targets.get(admission.preferred_task_id)
            first = preferred if preferred is not None and pool.is_eligible(preferred) else first
        self._backend_request = HttpBackendDialer(self, self._connections, self._service, self._source, first)
        self._backend_request.dial()

    def _write_access_log(self, log: WriteAccessLogAction) -> None:
        entry, self._entry = self._entry, None
        if entry is not None:
            entry.body_bytes = log.body_bytes
            entry.write(log.status, log.task_id, broke_off=log.broke_off)

    def _start_header_timer(self) -> None:
        if self._head_timer is None and self._head_timeout_s:
            self._head_timer = self._connections.loop.call_later(self._head_timeout_s, self._on_header_timeout)

    def _on_header_timeout(self) -> None:
        self._head_timer = None
        self._exchanges.on_header_timeout()
        self.on_socket_ready()

    def _stop_header_timer(self) -> None:
        if self._head_timer is not None:
            self._head_timer.cancel()
            self._head_timer = None

    def _apply_ack_timeout(self) -> None:
        if self._task is not None:
            self._task.apply_ack_timeout()

    def _close_task_connection(self) -> None:
        if self._backend_request is not None:
            self._backend_request.stop()
            self._backend_request = None
        if self._task is not None:
            self._task.close()
            self._task = None

    def _switch_to_raw_forwarding(self, target: BackendTarget) -> None:
        """Switch to raw byte forwarding after a protocol upgrade."""
        connections, task = self._connections, self._task
        assert task is not None, "a task has responded"
        self._task = None
        connections.remove(self)
        switched = UpgradedFlow(connections, self.published, target, self._client, task)
        connections.start_flow(switched, switched.start)

    def _start_lingering_close(self) -> None:
        self._stop_header_timer()
        self._lingering_close = LingeringClose(self._connections.shared, self._client.sock, self._on_closed)
        self._lingering_close.start()

    def _reset_client(self) -> None:
        self._client.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)
        self._close_client()

    def _close_client(self) -> None:
        self._stop_header_timer()
        self._client.close()
        self._on_closed()

    def _on_closed(self) -> None:
        self._lingering_close = None
        self._connections.remove(self)


_ACTION_HANDLERS = {
    HttpProxyAction.TIME_HEAD: HttpProxyFlow._start_header_timer,
    HttpProxyAction.REQUIRE_RECEIPT: HttpProxyFlow._apply_ack_timeout,
    HttpProxyAction.CLOSE_TASK: HttpProxyFlow._close_task_connection,
    HttpProxyAction.CLOSE_CLIENT: HttpProxyFlow._close_client,
    HttpProxyAction.RESET_CLIENT: HttpProxyFlow._reset_client,
    HttpProxyAction.LINGER: HttpProxyFlow._start_lingering_close,
}
