"""Measures the CPU and memory usage of the node's tasks. Heartbeats report the totals of each service to the leader.

A pass is timed to finish just before a heartbeat, which takes the latest result and never waits for one. Each task is
measured in the cheapest way that is available:

1. Its cgroup files, which one thread reads for all tasks.
2. Its processes in ``/proc``, if its driver knows the main process.
3. Its driver's ``stats`` method, within a time limit for the whole pass.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from swarmbus.agent.core.memory_kills import MemoryKillTracker
from swarmbus.agent.core.usage import Reading, StartedTask, UsageAggregator
from swarmbus.agent.drivers.api import SupportsStats, SupportsUsageSource, UsageSource
from swarmbus.agent.shell.managed_task import ManagedTask
from swarmbus.agent.shell.process_trees import ProcessTreeMeter
from swarmbus.agent.taskd.cgroups import CgroupUsageFiles
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages.service_load import pack_rows
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.notifier import wait_at_most
from swarmbus.kit.runtime.tasks import TaskOwner

INTERVAL_MIN_S = 1.0
"""The minimum time between passes, for clusters with a very short heartbeat period."""
LEAD_MIN_S = 0.25
"""A pass starts at least this long before the next heartbeat."""
DRIVER_CALLS_MAX = 4
DRIVER_CALLS_TIMEOUT_S = 2.0
"""The time limit for all driver calls of one pass. The next pass starts with the tasks that weren't reached."""
RESULT_AGE_MAX_S = 15.0


class _Meter(Struct):
    """How one task is measured."""

    is_located: bool = False
    source: UsageSource | None = None
    """None if the driver's ``stats`` method is used."""
    files: CgroupUsageFiles | None = None
    called_at: float = float("-inf")
    has_crashed: bool = False


