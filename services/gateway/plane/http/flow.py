"""Proxies the requests of one HTTP/1 connection or HTTP/2 stream. Each request is balanced separately.

``core/http/exchanges`` decides what to send and returns a list of actions. This module performs those actions: it
transfers bytes, and obtains and releases connections to tasks. ``http1_flow`` and ``http2_stream`` add the client side.

Invariants:

- Actions are performed in order.
- The work per event loop iteration is limited.
- The load balancer is consulted once for each request, unless the selected task fails.
"""

from __future__ import annotations

import socket
from abc import ABC, abstractmethod
from collections.abc import Callable, Container
from functools import partial
from typing import TYPE_CHECKING

from swarmbus.gateway.core.http.exchanges import IDEMPOTENT_METHODS, IDLE_REUSE_MAX_S
from swarmbus.gateway.core.http.fast_path import FastPathStateMachine
from swarmbus.gateway.core.http.headers import (
    GatewayResponse,
    KnownHeaders,
)
from swarmbus.gateway.core.http.hooks import Admission
from swarmbus.gateway.core.http.messages import Request
from swarmbus.gateway.core.http.states import (
    ADMITTING,
    CLOSING,
    DIALING,
    POOL_TASK,
    TERMINAL_STATES,
    DialBackendAction,
    HttpProxyAction,
    SwitchProtocolAction,
    WriteAccessLogAction,
)
from swarmbus.gateway.core.load_balancing.load_balancer import MAGLEV, BackendTarget
from swarmbus.gateway.core.load_balancing.proxy_protocol import Address
from swarmbus.gateway.core.load_balancing.traffic_counters import RequestMeter
from swarmbus.gateway.plane.http.admission import (
    AccessLogEntry,
    check_rate_limit,
    find_service,
    require_https,
    skip_https_redirect,
)
from swarmbus.gateway.plane.http.backend_dialer import DialOptions, HttpBackendDialer
from swarmbus.gateway.plane.http.client_info import HttpClientInfo
from swarmbus.gateway.plane.http.connection import FLUSH_THRESHOLD_BYTES, HttpEndpoint, TaskConnection
from swarmbus.gateway.plane.load_balancing.access_review import AccessReview
from swarmbus.gateway.plane.load_balancing.held_clients import RETRY_AFTER_S
from swarmbus.gateway.plane.load_balancing.published_port import PublishedPort
from swarmbus.gateway.plane.load_balancing.task_pool import IDLE_S
from swarmbus.gateway.plane.messages import PortSettings
from swarmbus.gateway.plane.transport.framed_tls import FramedTlsSocket

if TYPE_CHECKING:
    from swarmbus.gateway.plane.resources.compression_scheduler import CompressionScheduler

READS_PER_TURN = 16
_NO_SERVICE = PortSettings()


