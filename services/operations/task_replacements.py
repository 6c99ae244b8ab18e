"""Verifies that the tasks that a volume move, a backup, or a drain stopped are running again."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Final

from swarmbus.client.failure_details import add_failure_notes
from swarmbus.kit.errors import DeadlineExceeded, NotFound, SwarmError
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.data_mounts import list_slot_volume_mounts
from swarmbus.kit.model.ids import NodeId, TaskId
from swarmbus.kit.model.liveness import is_task_serving
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.specs import Replicated
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.model.workloads.canary import find_canary_versions
from swarmbus.kit.model.workloads.scaling import get_canary_status, is_asleep
from swarmbus.kit.model.workloads.standalone_containers import is_standalone
from swarmbus.kit.model.workloads.system_tasks import classify_system_task
from swarmbus.operations.context import Context

STABLE_S: Final = 2.0
"""How long a replacement must keep running."""
TIMEOUT_S: Final = 60.0
START_TIMEOUT_S: Final = 900.0
"""The timeout while a node is starting the first replacement, which can include a download and a health check."""
CHECK_INTERVAL_S: Final = 0.2


async def list_serving_tasks(
    context: Context,
    nodes: tuple[NodeId, ...],
    volumes: Collection[VolumeKey] | None = None,
    *,
    drained: Collection[NodeId] = (),
) -> list[Task]:
    """Return the running tasks of users' replicated services on these nodes, or only those that mount ``volumes``.

    For the nodes in ``drained``, the result includes the tasks that were already shut down.
    """
    found = await context.client.tasks.list_with_specs(Filters(node_ids=nodes))
    specs = {(each.service_id, each.version): each for each in found.specs}
    return [
        task
        for task in found.tasks
        if task.slot and (is_task_serving(task) or (task.node_id in drained and _was_shut_down(task)))
        if not is_standalone((spec := specs[task.service_id, task.spec_version]).task)
        and not classify_system_task(spec.task)
        if volumes is None
        or any(each.key in volumes for each in list_slot_volume_mounts(spec, task.service_id, task.slot))
    ]


async def wait_until_replaced(
    context: Context, stopped: Sequence[Task], timeout_s: float | None = None
) -> tuple[list[str], float]:
    """Wait for tasks' replacements. Return the services that lack one, and the time since which all others have run.

    Raises DeadlineExceeded if a replacement isn't running after ``timeout_s``.
    """
    clock, seen = context.clock, dict[TaskId, float]()
    started_at = clock.monotonic()
    while True:
        slots, now = await _list_replacements(context, stopped), clock.monotonic()
        running = [next((task for task in tasks if is_task_serving(task)), None) for _, tasks in slots]
        since = max((seen.setdefault(task.id, now) for task in running if task is not None), default=started_at)
        lacking = [slot for slot, task in zip(slots, running, strict=True) if task is None]
        if lacking and now > started_at + min(_get_timeout_s(tasks) for _, tasks in lacking):
            return sorted({name for name, _ in lacking}), since
        if lacking and timeout_s is not None and now >= started_at + timeout_s:
            raise DeadlineExceeded(f"timed out waiting for {lacking[0][0]} to start on another node")
        if not slots or (not lacking and now >= since + STABLE_S):
            return [], since
        await asyncio.sleep(CHECK_INTERVAL_S)


async def explain_failed_start(context: Context, error: SwarmError, service: str) -> None:
    """Add the error and the last log lines of a service's failed task, if it has one, to the error of a wait."""
    await add_failure_notes(error, context.client.services.tasks(service), context.client.last_log_lines)


async def _list_replacements(context: Context, stopped: Sequence[Task]) -> list[tuple[str, list[Task]]]:
    """Return the service name and the other current or newer tasks of each slot that is still needed."""
    found = []
    for service_id in dict.fromkeys(task.service_id for task in stopped):
        with suppress(NotFound):
            service = await context.client.services.get(service_id)
            tasks = [
                each for each in await list_stable_tasks(context, service) if each.desired_state < TaskState.REMOVE
            ]
            is_needed = isinstance(service.spec.mode, Replicated) and not is_asleep(service)
            for old in (task for task in stopped if is_needed and task.service_id == service_id):
                if slot := [task for task in tasks if task.slot == old.slot]:
                    replacements = [task for task in slot if _can_replace(task, old)]
                    found.append((service.name, replacements))
    return found


def _can_replace(task: Task, old: Task) -> bool:
    """Return whether a task can serve the slot of ``old``. If that was a canary task, the older stable task can."""
    return task.id != old.id and (
        task.meta.created_at >= old.meta.created_at or task.desired_state is TaskState.RUNNING
    )


async def list_stable_tasks(context: Context, service: Service) -> Sequence[Task]:
    """Return a service's tasks, except canary tasks, which can't replace the stable version."""
    if get_canary_status(service) is None:
        return await context.client.services.tasks(service.id)
    found = await context.client.tasks.list_with_specs(Filters(service_ids=(service.id,)))
    versions = find_canary_versions(service, {each.version: each for each in found.specs})
    return [task for task in found.tasks if task.spec_version not in versions]


def _was_shut_down(task: Task) -> bool:
    return task.desired_state is TaskState.SHUTDOWN and task.status.state in {TaskState.RUNNING, TaskState.SHUTDOWN}


def _get_timeout_s(replacements: Sequence[Task]) -> float:
    """Return the timeout for a slot in which none of these tasks is running."""
    if all(task.desired_state > TaskState.RUNNING for task in replacements):
        return STABLE_S  # The restart policy allows no other task.
    is_assigned = any(task.status.state >= TaskState.ASSIGNED for task in replacements)
    has_failed = any(task.status.state.terminal for task in replacements)
    return START_TIMEOUT_S if is_assigned and not has_failed else TIMEOUT_S
