"""The HTTP server: routing, authorization, and error responses.

Docker's paths work with and without the ``/v1.xx`` prefix.

Invariants: changes require authorization, and only authorized callers see sensitive values such as environment
variables. Every error response is in Docker's JSON format. Cross-origin browser requests are rejected.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable

from aiohttp import web
from aiohttp.typedefs import Middleware

from swarmbus.client.quorum import missing_managers
from swarmbus.kit.errors import (
    DeadlineExceeded,
    FailedPrecondition,
    PermissionDenied,
    SwarmError,
    Unavailable,
)
from swarmbus.kit.model.security.cross_origin import is_cross_origin
from swarmbus.kit.runtime.log import Log
from swarmbus.spec.json import BadRequest
from swarmbus.web.core import errors, versions
from swarmbus.web.core.errors import WrongNodeStateError
from swarmbus.web.core.unsupported_endpoints import unsupported_error
from swarmbus.web.shell import dashboard, secrets_configs
from swarmbus.web.shell.containers import ContainerHandlers
from swarmbus.web.shell.context import BODY_BYTES_MAX, HandlerContext, ListenerKind, encode_response, json_response
from swarmbus.web.shell.dashboard import DashboardHandlers
from swarmbus.web.shell.distribution import ImageDistributionHandlers
from swarmbus.web.shell.networks import NetworkHandlers
from swarmbus.web.shell.peer_users import find_peer_uid
from swarmbus.web.shell.services import ServiceHandlers, TaskHandlers
from swarmbus.web.shell.sign_in import LOGIN_PATH, SignInHandlers
from swarmbus.web.shell.streams import StreamHandlers
from swarmbus.web.shell.swarm import NodeHandlers, SwarmHandlers
from swarmbus.web.shell.system import API_VERSION, SERVER, SystemHandlers
from swarmbus.web.shell.volumes import VolumeHandlers

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
READS = frozenset({"GET", "HEAD"})
JSON_TYPE = "application/json"
HEADERS = {
    API_VERSION: versions.format_version(versions.MAX_VERSION),
    "Docker-Experimental": "false",
    "Ostype": "linux",
    "Server": f"{SERVER} (linux)",
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
}
UNAVAILABLE = "The cluster is unavailable. Try again in a moment."
HSTS_S = 30 * 86400
SIGN_IN_LOG_INTERVAL_S = 10.0
LOG = Log("http")


def make_app(context: HandlerContext) -> web.Application:
    app = web.Application(client_max_size=BODY_BYTES_MAX, middlewares=[_create_auth_middleware(context)])
    app.on_response_prepare.append(_add_default_response_headers)
    if context.listener_kind is ListenerKind.EDGE:
        app.on_response_prepare.append(_require_https)
    streams = StreamHandlers(context)
    app.on_shutdown.append(streams.close)
    for method, path, handler in _build_routes(context, streams):
        app.router.add_route(method, path, handler)
        app.router.add_route(method, f"/{{api:{versions.PATTERN}}}{path}", handler)
    app.router.add_route("*", "/{rest:.*}", _handle_unknown_path)
    return app


def _build_routes(context: HandlerContext, streams: StreamHandlers) -> tuple[tuple[str, str, Handler], ...]:
    swarm, nodes = SwarmHandlers(context), NodeHandlers(context)
    services = ServiceHandlers(context)
    tasks = TaskHandlers(context, services)
    dashboard_handlers = DashboardHandlers(context, streams, services)
    networks, volumes = NetworkHandlers(context), VolumeHandlers(context)
    secrets, configs = (
        secrets_configs.create_secret_handlers(context.client, context.ids),
        secrets_configs.create_config_handlers(context.client),
    )
    sign_in = SignInHandlers(context)
    return (
        *_build_host_routes(context, swarm),
        ("GET", LOGIN_PATH, sign_in.describe),
        ("POST", LOGIN_PATH, sign_in.log_in),
        ("POST", "/ui/logout", sign_in.log_out),
        *dashboard_handlers.routes(),
        ("GET", "/events", streams.events),
        ("GET", "/distribution/{name:.+}/json", ImageDistributionHandlers(context).inspect),
        ("GET", "/networks", networks.list),
        ("POST", "/networks/create", networks.create),
        ("POST", "/networks/prune", networks.prune),
        ("GET", "/networks/{ref}", networks.inspect),
        ("DELETE", "/networks/{ref}", networks.remove),
        ("GET", "/volumes", volumes.list),
        ("POST", "/volumes/create", volumes.create),
        ("POST", "/volumes/prune", volumes.prune),
        ("GET", "/volumes/{ref}", volumes.inspect),
        ("PUT", "/volumes/{ref}", volumes.update),
        ("DELETE", "/volumes/{ref}", volumes.remove),
        ("GET", "/swarm", swarm.inspect),
        ("POST", "/swarm/update", swarm.update),
        ("GET", "/swarm/unlockkey", swarm.get_unlock_key),
        ("POST", "/swarm/unlock", swarm.reject_unlock),
        ("GET", "/nodes", nodes.list),
        ("GET", "/nodes/{ref}", nodes.inspect),
        ("POST", "/nodes/{ref}/update", nodes.update),
        ("DELETE", "/nodes/{ref}", nodes.remove),
        ("GET", "/services", services.list),
        ("POST", "/services/create", services.create),
        ("GET", "/services/{ref}", services.inspect),
        ("POST", "/services/{ref}/update", services.update),
        ("DELETE", "/services/{ref}", services.remove),
        ("GET", "/services/{ref}/logs", streams.service_logs),
        ("GET", "/secrets", secrets.list),
        ("POST", "/secrets/create", secrets.create),
        ("GET", "/secrets/{ref}", secrets.inspect),
        ("POST", "/secrets/{ref}/update", secrets.update),
        ("DELETE", "/secrets/{ref}", secrets.remove),
        ("GET", "/configs", configs.list),
        ("POST", "/configs/create", configs.create),
        ("GET", "/configs/{ref}", configs.inspect),
        ("POST", "/configs/{ref}/update", configs.update),
        ("DELETE", "/configs/{ref}", configs.remove),
        ("GET", "/tasks", tasks.list),
        ("GET", "/tasks/{ref}", tasks.inspect),
        ("GET", "/tasks/{ref}/logs", streams.task_logs),
    )


def _build_host_routes(context: HandlerContext, swarm: SwarmHandlers) -> tuple[tuple[str, str, Handler], ...]:
    """Return the routes that describe or change the node that the server runs on."""
    system, containers = SystemHandlers(context), ContainerHandlers(context)
    if context.node is None:
        return (("GET", "/_ping", _respond_to_health_check), ("GET", "/info", system.list_managers))
    return (
        ("GET", "/_ping", system.ping),
        ("HEAD", "/_ping", system.ping),
        ("GET", "/version", system.version),
        ("GET", "/info", system.info),
        ("GET", "/metrics", system.metrics),
        ("POST", "/networks/{ref}/connect", containers.connect_network),
        ("POST", "/networks/{ref}/disconnect", containers.disconnect_network),
        ("POST", "/containers/create", containers.create),
        ("GET", "/containers/{ref}/json", containers.inspect),
        ("POST", "/swarm/init", swarm.init),
        ("POST", "/swarm/join", swarm.reject_join),
        ("POST", "/swarm/leave", swarm.reject_leave),
    )


def _create_auth_middleware(context: HandlerContext) -> Middleware:
    failures, next_log_at = 0, -math.inf

    def log_failed_sign_in(request: web.Request) -> None:
        nonlocal failures, next_log_at
        failures += 1
        if (now := context.clock.monotonic()) >= next_log_at:
            next_log_at = now + SIGN_IN_LOG_INTERVAL_S
            LOG.warning("sign-in failed", addr=request.remote or "", total=failures)

    async def authorize(request: web.Request) -> None:
        if request.path == LOGIN_PATH:
            await _reject_other_local_user(context, request)
        # The dashboard's files need no sign-in, because the dashboard must load before it can prompt for the token.
        elif not dashboard.is_auth_exempt(request):
            try:
                await context.authenticate(request)
            finally:
                if "Authorization" in request.headers and context.get_caller(request) is None:
                    log_failed_sign_in(request)
            if request.method not in READS:
                context.require_write_access(request)

    @web.middleware
    async def authorize_and_handle(request: web.Request, handler: Handler) -> web.StreamResponse:
        context.record_request(request)
        response: web.StreamResponse
        try:
            versions.split_api_version_prefix(request.path)
            if not _is_health_check(context, request):
                _reject_cross_origin_request(context, request)
                await authorize(request)
            response = await handler(request)
        except SwarmError as error:
            status, text = errors.to_http_error(await _as_public_error(context, request, error))
            LOG.debug("HTTP request rejected", method=request.method, path=request.path, status=status, cause=text)
            response = json_response({"message": text}, status=status)
        except web.HTTPException as error:
            response = json_response({"message": error.reason}, status=error.status)
        return await encode_response(response)

    return authorize_and_handle


async def _as_public_error(context: HandlerContext, request: web.Request, error: SwarmError) -> SwarmError:
    """Return the error that a caller may see. An outage's details name managers, so they need a sign-in."""
    is_on_host = context.listener_kind in {ListenerKind.SOCKET, ListenerKind.LOOPBACK}
    is_known = context.get_caller(request) is not None or context.get_local_session(request)
    if is_on_host or is_known:
        return await _as_docker_error(context, error)
    if isinstance(error, FailedPrecondition) and not context.is_manager:
        return WrongNodeStateError("this node is a worker: sign in on a manager")
    return WrongNodeStateError(UNAVAILABLE) if isinstance(error, Unavailable | DeadlineExceeded) else error


