"""A proxy worker's state for one published port: the backend tasks, settings, and listeners.

The ``ports`` module manages it.

A port that several services share has no tasks of its own. Instead, it has one member for each service, which is
another ``PublishedPort``. The hostname and path of a request select the member.

Invariants:

- A listener accepts connections only while it is open and both the worker and the port are below their connection
  limits. Otherwise, new clients wait in the kernel's listen backlog.
- The connections of all members count toward the shared port's limit.
"""

from __future__ import annotations

import ipaddress
import socket
import sys
from typing import TYPE_CHECKING, Protocol

from swarmbus.gateway.core.http.virtual_hosts import VirtualHosts
from swarmbus.gateway.core.load_balancing.load_balancer import BackendPool, LoadBalancingPolicy
from swarmbus.gateway.core.load_balancing.traffic_counters import TrafficCounters
from swarmbus.gateway.plane.messages import PortSettings, RouteScaling
from swarmbus.kit.model.networking.ip_addresses import unmap_address

if TYPE_CHECKING:
    from swarmbus.gateway.core.http.hooks import RequestPolicy

UNSERVED_S = 300.0
"""How long the failure to serve a client stays in health reports. Older failures may not reflect the current state."""
_VERSION_CHOICES = {b"always": True, b"never": False}

Network = ipaddress.IPv4Network | ipaddress.IPv6Network


class PortListener(Protocol):
    """A listening socket of a port."""

    published: PublishedPort
    is_paused: bool
    """Whether new clients are left in the kernel's backlog."""

    @property
    def sock(self) -> socket.socket: ...

    @property
    def has_backlog(self) -> bool:
        """Whether a client is waiting in the backlog."""

    def pause_or_resume(self) -> None:
        """Pause or resume accepting, depending on capacity."""


