"""The client side of an HTTP/1 connection. For HTTPS, it is created after the TLS handshake.

Invariant: a client that sends its headers too slowly is disconnected.
"""

from __future__ import annotations

import socket

from swarmbus.gateway.core.http.headers import GatewayResponse
from swarmbus.gateway.core.http.messages import HttpMessageParser
from swarmbus.gateway.core.http.states import (
    ADMITTING,
    AWAITING_REQUEST,
    TERMINAL_STATES,
    HttpProxyAction,
    SwitchProtocolAction,
)
from swarmbus.gateway.core.load_balancing.load_balancer import BackendTarget
from swarmbus.gateway.core.load_balancing.proxy_protocol import Address
from swarmbus.gateway.plane.http.client_info import HttpClientInfo
from swarmbus.gateway.plane.http.connection import HttpConnection
from swarmbus.gateway.plane.http.flow import HttpProxyFlow
from swarmbus.gateway.plane.http.upgraded_flow import UpgradedFlow
from swarmbus.gateway.plane.load_balancing.connections import ConnectionTracker
from swarmbus.gateway.plane.load_balancing.published_port import PublishedPort
from swarmbus.gateway.plane.messages import PortSettings
from swarmbus.gateway.plane.transport.lingering_close import LingeringClose
from swarmbus.gateway.plane.transport.loop import Timer
from swarmbus.gateway.plane.transport.relay import RESET_ON_CLOSE
from swarmbus.gateway.plane.transport.tls_stream import TlsStream


class Http1Flow(HttpProxyFlow):
    is_counted = True
    __slots__ = ("_head_timer", "_is_stopping", "_lingering_close")
    _client: HttpConnection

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
        destination = Address(*client.getsockname()[:2])
        info = HttpClientInfo(connections, published, source, destination, limits=limits, is_plain=scheme == "http")
        parser = HttpMessageParser(limits.http_head_bytes_max)
        super().__init__(info, HttpConnection(connections.shared, client, parser, self))
        self._exchanges.accepts_http2 = info.is_plain and (
            limits.http2 or any(member.settings.http2 for member in published.members.values())
        )
        self._head_timer: Timer | None = None
        self._lingering_close: LingeringClose | None = None
        self._is_stopping = False

    def start(self) -> None:
        self._client.register_with_event_loop()
        if self._connections.is_stopping:
            self.announce_shutdown()

    def announce_shutdown(self) -> None:
        self._is_stopping = True
        super().announce_shutdown()

    def close(self) -> None:
        self._is_stopping = True
        self._write_to_client()  # An expired idle timeout would discard a response that arrived in this iteration.
        super().close()

    def abort(self) -> None:
        if self._lingering_close is not None:
            self._lingering_close.abort()
        else:
            super().abort()

    def release_draining_task(self) -> None:
        """Close the task connection that this client keeps between its requests, if the task is draining."""
        exchanges = self._exchanges
        if exchanges.request is None and exchanges.target is not None and exchanges.target.draining:
            exchanges.release_task_connection()
            self._run_actions()

    def on_socket_ready(self) -> None:
        client = self._client
        try:
            if self._is_fast:
                if not client.may_read and self._receive_complete_response():
                    self._connections.loop.writes.append(self._write_to_client)
                    return
            elif self._exchanges.state is AWAITING_REQUEST and self._receive_simple_request():
                return
        except OSError:
            self.abort()
        else:
            self._relay_or_abort()

    def _write_to_client(self) -> None:
        client = self._client
        if client.outbox and self._exchanges.state not in TERMINAL_STATES:
            try:  # noqa: SIM105 - suppress() costs three calls
                client.outbox = client.outbox[client.sock.send(client.outbox) :]
            except OSError:
                pass  # The next write shows whether the error is permanent.
            if client.outbox:
                self._write_remainder()

    def _receive_simple_request(self) -> bool:
        """Read a request and try the fast path. Return False to leave the rest to the general path."""
        client, exchanges = self._client, self._exchanges
        if (
            client.outbox
            or client.reader.data
            or self._task
            or self._is_stopping
            or exchanges.acts
            or not client.read()
        ):
            return False
        # Handle the client's EOF here, because the read above consumed it and ``_relay_or_abort`` wouldn't see it.
        if client.at_eof:
            exchanges.apply_client_data()
            return False
        try:
            request = client.reader.request()
        except GatewayResponse:
            # Leave the invalid request to ``_relay_or_abort``. The parser consumed nothing, so it raises the same error
            # there.
            return False
        if request is None:
            return False
        exchanges.request = request
        exchanges.state = ADMITTING
        self._admit_request(may_use_fast_path=not (client.may_read or client.reader.data))
        return self._is_fast

    def _run_client_action(self, action: HttpProxyAction | SwitchProtocolAction) -> None:
        if action is HttpProxyAction.TIME_HEAD:
            self._start_header_timer()
            return
        self._stop_header_timer()
        if isinstance(action, SwitchProtocolAction):
            self._switch_to_raw_forwarding(action.target)
        elif action is HttpProxyAction.START_HTTP2:
            self._switch_to_http2()
        elif action is HttpProxyAction.LINGER:
            self._lingering_close = LingeringClose(self._connections.shared, self._client.sock, self._on_closed)
            self._lingering_close.start()
        else:
            if action is HttpProxyAction.RESET_CLIENT:
                self._client.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)
            self._client.close()
            self._on_closed()

    def _on_request_head(self) -> None:
        self._stop_header_timer()

    def _start_header_timer(self) -> None:
        if self._head_timer is None and self._info.limits.http_head_timeout_s:
            self._head_timer = self._connections.loop.call_later(
                self._info.limits.http_head_timeout_s, self._on_header_timeout
            )

    def _on_header_timeout(self) -> None:
        self._head_timer = None
        self._exchanges.on_header_timeout()
        self.on_socket_ready()

    def _stop_header_timer(self) -> None:
        if self._head_timer is not None:
            self._head_timer.cancel()
            self._head_timer = None

    def _switch_to_raw_forwarding(self, target: BackendTarget) -> None:
        """Switch to raw byte forwarding after a protocol upgrade."""
        connections, task = self._connections, self._task
        assert task is not None, "a task has responded"
        self._task = None
        connections.remove(self)
        switched = UpgradedFlow(
            connections, self.published, target, self._client, task, self._exchanges.meter, self._bind_access_check()
        )
        connections.start_flow(switched, switched.start)

    def _switch_to_http2(self) -> None:
        from swarmbus.gateway.plane.http.http2_flow import start_http2  # noqa: PLC0415 - only HTTP/2 clients need this module

        info, client = self._info, self._client
        assert isinstance(client.sock, socket.socket), "over TLS, ALPN selects the protocol"
        received, client.reader.data, client.owner = client.reader.data, b"", None
        self._connections.remove(self)
        start_http2(self._connections, self.published, client.sock, info.source, limits=info.limits, received=received)

    def _on_closed(self) -> None:
        self._lingering_close = None
        self._connections.task_pool.discard_reserved(self._info)
        self._connections.remove(self)
