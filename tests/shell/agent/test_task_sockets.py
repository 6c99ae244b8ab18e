"""Tests the limits and the ordering of a task's socket, with a scripted leader."""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from swarmbus.agent.drivers.api import Rejected
from swarmbus.agent.drivers.task_files import TaskFileStore
from swarmbus.agent.shell.lease_client import LeaseClient
from swarmbus.agent.shell.task_sockets import CONNECTIONS_MAX, TaskSockets
from swarmbus.kit.errors import DeadlineExceeded, Details, Unavailable
from swarmbus.kit.messages.leases import TaskLeaseReply
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.workloads.leases import REQUEST_BYTES_MAX, LeaseAction, LeaseReply, LeaseRequest
from tests.sim.loop import run_virtual
from tests.support.running import run_async
from tests.support.waiting import eventually

TASK = TaskId("t1")
Client = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Rig:
    def __init__(self, state_dir: Path, stack: AsyncExitStack) -> None:
        self.files = TaskFileStore.of(state_dir)
        self.sockets = TaskSockets(self.files, self._send, lambda _: None)
        self.received: list[LeaseRequest] = []
        self.may_release = asyncio.Event()
        self._stack = stack

    async def _send(self, task_id: TaskId, request: LeaseRequest, deadline: float) -> LeaseReply:
        self.received.append(request)
        if request.action is LeaseAction.RELEASE:
            await self.may_release.wait()
        return LeaseReply(is_done=True, task_id=task_id)

    async def connect(self) -> Client:
        reader, writer = await asyncio.open_unix_connection(self.sockets.get_path(TASK))
        self._stack.callback(lambda: writer.transport.abort())  # noqa: PLW0108 - keeps the writer until then
        return reader, writer


@asynccontextmanager
async def serve_socket(state_dir: Path) -> AsyncIterator[Rig]:
    async with AsyncExitStack() as stack:
        rig = Rig(state_dir, stack)
        stack.callback(rig.files.remove_socket, TASK)
        stack.push_async_callback(rig.sockets.close)
        rig.sockets.open(TASK)
        yield rig


async def get_error(client: Client, line: bytes) -> str:
    client[1].write(line + b"\n")
    return str(json.loads(await client[0].readline())["error"])


def test_task_socket_survives_bad_lines_and_repeats_note(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with serve_socket(tmp_path) as rig:
            client = await rig.connect()
            assert "invalid lease request" in await get_error(client, b"hello")
            assert not await get_error(client, b'{"note": "one"}')
            reader, writer = await rig.connect()
            writer.write(b"{}")
            writer.write_eof()
            assert json.loads(await reader.read())["task_id"] == TASK
            assert [each.note for each in rig.received] == ["one", "one"]
            assert "more than" in await get_error(client, b" " * (REQUEST_BYTES_MAX + 1))

    run_async(scenario())


def test_task_socket_limits_connections(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with serve_socket(tmp_path) as rig:
            clients = [await rig.connect() for _ in range(CONNECTIONS_MAX + 1)]
            assert b"more than 16 connections" in await clients[-1][0].readline()
            assert not await get_error(clients[0], b"{}")

    run_async(scenario())


def test_renewal_waits_for_earlier_release_but_read_does_not(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with serve_socket(tmp_path) as rig:
            releasing, client = await rig.connect(), await rig.connect()
            releasing[1].write(b'{"action": "release"}\n')
            await eventually(lambda: rig.received)
            assert "timed out" in await get_error(client, b'{"action": "renew", "timeout_s": 0.05}')
            assert not await get_error(client, b"{}")
            rig.may_release.set()
            assert not await get_error(client, b'{"action": "renew"}')

    run_async(scenario())


def test_request_on_closed_connection_is_dropped(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with serve_socket(tmp_path) as rig:
            with socket.socket(socket.AF_UNIX) as abandoned:  # The event loop doesn't run, as in a frozen agent.
                abandoned.connect(rig.sockets.get_path(TASK))
                abandoned.sendall(b'{"action": "release"}\n')
            assert not await get_error(await rig.connect(), b'{"action": "renew"}')
            assert [each.action for each in rig.received] == [LeaseAction.RENEW]

    run_async(scenario())


def test_long_socket_path_is_rejected_without_shared_memory(tmp_path: Path) -> None:
    state_dir = tmp_path / ("x" * 100)
    (state_dir / "worker").mkdir(parents=True)
    with pytest.raises(Rejected, match="shorter state directory"):
        TaskFileStore(state_dir=state_dir, in_memory=False).listen_on_socket(TASK)


@pytest.mark.parametrize("error", [DeadlineExceeded("lost"), Unavailable("lost", Details(maybe_executed=True))])
@pytest.mark.parametrize("action", [LeaseAction.RENEW, LeaseAction.WRITE, LeaseAction.RELEASE])
def test_only_idempotent_request_is_repeated_after_lost_reply(action: LeaseAction, error: Exception) -> None:
    connection = Mock(lost=None, call=AsyncMock(side_effect=[error, TaskLeaseReply(reply=LeaseReply())]))
    managers = [Mock(node_id="m", addr="manager:1")]
    client = LeaseClient(Mock(dial=AsyncMock(return_value=connection)), "n", lambda: managers)
    with suppress(Unavailable):
        run_virtual(lambda loop: client.send(TASK, LeaseRequest(action=action), loop.time() + 5))
    assert connection.call.await_count == (2 if action is LeaseAction.RENEW else 1)
