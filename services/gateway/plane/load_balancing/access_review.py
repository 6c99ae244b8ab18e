"""Decides which open connections the current access controls would no longer admit."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from ipaddress import ip_address

from swarmbus.gateway.core.http.policy_settings import Login
from swarmbus.gateway.plane.load_balancing.published_port import PublishedPort
from swarmbus.gateway.plane.messages import route_key_to_port_key

AddressFinder = Callable[[PublishedPort], str]
"""Returns a client's address as a route sees it, which depends on its trusted proxies. Empty if it isn't known yet."""


class AccessReview:
    """One pass over a worker's connections."""

    def __init__(self, ports: Iterable[PublishedPort], now: float) -> None:
        self._now = now
        self._routes: dict[str, list[PublishedPort]] = defaultdict(list)
        for port in ports:
            if port.is_routed and not port.settings.https_port:
                self._routes[port.service_id].append(port)

    def denies(
        self, route: PublishedPort, find_address: AddressFinder, destination: str, login: Login | None = None
    ) -> bool:
        """Return whether a client that ``route`` admitted must be disconnected. Closing a port denies no client.

        ``destination`` is the node's address that the client connected to, or empty if it needs no check.
        """
        current = [route] if route.is_routed else self._list_successors(route)
        reachable = (each for each in current if _is_served_on(each.settings.local_addresses, destination))
        return bool(current) and not any(self._admits(each, find_address(each), login) for each in reachable)

    def _list_successors(self, removed: PublishedPort) -> list[PublishedPort]:
        """Return the service's route on the same port, or else its other routes with the same protocol."""
        routes, port_key = self._routes[removed.service_id], route_key_to_port_key(removed.key)
        protocol = port_key.partition("/")[2]
        same_port = [each for each in routes if route_key_to_port_key(each.key) == port_key]
        return same_port or [each for each in routes if route_key_to_port_key(each.key).endswith(protocol)]

    def _admits(self, route: PublishedPort, address: str, login: Login | None) -> bool:
        if self._now >= route.maintenance_deadline or (address and not route.is_client_allowed(address)):
            return False
        return route.settings.policy is None or route.settings.policy.accepts_login(login)


def _is_served_on(addresses: list[str] | None, destination: str) -> bool:
    if addresses is None or not destination:
        return True
    local = ip_address(destination.partition("%")[0])
    served = (ip_address(each.partition("%")[0]) for each in addresses)
    return any(each == local or (each.is_unspecified and each.version == local.version) for each in served)
