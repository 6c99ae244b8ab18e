"""The web process, which serves HTTP listeners and is a client of the node's control API."""

from __future__ import annotations

import asyncio
import math
import socket
import ssl
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

from aiohttp import web

from swarmbus.client.client import Client
from swarmbus.kit.bus.local_socket import BACKLOG, ClaimedSocket
from swarmbus.kit.bus.ports import HostPort, parse_address
from swarmbus.kit.bus.reconnect import BackOff
from swarmbus.kit.bus.zmq_descriptors import PendingConnections
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.lifecycle.app import AppDependencies
from swarmbus.kit.model.text import decode_bytes
from swarmbus.kit.runtime.files import make_directory
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.kit.runtime.text_files import format_secret_path, read_file
from swarmbus.web.config import WebSettings
from swarmbus.web.shell.context import HandlerContext, ListenerKind
from swarmbus.web.shell.engine import EngineProxy
from swarmbus.web.shell.server import make_app
from swarmbus.web.shell.standalone_containers import ContainerAttachmentClient
from swarmbus.web.shell.tls import load_self_signed_certificate, load_tls_directory

UNIX = "unix://"
HTTPS = "https://"
LOOPBACK = frozenset({"127.0.0.1", "::1", "localhost"})
SOCKET_MODE = 0o660
SHUTDOWN_TIMEOUT_S = 3.0
"""How long in-flight requests can take to finish when the process stops."""
TOKEN_BYTES_MAX = 4096
LISTEN_RETRY_MAX_S = 10.0
"""The maximum delay between attempts to bind a port that is in use. The other listeners serve in the meantime."""
UNAUTHENTICATED_MAX = 512
"""The maximum number of TCP connections that haven't sent valid credentials. A new one evicts the oldest."""


class _SocketHandover(asyncio.Protocol):
    """Passes on an accepted socket, which asyncio otherwise exposes only after the TLS handshake."""

    def __init__(self, serve: Callable[[socket.socket], object]) -> None:
        self._serve = serve

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        with closing(transport), suppress(OSError):
            self._serve(transport.get_extra_info("socket").dup())


class WebApp:
    def __init__(self, settings: WebSettings, runtime: AppDependencies) -> None:
        self._settings = settings
        self._runtime = runtime
        self._client = Client(
            settings.control_socket,
            timeout_s=settings.control_timeout_s,
            bus=runtime.bus,
            clock=runtime.clock,
            ids=runtime.ids,
        )
        self._runners: list[web.AppRunner] = []
        self._sockets: list[ClaimedSocket] = []
        self._listeners: list[asyncio.Server] = []
        self._engine = _create_engine_proxy(settings)
        self._containers = ContainerAttachmentClient(runtime, settings.control_socket)
        self._owner = TaskOwner("web")
        self._log = Log("web")

    async def start(self) -> None:
        if not self._settings.listen_addresses:
            raise InvalidArgument.at("listen_http", "is empty", hint="use unix:///path or 127.0.0.1:2375")
        self._unauthenticated = PendingConnections(lambda: None, timeout_s=math.inf, limit=UNAUTHENTICATED_MAX)
        token = _read_token_file(self._settings.token_file)
        for address in self._settings.listen_addresses:
            if address.startswith(UNIX):
                await self._open_unix_listener(Path(address.removeprefix(UNIX)))
            else:
                host_port = parse_address(address.removeprefix("tcp://").removeprefix(HTTPS), path="listen_http")
                await self._open_tcp_listener(host_port, self._create_tls_context(address), token)

    async def serve(self) -> None:
        await asyncio.Event().wait()

    async def stop(self) -> None:
        """Close the listeners, wait for in-flight requests, and remove the sockets."""
        for listener in self._listeners:
            listener.close()
        await self._owner.close()
        await self._engine.close()
        for runner in self._runners:
            await runner.cleanup()
        for claimed in self._sockets:
            claimed.close()
        await self._containers.close()
        await self._client.close()

    async def _open_unix_listener(self, path: Path) -> None:
        runner = await self._create_app_runner(ListenerKind.SOCKET)
        serve, loop = runner.server, asyncio.get_running_loop()
        assert serve is not None, "the runner is set up"
        claimed = _bind_unix_socket(path, self._settings.socket("keeper"))
        self._sockets.append(claimed)
        self._listeners.append(
            await loop.create_server(
                lambda: self._engine.create_routing_protocol(serve), sock=claimed.socket, backlog=BACKLOG
            )
        )
        self._log.info("listening for HTTP", addr=f"{UNIX}{path}")

    def _create_tls_context(self, address: str) -> ssl.SSLContext | None:
        """Return the TLS context for a TCP address, or None if it serves plain HTTP."""
        if self._settings.http_tls_dir:
            return load_tls_directory(Path(self._settings.http_tls_dir))
        if address.startswith(HTTPS):
            return load_self_signed_certificate(self._settings.state_dir, self._runtime.clock.wall())
        return None

    async def _open_tcp_listener(self, address: HostPort, tls: ssl.SSLContext | None, token: str) -> None:
        if tls is None and address.host not in LOOPBACK:
            raise InvalidArgument.at(
                "listen_http",
                "would be open to everyone without authentication",
                str(address),
                f"listen on loopback, or use {HTTPS}{address}, which requires each user to sign in",
            )
        runner = await self._create_app_runner(
            ListenerKind.LOOPBACK if tls is None else ListenerKind.CERTIFICATE, token
        )
        try:
            await self._listen(runner, address, tls)
        # Retry in the background. Another process may have the port, or the host may not have the address yet.
        except OSError as error:
            self._log.error("failed to listen, retrying", addr=str(address), cause=error.strerror or str(error))
            self._owner.spawn(f"listen on {address}", self._retry_listen_with_backoff(runner, address, tls))

    async def _retry_listen_with_backoff(
        self, runner: web.AppRunner, address: HostPort, tls: ssl.SSLContext | None
    ) -> None:
        back_off = BackOff(max_s=LISTEN_RETRY_MAX_S)
        while True:
            await back_off.wait()
            with suppress(OSError):
                return await self._listen(runner, address, tls)

    async def _listen(self, runner: web.AppRunner, address: HostPort, tls: ssl.SSLContext | None) -> None:
        self._listeners.append(await start_listener(runner, address, tls, self._unauthenticated, self._owner))
        self._log.info("listening for HTTP", addr=str(address), tls=tls is not None)

    async def _create_app_runner(self, kind: ListenerKind, token: str = "") -> web.AppRunner:
        context = HandlerContext(
            client=self._client,
            clock=self._runtime.clock,
            ids=self._runtime.ids,
            node=self._runtime.node,
            state_dir=self._settings.state_dir,
            listener_kind=kind,
            token=token,
            overlay_port=self._settings.overlay_port,
            engine=self._engine if kind is ListenerKind.SOCKET else None,
            containers=self._containers,
            unauthenticated=self._unauthenticated,
        )
        runner = await start_runner(context)
        self._runners.append(runner)
        return runner


