"""Runs commands in a task that exists only for them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final

from msgspec.structs import replace

from swarmbus.kit.errors import FailedPrecondition, NotFound
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.operations.context import Context
from swarmbus.operations.system_services import ONCE

LIFETIME_S: Final = 900
"""The task exits after this time if the client can't remove it."""
_COMMAND: Final = ("sleep", str(LIFETIME_S))
_USAGE_EXIT_CODE: Final = 2


class UnknownCommand(FailedPrecondition):
    """The task's node rejected the command line, as an earlier release does with a new command."""


async def run_temporary_task(context: Context, spec: ServiceSpec, command: Sequence[str], action: str) -> bytes:
    """Return the output of a command in a task with this spec. Raises FailedPrecondition: "cannot ACTION: …"."""
    async with open_temporary_task(context, spec, action) as run:
        return await run(command)


@asynccontextmanager
async def open_temporary_task(
    context: Context, spec: ServiceSpec, action: str
) -> AsyncIterator[Callable[[Sequence[str]], Awaitable[bytes]]]:
    """Like ``run_temporary_task``, but yield a function that runs any number of commands."""
    client, name = context.client, spec.annotations.name
    container = replace(spec.task.container, command=_COMMAND, args=())
    spec = replace(spec, task=replace(spec.task, container=container, restart=ONCE))
    await remove_temporary_task(context, name)
    created = await client.services.create(spec)
    try:
        await client.services.wait(created.id)
        running = [each for each in await client.services.tasks(created.id) if each.status.state is TaskState.RUNNING]
        if not running:
            raise FailedPrecondition(f"cannot {action}: the task of {name} has exited")

        async def run(command: Sequence[str]) -> bytes:
            code, out, err = await client.exec.run(running[0].id, command)
            if code != 0:
                kind = UnknownCommand if code == _USAGE_EXIT_CODE else FailedPrecondition
                raise kind(f"cannot {action}: {err.decode(errors='replace').strip().removeprefix('error: ')}")
            return out

        yield run
    finally:
        with suppress(NotFound):
            await client.services.remove(created.id)


async def remove_temporary_task(context: Context, name: str) -> None:
    """Remove the service that a killed client has left behind."""
    for service in await context.client.services.list():
        if service.name == name and service.spec.task.container.command == _COMMAND:
            with suppress(NotFound):
                await context.client.services.remove(service.id)
