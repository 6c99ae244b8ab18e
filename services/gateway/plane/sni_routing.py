"""Routes a TLS connection by its SNI hostname, and then either passes it through or terminates TLS.

``ports`` uses this module for ports on which services are selected by the TLS server name.

Invariants:

- For a passthrough connection, this module only peeks at the data. It consumes nothing except a trusted load balancer's
  PROXY protocol header.
- A client that doesn't complete its handshake in time is disconnected.
- ACME TLS-ALPN-01 challenges (RFC 8737) are served regardless of which service has the hostname.
"""

from __future__ import annotations

import socket
import ssl
from collections.abc import Container

from swarmbus.gateway.core.load_balancing import client_hello, proxy_protocol
from swarmbus.gateway.core.load_balancing.client_hello import HELLO_BYTES_MAX, InvalidClientHello
from swarmbus.gateway.core.load_balancing.load_balancer import BackendTarget
from swarmbus.gateway.core.load_balancing.proxy_protocol import Address, InvalidHeader
from swarmbus.gateway.plane.load_balancing.access_review import AccessReview
from swarmbus.gateway.plane.load_balancing.connections import ConnectionTracker
from swarmbus.gateway.plane.load_balancing.published_port import PublishedPort
from swarmbus.gateway.plane.tcp_flow import TcpProxyFlow
from swarmbus.gateway.plane.transport.loop import BOTH_ON_EDGE, GONE
from swarmbus.gateway.plane.transport.tls_stream import TlsStream, create_server_tls_context

HANDSHAKE_TIMEOUT_S = 10.0
ACME_ALPN = "acme-tls/1"


