"""The servers that tests run leave nothing open, because a leak would fail an unrelated test."""

from __future__ import annotations

import asyncio
import gc
import socket

import pytest

from tests.support.nodes.data_plane import HOST, tasks
from tests.support.running import open_descriptors, run_async


@pytest.mark.parametrize("iterations", range(6))
def test_server_closes_connection_at_any_stage_of_accepting_it(iterations):
    async def scenario():
        before = open_descriptors()
        with socket.socket() as peer:
            async with tasks("a") as (task,):
                peer.connect((HOST, task.port))
                for _ in range(iterations):
                    await asyncio.sleep(0)
        assert open_descriptors() == before

    gc.collect()
    run_async(scenario())
    gc.collect()
