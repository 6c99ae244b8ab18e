"""Tests dashboard terminals.

Browsers can't send a token with a WebSocket, so a single-use ticket identifies the user.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientSession, WSServerHandshakeError

from swarmbus import BlockingClient, service_spec
from swarmbus.kit.model.security.users import hash_token
from swarmbus.kit.state.transaction import create
from swarmbus.web.shell.terminals import TICKET_S
from tests.shell.web.test_signed_in_users import RECORD, TOKEN, USER_EXTENSION
from tests.support.components.web_harness import WebHarness
from tests.support.hosts.ports import free_remote_api
from tests.support.running import run_async


@pytest.fixture
def dashboard(tmp_path: Path) -> Iterator[tuple[WebHarness, str, str]]:
    listen_address = free_remote_api()
    (tmp_path / "token").write_text("open sesame\n")
    web = WebHarness(tmp_path, listen_address, http_token_file=str(tmp_path / "token"))
    web.call(lambda server: server.commit(create(USER_EXTENSION), create(RECORD)))
    with BlockingClient(tmp_path / "control.sock") as client:
        client.services.create(service_spec("web", image="web:1"))
        (task,) = client.services.tasks("web")
    yield web, f"http://{listen_address}", task.id
    web.close()


async def ticket(session: ClientSession, address: str, task: str, token: str = "") -> tuple[int, Any]:
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    async with session.post(f"{address}/ui/shell", json={"task": task}, headers=headers) as response:
        return response.status, await response.json()


async def read_messages(session: ClientSession, address: str, name: str, **headers: str) -> list[Any]:
    async with session.ws_connect(f"{address}/ui/shell/{name}", headers=headers) as websocket:
        return [message.data async for message in websocket]


def test_terminal_ticket_works_once_and_opens_shell_as_requesting_user(dashboard: tuple[WebHarness, str, str]) -> None:
    web, address, task = dashboard

    async def scenario() -> None:
        async with ClientSession() as session:
            for token, stamp in ((TOKEN, hash_token(TOKEN)), ("open sesame", b"")):
                status, given = await ticket(session, address, task, token)
                assert status == 201
                web.server.stamps.clear()
                assert await read_messages(session, address, given["ticket"]) == [b"hello", '{"exit": 0}']
                assert set(web.server.stamps) == {stamp}
                with pytest.raises(WSServerHandshakeError) as rejected:
                    await read_messages(session, address, given["ticket"])
                assert rejected.value.status == 404

    run_async(scenario())


def test_terminal_ticket_requires_authentication_and_same_origin_and_expires(
    dashboard: tuple[WebHarness, str, str],
) -> None:
    web, address, task = dashboard

    async def scenario() -> None:
        async with ClientSession() as session:
            assert (await ticket(session, address, task))[0] == 403
            assert (await ticket(session, address, "nothing", "open sesame"))[0] == 404
            _, given = await ticket(session, address, task, "open sesame")
            with pytest.raises(WSServerHandshakeError) as rejected:
                await read_messages(session, address, given["ticket"], Origin="http://elsewhere.example")
            assert rejected.value.status == 403
            _, given = await ticket(session, address, task, "open sesame")
            web.clock.monotonic = lambda: time.monotonic() + TICKET_S
            with pytest.raises(WSServerHandshakeError, match="404"):
                await read_messages(session, address, given["ticket"])

    run_async(scenario())
