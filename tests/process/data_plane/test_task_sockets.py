"""Tests that a route with ``task_socket`` never reaches a process that listens on the task's TCP port."""

from __future__ import annotations

import asyncio
import select
import socket
from contextlib import closing, suppress
from pathlib import Path

import pytest

from swarmbus.kit.model.networking.port_policies import format_task_socket_name
from swarmbus.kit.model.specs import HttpConfig, IngressConfig
from tests.support.hosts.ports import free_port
from tests.support.nodes.data_plane import HOST, PlaneClient, backend, plane, route
from tests.support.running import run_async

pytestmark = pytest.mark.ci


async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(asyncio.IncompleteReadError):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")


async def is_served(port: int) -> bool:
    client = await PlaneClient.connect(port)
    try:
        client.writer.write(b"GET / HTTP/1.1\r\nHost: example.org\r\n\r\n")
        return b" 200 " in await client.reader.readline()
    except ConnectionError:
        return False
    finally:
        await client.disconnect()


@pytest.mark.parametrize("http", [HttpConfig(), None])
def test_tcp_listener_gets_nothing_before_during_or_after_task(tmp_path: Path, http: HttpConfig | None) -> None:
    async def scenario(other: socket.socket) -> None:
        port, task_port = free_port(), other.getsockname()[1]
        backends = backend("near", task_port), backend("far", task_port, node="n2")
        async with plane(tmp_path) as running:
            await running.show(route(port, *backends, ingress=IngressConfig(http=http, task_socket=True)))
            assert not await is_served(port)
            run_dir = next(tmp_path.rglob("plane.sock")).parent
            async with await asyncio.start_unix_server(respond, run_dir / format_task_socket_name(task_port)):
                assert await is_served(port)
            assert not await is_served(port)

    with socket.create_server((HOST, 0)) as other:
        run_async(scenario(other))
        assert not select.select([other], [], [], 0)[0]
