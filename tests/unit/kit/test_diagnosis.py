"""Tests the diagnostic socket, which a separate thread serves so that it works when the event loop hangs."""

from __future__ import annotations

import asyncio
import socket
import threading
from pathlib import Path

import pytest

from swarmbus.kit.runtime.telemetry.debug_dump import get_debug_socket_path, serve_debug_dumps
from tests.support.waiting import scaled


def query(path: Path, question: str) -> str:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as line:
        line.settimeout(scaled(5.0))
        line.connect(str(path))
        line.sendall(f"{question}\n".encode())
        return b"".join(iter(lambda: line.recv(1 << 16), b"")).decode()


@pytest.mark.parametrize(
    ("question", "expected"),
    [
        ("stacks", ("task the patient one", "wait_forever", "thread MainThread", "hang", "    swarmbus/kit/")),
        ("heap", ("VmRSS", "objects tracked by the collector", "builtins.dict")),
        ("counters", ("process_resident_memory_bytes",)),
        ("nonsense", ()),
    ],
)
def test_diagnostic_socket_responds_when_event_loop_hangs(
    tmp_path: Path, question: str, expected: tuple[str, ...]
) -> None:
    path = get_debug_socket_path(tmp_path, "raft")
    responses: list[str] = []

    async def wait_forever() -> None:
        await asyncio.Event().wait()

    def hang() -> None:
        client_thread = threading.Thread(target=lambda: responses.append(query(path, question)))
        client_thread.start()
        client_thread.join(scaled(5.0))

    async def scenario() -> None:
        serve_debug_dumps(path, asyncio.get_running_loop())
        patient = asyncio.create_task(wait_forever(), name="the patient one")
        await asyncio.sleep(0)
        hang()
        patient.cancel()

    asyncio.run(scenario())
    assert responses, "the socket must respond while the event loop hangs"
    assert bool(responses[0]) == bool(expected)
    for fragment in expected:
        assert fragment in responses[0]
