"""Starts the task in which a one-off command runs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress
from typing import Final

from swarmbus.kit.errors import DeadlineExceeded, FailedPrecondition, SwarmError
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.spec_edits import add_labels
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.progress import Stage
from swarmbus.kit.model.workloads.one_off_tasks import DETACHED_LABEL, IDLE_COMMAND, START_TIMEOUT_S
from swarmbus.operations.context import Context

PROGRESS_DELAY_S: Final = 3.0
"""If the task takes longer than this to start, the reason is reported."""


@asynccontextmanager
async def open_one_off_task(context: Context, spec: ServiceSpec) -> AsyncIterator[TaskId]:
    client = context.client
    service = await client.services.create(spec)
    try:
        yield await _wait_until_running(context, service)
    finally:
        # Ignore errors, because the leader also removes the service. It usually has by now.
        with suppress(SwarmError):
            await client.services.remove(service.id)


async def start_detached_task(context: Context, spec: ServiceSpec) -> None:
    """Create a one-off service, and return once its command runs or has succeeded. If it hasn't, it never will."""
    service = await context.client.services.create(add_labels(spec, {DETACHED_LABEL: "true"}))
    try:
        await _wait_until_running(context, service)
    except FailedPrecondition, DeadlineExceeded:
        tasks = await context.list_service_tasks(service)
        if any(task.status.state in {TaskState.RUNNING, TaskState.COMPLETE} for task in tasks):
            return
        await context.client.services.remove(service.id)
        for code in (task.status.exit_code for task in tasks if task.status.exit_code):
            raise FailedPrecondition(
                f"the command exited with code {code}", hint=f"see `swarmctl logs {service.name}`"
            ) from None
        raise


async def _wait_until_running(context: Context, service: Service) -> TaskId:
    reason = ""
    notes: tuple[str, ...] = ()

    def report_delay() -> None:
        context.output.print_to_stderr(f"starting {service.name}" + (reason and f": {reason}"))

    timer = asyncio.get_running_loop().call_later(PROGRESS_DELAY_S, report_delay)
    try:
        async with asyncio.timeout(START_TIMEOUT_S), aclosing(context.client.services.progress(service.id)) as steps:
            async for progress in steps:
                for slot in progress.slots:
                    if slot.state is TaskState.RUNNING:
                        return slot.task_id
                    reason = slot.reason
                if progress.ended:
                    notes = progress.notes
                    reason = reason or (progress.message if progress.stage is Stage.FAILED else "the task exited")
    except TimeoutError:
        raise DeadlineExceeded(f"the one-off task did not start within {START_TIMEOUT_S:g} s: {reason}") from None
    finally:
        timer.cancel()
    error = FailedPrecondition(f"the one-off task did not start, so the command did not run: {reason}")
    for note in notes[:1]:  # The others refer to the service, which is about to be removed.
        error.add_note(note)
    if IDLE_COMMAND[0] in reason:
        error.add_note(f"a one-off task requires the program `{IDLE_COMMAND[0]}` in the image")
    raise error