async def _as_docker_error(context: HandlerContext, error: SwarmError) -> SwarmError:
    """Return Docker's error if a request failed because this node is a worker or the cluster has no quorum."""
    if not context.is_manager:
        managers = (each.addr for each in context.node_facts.managers)
        return errors.make_not_a_manager_error(managers) if isinstance(error, FailedPrecondition) else error
    if isinstance(error, WrongNodeStateError) or not isinstance(error, Unavailable | DeadlineExceeded):
        return error
    try:
        missing = missing_managers(await context.client.nodes.list(stale=True))
    except SwarmError:
        return error
    return errors.make_no_leader_error(missing) if missing else error


def _reject_cross_origin_request(context: HandlerContext, request: web.Request) -> None:
    """On TCP, reject cross-origin browser requests, to which the browser would attach the user's certificate."""
    if context.listener_kind is ListenerKind.SOCKET:
        return
    on_loopback = context.listener_kind in {ListenerKind.LOOPBACK, ListenerKind.LOCAL}
    is_other_host = context.listener_kind is ListenerKind.EDGE and _get_host_name(request) != context.host_name
    if is_other_host or is_cross_origin(request.method, request.headers.items(), on_loopback=on_loopback):
        raise PermissionDenied("request denied: unexpected Host or Origin header")
    if context.listener_kind is not ListenerKind.LOOPBACK and request.body_exists and request.content_type != JSON_TYPE:
        # Require JSON, because it is the only request body that a cross-origin page can't send without a CORS
        # preflight.
        raise BadRequest(f"unsupported Content-Type header ({request.content_type}): must be '{JSON_TYPE}'")


