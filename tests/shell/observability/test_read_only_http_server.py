"""Tests how the small HTTP server for metrics, discovery, and debugging handles browser requests, and how it closes."""

from __future__ import annotations

import asyncio
import random
import socket

import pytest

from swarmbus.gateway.shell.dns import STREAM_TIMEOUT_S, DnsServer
from swarmbus.kit.runtime.telemetry.http_server import HttpListener, PageResponse
from tests.support.running import run_async


@pytest.mark.parametrize(
    ("header", "status"),
    [
        ("Host: 127.0.0.1:9323", b"200"),
        ("Host: evil.example:9323", b"403"),
        ("Host: localhost\r\nSec-Fetch-Site: cross-site", b"403"),
        ("Host: localhost\r\nOrigin: https://evil.example", b"403"),
    ],
)
def test_cross_origin_requests_are_rejected(header: str, status: bytes) -> None:
    async def show(path: str) -> PageResponse:
        return PageResponse(f"figures at {path}")

    async def scenario() -> None:
        server = HttpListener("metrics", show)
        await server.open("127.0.0.1", 0)
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        writer.write(f"GET /metrics?all=1 HTTP/1.1\r\n{header}\r\n\r\n".encode())
        head, _, body = (await reader.read()).partition(b"\r\n\r\n")
        writer.close()
        await server.close()
        assert (head.split()[1], body) == (status, b"figures at /metrics" if status == b"200" else b"")

    run_async(scenario())


@pytest.mark.parametrize("iterations", [3, 4, 5])  # The connection has a transport, and its handler then starts.
@pytest.mark.parametrize("kind", ["http", "dns"])
def test_closing_does_not_wait_for_client_that_just_connected(kind: str, iterations: int) -> None:
    async def show(path: str) -> PageResponse:
        return PageResponse(path)

    async def scenario() -> None:
        server = HttpListener("metrics", show) if kind == "http" else DnsServer(tuple, random.Random(0))
        await server.open("127.0.0.1", 0)
        with socket.create_connection(("127.0.0.1", server.port)):
            for _ in range(iterations):
                await asyncio.sleep(0)
            await asyncio.wait_for(server.close(), STREAM_TIMEOUT_S / 2)

    run_async(scenario())
