"""Keeps a node upgrade from disturbing services with a lease, which tolerate the loss of only one member."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Final

from swarmbus.kit.errors import DeadlineExceeded, NotFound, SwarmError
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.liveness import is_task_serving
from swarmbus.kit.model.objects import Node, Service, Task, format_node_name
from swarmbus.kit.model.specs import Replicated
from swarmbus.kit.model.workloads.leases import has_lease
from swarmbus.kit.model.workloads.restarts import CRASH_LOOP_MIN, RECOVERY_S
from swarmbus.operations.context import Context
from swarmbus.operations.task_replacements import START_TIMEOUT_S, explain_failed_start

CHECK_INTERVAL_S: Final = 0.5


async def find_holder_nodes(context: Context) -> frozenset[NodeId]:
    """Return the nodes that run a lease holder."""
    nodes: set[NodeId | None] = set()
    for service in await _list_services(context):
        with suppress(NotFound):
            nodes.add((await context.client.services.lease(service.id)).holder_node_id)
    return frozenset(filter(None, nodes))


async def count_running_slots(context: Context) -> dict[ServiceId, int]:
    """Return the number of running slots of each service with a lease."""
    ids = tuple(service.id for service in await _list_services(context))
    tasks = await context.client.tasks.list(Filters(service_ids=ids)) if ids else ()
    return {each: _count_slots(task for task in tasks if task.service_id == each) for each in ids}


async def wait_for_members(context: Context, node: Node, before: Mapping[ServiceId, int]) -> None:
    """Wait until the slots that a node's upgrade stopped run again. ``before`` is from ``count_running_slots``."""
    started_at = context.clock.monotonic()
    deadline, names = started_at + START_TIMEOUT_S, list[str]()
    earlier: set[TaskId] | None = None
    while before:
        with suppress(SwarmError):  # The managers may be electing a leader.
            now = await count_running_slots(context)
            services = await _list_services(context)
            short = sorted(each.name for each in services if now.get(each.id, 0) < _get_expected_slots(each, before))
            if not short:
                return
            if short != names:
                context.output.print_to_stderr(f"waiting for all tasks of {', '.join(short)} to run again")
            names = short
            tasks = [task for name in short for task in await context.client.services.tasks(name)]
            failed = [task for task in tasks if task.status.error and task.status.state.terminal]
            earlier = {task.id for task in failed} if earlier is None else earlier
            if sum(task.id not in earlier for task in failed) >= CRASH_LOOP_MIN:
                deadline = started_at + RECOVERY_S
        if context.clock.monotonic() >= deadline:
            error = DeadlineExceeded(
                f"{format_node_name(node)} was upgraded, but not all tasks of {', '.join(names) or 'its services'} run again"
            )
            for name in names:
                await explain_failed_start(context, error, name)
            error.add_note("run `swarmctl why`, and upgrade the other nodes only after those tasks run")
            raise error
        await asyncio.sleep(CHECK_INTERVAL_S)


async def _list_services(context: Context) -> list[Service]:
    return [each for each in await context.client.services.list() if has_lease(each.spec.task)]


def _count_slots(tasks: Iterable[Task]) -> int:
    return len({task.slot or task.node_id for task in tasks if is_task_serving(task)})


def _get_expected_slots(service: Service, before: Mapping[ServiceId, int]) -> int:
    """A user can scale a service down during the upgrade."""
    count, mode = before.get(service.id, 0), service.spec.mode
    return min(count, mode.replicas) if isinstance(mode, Replicated) else count