class TaskUsageMonitor:
    def __init__(
        self,
        clock: Clock,
        tasks: Mapping[TaskId, ManagedTask],
        *,
        driver_timeout_s: float = DRIVER_CALLS_TIMEOUT_S,
        kills_file: Path | None,
    ) -> None:
        self._clock = clock
        self._driver_timeout_s = driver_timeout_s
        self._tasks = tasks
        self._log = Log("usage")
        self._aggregator = UsageAggregator()
        self.memory_kills = MemoryKillTracker()
        if kills_file is not None:
            with suppress(OSError):
                self.memory_kills.restore(kills_file.read_bytes(), clock.monotonic())
        self._kills_file, self._saved_kills = kills_file, self.memory_kills.encode()
        self._trees = ProcessTreeMeter()
        self._meters: dict[TaskId, _Meter] = {}
        self._latest: tuple[float, bytes] | None = None
        self._heartbeat_at = 0.0
        self._is_scheduled = asyncio.Event()

    def take_rows(self) -> bytes | None:
        """Return the packed rows of the latest pass, or None if they were already taken or are outdated."""
        latest, self._latest = self._latest, None
        return latest[1] if latest is not None and self._clock.monotonic() - latest[0] <= RESULT_AGE_MAX_S else None

    def schedule_pass(self, heartbeat_in_s: float) -> None:
        """Request a measurement for the next heartbeat. Nothing is measured while the node has no session."""
        self._heartbeat_at = self._clock.monotonic() + heartbeat_in_s
        self._is_scheduled.set()

    async def run(self) -> None:
        while True:
            started_at = self._clock.monotonic()
            rows = await self.measure()
            now = self._clock.monotonic()
            self._latest = None if rows is None else (now, rows)
            await self._is_scheduled.wait()
            lead_s = min(LEAD_MIN_S + 2 * (now - started_at), RESULT_AGE_MAX_S / 2)
            while (
                left_s := max(started_at + INTERVAL_MIN_S, self._heartbeat_at - lead_s) - self._clock.monotonic()
            ) > 0:
                self._is_scheduled.clear()
                await wait_at_most(left_s, self._is_scheduled)
            self._is_scheduled.clear()

    async def measure(self) -> bytes | None:
        """Run one pass, and return the packed rows, or None if it is the first pass."""
        started_at, wall = self._clock.monotonic(), self._clock.wall()
        entries = {task_id: entry for task_id, entry in self._tasks.items() if _is_started(entry)}
        tasks = [_describe_task(entry, wall) for entry in entries.values()]
        self._meters = {task_id: self._meters.get(task_id) or _Meter() for task_id in entries}
        readings: dict[TaskId, Reading] = {}
        if waiting := [entries[task_id] for task_id, meter in self._meters.items() if meter.source is None]:
            waiting.sort(key=lambda entry: self._meters[entry.task.id].called_at)
            queue = iter(waiting)
            async with TaskOwner("usage") as owner:
                callers = [owner.spawn("driver", self._call_drivers(queue, readings)) for _ in range(DRIVER_CALLS_MAX)]
                await asyncio.wait(callers, timeout=self._driver_timeout_s)
        if any(meter.source is not None for meter in self._meters.values()):
            readings |= await asyncio.to_thread(self._read_kernel_counters)
        self.memory_kills.record_pass(tasks, readings)
        if self._kills_file is not None and (kills := self.memory_kills.encode()) != self._saved_kills:
            with suppress(OSError):  # On a full disk, the next pass tries again.
                await asyncio.to_thread(self._kills_file.write_bytes, kills)
                self._saved_kills = kills
        rows = self._aggregator.record_pass(started_at, tasks, readings)
        return None if rows is None else pack_rows(rows)

    async def _call_drivers(self, queue: Iterator[ManagedTask], readings: dict[TaskId, Reading]) -> None:
        for entry in queue:
            meter, controller = self._meters[entry.task.id], entry.controller
            if controller is None:  # The task's driver is being reloaded.
                continue
            meter.called_at = self._clock.monotonic()
            try:
                if not meter.is_located and isinstance(controller, SupportsUsageSource):
                    meter.source = await controller.locate_usage()
                    meter.is_located = True
                if meter.source is None and isinstance(controller, SupportsStats):
                    stats = await controller.stats()
                    readings[entry.task.id] = Reading(
                        self._clock.monotonic(), float(stats.cpu_s), float(stats.memory_bytes), int(stats.memory_kills)
                    )
            except (OSError, SwarmError) as error:
                self._log.debug("failed to measure task", task=entry.task.id, reason=str(error))
            except Exception as bug:  # noqa: BLE001 - a driver bug must not stop the agent
                if not meter.has_crashed:
                    self._log.crash("driver crashed", bug, task=entry.task.id, verb="stats")
                meter.has_crashed = True
            await asyncio.sleep(0)  # A driver's method may return without yielding to the event loop.

    def _read_kernel_counters(self) -> dict[TaskId, Reading]:
        """Read the tasks that have a usage source. Runs in a thread, while nothing else uses the meters."""
        counters: dict[TaskId, tuple[float, float | None, int | None, int]] = {}
        main_pids: dict[TaskId, int] = {}
        for task_id, meter in self._meters.items():
            if meter.source is None:
                continue
            files = meter.files = meter.files or CgroupUsageFiles.find(meter.source.cgroups)
            try:
                counters[task_id] = (
                    self._clock.monotonic(),
                    files.read_cpu_seconds(),
                    files.read_memory_bytes(),
                    files.count_oom_kills(),
                )
            except OSError, ValueError:
                # The task has exited or has moved to other cgroups, so query its driver again.
                meter.source, meter.files, meter.is_located = None, None, False
                continue
            if not files.is_complete and meter.source.pid:
                main_pids[task_id] = meter.source.pid
        trees: dict[TaskId, tuple[float, int]] = {}
        with suppress(OSError):
            trees = self._trees.measure(main_pids)
        readings = {}
        for task_id, (at, cpu_s, memory, kills) in counters.items():
            if (tree := trees.get(task_id)) is not None:
                cpu_s, memory = tree[0] if cpu_s is None else cpu_s, tree[1] if memory is None else memory
            if cpu_s is not None and memory is not None:
                readings[task_id] = Reading(at, cpu_s, memory, kills)
        return readings


def _is_started(entry: ManagedTask) -> bool:
    state = entry.machine.status.state
    return state is TaskState.RUNNING or (state is TaskState.STARTING and entry.machine.handle is not None)


def _describe_task(entry: ManagedTask, wall: float) -> StartedTask:
    status = entry.machine.status
    running_s = wall - status.timestamp if status.state is TaskState.RUNNING else None
    return StartedTask(entry.task.id, entry.task.service_id, running_s)
