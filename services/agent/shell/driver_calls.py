"""Runs one task operation through its driver, and converts the result or exception into an event."""

from __future__ import annotations

from collections.abc import Callable

from swarmbus.agent.core.task import (
    BecameReady,
    DriverOperation,
    Event,
    Exited,
    OperationFailed,
    Prepared,
    Removed,
    Started,
    Stopped,
)
from swarmbus.agent.core.worker import MissingDependency
from swarmbus.agent.drivers import api
from swarmbus.agent.shell.health import HealthCheckRunner
from swarmbus.agent.taskd.wire import FULL_ERRORS
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.previous_release.status_parsing import parse_task_error
from swarmbus.kit.model.specs import ContainerSpec, TaskSpec

DISK_RETRY_S = 1.0


class Blocked(api.Temporary):
    """The task waits for a condition that produces no event, so the operation is retried at a fixed interval."""


async def run_driver_operation(
    operation: DriverOperation,
    controller: api.Controller,
    health: HealthCheckRunner,
    task: TaskSpec,
    *,
    started: bool,
    grace_s: float,
    on_stop: Callable[[], None],
) -> Event:
    """Run an operation.

    - ``started``: the task may have run, so its exit status should be queried.
    - ``grace_s``: the minimum grace period for stopping the task.
    - ``on_stop``: called before the task is stopped.
    """
    container = task.container
    match operation:
        case DriverOperation.PREPARE:
            health.validate_health_check(controller, task.driver, container)
            await controller.prepare()
            return Prepared()
        case DriverOperation.START:
            try:
                handle = await controller.start()
            except api.AlreadyStarted as error:
                handle = error.handle
            observed = await controller.inspect()
            return Started(handle, observed, gated=health.requires_readiness_check(controller, container, observed))
        case DriverOperation.READY:
            return await _wait_until_ready(controller, health, container, on_stop)
        case DriverOperation.WAIT:
            return Exited(await health.wait_for_exit(controller, container, on_stop))
        case DriverOperation.SHUTDOWN:
            on_stop()
            await controller.shutdown(max(container.stop_grace_period_s, grace_s))
            return Stopped(await _wait_for_exit_status(controller) if started else None)
        case DriverOperation.REMOVE:
            await controller.remove()
            await controller.close()
            return Removed()


async def _wait_until_ready(
    controller: api.Controller, health: HealthCheckRunner, container: ContainerSpec, on_stop: Callable[[], None]
) -> Event:
    try:
        await health.wait_until_healthy(controller, container, on_stop)
    except api.Failed as error:
        # A migration often has its application's health check, which never passes. As in Docker, it completes anyway.
        # A driver that follows the example of 0.5.0 raises Failed with the text of ExitedBeforeHealthy.
        if error.end is not None and error.end.ok and parse_task_error(error.message).before_healthy:
            return Exited(error.end)
        raise
    return BecameReady(await controller.inspect())


def error_to_event(error: Exception, operation: DriverOperation) -> Event | None:
    """Return the task event for an error, or None if the error is unexpected."""
    reason = error.typed_reason if isinstance(error, api.DriverError) else None
    match error:
        case api.AlreadyPrepared():
            return Prepared()
        case api.Temporary():
            return OperationFailed(
                str(error), retry_after_s=error.retry_after_s, is_polling=isinstance(error, Blocked), reason=reason
            )
        case MissingDependency():
            return OperationFailed(str(error), retry_after_s=0.0)
        case TimeoutError():
            return OperationFailed(f"{operation} timed out", retry_after_s=0.0)
        case api.Failed():
            return OperationFailed(str(error), exit=error.end, reason=reason)
        case api.NoSpace() if operation is DriverOperation.PREPARE:
            return OperationFailed(str(error), is_stopped=True, is_disk_full=True)
        case SwarmError():
            return OperationFailed(str(error), reason=reason)
        case OSError():
            # Retry if the disk or a kernel table is full, because space may become available later.
            return OperationFailed(str(error), retry_after_s=DISK_RETRY_S if error.errno in FULL_ERRORS else None)
        case _:
            return None


async def _wait_for_exit_status(controller: api.Controller) -> api.Exit | None:
    try:
        return await controller.wait()
    except api.TaskGone:
        return None
