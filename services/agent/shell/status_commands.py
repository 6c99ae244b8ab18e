"""Runs the status commands of the node's tasks, in the same way as metric commands. Heartbeats report the results.

The commands keep running without a session, so that a new leader receives current results in the first heartbeat.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable

import msgspec

from swarmbus.agent.core.status_commands import StatusTracker
from swarmbus.agent.drivers.api import SupportsExec
from swarmbus.agent.drivers.work_files import SupportsWorkDirectory, read_work_file
from swarmbus.agent.shell.managed_task import ManagedTask
from swarmbus.agent.shell.metric_commands import TIMEOUT_S, SharedSlots, is_serving, run_shell_command
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages.task_reports import HEARTBEAT_RESULTS_MAX, StatusResult
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.text import describe_exception
from swarmbus.kit.model.workloads.task_reports import REPORT_BYTES_MAX, get_status_command
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner

INTERVAL_S = 5.0
HEARTBEAT_BYTES_MAX = 256 << 10
"""The maximum size of the results in one heartbeat. A heartbeat that is too large would end the node's session."""
_PRINT_FILE = re.compile(r"cat (\w[\w.-]*)", re.ASCII)


async def read_printed_file(controller: object, command: str) -> bytes:
    """Return the output of ``cat NAME`` without starting a process, or nothing if the command must run in the task."""
    if (found := _PRINT_FILE.fullmatch(command)) is None or not isinstance(controller, SupportsWorkDirectory):
        return b""
    directory = controller.get_work_directory()
    return await asyncio.to_thread(read_work_file, directory, found[1], REPORT_BYTES_MAX + 1) if directory else b""


class StatusCommandRunner:
    def __init__(self, clock: Clock, find_task: Callable[[TaskId], ManagedTask | None]) -> None:
        self._clock = clock
        self._find_task = find_task
        self._owner = TaskOwner("status")
        self._log = Log("status")
        self._slots = SharedSlots()
        self._trackers: dict[TaskId, StatusTracker] = {}
        """In the order of their turns in a heartbeat."""
        self._is_closed = False

    def on_task_change(self, entry: ManagedTask) -> None:
        """Start a task's status command if the task has one and is running."""
        task_id = entry.task.id
        if task_id in self._trackers or self._is_closed:
            return
        if get_status_command(entry.spec.task) and is_serving(entry):
            running_s = self._clock.wall() - entry.machine.status.timestamp
            tracker = self._trackers[task_id] = StatusTracker(task_id, self._clock.monotonic(), running_s)
            self._owner.spawn(task_id, self._run_periodically(task_id, tracker))

    def take_results(self) -> tuple[StatusResult, ...]:
        """Return the results for one heartbeat. Those that don't fit come first in the next one."""
        now, bytes_left = self._clock.monotonic(), HEARTBEAT_BYTES_MAX
        results: list[StatusResult] = []
        for task_id, tracker in list(self._trackers.items()):
            if (result := tracker.get_result(now)) is None:
                continue
            bytes_left -= len(msgspec.msgpack.encode(result))
            if bytes_left < 0 or len(results) == HEARTBEAT_RESULTS_MAX:
                break
            results.append(result)
            self._trackers[task_id] = self._trackers.pop(task_id)
        return tuple(results)

    async def close(self) -> None:
        """Kill the commands that are running."""
        self._is_closed = True
        await self._owner.close()

    async def _run_periodically(self, task_id: TaskId, tracker: StatusTracker) -> None:
        while (entry := self._find_task(task_id)) is not None and is_serving(entry):
            async with self._slots.hold(entry.spec.annotations.labels.get(STACK_LABEL) or entry.task.service_id):
                started_at = self._clock.monotonic()
                if is_serving(entry):
                    await self._run_once(entry, tracker)
            await asyncio.sleep(max(0.0, started_at + INTERVAL_S - self._clock.monotonic()))
        del self._trackers[task_id]

    async def _run_once(self, entry: ManagedTask, tracker: StatusTracker) -> None:
        driver, command = entry.spec.task.driver, get_status_command(entry.spec.task)
        if entry.controller is None or not isinstance(entry.controller, SupportsExec):
            tracker.record_failure(self._clock.monotonic(), f"the {driver} driver cannot run commands in this task")
            return
        if 0 < len(printed := await read_printed_file(entry.controller, command)) <= REPORT_BYTES_MAX:
            tracker.record_output(self._clock.monotonic(), self._clock.wall(), 0, printed, b"")
            return
        try:
            output = await run_shell_command(entry.controller, command, TIMEOUT_S, REPORT_BYTES_MAX)
        except (OSError, SwarmError) as failure:
            tracker.record_failure(self._clock.monotonic(), describe_exception(failure))
        except Exception as bug:  # noqa: BLE001 - a driver bug must fail only this command, not the node
            self._log.crash("driver crashed", bug, task=entry.task.id)
            tracker.record_failure(self._clock.monotonic(), f"the {driver} driver crashed: {type(bug).__name__}")
        else:
            tracker.record_output(self._clock.monotonic(), self._clock.wall(), *output)
