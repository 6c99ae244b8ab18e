"""Identifies the client of an HTTP connection. All requests and streams of the connection share this object.

Invariant: X-Forwarded-For is used only if the request's route trusts the sender as a proxy.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from swarmbus.gateway.core.http.headers import ForwardingHeaders, KnownHeaders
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
        self.forwarding = self._create_forwarding_headers(published, published.is_trusted_balancer)
        """The forwarding headers for routes without ``trusted-proxy``."""
        self._cached: tuple[PortSettings | None, ForwardingHeaders] = None, self.forwarding

    def get_forwarding_headers(self, service: PublishedPort) -> ForwardingHeaders:
        """Return the builder of forwarding headers for a route with ``trusted-proxy``."""
        if self._cached[0] is not service.settings:
            self._cached = service.settings, self._create_forwarding_headers(service, service.is_trusted_proxy)
        return self._cached[1]

    def find_visitor_address(self, headers: KnownHeaders, service: PublishedPort) -> str:
        forwarding = self.get_forwarding_headers(service) if service.settings.trusted_proxies else self.forwarding
        return forwarding.identify(headers).address

    def format_date(self) -> bytes:
        """Return the Date header line. A worker never sets a locale, so the names are English."""
        now = time.gmtime(self.connections.loop.clock.wall())
        return time.strftime("\r\ndate: %a, %d %b %Y %H:%M:%S GMT", now).encode()

    def _create_forwarding_headers(self, route: PublishedPort, is_proxy: Callable[[str], bool]) -> ForwardingHeaders:
        return ForwardingHeaders(
            self.source.host,
            scheme="http" if self.is_plain else "https",
            local_address=self.destination.host,
            port=self.destination.port,
            is_proxy=is_proxy if is_proxy(self.source.host) else None,
            is_balancer=self.is_plain and route.is_trusted_balancer(self.source.host),
        )
