"""The discovery endpoint, a read-only HTTP API that lists the backends of published ports.

The app starts it if ``listen_discovery`` is set. It serves ``/metrics``, ``/v1/discovery/prometheus``, and
``/v1/discovery/traefik``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from http import HTTPStatus

from swarmbus.gateway.core import discovery
from swarmbus.kit.messages.routes import IngressStatus, Route
from swarmbus.kit.runtime.telemetry.http_server import HttpListener, PageResponse
from swarmbus.kit.runtime.telemetry.prometheus_format import format_prometheus_metrics

JSON = "application/json"


class DiscoveryServer:
    def __init__(
        self, routes: Callable[[], Iterable[Route] | None], status: Callable[[], Awaitable[IngressStatus]]
    ) -> None:
        self._routes = routes
        self._status = status
        self._http = HttpListener("discovery", self.render_page, keep_alive=True)

    async def open(self, host: str, port: int) -> None:
        """Start listening. Raises FailedPrecondition if the address can't be bound."""
        await self._http.open(host, port)

    @property
    def port(self) -> int:
        return self._http.port

    async def close(self) -> None:
        """Stop listening. Safe to call more than once."""
        await self._http.close()

    async def render_page(self, path: str) -> PageResponse:
        routes = self._routes()
        match path:
            case "/metrics":
                families = discovery.build_metric_families(await self._status(), routes or ())
                return PageResponse(format_prometheus_metrics(families), "text/plain; version=0.0.4")
            case "/v1/discovery/prometheus" if routes is not None:
                return PageResponse(discovery.render_prometheus_targets(routes).decode(), JSON)
            case "/v1/discovery/traefik" if routes is not None:
                return PageResponse(discovery.render_traefik_config(routes).decode(), JSON)
            case "/v1/discovery/prometheus" | "/v1/discovery/traefik":
                return PageResponse(
                    "this node has no routes from the leader yet\n", status=HTTPStatus.SERVICE_UNAVAILABLE
                )
            case _:
                return PageResponse("", status=HTTPStatus.NOT_FOUND)