class PublishedPort:
    __slots__ = (
        "_allowed",
        "_canary_header",
        "_hosts",
        "_no_wake",
        "_share",
        "_trusted",
        "_trusted_proxies",
        "capacity",
        "certificate",
        "failed_task",
        "has_request_rules",
        "idle_s",
        "is_refused",
        "is_routed",
        "is_simple",
        "key",
        "listeners",
        "maintenance_deadline",
        "members",
        "open",
        "policy",
        "pool",
        "scaling",
        "service_id",
        "services_by_host",
        "settings",
        "shared_port",
        "sole_member",
        "streams",
        "traffic",
        "unserved",
        "unserved_until",
    )

    def __init__(self, key: str, pool: BackendPool, share: int = sys.maxsize) -> None:
        """``share`` is the connection limit if the port's settings don't specify one."""
        self._share = self.capacity = share
        self.key, self.pool = key, pool
        self.settings = PortSettings()
        self.scaling = RouteScaling()
        self.is_routed = False
        """Whether the route table has this key. A shared port and a removed route don't."""
        self.service_id = ""
        """The route's service. Unlike ``scaling``, it remains after the route is removed, for the open connections."""
        self.maintenance_deadline = float("inf")
        """When the connections from before maintenance mode are closed."""
        self.traffic = TrafficCounters()
        """The counters of the route's service, which its other routes share."""
        self.has_request_rules = False
        """Whether a request can be exempt from counting, or can select its version."""
        self._no_wake: frozenset[bytes] = frozenset()
        self._canary_header = b""
        self.policy: RequestPolicy | None = None
        """The rules that check and rewrite this route's HTTP requests, if it has any."""
        self._trusted_proxies: tuple[Network, ...] = ()
        self.listeners: list[PortListener] = []
        self.open = 0
        """The number of open connections."""
        self.streams = 0
        """The number of open HTTP/2 streams."""
        self.is_simple = False
        """Whether the route's settings allow the HTTP fast path. A route with a policy never uses that path."""
        self.services_by_host: dict[bytes, PublishedPort] = {}
        """A cache of the members that serve every path of a Host header."""
        self.idle_s = 0.0
        self.shared_port: PublishedPort | None = None
        """The shared port that this route belongs to, if several services can use the same port number."""
        self.members: dict[str, PublishedPort] = {}
        self._hosts: VirtualHosts[PublishedPort] | None = None
        """Maps hostnames and paths to the services that share this port. Rebuilt on first use after a change."""
        self.sole_member: PublishedPort | None = None
        """The only service on this shared port, if there is exactly one and it matches every hostname and path."""
        self.certificate: object = None
        """The TLS context of a service on a shared port, or None until the service has a certificate."""
        self.unserved = ""
        """The reason that the most recent client wasn't served."""
        self.unserved_until = 0.0
        self.failed_task, self.is_refused = "", False
        """The ID of the task that this client couldn't reach, if any, and whether that task refused the connection."""
        self._trusted: tuple[Network, ...] = ()
        self._allowed: tuple[Network, ...] = ()

    def join_shared_port(self, shared_port: PublishedPort) -> None:
        """Add this service to a shared port, or update that port after this service's settings have changed."""
        self.shared_port = shared_port
        shared_port.members[self.key] = self
        shared_port.refresh_shared_port()

    def leave(self) -> None:
        if self.shared_port is not None:
            del self.shared_port.members[self.key]
            self.shared_port.refresh_shared_port()

    def refresh_shared_port(self) -> None:
        """Update a shared port after the services that use it have changed.

        The port takes its settings from one of the services. All of them have the same values for the settings that
        apply before a service is selected.
        """
        self._hosts = None
        self.services_by_host.clear()
        self.sole_member = None
        if len(self.members) == 1:
            (member,) = self.members.values()
            self.sole_member = None if member.settings.hosts or member.settings.paths else member
        if self.members:
            self.configure(self.members[min(self.members)].settings)

    @property
    def virtual_hosts(self) -> VirtualHosts[PublishedPort]:
        """The mapping from hostnames and paths to the services that share this port."""
        if self._hosts is None:
            self._hosts = VirtualHosts()
            for key in sorted(self.members):
                member = self.members[key]
                self._hosts.add(member.settings.hosts, member.settings.paths, member)
        return self._hosts

    def configure(self, settings: PortSettings) -> None:
        """Apply new settings. The idle timeout affects all connections, and the other settings only affect new ones."""
        self.settings = settings
        self._trusted = tuple(ipaddress.ip_network(network) for network in settings.proxy_from)
        self._trusted_proxies = tuple(ipaddress.ip_network(network) for network in settings.trusted_proxies)
        self.is_simple = not (
            settings.logged_as or settings.rate_per_s or settings.https_port or settings.compress or settings.h2c
        )
        self._allowed = tuple(ipaddress.ip_network(network) for network in settings.allow)
        self.idle_s = settings.idle_timeout_s
        self.capacity = settings.connections_max or self._share
        self.pause_or_resume_listeners()

    def configure_scaling(self, scaling: RouteScaling, traffic: TrafficCounters) -> None:
        self.scaling, self.traffic = scaling, traffic
        self._no_wake = frozenset(path.encode() for path in scaling.no_wake)
        has_header = scaling.canary_header and scaling.canary_version
        self._canary_header = f"\r\n{scaling.canary_header.lower()}:".encode() if has_header else b""
        self.has_request_rules = bool(self._no_wake or self._canary_header)

    def is_no_wake_path(self, target: bytes) -> bool:
        """Return whether a request target, without its query string, is one of the ``no-wake`` paths."""
        return bool(self._no_wake) and target.partition(b"?")[0] in self._no_wake

    def find_selected_version(self, header_lines: bytes) -> bool | None:
        """Return whether a request's ``canary-header`` selects the canary, or None if it selects no version."""
        if not self._canary_header:
            return None
        value = header_lines.lower().partition(self._canary_header)[2].partition(b"\r")[0]
        return _VERSION_CHOICES.get(value.strip())

    @property
    def load_balancing_policy(self) -> LoadBalancingPolicy:
        settings = self.settings
        return LoadBalancingPolicy(
            settings.algorithm, settings.slow_start_s, settings.local_first, self.scaling.is_watched
        )

    @property
    def is_at_connection_limit(self) -> bool:
        return self.open >= self.capacity

    @property
    def is_at_stream_limit(self) -> bool:
        """Whether connections and HTTP/2 streams together use up this port's share of the worker."""
        return self.open + self.streams >= max(self._share, self.capacity)

    def is_client_allowed(self, host: str) -> bool:
        return not self._allowed or _contains(self._allowed, host)

    def record_missing_proxy_header(self, host: str, now: float) -> None:
        reason = (
            f"{host} is in proxy-from but sent no PROXY protocol header: enable the PROXY protocol on that load "
            "balancer, or use trusted-proxy if it sends X-Forwarded-For"
        )
        for route in self.members.values() or (self,):
            route.record_failure_reason(reason, now)

    def expects_proxy_header(self, host: str) -> bool:
        """Return whether connections from this address start with a PROXY header."""
        return bool(self._trusted) and _contains(self._trusted, host)

    def is_trusted_balancer(self, host: str) -> bool:
        """Return whether this address is in ``proxy-from`` and sends forwarding headers instead of a PROXY header."""
        return not self.settings.is_tls and self.expects_proxy_header(host)

    def is_trusted_proxy(self, host: str) -> bool:
        """Return whether forwarding headers from this address are accepted."""
        return _contains(self._trusted_proxies, host) or self.is_trusted_balancer(host)

    def listens_on(self, host: str) -> bool:
        wildcard = "::" if ":" in host else "0.0.0.0"  # noqa: S104 - the address is only compared
        return any(listener.sock.getsockname()[0] in {host, wildcard} for listener in self.listeners)

    def record_failure_reason(self, reason: str, now: float, task_id: str = "", *, is_refused: bool = False) -> None:
        if task_id and task_id not in self.pool.targets:
            return  # The attempt outlasted the task's place in the route, so no probe would clear the reason.
        self.unserved, self.failed_task, self.is_refused = reason, task_id, is_refused
        self.unserved_until = now + UNSERVED_S

    def add_connection(self) -> None:
        if self.shared_port is not None:
            self.shared_port.add_connection()
            return
        self.open += 1
        if self.is_at_connection_limit:
            self.pause_or_resume_listeners()

    def remove_connection(self) -> None:
        if self.shared_port is not None:
            self.shared_port.remove_connection()
            return
        was_full = self.is_at_connection_limit
        self.open -= 1
        if was_full:
            self.pause_or_resume_listeners()

    def pause_or_resume_listeners(self) -> None:
        for listener in self.listeners:
            listener.pause_or_resume()


def _contains(networks: tuple[Network, ...], host: str) -> bool:
    address = ipaddress.ip_address(unmap_address(host))
    return any(address.version == network.version and address in network for network in networks)
