"""Selects the task for ``exec`` and similar commands: a task reference, or a service's only running task."""

from __future__ import annotations

from swarmbus.cli.framework.command_context import Context
from swarmbus.client.client import Client
from swarmbus.kit.errors import FailedPrecondition, NotFound
from swarmbus.kit.messages.control import Filters, TaskReply
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.text import format_names
from swarmbus.operations.scaling import build_no_task_error

TASK_HELP = "task ID, SERVICE.SLOT, or a service with one running task"


async def find_task(context: Context, ref: str) -> TaskReply:
    """Return the referenced task. Raises NotFound, or FailedPrecondition if the reference is ambiguous."""
    tasks = context.client.tasks
    try:
        service = await context.client.services.get(ref)
    except NotFound as no_service:
        try:
            return await tasks.get(ref)
        except NotFound:
            raise no_service from None  # Raise the service's error, because it suggests similar service names.
    except FailedPrecondition:
        return await tasks.get(ref)
    if ref not in {service.id, service.name}:
        return await tasks.get(ref)  # The reference is only an ID prefix, so look for a task with that prefix.
    running = await list_running_tasks(context.client, service)
    # Prefer tasks that should be running. A task on a down node still appears as running after it has been replaced.
    running = [task for task in running if task.desired_state is TaskState.RUNNING] or running
    if len(running) == 1:
        return await tasks.get(running[0].id)
    if not running:
        raise build_no_task_error(service)
    names = format_names(f"{ref}.{task.slot or task.node_id}" for task in running)
    raise FailedPrecondition(f"service {ref!r} has {len(running)} running tasks: specify one of {names}")


async def list_running_tasks(client: Client, service: Service) -> list[Task]:
    tasks = await client.tasks.list(Filters(service_ids=(service.id,)))
    return [task for task in tasks if task.status.state is TaskState.RUNNING]
