"""Selects the task in which ``swarmctl db connect`` runs a database's client."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from swarmbus.features.databases.core.attaching import list_attached_databases
from swarmbus.features.databases.core.console import build_console_command, build_console_spec, find_attached_engine
from swarmbus.features.databases.runtimes.catalog import ENGINE_VERSIONS
from swarmbus.features.databases.task_contract import PROGRAM, RUNTIME, Program
from swarmbus.features.databases.workflows import lifecycle
from swarmbus.features.databases.workflows.records import find_record
from swarmbus.features.databases.workflows.runtimes import ensure_runtime_image
from swarmbus.kit.errors import PermissionDenied
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.objects import Service, get_stack_name
from swarmbus.kit.model.security.app_sharing import format_share_command, list_unshared_apps
from swarmbus.kit.model.security.host_access import service_host_access
from swarmbus.kit.model.validation.validate import NAME_LENGTH_MAX
from swarmbus.kit.runtime.ids import SystemIds
from swarmbus.operations.confinement import check_nodes_can_confine
from swarmbus.operations.context import Context
from swarmbus.operations.one_off_tasks import open_one_off_task
from swarmbus.spec.stack.file import StackFile


@asynccontextmanager
async def open_console(context: Context, name: str) -> AsyncIterator[tuple[TaskId, tuple[str, ...]]]:
    """Yield a task, and the command that starts the client there.

    An operator can't run commands in an unconfined server, and gets a one-off task with the application's login.
    """
    services = await context.client.services.list() if await context.is_operator() else ()
    record = await find_record(context.client, name) if services else None
    client = None if record and record.spec.is_confined else _find_client(services, name)
    if client is None:
        task = await lifecycle.find_server_task(context, await lifecycle.get_database(context, name))
        yield task.id, (*PROGRAM, Program.SQL.value)
        return
    stack = get_stack_name(client)
    if record is not None:
        await lifecycle.find_server_task(context, record.spec)  # Raises the reason that the server isn't running.
        engine, image = record.spec.engine, record.runtime.image
    else:
        engine = find_attached_engine(client.spec, name)
        image = await ensure_runtime_image(context, {RUNTIME: (engine, ENGINE_VERSIONS[engine][0])}, stack)
    own_name = f"{stack}_run-{SystemIds().new('run')[:8]}"[:NAME_LENGTH_MAX].rstrip("_-")
    spec = build_console_spec(client.spec, name, own_name, image)
    check_nodes_can_confine(StackFile(name=stack, services=(spec,)), await context.list_nodes())
    async with open_one_off_task(context, spec) as task_id:
        yield task_id, build_console_command(engine, name)


def _find_client(services: Sequence[Service], name: str) -> Service | None:
    """Return an operator's service that a database is attached to. Raises PermissionDenied if it must be shared first."""
    attached = [
        x for x in services if get_stack_name(x) and any(y.name == name for y in list_attached_databases(x.spec))
    ]
    client = next((each for each in attached if not service_host_access(each)), None)
    if client is None and (apps := list_unshared_apps(attached)):
        raise PermissionDenied(
            f"only admins can connect to database {name}: ask an admin to run {format_share_command(apps[0])}"
        )
    return client