def _get_host_name(request: web.Request) -> str:
    return request.headers.get("Host", "").partition(":")[0].lower().removesuffix(".")


async def _reject_other_local_user(context: HandlerContext, request: web.Request) -> None:
    """Reject a sign-in by another user of this computer, who can read the link in the browser's arguments."""
    if context.local_users is None or request.method in READS:
        return
    peer, local = request.get_extra_info("peername"), request.get_extra_info("sockname")
    if not peer or not local or await asyncio.to_thread(find_peer_uid, peer, local) not in context.local_users:
        raise PermissionDenied("only the user who runs `swarmctl dashboard` can sign in, also through an ssh tunnel")


def _is_health_check(context: HandlerContext, request: web.Request) -> bool:
    return context.listener_kind is ListenerKind.EDGE and (request.method, request.path) == ("GET", "/_ping")


async def _respond_to_health_check(request: web.Request) -> web.StreamResponse:
    return web.Response(text="OK")


async def _require_https(request: web.Request, response: web.StreamResponse) -> None:
    response.headers["Strict-Transport-Security"] = f"max-age={HSTS_S}"


async def _add_default_response_headers(request: web.Request, response: web.StreamResponse) -> None:
    version = response.headers.get(API_VERSION, HEADERS[API_VERSION])
    response.headers.update({**HEADERS, API_VERSION: version})


async def _handle_unknown_path(request: web.Request) -> web.StreamResponse:
    """Respond with 501 for unsupported Docker endpoints, and with 404 for all other paths."""
    error = unsupported_error(request.method, versions.split_api_version_prefix(request.path)[1])
    if error is not None:
        raise error
    return json_response({"message": "page not found"}, status=404)
