"""Identifies the client of an HTTP connection. All requests and streams of the connection share this object.

Invariant: X-Forwarded-For is used only if the request's route trusts the sender as a proxy.
"""

from __future__ import annotations

import time
from functools import partial

from swarmbus.gateway.core.http.headers import ForwardingHeaders, parse_forwarded_client_ip
from swarmbus.gateway.core.http.messages import Request
from swarmbus.gateway.core.load_balancing.proxy_protocol import Address
from swarmbus.gateway.plane.load_balancing.connections import ConnectionTracker
from swarmbus.gateway.plane.load_balancing.published_port import PublishedPort
from swarmbus.gateway.plane.messages import PortSettings


class HttpClientInfo:
    __slots__ = ("_cached", "connections", "destination", "forwarding", "is_plain", "limits", "published", "source")

    def __init__(
        self,
        connections: ConnectionTracker,
        published: PublishedPort,
        source: Address,
        destination: Address,
        *,
        limits: PortSettings,
        is_plain: bool,
    ) -> None:
        """``published`` is the port, which several services may share. ``limits`` has its limits for headers."""
        self.connections = connections
        self.published = published
        self.source = source
        self.destination = destination
        self.limits = limits
        self.is_plain = is_plain
        self.forwarding = self._create_forwarding_headers()
        """The forwarding headers for routes without ``trusted-proxy``."""
        self._cached: tuple[PortSettings | None, ForwardingHeaders] = None, self.forwarding

    @property
    def scheme(self) -> str:
        return "http" if self.is_plain else "https"

    def get_forwarding_headers(self, service: PublishedPort) -> ForwardingHeaders:
        """Return the builder of forwarding headers for a route."""
        if not service.settings.trusted_proxies:
            return self.forwarding
        if self._cached[0] is not service.settings:
            forwarding = self.forwarding
            if service.is_trusted_proxy(self.source.host, is_plain=self.is_plain):
                forwarding = self._create_forwarding_headers()
                forwarding.is_cdn = partial(service.is_trusted_proxy, is_plain=self.is_plain)
            self._cached = service.settings, forwarding
        return self._cached[1]

    def get_client_ip(self, request: Request, forwarding: ForwardingHeaders) -> str:
        if forwarding.is_cdn is None and not forwarding.is_trusted:
            return self.source.host
        is_trusted = forwarding.is_cdn or self.published.expects_proxy_header
        return parse_forwarded_client_ip(request.known, self.source.host, is_trusted)

    def format_date(self) -> bytes:
        """Return the Date header line. A worker never sets a locale, so the names are English."""
        now = time.gmtime(self.connections.loop.clock.wall())
        return time.strftime("\r\ndate: %a, %d %b %Y %H:%M:%S GMT", now).encode()

    def _create_forwarding_headers(self) -> ForwardingHeaders:
        return ForwardingHeaders(
            self.source.host,
            scheme=self.scheme,
            local_address=self.destination.host,
            port=self.destination.port,
            is_trusted=self.is_plain and self.published.expects_proxy_header(self.source.host),
        )
