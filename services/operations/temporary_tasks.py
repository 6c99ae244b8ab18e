"""Runs commands in a task that exists only for them.

Each caller gets its own service. If a caller is killed, its task expires, and any later caller removes the service.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmbus.kit.errors import AlreadyExists, FailedPrecondition, NotFound, PermissionDenied
from swarmbus.kit.messages.exec import TaskCall
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.liveness import is_task_on_node
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.spec_edits import replace_task
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.one_off_tasks import READER_COMMAND, READER_LIFETIME_S, is_reader
from swarmbus.operations.context import Context, fetch_cluster_time
from swarmbus.operations.system_services import ONCE, choose_unused_service_name, remove_service_if_exists
from swarmbus.operations.task_calls import InvalidEvent, ProgramFailed, call_task

_NAME_ATTEMPTS: Final = 20


class TemporaryTask(NamedTuple):
    context: Context
    id: TaskId
    action: str

    async def call[Event](self, call: TaskCall[None, Event]) -> Event:
        """Return a program's reply. Raises FailedPrecondition: "cannot ACTION: …"."""
        try:
            return await call_task(self.context, self.id, call)
        except (ProgramFailed, InvalidEvent) as error:
            raise FailedPrecondition(f"cannot {self.action}: {error}") from None


async def run_temporary_task[Event](
    context: Context, spec: ServiceSpec, call: TaskCall[None, Event], action: str
) -> Event:
    async with open_temporary_task(context, spec, action) as task:
        return await task.call(call)


@asynccontextmanager
async def open_temporary_task(context: Context, spec: ServiceSpec, action: str) -> AsyncIterator[TemporaryTask]:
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
        yield TemporaryTask(context, running[0].id, action)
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
