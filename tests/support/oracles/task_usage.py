"""Checks of usage measurement and metric commands, which the tests of each driver run on a real task."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.agent.core.metric_output import MetricFailed
from swarmbus.agent.core.task import TaskStateMachine
from swarmbus.agent.drivers.api import Handle
from swarmbus.agent.shell.health import run_command
from swarmbus.agent.shell.managed_task import ManagedTask
from swarmbus.agent.shell.metric_commands import run_metric_command
from swarmbus.agent.shell.usage import TaskUsageMonitor
from swarmbus.kit.messages.service_load import unpack_usage
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.ids import SystemIds
from tests.support.fakes.scripted_dispatcher import make_spec, make_task, task_id
from tests.support.waiting import eventually, scaled

BUSY_SCRIPT = "while [ ! -e idle ]; do (i=0; while [ $i -lt 2000 ]; do i=$((i+1)); done); done; exec sleep 1000"
"""Uses CPU time only in short-lived children, until the file ``idle`` exists."""
GREEDY_SCRIPT = "(x=x; while :; do x=$x$x; done); exec sleep 1000"
"""Keeps running after a child has exceeded the memory limit."""


def build_entry(number: int, controller: Any) -> ManagedTask:
    """Return the agent's record of a running task."""
    task = make_task(number, state=TaskState.RUNNING)
    machine = TaskStateMachine(
        task.id, desired=task.desired_state, status=task.status, handle=Handle(b"x"), writes=False, prepares_late=False
    )
    return ManagedTask(task, make_spec(), machine, task.status, controller)


async def check_usage(controller: Any) -> None:
    """Check that the reported usage of a task that runs ``BUSY_SCRIPT`` adds up to 0.2 CPU seconds."""
    clock = SystemClock()
    monitor = TaskUsageMonitor(clock, {task_id(1): build_entry(1, controller)}, kills_file=None)
    assert await monitor.measure() is None
    cpu_s, at = 0.0, clock.monotonic()
    async with asyncio.timeout(scaled(10)):
        while cpu_s < 0.2:
            await asyncio.sleep(0.1)
            for row in unpack_usage(await monitor.measure() or b""):
                assert row.cpu_cores < 2
                assert 0 < row.memory_bytes < 64 << 20
                cpu_s += row.cpu_cores * (clock.monotonic() - at)
            at = clock.monotonic()


async def check_memory_kills(controller: Any) -> None:
    """Check that the killed child of a task that runs ``GREEDY_SCRIPT`` is reported."""
    clock, entry = SystemClock(), build_entry(1, controller)
    entry.machine.status = replace(entry.machine.status, timestamp=clock.wall())
    monitor = TaskUsageMonitor(clock, {task_id(1): entry}, kills_file=None)
    async with asyncio.timeout(scaled(10)):
        while not (found := monitor.memory_kills.list_recent(clock.monotonic())):
            await asyncio.sleep(0.05)
            await monitor.measure()
    assert [each.task_id for each in found] == [task_id(1)]


async def check_metric_commands(controller: Any) -> None:
    """Check that metric commands run like health checks, and leave no processes behind."""
    timeout_s = scaled(10)
    await run_command(controller, ("touch", "idle"), timeout_s)
    user = await run_command(controller, ("id", "-u"), timeout_s)
    assert await run_metric_command(controller, "echo warning >&2; id -u", timeout_s) == int(user.output)
    with pytest.raises(MetricFailed, match="more than 4096 bytes"):
        await run_metric_command(controller, "yes", timeout_s)
    sleep = f"sleep 9{int.from_bytes(SystemIds().new('sleep').encode()) % 10**8}"
    assert await run_metric_command(controller, f"{sleep} >/dev/null 2>&1 & echo 1.5", timeout_s) == 1.5
    with pytest.raises(MetricFailed, match="did not finish within"):
        await run_metric_command(controller, f"setsid {sleep} & {sleep} | {sleep}", scaled(0.3))
    await eventually(lambda: not _is_running(sleep))


def _is_running(command: str) -> bool:
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            if command.encode() in path.read_bytes().replace(b"\0", b" "):
                return True
    return False