async def start_runner(context: HandlerContext) -> web.AppRunner:
    runner = web.AppRunner(
        make_app(context),
        handle_signals=False,
        handler_cancellation=True,
        access_log=None,
        shutdown_timeout=SHUTDOWN_TIMEOUT_S,
    )
    await runner.setup()
    return runner


async def start_listener(
    runner: web.AppRunner,
    address: HostPort | socket.socket,
    tls: ssl.SSLContext | None,
    unauthenticated: PendingConnections | None,
    owner: TaskOwner,
) -> asyncio.Server:
    server, loop = runner.server, asyncio.get_running_loop()
    assert server is not None, "the runner is set up"

    async def serve(connection: socket.socket) -> None:
        if unauthenticated is not None:
            unauthenticated.add(connection.fileno())
        try:
            await loop.connect_accepted_socket(server, connection, ssl=tls)
        except OSError as error:  # The TLS handshake failed.
            error.__traceback__ = None  # Break a reference cycle that holds asyncio's 256 KiB TLS buffer.

    handover = _SocketHandover(lambda connection: owner.spawn("handshake", serve(connection)))
    if isinstance(address, socket.socket):
        return await loop.create_server(lambda: handover, sock=address)
    return await loop.create_server(lambda: handover, address.host, address.port)


def _create_engine_proxy(settings: WebSettings) -> EngineProxy:
    """Return the node's engine. If its socket is one of this process's own listeners, there is no engine."""
    path = Path(settings.docker_socket)
    own = {Path(each.removeprefix(UNIX)).resolve() for each in settings.listen_addresses if each.startswith(UNIX)}
    return EngineProxy(Path() if path.resolve() in own else path)


def _bind_unix_socket(path: Path, keeper: str) -> ClaimedSocket:
    """Bind a Unix socket that this process's user and group can access."""
    try:
        if not path.parent.exists():  # Recreate the parent directory, because /run is emptied at each boot.
            make_directory(path.parent)
        # Remove an empty directory at the socket's path. A container engine that starts first creates one if a
        # container bind-mounts the socket.
        if path.is_dir() and not any(path.iterdir()):
            path.rmdir()
    except OSError as error:
        raise FailedPrecondition(f"cannot listen on {path}: {error.strerror}") from None
    return ClaimedSocket(str(path), mode=SOCKET_MODE, keeper=keeper)


def _read_token_file(path: Path | None) -> str:
    if path is None:
        return ""
    try:
        token = decode_bytes(read_file(path))[:TOKEN_BYTES_MAX].strip()
    except OSError as error:
        raise InvalidArgument(f"cannot read the token file {format_secret_path(path)}: {error.strerror}") from None
    if not token:
        raise InvalidArgument(f"the token file {path} is empty")
    return token
