"""Tests the dashboard's background commands, with a subprocess that plays ``swarmctl``."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable

import pytest
from msgspec.structs import replace

from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.client.connection import IN_NAME_OF
from swarmbus.kit.errors import FailedPrecondition, ResourceExhausted
from swarmbus.kit.messages.control import CallerInfo
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.spec.json import Json
from swarmbus.web.shell import background_commands
from swarmbus.web.shell.background_commands import BackgroundCommands, CommandRequest
from tests.support.fakes.clock_and_ids import SeededIds
from tests.support.running import run_async
from tests.support.waiting import scaled

OLGA = CallerInfo(name="olga", role=UserRole.OPERATOR, public_key=b"olga's key")
ADMIN = CallerInfo()
WAIT = "import signal; signal.signal(signal.SIGINT, signal.SIG_IGN); import os; os.write(2, b'waiting'); signal.pause()"


def exit_with(code: int) -> str:
    return f"import json; print(json.dumps(dict(exit_code={code:d}, output='the result')))"


class Server:
    def __init__(self) -> None:
        self.owner = TaskOwner("test")
        self.commands = BackgroundCommands(self._start_process, self.owner, SystemClock(), SeededIds(1))
        self.processes: list[asyncio.subprocess.Process] = []
        self.identities: list[bytes] = []

    async def _start_process(self, arguments: tuple[str, ...]) -> asyncio.subprocess.Process:
        self.identities.append(IN_NAME_OF.get())
        pipe = asyncio.subprocess.PIPE
        command = (sys.executable, "-S", "-c", *arguments)
        self.processes.append(await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, stderr=pipe))
        return self.processes[-1]

    def start(self, script: str, caller: CallerInfo = OLGA, subject: str = "db") -> None:
        self.commands.start(caller, CommandRequest(title="Test", arguments=(script,), subjects=(subject,)))

    async def finish(self, script: str) -> Json:
        self.start(script)
        await self.owner.wait(scaled(60))
        return self.commands.list(OLGA)[0]


def play(scenario: Callable[[Server], Awaitable[None]]) -> None:
    async def run() -> None:
        server = Server()
        async with server.owner:
            await scenario(server)
        assert all(each.returncode is not None for each in server.processes)

    run_async(run())


@pytest.fixture(autouse=True)
def stop_quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background_commands, "STOP_WAIT_S", 0.05)


@pytest.mark.parametrize(
    ("script", "state"),
    [
        (exit_with(CommandExitCode.OK), "succeeded"),
        (exit_with(CommandExitCode.FAILED), "failed"),
        (exit_with(CommandExitCode.DENIED), "failed"),
        (exit_with(CommandExitCode.UNAVAILABLE), "interrupted"),
        (exit_with(CommandExitCode.TIMED_OUT), "interrupted"),
        (exit_with(CommandExitCode.INTERRUPTED), "interrupted"),
        ("pass", "interrupted"),
    ],
)
def test_only_reported_success_counts_as_success(script: str, state: str) -> None:
    async def scenario(server: Server) -> None:
        assert (await server.finish(script))["state"] == state

    play(scenario)


def test_command_runs_in_name_of_user_and_not_of_session() -> None:
    async def scenario(server: Server) -> None:
        IN_NAME_OF.set(b"a session")
        await server.finish(exit_with(0))
        assert IN_NAME_OF.get() == b"a session"
        IN_NAME_OF.set(b"")  # A local dashboard's connection can't name a user.
        await server.finish(exit_with(0))
        assert server.identities == [OLGA.public_key, b""]

    play(scenario)


def test_only_owner_and_admins_see_command() -> None:
    async def scenario(server: Server) -> None:
        await server.finish(exit_with(0))
        callers = (OLGA, ADMIN, replace(OLGA, name="oscar"), replace(OLGA, public_key=b"a later user with her name"))
        assert [len(server.commands.list(each)) for each in callers] == [1, 1, 0, 0]

    play(scenario)


def test_user_can_neither_repeat_running_command_nor_take_every_slot() -> None:
    async def scenario(server: Server) -> None:
        for name in "abc":
            server.start(WAIT, subject=name)
        with pytest.raises(FailedPrecondition, match="still running"):
            server.start(WAIT, subject="a")
        with pytest.raises(ResourceExhausted):
            server.start(WAIT, subject="d")
        server.start(WAIT, replace(OLGA, name="oscar"))
        server.start(WAIT, ADMIN, subject="a")

    play(scenario)


def test_output_and_history_are_bounded() -> None:
    async def scenario(server: Server) -> None:
        for _ in range(background_commands.FINISHED_MAX + 1):
            last = await server.finish(f"import sys; sys.stderr.write('x' * 200000 + 'end'); {exit_with(0)}")
        assert (len(last["progress"]), last["progress"][-3:]) == (background_commands.OUTPUT_BYTES_MAX, "end")
        assert len(server.commands.list(OLGA)) == background_commands.FINISHED_MAX

    play(scenario)


def test_command_is_killed_at_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(server: Server) -> None:
        assert (await server.finish(WAIT))["state"] == "interrupted"

    monkeypatch.setattr(background_commands, "TIMEOUT_S", 0.5)
    play(scenario)


def test_progress_appears_while_command_runs_and_stopping_server_kills_it() -> None:
    async def scenario(server: Server) -> None:
        server.start(WAIT)
        while server.commands.list(OLGA)[0]["progress"] != "waiting":
            await server.owner.wait(0.01)
        await server.owner.close()
        assert server.commands.list(OLGA)[0]["state"] == "interrupted"

    play(scenario)