class HttpProxyFlow(ABC):
    __slots__ = (
        "_admission",
        "_backend_request",
        "_body_client_ip",
        "_client",
        "_client_headers",
        "_connections",
        "_entry",
        "_exchanges",
        "_info",
        "_is_fast",
        "_is_load",
        "_needs_task_since",
        "_selected",
        "_service",
        "_task",
        "bytes_at_last_check",
        "idle_since",
        "published",
    )

    def __init__(self, info: HttpClientInfo, client: HttpEndpoint) -> None:
        self.published = info.published
        self.bytes_at_last_check = 0
        self.idle_since = 0.0
        self._info = info
        self._connections = info.connections
        self._service = info.published
        """The route of the service that the last request was for."""
        self._client_headers: KnownHeaders = {}
        self._admission: Admission | None = None
        """The last request's headers as received, and its admission. The state machine doesn't keep them as long."""
        self._client = client
        self._exchanges = FastPathStateMachine(
            client,
            info.forwarding,
            info.limits,
            info.published.pool,
            RequestMeter(info.connections.loop),
            is_encrypted=not info.is_plain,
            format_date=info.format_date,
        )
        self._task: TaskConnection | None = None
        self._body_client_ip = ""
        self._backend_request: HttpBackendDialer | None = None
        """The connection attempt to a task, while one is in progress."""
        self._entry: AccessLogEntry | None = None
        """The pending access log entry for the current request."""
        self._is_fast = False
        """Whether the request took the fast path, and nothing else has happened since."""
        self._is_load = True
        """False for a request to a ``no-wake`` path."""
        self._selected: bool | None = None
        """Whether the request selected the canary, or None if it didn't select a version."""
        self._needs_task_since = 0.0

    # -- interface for ConnectionTracker

    @property
    def bytes_transferred(self) -> int:
        return self._exchanges.moved

    @property
    def idle_s(self) -> float:
        """The idle timeout, or 0 for none.

        While a response is pending, the response timeout applies instead, if set. A held request has its own limit.
        """
        if self._service.scaling.hold_s and self._exchanges.state is DIALING:
            return 0.0
        return self._exchanges.response_timeout_s or self.published.idle_s

    @property
    def is_silent(self) -> bool:
        return self._exchanges.has_no_request_yet

    def abort_if_denied(self, review: AccessReview) -> None:
        exchanges = self._exchanges
        if exchanges.request is not None and exchanges.state is not ADMITTING and self._bind_access_check()(review):
            self.abort()

    def _bind_access_check(self) -> Callable[[AccessReview], bool]:
        """Return the check for the last request. It doesn't refer to this object, so that it can outlast an upgrade."""
        info, service, headers = self._info, self._service, self._client_headers
        login = None if self._admission is None else self._admission.login
        destination = info.destination.host
        return lambda review: review.denies(service, partial(info.find_visitor_address, headers), destination, login)

    def abort_if_using(self, targets: Container[BackendTarget]) -> None:
        if self._exchanges.target in targets:
            self.abort()

    def announce_shutdown(self) -> None:
        self._is_fast = False
        self._exchanges.announce_shutdown()

    def close(self) -> None:
        self._is_fast = False
        if 0 < self.idle_s <= self._connections.loop.now - self.idle_since:
            self._exchanges.time_out()
        else:
            self._exchanges.close()
        self._relay_or_abort()

    def abort(self) -> None:
        self._is_fast = False
        self._exchanges.abort()
        self._run_actions()

    # -- callbacks from HttpBackendDialer

    @property
    def original_destination(self) -> Address:
        return self._info.destination

    def on_backend_connected(
        self, sock: socket.socket | FramedTlsSocket, target: BackendTarget, header_bytes: bytes
    ) -> None:
        self._backend_request = None
        settings, kind = self._service.settings, TaskConnection
        if (target.options or settings).h2c:
            from swarmbus.gateway.plane.http.h2c_connection import H2cConnection  # noqa: PLC0415 - few ports use h2c

            kind = H2cConnection
        task = self._task = kind(self._connections, sock, self, target, settings)
        task.take_over_socket_events()
        if header_bytes:
            task.send(header_bytes)
        self._exchanges.on_task_connected(task, target)
        self._restart_idle_timer()
        self._connections.loop.call_soon(self.on_socket_ready)

    def on_backend_unreachable(self) -> None:
        self._backend_request = None
        scaling = self._service.scaling
        if scaling.is_asleep and not self._is_load:
            self._exchanges.reject(_build_asleep_response())
        else:
            self._connections.rejected += 1
            self._exchanges.on_task_unavailable(RETRY_AFTER_S if scaling.hold_s else 0)
        self._connections.loop.call_soon(self.on_socket_ready)

    # -- reading and writing data

    @abstractmethod
    def on_socket_ready(self) -> None:
        """Handle an event on either side."""

    def _relay_or_abort(self) -> None:
        """Transfer data between the client and the task, batching the writes.

        The number of reads is limited. If more data remains, the transfer continues in the next event loop iteration.
        """
        client, exchanges, reads_left = self._client, self._exchanges, READS_PER_TURN
        self._is_fast = False
        try:
            if exchanges.acts:
                self._run_actions()
            while reads_left:
                reads_left -= 1
                progressed, task = False, self._task
                if task is not None and (task.may_read or task.reader.data) and not client.is_output_full():
                    progressed = self._receive_from_task(task)
                if (client.may_read or client.reader.data) and exchanges.wants_client_data():
                    progressed = self._receive_from_client(client) or progressed
                if exchanges.state in TERMINAL_STATES:
                    return
                task = self._task
                size = len(client.outbox) if task is None else len(client.outbox) + len(task.outbox)
                if progressed and (client.may_read or client.reader.data or (task and task.has_unread_data())):
                    if size >= FLUSH_THRESHOLD_BYTES:
                        self._flush()
                elif size < FLUSH_THRESHOLD_BYTES and exchanges.state is not CLOSING:
                    if client.outbox:
                        self._connections.loop.writes.append(self._write_to_client)
                    if task is not None and task.outbox:
                        self._connections.loop.writes.append(self._write_to_task)
                    return
                elif not self._flush():
                    return
            self._flush()
            self._connections.loop.call_soon(self.on_socket_ready)
        except OSError:
            self.abort()

    def _receive_from_client(self, client: HttpEndpoint) -> bool:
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
            self._on_request_head()
            self._admit_request(may_use_fast_path=False)
        if exchanges.acts:
            self._run_actions()
        return progressed

    def _receive_from_task(self, task: TaskConnection) -> bool:
        exchanges, now = self._exchanges, self._connections.loop.now
        if exchanges.compressor is not None and not self._get_compression().may_run(self.on_socket_ready):
            return False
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

    # -- writes at the end of the event loop iteration, of which almost all need one system call

    def _write_to_client(self) -> None:  # noqa: B027 - an HTTP/2 connection writes for all of its streams
        """Write the client's output, unless the connection has been closed or handed off since it was queued."""

    def _write_to_task(self) -> None:
        task = self._task
        if task is not None and task.outbox:
            try:  # noqa: SIM105 - suppress() costs three calls
                task.outbox = task.outbox[task.sock.send(task.outbox) :]
            except OSError:
                pass  # The next write shows whether the error is permanent.
            if task.outbox:
                self._write_remainder()

    def _write_remainder(self) -> None:
        try:
            if self._flush():
                self._connections.loop.call_soon(self.on_socket_ready)
        except OSError:
            self.abort()

    # -- the fast path: each step returns False to leave the rest to _relay_or_abort

    def _send_get(self, request: Request, service: PublishedPort, target: BackendTarget) -> bool:
        """Queue a GET without a body on a pooled connection, if there is one."""
        connections, exchanges = self._connections, self._exchanges
        task = self._task = connections.task_pool.take(target)
        if task is None:
            return False
        task.owner = self
        now = self.idle_since = connections.loop.now
        task.outbox = exchanges.start_get(request, service.settings, service.pool, service.traffic, task, target, now)
        self.bytes_at_last_check = exchanges.moved
        if not task.needs_ack:
            task.needs_ack = True
            task.apply_ack_timeout()
        self._is_fast = True
        connections.loop.writes.append(self._write_to_task)
        return True

    def _receive_complete_response(self) -> bool:
        """Queue the response to ``_send_get`` for the client if it arrives in one read, and pool the connection."""
        task, connections = self._task, self._connections
        assert task is not None, "the fast path has a task connection"
        try:
            if task.outbox or not task.read():
                return False
        except OSError:
            self._exchanges.on_task_connection_lost()
            return False
        raw_response = task.reader.read_passthrough_response()
        if not raw_response:
            # Handle the task's EOF here, because the read above consumed it and ``_relay_or_abort`` wouldn't see it.
            if task.at_eof:
                self._exchanges.apply_task_data(connections.loop.now)
            return False
        self._exchanges.finish_get(raw_response, task.target, connections.loop.now)
        self._task = None
        self._is_fast = False
        task.owner = None
        connections.task_pool.add(task, self._service)
        return True

    # -- admitting requests

    def _admit_request(self, *, may_use_fast_path: bool) -> None:
        """Route the request to a service, apply that service's rules, and forward or reject the request."""
        exchanges, info, request = self._exchanges, self._info, self._exchanges.request
        assert request is not None, "there is a request to admit"
        self._entry = self._admission = exchanges.admission = None
        try:
            service = find_service(self._connections, self.published, request, is_plain=info.is_plain)
            if service.settings.https_port and b"x-forwarded-proto" in request.known:
                service = skip_https_redirect(info, service, request)
        except GatewayResponse as response:
            exchanges.use_settings(_NO_SERVICE)
            exchanges.reject(response)
            return
        method, _, version, known, _, length, is_last, binds_connection = request
        self._service, settings = service, service.settings
        self._client_headers = known
        exchanges.forwarding = info.get_forwarding_headers(service) if settings.trusted_proxies else info.forwarding
        if version == b"2" and (binds_connection or not settings.http2) and not self._accept_stream(service, request):
            return
        is_simple = method == b"GET" and not (length or is_last or binds_connection or b"upgrade" in known)
        if service.has_request_rules:
            self._is_load = not service.is_no_wake_path(request.target)
            self._selected = service.find_selected_version(request.lines)
            is_simple = is_simple and self._is_load and self._selected is None
        else:
            self._is_load = True
            self._selected = None
        if not service.is_simple or service.policy is not None:
            self._apply_route_rules(service, request)
        elif is_simple and may_use_fast_path:
            target = self._choose_backend(request)
            if target is None or not self._send_get(request, service, target):
                self._forward_request(target)
        else:
            self._forward_request()

    def _apply_route_rules(self, service: PublishedPort, request: Request) -> None:
        exchanges = self._exchanges
        exchanges.use_settings(service.settings)
        try:
            admission = self._check_request(service, request)
        except GatewayResponse as response:
            exchanges.reject(response)
            return
        if admission is not None and admission.is_deferred:
            admission.on_resume = self._resume_request
            exchanges.defer_request()
            self._restart_idle_timer()
        else:
            self._forward_request()

    def _on_request_head(self) -> None:  # noqa: B027 - only HTTP/1 has a timer to stop
        """Handle a complete request head that may have arrived in several reads."""

    def _accept_stream(self, service: PublishedPort, request: Request) -> bool:
        """Return whether a service accepts this HTTP/2 request. If it doesn't, the stream is reset."""
        del service, request
        return True

    def _check_request(self, service: PublishedPort, request: Request) -> Admission | None:
        """Apply a service's policy and rate limit. Raises GatewayResponse if the gateway responds itself."""
        settings, policy, admission = service.settings, service.policy, None
        visitor = self._exchanges.forwarding.identify(request.known)
        if settings.logged_as:
            self._entry = AccessLogEntry(self._connections, service, request, visitor.address)
        if policy is not None:
            admission = self._admission = self._exchanges.admission = Admission(request, visitor)
            if self._entry is not None:
                self._entry.admission = admission
            policy.check_client(admission)
        if settings.https_port and self._info.is_plain:
            require_https(service, request)
        if settings.rate_per_s:
            check_rate_limit(self._connections, service, visitor.address)
        if policy is not None and admission is not None:
            policy.check_request(admission)
        return admission

    def _resume_request(self, response: GatewayResponse | None) -> None:
        if response is None:
            self._forward_request()
        else:
            self._exchanges.reject(response)
        self._connections.loop.call_soon(self.on_socket_ready)

    def _forward_request(self, first: BackendTarget | None = None) -> None:
        """Count a request that the access controls have admitted, and send it to a task, preferably to ``first``."""
        exchanges, service, now = self._exchanges, self._service, self._connections.loop.now
        settings = service.settings
        if not self._is_load and service.scaling.is_asleep:
            exchanges.use_settings(settings)
            exchanges.reject(_build_asleep_response())
            return
        if exchanges.admission is not None:
            exchanges.request = exchanges.admission.request
            preferred = service.pool.targets.get(exchanges.admission.preferred_task_id)
            if preferred is not None and service.pool.may_prefer(preferred, self._selected):
                first = preferred
        request = exchanges.request
        assert request is not None, "there is a request to forward"
        if first is None and exchanges.target is not None:
            first = self._rebalance_kept_connection(request, exchanges.target)
        self._needs_task_since = self.idle_since = now
        exchanges.compression = self._get_compression().budget if settings.compress else None
        if request.length:
            self._body_client_ip = exchanges.forwarding.identify(request.known).address
        pooled = None
        if not 0 < settings.http_body_bytes_max < request.length:
            if self._is_load:
                exchanges.meter.start(service.traffic, self._selected is None)
            if self._task is None and (first := first or self._choose_backend(request)) is not None:
                pooled = self._take_pooled_connection(request, first)
        exchanges.forward_request(settings, service.pool, now, first, pooled)
        self.bytes_at_last_check = exchanges.moved

    def _rebalance_kept_connection(self, request: Request, kept: BackendTarget) -> BackendTarget | None:
        """Select the task for a client that has its own connection to ``kept``, or return None for the default."""
        pool, now, task = self._service.pool, self._connections.loop.now, self._exchanges.task
        if task is None or task.is_bound or not pool.is_eligible(kept):
            return None
        if pool.versions is None and not pool.has_new_targets(now):
            return None
        drawn = self._choose_backend(request)
        if drawn is not None and not pool.should_move_connection(kept, drawn, now):
            return kept
        self._exchanges.release_task_connection()
        return drawn

    def _get_compression(self) -> CompressionScheduler:
        connections = self._connections
        if connections.compression is None:
            from swarmbus.gateway.plane.resources.compression_scheduler import CompressionScheduler  # noqa: PLC0415 - loads the compression libraries

            connections.compression = CompressionScheduler(connections.loop)
        return connections.compression

    def _restart_idle_timer(self) -> None:
        """Restart the timer that is used for both the idle timeout and the response timeout."""
        self.bytes_at_last_check = self._exchanges.moved
        self.idle_since = self._connections.loop.now

    # -- actions requested by the state machine

    def _run_actions(self) -> None:
        acts = self._exchanges.acts
        while acts:
            match acts.pop(0):
                case action if action is POOL_TASK:  # Every request has this action, and enum lookups are slow.
                    self._pool_task_connection()
                case HttpProxyAction.CLOSE_TASK:
                    self._close_task_connection()
                case HttpProxyAction.REQUIRE_RECEIPT:
                    if self._task is not None:
                        self._task.apply_ack_timeout()
                case DialBackendAction() as action:
                    self._connect_to_backend(action)
                case WriteAccessLogAction() as log:
                    self._write_access_log(log)
                case action:
                    self._run_client_action(action)

    @abstractmethod
    def _run_client_action(self, action: HttpProxyAction | SwitchProtocolAction) -> None:
        """Perform an action that closes, times, or hands off the client side."""

    def _choose_backend(self, request: Request, is_repeat: bool = False) -> BackendTarget | None:
        service, connections = self._service, self._connections
        pool, is_hashed = service.pool, service.settings.algorithm == MAGLEV
        if not (is_hashed or is_repeat or connections.mesh.unresponsive):  # The usual cases are inlined for speed.
            if pool.versions is None:
                return pool.choose_target(connections.loop.now)
            for version in pool.versions.choose_pools("", 0, self._selected):
                if (target := version.choose_target(connections.loop.now)) is not None:
                    return target
            return None
        client = self._exchanges.forwarding.identify(request.known).address if is_hashed else ""
        return connections.choose_backend(service, client, selected=self._selected, is_repeat=is_repeat)

    def _connect_to_backend(self, action: DialBackendAction) -> None:
        """Select a task, and use a pooled connection to it if possible. A retry always uses a new connection."""
        connections, exchanges, target = self._connections, self._exchanges, action.first
        if exchanges.state is not DIALING or exchanges.request is None:
            return  # The request was canceled after this action was queued.
        if action.is_repeat:
            connections.retried += 1
            self._needs_task_since = connections.loop.now
        if target is None or not self._service.pool.is_eligible(target):
            target = self._choose_backend(exchanges.request, action.is_repeat)
        if target is None or action.is_repeat or not (task := self._take_pooled_connection(exchanges.request, target)):
            self._dial_backend(action._replace(first=target))
        else:
            exchanges.on_task_connected(task, target)

    def _take_pooled_connection(self, request: Request, target: BackendTarget) -> TaskConnection | None:
        pool = self._connections.task_pool
        task: TaskConnection | None
        if request.length:
            task = pool.take_reserved(target, self._info, self._body_client_ip) or pool.take(target, IDLE_REUSE_MAX_S)
        else:
            task = pool.take(target, IDLE_S if request.method in IDEMPOTENT_METHODS else IDLE_REUSE_MAX_S)
        if task is not None:
            target.open += 1
            task.owner, self._task = self, task
        return task  # type: ignore[no-any-return]  # the pool has several kinds of connection

    def _dial_backend(self, action: DialBackendAction) -> None:
        options = DialOptions(action.first, self._selected, self._is_load, self._needs_task_since)
        self._backend_request = HttpBackendDialer(
            self, self._connections, self._service, self._info.source, self._exchanges.meter, options
        )
        self._backend_request.dial()

    def _pool_task_connection(self) -> None:
        task, self._task = self._task, None
        assert task is not None, "a task has responded"
        task.owner = None
        task.reserved_for = self._info if task.has_sent_body else None
        task.client_ip = self._body_client_ip
        self._connections.task_pool.add(task, self._service)

    def _write_access_log(self, log: WriteAccessLogAction) -> None:
        entry, self._entry = self._entry, None
        if entry is not None:
            entry.body_bytes = log.body_bytes
            entry.write(log.status, log.task_id, broke_off=log.broke_off)

    def _close_task_connection(self) -> None:
        if self._backend_request is not None:
            self._backend_request.stop()
            self._backend_request = None
        if self._task is not None:
            self._task.close()
            self._task = None


def _build_asleep_response() -> GatewayResponse:
    return GatewayResponse(200, "asleep\n", headers=b"\r\ncache-control: no-store")
