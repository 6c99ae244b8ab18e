"""Tests the adapter for the blocking streams of the docker package."""

from __future__ import annotations

import io

import requests
from docker.types import CancellableStream

from swarmbus.agent.drivers.docker.streams import AsyncStreamAdapter
from tests.support.running import run_async


def test_response_is_closed_when_its_stream_ends() -> None:
    response = requests.Response()
    response.raw = io.BytesIO()

    async def scenario() -> None:
        adapter = AsyncStreamAdapter(CancellableStream(iter([b"line"]), response))
        assert [item async for item in adapter.items()] == [b"line"]

    run_async(scenario())
    assert response.raw.closed
