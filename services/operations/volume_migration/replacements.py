"""Verifies that the tasks that a volume move or a drain stopped are running again."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Final

from swarmbus.kit.errors import NotFound
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.data_mounts import list_slot_volume_mounts
from swarmbus.kit.model.ids import NodeId, TaskId
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.model.workloads.scaling import is_asleep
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
    context: Context, nodes: tuple[NodeId, ...], volumes: Collection[VolumeKey] | None = None
) -> list[Task]:
    """Return the running tasks of users' replicated services on these nodes, or only those that mount ``volumes``."""
    found = await context.client.tasks.list_with_specs(Filters(node_ids=nodes))
    specs = {(each.service_id, each.version): each for each in found.specs}
    return [
        task
        for task in found.tasks
        if task.slot and task.desired_state is task.status.state is TaskState.RUNNING
        if not is_standalone((spec := specs[task.service_id, task.spec_version]).task)
        and not classify_system_task(spec.task)
        if volumes is None
        or any(each.key in volumes for each in list_slot_volume_mounts(spec, task.service_id, task.slot))
    ]


async def wait_until_replaced(context: Context, stopped: Sequence[Task]) -> tuple[list[str], float]:
    """Wait for tasks' replacements. Return the services that lack one, and the time since which all others have run."""
    clock, seen = context.clock, dict[TaskId, float]()
    started_at = clock.monotonic()
    while True:
        now, failed, since, is_starting = clock.monotonic(), dict[str, None](), started_at, True
        for service_id in dict.fromkeys(task.service_id for task in stopped):
            with suppress(NotFound):  # A service that was removed needs no replacement.
                service, tasks = (
                    await context.client.services.get(service_id),
                    await context.client.services.tasks(service_id),
                )
                for old in () if is_asleep(service) else (task for task in stopped if task.service_id == service_id):
                    slot = [task for task in tasks if task.slot == old.slot and task.desired_state < TaskState.REMOVE]
                    later = [task for task in slot if task.id != old.id and task.meta.created_at >= old.meta.created_at]
                    running = [
                        task.id for task in later if task.desired_state is task.status.state is TaskState.RUNNING
                    ]
                    if running:
                        since = max(since, seen.setdefault(running[0], now))
                    elif slot:  # A slot without tasks was scaled in.
                        failed[service.name] = None
                        is_starting &= any(
                            TaskState.ASSIGNED <= task.status.state < TaskState.RUNNING for task in later
                        )
                        is_starting &= not any(task.status.state.terminal for task in later)
        is_overdue = now > started_at + (START_TIMEOUT_S if is_starting else TIMEOUT_S)
        if not stopped or (is_overdue if failed else now >= since + STABLE_S):
            return sorted(failed), since
        await asyncio.sleep(CHECK_INTERVAL_S)
