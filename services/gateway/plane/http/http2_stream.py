"""One stream of a client's HTTP/2 connection.

A stream is an ``HttpProxyFlow`` with a single request, so routing, policies, retries, limits, and logging are the same
code as for HTTP/1.1.
"""

from __future__ import annotations

import re
from typing import Protocol

from swarmbus.gateway.core.http.headers import GatewayResponse, with_hsts
from swarmbus.gateway.core.http.http2_messages import StreamReader, format_response_head
from swarmbus.gateway.core.http.http2_session import HTTP_1_1_REQUIRED, INTERNAL_ERROR, Http2Session
from swarmbus.gateway.core.http.messages import Request, Response
from swarmbus.gateway.core.http.states import (
    ADMITTING,
    AWAITING_REQUEST,
    AWAITING_RESPONSE,
    CLOSED,
    DIALING,
    TERMINAL_STATES,
    DialBackendAction,
    HttpProxyAction,
    SwitchProtocolAction,
)
from swarmbus.gateway.plane.http.client_info import HttpClientInfo
from swarmbus.gateway.plane.http.connection import HttpEndpoint
from swarmbus.gateway.plane.http.flow import HttpProxyFlow
from swarmbus.gateway.plane.load_balancing.published_port import PublishedPort

_NO_BODY = StreamReader(0)
"""The reader of every request that ends with its headers. No frames can follow, so it never changes."""
_NTLM = re.compile(rb"\r\nauthorization: (?:(?i:ntlm)|(?i:negotiate) +TlRMTVNT)")


class StreamOwner(Protocol):
    """The connection that a stream belongs to."""

    session: Http2Session

    def pause_if_full(self, stream_id: int) -> bool:
        """Return whether a stream must stop reading from its task. If so, it is resumed when there is space."""

    def flush_soon(self) -> None:
        """Send the session's output at the end of this event loop iteration."""

    def may_dial(self, stream: StreamFlow) -> bool:
        """Return whether a stream may open a connection to a task now. If not, ``resume_dial`` is called later."""

    def on_dial_settled(self, stream: StreamFlow) -> None:
        """Handle a stream whose new task connection has produced a response, or is no longer needed."""

    def on_stream_closed(self, stream: StreamFlow) -> None:
        """Stop tracking a stream."""


class ClientStream(HttpEndpoint):
    """The client's side of the exchange. Output goes to the session instead of ``outbox``."""

    __slots__ = ("_owner", "_session", "has_ended_response", "stream_id")
    reader: StreamReader

    def __init__(self, owner: StreamOwner, stream_id: int, reader: StreamReader) -> None:
        super().__init__(reader)
        self.may_read = False
        self.stream_id = stream_id
        self.has_ended_response = False
        self._owner = owner
        self._session = owner.session

    def read(self) -> bool:
        reader = self.reader
        has_unread = reader.has_unread
        if has_unread:
            self._session.consume(self.stream_id, reader.read())
        self.may_read = bool(reader.received)
        return has_unread

    def flush(self) -> bool:
        """Return False, because the connection writes the frames of all streams together."""
        return False

    def is_output_full(self) -> bool:
        return self.stream_id in self._session.blocked or self._owner.pause_if_full(self.stream_id)

    def send_response(
        self, response: Response, request: Request, *, closes: bool = False, is_complete: bool = False
    ) -> None:
        del request, closes
        # gRPC reports a failure with one HEADERS frame that ends the stream.
        self.has_ended_response = is_complete
        self._session.send_headers(self.stream_id, format_response_head(response), is_end=is_complete)

    def send_complete_response(self, raw_response: bytes, hsts_s: int) -> None:
        end = raw_response.index(b"\r\n\r\n")
        lines = b":status: " + raw_response[9:12] + raw_response[raw_response.index(b"\r") : end]
        self.has_ended_response = True
        self._session.send_message(
            self.stream_id, with_hsts(lines, hsts_s) if hsts_s else lines, raw_response[end + 4 :]
        )

    def send_local_response(self, response: GatewayResponse, lines: bytes, *, with_body: bool, closes: bool) -> None:
        del closes
        self.has_ended_response = True
        send_local_response(self._session, self.stream_id, response, lines, with_body=with_body)

    def send_body(self, content: bytes) -> None:
        self._session.send_data(self.stream_id, content)

    def end_body(self, trailers: bytes) -> None:
        if not self.has_ended_response:
            self.has_ended_response = True
            self._session.send_data(self.stream_id, b"", trailers[2:])


