"""The state machine for the sequential HTTP requests and responses on one client connection.

It does no I/O. Its caller, ``plane/http/flow``, puts the data from the client and the backend task in
``HttpPeerBuffers.reader``. The caller then sends the data in ``HttpPeerBuffers.outbox``, performs the actions in
``acts`` in order, and reports their results.

``state`` tracks the response. The request may still be arriving at the same time, which the client's reader tracks.

Invariants:

- A request is retried only if no part of its response has arrived and no part of its body has been consumed.
- A task that sends unsolicited data gets no further request on that connection.
- A task connection is pooled only if both the request and the response were complete.
- Stopping a task doesn't cause an error for a waiting client.
- A truncated response is never mistaken for a complete one, unless the task sent it without a length or chunks.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import TYPE_CHECKING

from swarmbus.gateway.core.http.headers import (
    BadRequest,
    ForwardingHeaders,
    GatewayResponse,
    error_page,
    parse_allowed_upgrades,
    with_hsts,
)
from swarmbus.gateway.core.http.hooks import Admission
from swarmbus.gateway.core.http.messages import CHUNKED, MalformedMessage, Request, Response, serialize_response_headers
from swarmbus.gateway.core.http.peer import HttpPeerBuffers
from swarmbus.gateway.core.http.states import (
    ADMITTING,
    AWAITING_REQUEST,
    AWAITING_RESPONSE,
    CLOSED,
    CLOSING,
    DEFERRED,
    DIALING,
    FORWARDING_RESPONSE,
    LINGERING,
    POOL_TASK,
    SWITCHED,
    TERMINAL_STATES,
    DialBackendAction,
    HttpProxyAction,
    HttpProxySettings,
    SwitchProtocolAction,
    WriteAccessLogAction,
)
from swarmbus.gateway.core.load_balancing.load_balancer import BackendPool, BackendTarget
from swarmbus.gateway.core.load_balancing.traffic_counters import RequestMeter

if TYPE_CHECKING:
    from swarmbus.gateway.core.http.compression import CompressionBudget, Compressor

IDEMPOTENT_METHODS = frozenset({b"GET", b"HEAD", b"OPTIONS", b"TRACE", b"PUT", b"DELETE"})
"""Requests with these methods can be retried if they have no body (RFC 9110, section 9.2.2)."""
IDLE_REUSE_MAX_S = 1.0
"""After a connection to a task is idle for this long, a request that can't be retried uses a new connection.

