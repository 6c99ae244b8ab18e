"""Runs commands in a task that exists only for them.

Each caller gets its own service. If a caller is killed, its task expires, and any later caller removes the service.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final

from msgspec.structs import replace

from swarmbus.kit.errors import AlreadyExists, FailedPrecondition, NotFound, PermissionDenied
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.liveness import is_task_on_node
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.spec_edits import replace_task
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.one_off_tasks import READER_COMMAND, READER_LIFETIME_S, is_reader
from swarmbus.operations.context import Context, fetch_cluster_time
from swarmbus.operations.system_services import ONCE, choose_unused_service_name, remove_service_if_exists

_NAME_ATTEMPTS: Final = 20


async def run_temporary_task(context: Context, spec: ServiceSpec, command: Sequence[str], action: str) -> bytes:
    """Return the output of a command in a task with this spec. Raises FailedPrecondition: "cannot ACTION: …"."""
    async with open_temporary_task(context, spec, action) as run:
        return await run(command)


@asynccontextmanager
async def open_temporary_task(
    context: Context, spec: ServiceSpec, action: str
) -> AsyncIterator[Callable[[Sequence[str]], Awaitable[bytes]]]:
    """Like ``run_temporary_task``, but yield a function that runs any number of commands."""
    async with start_temporary_task(context, spec, action) as task_id:

        async def run(command: Sequence[str]) -> bytes:
            code, out, err = await context.client.exec.run(task_id, command)
            if code != 0:
                raise FailedPrecondition(
                    f"cannot {action}: {err.decode(errors='replace').strip().removeprefix('error: ')}"
                )
            return out

        yield run


@asynccontextmanager
async def start_temporary_task(context: Context, spec: ServiceSpec, action: str) -> AsyncIterator[TaskId]:
    """Yield a running task with this spec, which only sleeps."""
    client = context.client
    container = replace(spec.task.container, command=READER_COMMAND, args=())
    spec = replace_task(spec, container=container, restart=ONCE)
    await _remove_expired_services(context)
    created = await _create_service(context, spec)
    try:
        await client.services.wait(created.id)
        running = [each for each in await client.services.tasks(created.id) if each.status.state is TaskState.RUNNING]
        if not running:
            raise FailedPrecondition(f"cannot {action}: the task of {created.name} has exited")
        yield running[0].id
    finally:
        await remove_service_if_exists(client, created)


async def remove_volume_readers(context: Context, volume: str) -> None:
    """Remove the temporary tasks on a volume that is about to be deleted, which a leftover would prevent."""
    for service in await _list_services(context):
        if any(each.source == volume for each in service.spec.task.container.mounts):
            with suppress(NotFound, PermissionDenied):
                await context.client.services.remove(service.id)


async def _create_service(context: Context, spec: ServiceSpec) -> Service:
    async def create() -> Service:
        name = choose_unused_service_name(await context.client.services.list(), spec.annotations.name)
        return await context.client.services.create(replace(spec, annotations=replace(spec.annotations, name=name)))

    for _ in range(_NAME_ATTEMPTS - 1):
        with suppress(AlreadyExists):  # A concurrent command has chosen the same name.
            return await create()
    return await create()


async def _list_services(context: Context) -> list[Service]:
    return [each for each in await context.client.services.list() if is_reader(each.spec)]


async def _remove_expired_services(context: Context) -> None:
    services = context.client.services
    for service in await _list_services(context):
        if await fetch_cluster_time(context) - service.meta.created_at < READER_LIFETIME_S:
            continue
        with suppress(NotFound, PermissionDenied):
            tasks = await services.tasks(service.id)
            if not any(is_task_on_node(each) for each in tasks):
                await services.remove(service.id)