def send_local_response(
    session: Http2Session, stream_id: int, response: GatewayResponse, lines: bytes, *, with_body: bool
) -> None:
    head = b":status: %d%b\r\ncontent-length: %d" % (response.status, lines, len(response.body))
    session.send_message(stream_id, head, response.body * with_body)


class StreamFlow(HttpProxyFlow):
    is_counted = False
    __slots__ = ("_held_dial", "_is_new_connection", "_owner", "head_bytes", "stream")

    def __init__(
        self,
        owner: StreamOwner,
        info: HttpClientInfo,
        stream_id: int,
        request: Request,
        *,
        is_end: bool,
        head_bytes: int,
    ) -> None:
        self.stream = ClientStream(owner, stream_id, _NO_BODY if is_end else StreamReader(request.length))
        super().__init__(info, self.stream)
        self.head_bytes = head_bytes
        self._owner = owner
        self._held_dial: DialBackendAction | None = None
        self._is_new_connection = False
        self._exchanges.request = request
        self._exchanges.state = ADMITTING

    @property
    def is_dialing(self) -> bool:
        return self._exchanges.state is DIALING

    @property
    def unread_task_bytes(self) -> int:
        return 0 if self._task is None else self._task.unread_bytes

    def announce_shutdown(self) -> None:
        """Do nothing, because the connection sends GOAWAY for all of its streams."""

    def on_socket_ready(self) -> None:
        exchanges = self._exchanges
        if exchanges.state is ADMITTING:
            self._admit_request(may_use_fast_path=True)
            if self._is_fast:
                return
        elif self._is_fast:
            if self._owner.pause_if_full(self.stream.stream_id):
                return
            if self._receive_complete_response():
                exchanges.state = CLOSED
                self._owner.on_stream_closed(self)
                return
        self._relay_or_abort()

    def _relay_or_abort(self) -> None:
        exchanges = self._exchanges
        if exchanges.state in TERMINAL_STATES or exchanges.state is ADMITTING:
            return
        super()._relay_or_abort()
        if exchanges.state is AWAITING_REQUEST and exchanges.task is None and self.stream.has_ended_response:
            self._close_stream()
        elif exchanges.state is AWAITING_REQUEST:
            self.abort()
        elif self._is_new_connection and exchanges.state is not DIALING and exchanges.state is not AWAITING_RESPONSE:
            self._is_new_connection = False
            self._owner.on_dial_settled(self)
        self._owner.flush_soon()

    def _accept_stream(self, service: PublishedPort, request: Request) -> bool:
        # Make the client retry an NTLM request over HTTP/1.1. NTLM authenticates a whole connection, so it can't work
        # on an HTTP/2 stream.
        if service.settings.http2 and not (request.binds_connection and _NTLM.search(request.lines)):
            return True
        self.stream.reset_code = HTTP_1_1_REQUIRED
        self.abort()
        return False

    def _dial_backend(self, action: DialBackendAction) -> None:
        # Don't limit simultaneous connection attempts to an HTTP/2 task, because such a server expects concurrent
        # requests. The wait queue limits the requests that are held for a service that is scaled to zero.
        if self._service.settings.h2c or (action.first is None and self._service.scaling.hold_s):
            super()._dial_backend(action)
        elif self._owner.may_dial(self):
            self._is_new_connection = True
            super()._dial_backend(action)
        else:
            self._held_dial = action

    def resume_dial(self) -> None:
        """Queue the connection attempt that ``may_dial`` delayed. It runs in the next ``on_socket_ready``."""
        if self._held_dial is not None:
            self._exchanges.acts.append(self._held_dial)
            self._held_dial = None

    def _run_client_action(self, action: HttpProxyAction | SwitchProtocolAction) -> None:
        """Close the stream. All client actions of a stream are ways to close it."""
        del action
        self._close_stream()

    def _close_stream(self) -> None:
        stream, session = self.stream, self._owner.session
        self._exchanges.state = CLOSED
        if not stream.has_ended_response and stream.stream_id in session.streams:
            session.reset(stream.stream_id, stream.reset_code or INTERNAL_ERROR)
        if stream.reader.received:
            session.consume(stream.stream_id, len(stream.reader.received))
        self._owner.on_stream_closed(self)
