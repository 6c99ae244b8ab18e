"""Tests the dashboard's background commands."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from swarmbus.client.connection import IN_NAME_OF
from swarmbus.kit.errors import FailedPrecondition, PermissionDenied, ResourceExhausted, Unavailable
from swarmbus.kit.messages.control import CallerInfo
from swarmbus.kit.model.ids import ResourceId
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.stored_operations import OperationScope, StoredOperation
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.operations.context import ProgressReporter
from swarmbus.spec.json import Json
from swarmbus.web.shell import background_commands
from swarmbus.web.shell.background_commands import BackgroundCommands, CommandRequest, Work
from tests.support.fakes.clock_and_ids import SeededIds
from tests.support.running import run_async
from tests.support.waiting import scaled

OLGA = CallerInfo(name="olga", role=UserRole.OPERATOR, public_key=b"olga's key")
ADMIN = CallerInfo()


async def wait(output: ProgressReporter) -> str:
    output.print_to_stderr("waiting")
    return await asyncio.Future()


async def succeed(output: ProgressReporter) -> str:
    output.print_to_stderr("x" * 200000 + "end")
    return IN_NAME_OF.get().decode()


class Server:
    def __init__(self) -> None:
        self.owner = TaskOwner("test")
        self.commands = BackgroundCommands(self.owner, SystemClock(), SeededIds(1), running=None)

    def start(self, work: Work, caller: CallerInfo = OLGA, subject: str = "db") -> None:
        self.commands.start(caller, CommandRequest(title="Test", arguments=(), subjects=(subject,), kind="test"), work)

    async def finish(self, work: Work) -> Json:
        self.start(work)
        await self.owner.wait(scaled(60))
        return self.commands.list(OLGA)[0]


def play(scenario: Callable[[Server], Awaitable[None]]) -> None:
    async def run() -> None:
        server = Server()
        async with server.owner:
            await scenario(server)

    run_async(run())


@pytest.mark.parametrize(
    ("error", "state"),
    [
        (None, "succeeded"),
        (FailedPrecondition("no backup"), "failed"),
        (PermissionDenied("ask an admin"), "failed"),
        (Unavailable("no leader"), "interrupted"),
        (TimeoutError(), "interrupted"),
        (ValueError("a bug"), "interrupted"),
    ],
)
def test_only_reported_success_counts_as_success(error: Exception | None, state: str) -> None:
    async def scenario(server: Server) -> None:
        assert (await server.finish(AsyncMock(side_effect=error, return_value="")))["state"] == state

    play(scenario)


def test_stored_operation_appears_unless_command_follows_it() -> None:
    async def scenario(server: Server) -> None:
        scope = OperationScope(title="restore of db", subjects=("db",))
        stored = [StoredOperation(id=ResourceId("a1"), kind="test", scope=scope, started_at=SystemClock().wall() + 600)]
        (listed,) = server.commands.list(OLGA, stored)
        assert (listed["title"], listed["state"]) == ("Restore of db", "running")
        server.start(wait)
        assert [each["title"] for each in server.commands.list(OLGA, stored)] == ["Test"]

    play(scenario)


def test_command_runs_in_name_of_user_and_not_of_session() -> None:
    async def scenario(server: Server) -> None:
        IN_NAME_OF.set(b"a session")
        assert (await server.finish(succeed))["result"] == OLGA.public_key.decode()
        assert IN_NAME_OF.get() == b"a session"
        IN_NAME_OF.set(b"")  # A local dashboard's connection can't name a user.
        assert (await server.finish(succeed))["result"] == ""

    play(scenario)


def test_only_owner_and_admins_see_command() -> None:
    async def scenario(server: Server) -> None:
        await server.finish(succeed)
        callers = (OLGA, ADMIN, replace(OLGA, name="oscar"), replace(OLGA, public_key=b"a later user with her name"))
        assert [len(server.commands.list(each)) for each in callers] == [1, 1, 0, 0]

    play(scenario)


def test_user_can_neither_repeat_running_command_nor_take_every_slot() -> None:
    async def scenario(server: Server) -> None:
        for name in "abc":
            server.start(wait, subject=name)
        with pytest.raises(FailedPrecondition, match="still running"):
            server.start(wait, subject="a")
        with pytest.raises(ResourceExhausted):
            server.start(wait, subject="d")
        server.start(wait, replace(OLGA, name="oscar"))
        server.start(wait, ADMIN, subject="a")

    play(scenario)


def test_output_and_history_are_bounded() -> None:
    async def scenario(server: Server) -> None:
        for _ in range(background_commands.FINISHED_MAX + 1):
            last = await server.finish(succeed)
        assert (len(last["progress"]), last["progress"][-3:]) == (background_commands.OUTPUT_BYTES_MAX, "end")
        assert len(server.commands.list(OLGA)) == background_commands.FINISHED_MAX

    play(scenario)


def test_command_is_stopped_at_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(server: Server) -> None:
        assert (await server.finish(wait))["state"] == "interrupted"

    monkeypatch.setattr(background_commands, "TIMEOUT_S", 0.5)
    play(scenario)


def test_progress_appears_while_command_runs_and_stopping_server_interrupts_it() -> None:
    async def scenario(server: Server) -> None:
        server.start(wait)
        while server.commands.list(OLGA)[0]["progress"] != "waiting":
            await server.owner.wait(0.01)
        await server.owner.close()
        assert server.commands.list(OLGA)[0]["state"] == "interrupted"

    play(scenario)
