"""Tests how long gateways record requests, and how a node reads them."""

from __future__ import annotations

import asyncio
import json
from contextlib import aclosing
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from swarmbus.agent.shell.request_log import read_request_log
from swarmbus.dispatcher.shell import request_recording
from swarmbus.gateway.plane.resources.access_log import append_with_rotation
from swarmbus.kit.messages.logs import LogOptions
from tests.support.running import run_async


def encode_entry(service: str, path: str) -> bytes:
    entry = {"time": "2026-01-01T00:00:00.000+00:00", "service_id": service, "path": path, "status": 200}
    return (
        json.dumps(entry | {"duration_s": 0.1} | dict.fromkeys(("client", "method", "host", "task"), "x")).encode()
        + b"\n"
    )


def test_request_log_has_only_own_escaped_lines_and_follows_rotation(tmp_path: Path) -> None:
    log = tmp_path / "access.log"
    append_with_rotation(log, encode_entry("web", "/old") + encode_entry("web", "/\x1b\x7f\x9b\n status=1"))
    append_with_rotation(log, encode_entry("other", "/web") + b'{"web\n', 1)

    async def scenario() -> None:
        async with aclosing(read_request_log(log, "web", LogOptions(follow=True, tail=1))) as batches:
            (line,) = await anext(batches)
            assert rb' path="/\u001b\u007f\u009b\n status=1" status=200 duration=100ms ' in line.data
            append_with_rotation(log, encode_entry("web", "/before"))
            append_with_rotation(log, encode_entry("web", "/after"), 1)
            lines = (*await anext(batches), *await anext(batches))
            assert [each.data.split()[2] for each in lines] == [b"path=/before", b"path=/after"]

    run_async(scenario())


def test_request_recording_stops_after_last_reader(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(request_recording, "RECORDING_S", 0.0)

    async def scenario() -> None:
        changes: asyncio.Queue[bool] = asyncio.Queue()
        routing = Mock(
            wait_for_gateways=AsyncMock(), set_request_logging=lambda _, is_logged: changes.put_nowait(is_logged)
        )
        recording = request_recording.RequestRecording(routing)
        async with recording.record(["web"]) as first, recording.record(["web"]) as second:
            assert (first, second, await changes.get()) == (True, False, True)
        assert (await changes.get(), changes.empty()) == (False, True)

    run_async(scenario())
