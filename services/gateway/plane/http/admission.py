"""Routes an HTTP request to a service, applies the rate limit, and builds its access log entry."""

from __future__ import annotations

import mmap
import os

from swarmbus.gateway.core.http.headers import (
    BadRequest,
    GatewayResponse,
    certificate_pending_response,
    https_redirect,
    too_many_requests_response,
)
from swarmbus.gateway.core.http.hooks import Admission
from swarmbus.gateway.core.http.messages import Request
from swarmbus.gateway.core.http.rate_limit import TABLE_BYTES, ClientRateLimiter
from swarmbus.gateway.core.http.virtual_hosts import host_and_path, is_path_unpredictable, list_path_interpretations
from swarmbus.gateway.plane.http.client_info import HttpClientInfo
from swarmbus.gateway.plane.load_balancing.connections import ConnectionTracker
from swarmbus.gateway.plane.load_balancing.published_port import PublishedPort

CACHED_HOSTS_MAX = 1024
CACHED_HOST_BYTES_MAX = 256


def find_service(
    connections: ConnectionTracker, published: PublishedPort, request: Request, *, is_plain: bool
) -> PublishedPort:
    """Return the route of the service that handles a request.

    Raises GatewayResponse if the gateway sends the response itself, which includes the case that no service matches.
    """
    host = request.known.get(b"host", b"")
    if not (is_plain and connections.static_responses):
        cached = published.services_by_host.get(host) or (published.sole_member if is_plain else None)
        if cached is not None:
            return cached
    name, path = host_and_path(host, request.target)
    if is_plain and path in connections.static_responses:
        raise GatewayResponse(200, connections.static_responses[path])
    service, *others = {published.virtual_hosts.owner(name, each) for each in list_path_interpretations(path)}
    if others or (is_path_unpredictable(request.target) and published.virtual_hosts.has_paths(name)):
        raise BadRequest(400, "ambiguous path: it can belong to a different service after normalization")
    is_served = service is not None and service.settings.http_head_bytes_max and (is_plain or service.certificate)
    if service is not None and not is_served and request.version == b"2":
        # Respond with 421 so that the browser opens a new connection for this host. Browsers otherwise reuse a
        # connection for every name in its certificate.
        raise BadRequest(421, "this host needs its own connection")
    if service is None or not is_served:
        error = BadRequest(404, "no service matches this host and path")
        error.closes = service is not None  # A new connection can reach that service by its TLS server name.
        raise error
    has_capacity = len(published.services_by_host) < CACHED_HOSTS_MAX and len(host) < CACHED_HOST_BYTES_MAX
    if has_capacity and not published.virtual_hosts.has_paths(name):
        published.services_by_host[host] = service
    return service


def skip_https_redirect(info: HttpClientInfo, redirect: PublishedPort, request: Request) -> PublishedPort:
    """Return the route that a redirect to HTTPS points to if its trusted proxy has terminated TLS, or else ``redirect``.

    Such a visitor would be redirected to the URL that it requested. Raises GatewayResponse.
    """
    port = info.connections.ports.get(f"{redirect.settings.https_port}/tcp")
    if port is None or redirect.settings.is_uncertified or not port.listens_on(info.destination.host):
        return redirect
    service = find_service(info.connections, port, request, is_plain=False)
    return service if info.get_forwarding_headers(service).identify(request.known).scheme == "https" else redirect


def require_https(service: PublishedPort, request: Request) -> None:
    """Raise the GatewayResponse for a plain HTTP request to a service that is served only over HTTPS."""
    name, _ = host_and_path(request.known.get(b"host", b""), request.target)
    if service.settings.is_uncertified:
        raise certificate_pending_response(name)
    raise https_redirect(name, service.settings.https_port, request.target.decode("latin-1"))


def check_rate_limit(connections: ConnectionTracker, service: PublishedPort, client: str) -> None:
    """Count a request toward a client's rate limit. Raises GatewayResponse if the client exceeds the limit."""
    settings = service.settings
    if connections.client_rates is None:
        connections.client_rates = _open_rate_limit_table(connections.files.client_rates)
    wait_s = connections.client_rates.acquire_or_get_delay_s(
        client, service.key, connections.loop.now, per_s=settings.rate_per_s, burst=settings.rate_burst
    )
    if wait_s:
        raise too_many_requests_response(wait_s)


def _open_rate_limit_table(path: str) -> ClientRateLimiter:
    """Return the rate limit table that the node's workers share, or a private one if the file is unavailable."""
    if not path:
        return ClientRateLimiter(mmap.mmap(-1, TABLE_BYTES))
    try:
        file = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            # Allocate the blocks now, because writing to a sparse mapped file on a full disk kills the process.
            os.posix_fallocate(file, 0, TABLE_BYTES)
            return ClientRateLimiter(mmap.mmap(file, TABLE_BYTES))
        finally:
            os.close(file)
    except OSError:
        return ClientRateLimiter(mmap.mmap(-1, TABLE_BYTES))


class AccessLogEntry:
    __slots__ = ("_client", "_connections", "_request", "_service", "_started_at", "admission", "body_bytes")

    def __init__(self, connections: ConnectionTracker, service: PublishedPort, request: Request, client: str) -> None:
        self._connections = connections
        self._service = service.settings.logged_as, service.scaling.service_id
        self._request = request
        self._client = client
        self._started_at = connections.loop.now
        self.admission: Admission | None = None
        self.body_bytes = 0
        """The number of response body bytes that were sent to the client."""

    def write(self, status: int, task: str, *, broke_off: bool) -> None:
        connections, request = self._connections, self._request
        connections.log_request(
            *self._service,
            {
                "client": self._client,
                "method": request.method.decode("latin-1"),
                "host": request.known.get(b"host", b"").decode("latin-1"),
                "path": request.target.partition(b"?")[0].decode(errors="backslashreplace"),
                "status": status,
                "bytes": self.body_bytes,
                "duration_s": round(connections.loop.now - self._started_at, 4),
                "task": task,
                "protocol": "HTTP/" + request.version.decode(),
                **({"user": self.admission.user} if self.admission is not None and self.admission.user else {}),
                **({"broke_off": True} if broke_off else {}),
            },
        )