class TlsHandshake:
    def __init__(
        self, connections: ConnectionTracker, published: PublishedPort, client: socket.socket, host: str, port: int
    ) -> None:
        self.published = published
        self.is_counted = True
        self.bytes_transferred = 0
        self.is_silent = True
        self.bytes_at_last_check = 0
        self.idle_since = 0.0
        self.idle_s = 0.0
        """No idle timeout is needed, because the handshake timeout expires first."""
        self._connections = connections
        self._client = client
        self._source = Address(host, port)
        self._expects_header = published.expects_proxy_header(host)
        self._at_eof = False
        """Whether the client has finished sending."""
        self._tls: TlsStream | None = None
        self._service = published
        self._is_acme_challenge = False
        """Whether this is an ACME challenge, which needs only the handshake."""
        self._timer = connections.loop.call_later(
            published.settings.http_head_timeout_s or HANDSHAKE_TIMEOUT_S, self.abort
        )

    def start(self) -> None:
        self._connections.loop.watch_fd(self._client.fileno(), self._on_event, BOTH_ON_EDGE)

    def abort_if_denied(self, review: AccessReview) -> None:
        """Check the client of a service without HTTP, which has no later check."""
        is_admitted = self._tls is not None and not self._is_acme_challenge
        is_raw = not self._service.settings.http_head_bytes_max
        if (
            is_admitted
            and is_raw
            and review.denies(self._service, lambda _: self._source.host, self._client.getsockname()[0])
        ):
            self.abort()

    def abort_if_using(self, targets: Container[BackendTarget]) -> None:
        """Do nothing, because no task is selected yet."""

    def announce_shutdown(self) -> None:
        """Do nothing, because no request is in progress."""

    def close(self) -> None:
        """Close immediately, because no request is in progress."""
        self.abort()

    def abort(self) -> None:
        self._timer.cancel()
        self._connections.loop.close_later(self._client if self._tls is None else self._tls)
        self._connections.remove(self)

    def _on_event(self, events: int) -> None:
        self._at_eof = self._at_eof or bool(events & GONE)
        try:
            if self._expects_header and not self._read_proxy_header():
                return
            if self._tls is None and not self._select_service_by_sni():
                return
            if self._tls is not None:
                self._tls.handshake()
                if self._is_acme_challenge:
                    self.abort()
                else:
                    self._forward_decrypted(self._tls)
        except BlockingIOError:
            return
        except (OSError, ValueError, InvalidHeader, InvalidClientHello) as error:
            if isinstance(error, InvalidHeader):
                self.published.record_missing_proxy_header(self._source.host, self._connections.loop.now)
            self._connections.rejected += 1
            self.abort()

    def _read_proxy_header(self) -> bool:
        """Consume the PROXY protocol header if it has arrived completely, and return whether it has."""
        data = self._client.recv(proxy_protocol.HEADER_BYTES_MAX, socket.MSG_PEEK)
        if not data:
            raise ConnectionResetError("client disconnected before sending data")
        header = proxy_protocol.parse(data)
        if header is None:
            self._raise_if_client_closed()
            return False
        self._client.recv(header.length)
        self._source = header.source or self._source
        self._expects_header = False
        return True

    def _select_service_by_sni(self) -> bool:
        """Select the service by SNI. Return False if more data is needed or the connection was passed through."""
        data = self._client.recv(HELLO_BYTES_MAX, socket.MSG_PEEK)
        if not data:
            raise ConnectionResetError("client disconnected before sending data")
        name = client_hello.parse_server_name(data)
        if name is None:
            self._raise_if_client_closed()
            return False
        if name in self._connections.static_responses and ACME_ALPN.encode() in client_hello.parse_alpn_protocols(data):
            self._serve_acme_challenge(self._connections.static_responses[name])
            return True
        service = self.published.virtual_hosts.owner_of_name(name)
        if service is None:
            raise ConnectionRefusedError("no service matches this TLS server name (SNI)")
        # Check the allow list here only for a non-HTTP service. An HTTP service checks each request instead, because
        # its client can be behind a trusted proxy.
        if not service.settings.http_head_bytes_max and not service.is_client_allowed(self._source.host):
            raise ConnectionRefusedError("the client is not in the service's allow list")
        if not service.settings.tls_ends:
            self._pass_through(service)
            return False
        if not isinstance(service.certificate, ssl.SSLContext):
            raise ConnectionRefusedError("the requested service has no TLS certificate")
        self._service = service
        self._tls = TlsStream(self._client, service.certificate)
        return True

    def _serve_acme_challenge(self, pem: str) -> None:
        """Present the challenge certificate to an ACME server."""
        context = create_server_tls_context(pem, for_http=False)
        context.set_alpn_protocols([ACME_ALPN])
        self._is_acme_challenge = True
        self._tls = TlsStream(self._client, context)

    def _raise_if_client_closed(self) -> None:
        if self._at_eof:
            raise ConnectionResetError("client disconnected during the TLS handshake")

    def _pass_through(self, service: PublishedPort) -> None:
        """Pass the encrypted connection through to a service."""
        self._stop_tracking_connection()
        flow = TcpProxyFlow(self._connections, service, self._client, self._source.host, self._source.port)
        self._connections.start_flow(flow, flow.start_admitted)

    def _forward_decrypted(self, tls: TlsStream) -> None:
        self._stop_tracking_connection()
        settings = self._service.settings
        if settings.http_head_bytes_max and tls.alpn_protocol == "h2":
            from swarmbus.gateway.plane.http.http2_flow import start_http2  # noqa: PLC0415 - only HTTP/2 clients need this module

            start_http2(self._connections, self.published, tls, self._source, limits=settings)
            return
        if settings.http_head_bytes_max:
            from swarmbus.gateway.plane.http.http1_flow import Http1Flow  # noqa: PLC0415 - only HTTP ports load the HTTP parser

            http = Http1Flow(self._connections, self.published, tls, self._source, limits=settings, scheme="https")
            self._connections.start_flow(http, http.start)
            return
        flow = TcpProxyFlow(self._connections, self._service, tls, self._source.host, self._source.port)
        self._connections.start_flow(flow, flow.start_admitted)

    def _stop_tracking_connection(self) -> None:
        """Stop tracking the connection, so that the object that proxies it after the handshake can take over."""
        self._timer.cancel()
        self._connections.loop.unwatch_fd(self._client.fileno() if self._tls is None else self._tls.fileno())
        self._connections.remove(self)