Many servers close a connection that is idle for two seconds or more, which would make such a request fail.
"""
SWITCHING = 101
_CLOSING_STATUSES = frozenset({400, 413, 502, 503, 504})
"""After the gateway sends one of these statuses itself, the client must reconnect, possibly to a healthier node."""
_ANY_LENGTH = 1 << 62
_GRPC_ERROR = re.compile(rb"\r\ngrpc-status: ?([1-9][0-9]?)")
CLIENT_CLOSED_REQUEST = 499
"""The nginx status for a client that disconnected before the response. It appears only in the access log."""


class HttpProxyStateMachine:
    __slots__ = (
        "_body_bytes", "_body_left", "_format_date", "_is_encrypted", "_is_last", "_is_stopping", "_may_repeat", "_pool",
        "_requested_at", "_response", "_settings", "accepts_http2", "acts", "admission", "client", "compression",
        "compressor", "forwarding", "meter", "moved", "request", "state", "target", "task",
    )  # fmt: skip

    def __init__(
        self,
        client: HttpPeerBuffers,
        forwarding: ForwardingHeaders,
        settings: HttpProxySettings,
        pool: BackendPool,
        meter: RequestMeter,
        *,
        is_encrypted: bool,
        format_date: Callable[[], bytes] = bytes,
    ) -> None:
        """``settings`` and ``pool`` are those of the published port. They apply until a request is routed to a service.

        ``is_encrypted`` means that the client uses HTTPS. ``format_date`` returns the Date header line.
        """
        self.state = AWAITING_REQUEST
        self.acts: list[HttpProxyAction | DialBackendAction | SwitchProtocolAction | WriteAccessLogAction] = []
        self.client = client
        self.meter = meter
        """Measures a request if the caller has started it. This class records the outcome and the completion."""
        self.task: HttpPeerBuffers | None = None
        self.target: BackendTarget | None = None
        """The backend that ``task`` is connected to."""
        self.request: Request | None = None
        """The request that is being handled."""
        self.admission: Admission | None = None
        """The policy's decisions for ``request``, if its route has a policy."""
        self.moved = 0
        """The number of bytes forwarded in both directions."""
        self.forwarding = forwarding
        self.accepts_http2 = False
        """Whether the client may start the connection with the HTTP/2 preface."""
        self.compression: CompressionBudget | None = None
        """Set if the request's route compresses responses."""
        self.compressor: Compressor | None = None
        self._format_date = format_date
        self._is_encrypted = is_encrypted
        self._settings = settings
        """The settings of the service that the last request was routed to."""
        self._pool = pool
        """The backend tasks of the service that the last request was routed to."""
        self._response: Response | None = None
        """The response that is being forwarded."""
        self._requested_at = 0.0
        """When the last request's head was complete."""
        self._may_repeat = False
        self._is_stopping = False
        """Whether the next response is the last on this connection."""
        self._is_last = False
        """Whether the client has been notified that this response is the last."""
        self._body_left = 0
        """The number of request body bytes that are still allowed."""
        self._body_bytes = 0
        """The number of response body bytes forwarded so far."""

    @property
    def has_no_request_yet(self) -> bool:
        """Whether no complete request head has arrived yet."""
        return self.state is AWAITING_REQUEST and not self._requested_at

    @property
    def is_retryable(self) -> bool:
        """Whether the request can be sent again if its task connection turns out to be closed."""
        return self._may_repeat and self.request is not None and not self.request.length

    @property
    def response_timeout_s(self) -> float:
        """The timeout for the pending response, or 0 if no response is pending or no timeout is configured."""
        is_waiting = self.state in {DIALING, AWAITING_RESPONSE} and self.client.reader.is_complete
        return self._settings.answer_timeout_s if is_waiting else 0.0

    # -- client side of the connection

    def wants_client_data(self) -> bool:
        """Return whether more client data can be processed now."""
        task, state = self.task, self.state
        if task is not None and task.is_output_full():
            return False
        if state is AWAITING_REQUEST:
            return not self.client.is_output_full()
        if state is CLOSING or state in TERMINAL_STATES:
            return False
        reader = self.client.reader
        return not reader.data if reader.is_complete else task is not None

    def apply_client_data(self) -> bool:
        """Process the client's buffered data. Return False if more data is needed to continue."""
        client = self.client
        try:
            if self.state is AWAITING_REQUEST:
                request = client.reader.request()
                if request is None:
                    return self._wait_for_request_headers()
                self.request, self.admission = request, None
                self.state = ADMITTING
                return True
            if self.state is CLOSING or self.state in TERMINAL_STATES:
                return False
            if not client.reader.is_complete:
                return self._forward_request_body()
            if client.at_eof:
                self._on_client_eof()
        except GatewayResponse as response:
            if response.http2_frames and self.accepts_http2 and not self.moved:
                self.state = SWITCHED
                self.acts.append(HttpProxyAction.START_HTTP2)
            else:
                self.reject(response)
            return True
        except MalformedMessage as error:
            self.reject(BadRequest(400, str(error)))
            return True
        return False

    def _on_client_eof(self) -> None:
        """Cancel the request, unless the client may have only half-closed and still be waiting for the response."""
        self._is_stopping = True
        if self._is_encrypted or (self._response is not None and self._response.length < 0):
            self._finish_connection()
        self.meter.record_client_eof()

    def _wait_for_request_headers(self) -> bool:
        client = self.client
        if client.at_eof:
            if client.reader.data:
                raise BadRequest(400, "incomplete HTTP request headers")
            self.state = CLOSING
        elif client.reader.data:
            self.acts.append(HttpProxyAction.TIME_HEAD)
        return False

    def forward_request(
        self,
        settings: HttpProxySettings,
        pool: BackendPool,
        now: float,
        first: BackendTarget | None = None,
        pooled: HttpPeerBuffers | None = None,
    ) -> None:
        """Forward the request to a task in this pool, preferably to ``first``.

        ``pooled`` is an idle connection to ``first``, for a client without a task connection and a body within the limit.
        """
        request = self.request
        assert request is not None, "there is a request to admit"
        was_idle = now - self._requested_at > IDLE_REUSE_MAX_S
        self._requested_at = now
        self._may_repeat = request.method in IDEMPOTENT_METHODS
        self._settings, self._pool = settings, pool
        self._body_left = settings.http_body_bytes_max or _ANY_LENGTH
        if request.length > self._body_left:
            self.reject(_body_too_large_error())
        elif pooled is not None:
            self.task, self.target = pooled, first
            self._send_request()
            if request.length and self.client.reader.data:  # Most bodies arrive with their head.
                self.apply_client_data()
        elif not self._is_task_connection_reusable() or first not in {None, self.target}:
            self._queue_dial_action(DialBackendAction(first))
        elif was_idle and not self.is_retryable:
            self._queue_dial_action(DialBackendAction(first=self.target))
        else:
            self._send_request()

    def use_settings(self, settings: HttpProxySettings) -> None:
        """Apply the settings of the request's service to any response that the gateway sends itself."""
        self._settings = settings

    def defer_request(self) -> None:
        """Hold the request while the route's policy checks it."""
        self.release_task_connection()
        self.state = DEFERRED

    def reject(self, response: GatewayResponse) -> None:
        """Send the gateway's own response. If a response has already started, close the connection instead."""
        if self._response is not None or self.state in TERMINAL_STATES:
            self._finish_connection()
            return
        request, client = self.request, self.client
        is_routine = self.state in {ADMITTING, DEFERRED} and not (
            response.closes or response.status in _CLOSING_STATUSES
        )
        closes = (
            request is None or request.is_last or self._is_stopping or not (is_routine and client.reader.is_complete)
        )
        self.meter.record_response(response.status >= 500)
        self.meter.finish()
        self._queue_access_log_entry(response.status)
        self.release_task_connection()
        self.request = None
        lines = response.encoded_headers
        lines = self._rewrite_headers(lines if b"\r\ndate:" in lines.lower() else lines + self._format_date())
        client.send_local_response(
            response, lines, with_body=request is None or request.method != b"HEAD", closes=closes
        )
        self.moved += len(lines)
        self.state = CLOSING if closes else AWAITING_REQUEST

    def _rewrite_headers(self, lines: bytes) -> bytes:
        """Add HSTS, which only HTTPS routes have, and the policy's changes to a final response's headers."""
        if self._settings.hsts_s:
            lines = with_hsts(lines, self._settings.hsts_s)
        admission, self.admission = self.admission, None
        if admission is None or admission.rewrite_response is None:
            return lines
        return admission.rewrite_response(lines, "" if self.target is None else self.target.task_id)

    def _build_error_page(self, status: int) -> GatewayResponse:
        return error_page(status, b"" if self.admission is None else self.admission.error_page)

    def _forward_request_body(self) -> bool:
        reader, request, task, target = self.client.reader, self.request, self.task, self.target
        if task is None or target is None or request is None:
            return False
        content = reader.body()
        if content:
            if request.length == CHUNKED:
                self._body_left -= len(content)
                if self._body_left < 0:
                    raise _body_too_large_error()
            task.send_body(content)
            self.moved += len(content)
            target.bytes_in += len(content)
        elif not reader.is_complete:
            if self.client.at_eof:
                raise BadRequest(400, "incomplete HTTP request body")
            return False
        self._may_repeat = False
        if reader.is_complete:
            task.end_body(b"")  # Request trailers are dropped, because they would bypass the checks on headers.
        return True

    # -- task side of the connection

    def on_task_connected(self, task: HttpPeerBuffers, target: BackendTarget) -> None:
        self.task, self.target = task, target
        self._send_request()

    def on_task_unavailable(self, retry_after_s: int) -> None:
        response = self._build_error_page(503)
        response.retry_after_s = retry_after_s
        self.reject(response)

    def _queue_dial_action(self, dial: DialBackendAction) -> None:
        self.release_task_connection()
        self.state = DIALING
        self.acts.append(dial)

    def _send_request(self) -> None:
        request, task, target = self.request, self.task, self.target
        assert request is not None, "there is a request to send"
        assert task is not None and target is not None, "there is a task to send it to"  # noqa: PT018
        if self.admission is not None and (options := target.options):
            request = next((each for key, each in self.admission.by_version if key == options), request)
        self.meter.record_sent(target)
        if self.compression is not None:
            request = self.compression.restore_etags(request)
        upgrade = self._get_allowed_upgrade(request) if b"upgrade" in request.known else b""
        # Require timely TCP acknowledgments only for a request without a body or upgrade. Otherwise, a task that reads
        # slowly would appear to be unreachable.
        needs_receipt = not upgrade and not request.length
        if task.needs_ack is not needs_receipt:
            task.needs_ack = needs_receipt
            self.acts.append(HttpProxyAction.REQUIRE_RECEIPT)
        if request.binds_connection:
            task.is_shared, task.is_bound = False, True
        size = task.send_request(request, self.forwarding.header_lines(request.known), upgrade)
        self.moved += size
        target.bytes_in += size
        self.state = AWAITING_RESPONSE

    def _get_allowed_upgrade(self, request: Request) -> bytes:
        taken = [protocol.encode() for protocol in self._settings.upgrades]
        return b"" if request.version == b"1.0" else parse_allowed_upgrades(request.known, taken)

    def apply_task_data(self, now: float) -> bool:
        """Process the task's buffered data. Return False if more data is needed to continue."""
        task, request = self.task, self.request
        if task is None:
            return False
        try:
            if request is not None and self._response is not None:
                return self._forward_response_body(self._response, request, task)
            if request is not None:
                return self._process_response(request, task, now)
        except MalformedMessage:
            pass
        self.on_task_connection_lost()  # The task disconnected, or sent unsolicited or invalid data.
        return True

    def _process_response(self, request: Request, task: HttpPeerBuffers, now: float) -> bool:
        is_unchanged = not (self._is_stopping or request.is_last or self.admission or self.compression)
        if is_unchanged and request.method != b"HEAD" and self.client.reader.is_complete:
            raw_response = task.reader.read_passthrough_response()
            if raw_response:
                self._forward_complete_response(raw_response, request, now)
                return True
        response = task.reader.read_response(request.method)
        if response is None:
            if task.at_eof:
                self.on_task_connection_lost()
            return task.at_eof
        if response.status == SWITCHING:
            self._switch_protocols(response, request)
            return True
        if response.status >= 200:
            self._start_response(response, request, now, is_complete=task.reader.is_complete)
            return self._forward_response_body(response, request, task)
        # Skip 1xx responses for HTTP/1.0 clients, which would treat them as final (RFC 9110, section 15.2).
        if request.version != b"1.0":
            self.client.send_response(response, request)
        return True

    def _forward_complete_response(self, raw_response: bytes, request: Request, now: float) -> None:
        """Forward a response that arrived with its entire body and has no connection options."""
        target = self.target
        assert target is not None, "a task has responded"
        status = int(raw_response[9:12])
        self.meter.finish_with_response(target, raw_response[9], now - self._requested_at)
        self.moved += len(raw_response)
        target.bytes_out += len(raw_response)
        self.client.send_complete_response(raw_response, self._settings.hsts_s)
        if self._settings.logged_as:
            self._queue_access_log_entry(status, len(raw_response) - raw_response.index(b"\r\n\r\n") - 4)
        self.request = None
        self.state = AWAITING_REQUEST
        self._finish_with_task(request, status)

    def _finish_with_task(self, request: Request, status: int) -> None:
        """After a complete exchange, pool the task connection, keep it for this client, or close it."""
        task, target = self.task, self.target
        if task is None or target is None or not self._is_task_connection_reusable():
            self.release_task_connection()
        elif task.is_shared and task.is_clean_after(request, status):
            self.acts.append(POOL_TASK)
            target.open -= 1
            self.task = self.target = None
        elif task.is_shared or self.state is CLOSING:
            self.release_task_connection()

    def _start_response(self, response: Response, request: Request, now: float, *, is_complete: bool) -> None:
        client, target = self.client, self.target
        assert target is not None, "a task has responded"
        if (lines := self._rewrite_headers(response.lines)) is not response.lines:
            response = response._replace(lines=lines)
        if self.compression is not None:
            response, self.compressor = self.compression.start_response(response, request)
        self._response = response
        self._body_bytes = 0
        self.state = FORWARDING_RESPONSE
        target.response_latency.record(now - self._requested_at)
        self.meter.record_response(response.status >= 500, is_client_error=400 <= response.status < 500)
        self._is_last = self._is_stopping or request.is_last or not client.reader.is_complete
        client.send_response(response, request, closes=self._is_last, is_complete=is_complete)

    def _forward_response_body(self, response: Response, request: Request, task: HttpPeerBuffers) -> bool:
        client, reader = self.client, task.reader
        content = b"" if reader.is_complete else reader.body()
        if self.compressor is not None and (content or reader.is_complete):
            content = self.compressor.compress(content, is_end=reader.is_complete)
        if content:
            assert self.target is not None, "a task has responded"
            self.moved += len(content)
            self.target.bytes_out += len(content)
            self._body_bytes += len(content)
            client.send_body(content)
        if reader.is_complete:
            found = _GRPC_ERROR.search(reader.trailers or response.lines)
            if found and response.status == 200 and self.target is not None:
                self.meter.record_grpc_error(self.target, int(found[1]))
            client.end_body(reader.trailers)
            self._finish_response(response, request)
            return True
        if task.at_eof:
            raise MalformedMessage("incomplete HTTP response from the task")
        return bool(content)

    def _finish_response(self, response: Response, request: Request) -> None:
        client = self.client
        if self._settings.logged_as:
            self._queue_access_log_entry(response.status, self._body_bytes)
        self.meter.finish()
        self.request = self._response = None
        is_last = self._is_last or client.at_eof or not client.reader.is_complete
        self.state = CLOSING if is_last else AWAITING_REQUEST
        self._close_compressor()
        if response.is_last or not client.reader.is_complete:
            self.release_task_connection()
        else:
            self._finish_with_task(request, response.status)

    def _close_compressor(self) -> None:
        if self.compressor is not None:
            self.compressor.close()
            self.compressor = None

    def _switch_protocols(self, response: Response, request: Request) -> None:
        chosen = parse_allowed_upgrades(response.known, [protocol.encode() for protocol in self._settings.upgrades])
        if not chosen or not self._get_allowed_upgrade(request) or not self.client.reader.is_complete:
            raise MalformedMessage("the task switched protocols, but the client did not request an upgrade")
        response = response._replace(lines=self._rewrite_headers(response.lines))
        self.client.send(serialize_response_headers(response, chunked=False, upgrade=chosen))
        self._queue_access_log_entry(response.status)
        assert self.target is not None, "a task has responded"
        self.meter.record_response(is_error=False)
        self.acts.append(SwitchProtocolAction(self.target))
        self.task = self.target = None
        self.state = SWITCHED

    def on_task_connection_lost(self) -> None:
        """Handle a closed task connection: abort the response, retry the request, or send an error."""
        reset_code = self.client.reset_code = 0 if self.task is None else self.task.reset_code
        if self.target is not None:
            self.meter.record_failed_attempt(self.target)
        self.release_task_connection()
        if self._response is not None:
            self._abort_response()
        elif self.request is None:
            return
        elif self._may_repeat:
            self._may_repeat = False
            self._queue_dial_action(DialBackendAction(is_repeat=True))
        elif reset_code and self.request.version == b"2":
            # Pass the stream's reset code on to an HTTP/2 client, because gRPC derives the call's status from that
            # code.
            self.meter.record_response(is_error=True)
            self._queue_access_log_entry(502, broke_off=True)
            self.request, self.state = None, CLOSING
        else:
            self.reject(self._build_error_page(502))

    def _abort_response(self) -> None:
        """Close the client connection after it has received the available part of a truncated response."""
        if self._is_close_delimited:
            self._finish_connection()
        else:
            self.state = CLOSING

    # -- closing

    def announce_shutdown(self) -> None:
        """Mark the next response as the last on this connection."""
        self._is_stopping = True

    def close(self) -> None:
        """Close gracefully: immediately if no request is in progress, otherwise after the response is sent."""
        # After an announced shutdown, a further request is still served, and its response announces the close.
        self._is_last |= not self._is_stopping
        self._is_stopping = True
        if self.request is None and self.client.outbox and self.state not in TERMINAL_STATES:
            self.state = CLOSING
        elif self.request is None:
            self._finish_connection()

    def time_out(self) -> None:
        """Handle an idle timeout. Close the connection, and send an error if a request is in progress."""
        self._is_stopping = True
        if self.request is None:
            self._finish_connection()
        else:
            is_late = self.client.reader.is_complete
            self.reject(
                self._build_error_page(504) if is_late else BadRequest(408, "timed out waiting for the request body")
            )

    def on_header_timeout(self) -> None:
        if self.state is AWAITING_REQUEST:
            self.reject(BadRequest(408, "timed out waiting for the request head"))

    def on_client_flushed(self) -> None:
        """Record that all buffered data has been sent to the client."""
        if self.state is CLOSING:
            client = self.client
            self._finish_connection(lingers=bool(client.reader.data) or not client.reader.is_complete)

    def abort(self) -> None:
        """Close immediately, because the client disconnected or must be disconnected."""
        self._finish_connection()

    def _finish_connection(self, *, lingers: bool = False) -> None:
        if self.state in TERMINAL_STATES:
            return
        if self._response is not None:
            self._queue_access_log_entry(self._response.status, self._body_bytes, broke_off=True)
        elif self.request is not None:
            self._queue_access_log_entry(CLIENT_CLOSED_REQUEST, broke_off=True)
        self.meter.finish()
        self.release_task_connection()
        self._close_compressor()
        if lingers:
            self.state = LINGERING
            self.acts.append(HttpProxyAction.LINGER)
        else:
            is_truncated = self._is_close_delimited or (self.state is CLOSING and bool(self.client.outbox))
            self.state = CLOSED
            self.acts.append(HttpProxyAction.RESET_CLIENT if is_truncated else HttpProxyAction.CLOSE_CLIENT)

    @property
    def _is_close_delimited(self) -> bool:
        """Whether the client would treat a normal close as the end of the current response."""
        response, request = self._response, self.request
        return response is not None and response.length < 0 and request is not None and request.version == b"1.0"

    def _is_task_connection_reusable(self) -> bool:
        """Return whether the previous request's task connection can be reused."""
        target, task = self.target, self.task
        return (
            target is not None
            and task is not None
            and self._pool.is_eligible(target)
            and not task.at_eof
            and not task.reader.data
            and not task.is_leaving
        )

    def release_task_connection(self) -> None:
        if self.state is DEFERRED and self.admission is not None:
            self.admission.cancel()
        if self.task is not None or self.state is DIALING:
            self.acts.append(HttpProxyAction.CLOSE_TASK)
            self.task = None
        if self.target is not None:
            self.target.open -= 1
            self.target = None

    def _queue_access_log_entry(self, status: int, body_bytes: int = 0, *, broke_off: bool = False) -> None:
        task_id = "" if self.target is None else self.target.task_id
        self.acts.append(WriteAccessLogAction(status, task_id, body_bytes, broke_off=broke_off))


def _body_too_large_error() -> BadRequest:
    return BadRequest(413, "request body too large")
