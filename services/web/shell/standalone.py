"""Serves the dashboard outside a node's web process: in a task behind the cluster's edge, or on a user's computer."""

from __future__ import annotations

import asyncio
import math
import os
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

from swarmbus.client.client import Client
from swarmbus.kit.bus.local_socket import ClaimedSocket
from swarmbus.kit.bus.ports import HostPort
from swarmbus.kit.bus.zmq_descriptors import PendingConnections
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.ids import SystemIds
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.web.core.local_sessions import LocalSessions
from swarmbus.web.shell.app import UNAUTHENTICATED_MAX, start_listener, start_runner
from swarmbus.web.shell.commands import CommandRunner
from swarmbus.web.shell.context import HandlerContext, ListenerKind

LOCAL_HOST = "127.0.0.1"


@asynccontextmanager
async def serve_behind_edge(control_socket: str, path: Path, host_name: str) -> AsyncIterator[None]:
    """Serve plain HTTP on a Unix socket for the edge, which terminates TLS for ``host_name``, until the block exits.

    ``control_socket`` is a manager's socket.

    A request whose Host header isn't ``host_name`` gets status 403, except for ``GET /_ping``, which a health check can
    use. Only that path, the static files, and ``/ui/login`` need no user's session or token.

    The edge sends the requests of different clients over one connection, so a connection never identifies a caller.
    """
    pending = PendingConnections(lambda: None, timeout_s=math.inf, limit=UNAUTHENTICATED_MAX)
    async with Client(control_socket) as client:
        context = HandlerContext(
            client=client,
            clock=SystemClock(),
            ids=SystemIds(),
            commands=CommandRunner(is_isolated=True),
            listener_kind=ListenerKind.EDGE,
            host_name=host_name.lower(),
            unauthenticated=pending,
        )
        with closing(ClaimedSocket(str(path), mode=0o600)) as claimed:
            async with _serve(context, claimed.socket):
                yield
    pending.clear()


@asynccontextmanager
async def serve_locally(
    control_socket: str,
    port: int,
    sessions: LocalSessions,
    users: frozenset[int] | None,
    *,
    public_host: str,
    running_operations: list[str] | None,
) -> AsyncIterator[int]:
    """Serve on loopback with the permissions of a socket or credential file, and yield the port.

    Port 0 selects a free port. If ``users`` is set, only processes with one of those UIDs can sign in.
    """
    async with Client(control_socket) as client:
        context = HandlerContext(
            client=client,
            clock=SystemClock(),
            ids=SystemIds(),
            commands=CommandRunner(is_isolated=True, ignores_terminal=True),
            listener_kind=ListenerKind.LOCAL,
            public_host=public_host,
            running_operations=[] if running_operations is None else running_operations,
            local_sessions=sessions,
            local_users=users,
        )
        async with _serve(context, HostPort(LOCAL_HOST, port)) as listener:
            yield listener.sockets[0].getsockname()[1]


@asynccontextmanager
async def _serve(context: HandlerContext, address: HostPort | socket.socket) -> AsyncIterator[asyncio.Server]:
    runner = await start_runner(context)
    try:
        async with TaskOwner("connections") as owner:
            try:
                listener = await start_listener(runner, address, None, context.unauthenticated, owner)
            except OSError as error:
                raise FailedPrecondition(f"cannot listen on {address}: {os.strerror(error.errno or 0)}") from None
            with closing(listener):
                yield listener
    finally:
        await runner.cleanup()
