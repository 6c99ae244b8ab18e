"""Converts readings of each task's CPU counter and memory into the usage of each service. Does no I/O.

``shell.usage`` takes the readings in passes, one per heartbeat.

Invariants:

- CPU usage is never derived from a counter without a known earlier value, so an adopted task causes no spike.
- A task that couldn't be measured is left out, and never counted as idle.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from msgspec import Struct

from swarmbus.kit.messages.service_load import ROWS_MAX, ServiceUsage
from swarmbus.kit.model.ids import ServiceId, TaskId

YOUNG_S = 30.0
"""How long after it becomes RUNNING a task's CPU usage is attributed to its startup."""
STALE_S = 30.0
"""How long a task's latest usage is still reported if a pass has no reading for it."""
AMOUNT_MAX = float(1 << 50)
"""The limit for one task's reading and for a service's total. The leader rejects a report with larger numbers."""


class StartedTask(NamedTuple):
    id: TaskId
    service_id: ServiceId
    running_s: float | None
    """How long the task has been RUNNING, or None while it is waiting for its first health check."""


class Reading(NamedTuple):
    at: float
    """Monotonic time."""
    cpu_s: float
    memory_bytes: float
    memory_kills: int = 0


class _TaskUsage(Struct):
    reading: Reading | None
    cpu_cores: float | None = None
    young_until: float | None = None


class UsageAggregator:
    def __init__(self) -> None:
        self._tasks: dict[TaskId, _TaskUsage] = {}
        self._previous_pass_at: float | None = None

    def record_pass(
        self, started_at: float, tasks: Iterable[StartedTask], readings: Mapping[TaskId, Reading]
    ) -> list[ServiceUsage] | None:
        """Return the usage of each service, or None after the first pass, which only provides the counters' baselines.

        ``tasks`` are all tasks that were started at ``started_at``, whether or not they have a reading.
        """
        previous_at, self._previous_pass_at = self._previous_pass_at, started_at
        known, self._tasks = self._tasks, {}
        totals: dict[ServiceId, list[tuple[float, float, bool]]] = {}
        for task in tasks:
            # A task that the previous pass didn't list has started since then, so its counter was 0 at that time.
            usage = known.get(task.id) or _TaskUsage(None if previous_at is None else Reading(previous_at, 0.0, 0.0))
            self._tasks[task.id] = usage
            reading = readings.get(task.id)
            is_updated = reading is not None and _apply_reading(usage, reading)
            if task.running_s is None:
                continue
            if usage.young_until is None:
                usage.young_until = started_at + YOUNG_S - max(0.0, task.running_s)
            if usage.reading is None or usage.cpu_cores is None:
                continue
            if is_updated or started_at - usage.reading.at <= STALE_S:
                # With a long heartbeat period, a task's first interval includes its startup although it is older.
                is_young = started_at < usage.young_until or task.id not in known
                totals.setdefault(task.service_id, []).append((usage.cpu_cores, usage.reading.memory_bytes, is_young))
        if previous_at is None:
            return None
        return [_sum_tasks(service, each) for service, each in totals.items()][:ROWS_MAX]


def _apply_reading(usage: _TaskUsage, reading: Reading) -> bool:
    """Update a task's usage, and return whether the reading was valid."""
    if not (0 <= reading.cpu_s <= AMOUNT_MAX and 0 <= reading.memory_bytes <= AMOUNT_MAX):
        return False
    before, usage.reading = usage.reading, reading
    # If the counter was reset, the usage of this interval is unknown, and the previous one is the best estimate.
    if before is not None and reading.at > before.at and reading.cpu_s >= before.cpu_s:
        usage.cpu_cores = (reading.cpu_s - before.cpu_s) / (reading.at - before.at)
    return True


def _sum_tasks(service: ServiceId, tasks: list[tuple[float, float, bool]]) -> ServiceUsage:
    young = [cores for cores, _, is_young in tasks if is_young]
    return ServiceUsage(
        service_id=service,
        tasks=len(tasks),
        cpu_cores=min(AMOUNT_MAX, float(sum(cores for cores, _, _ in tasks))),
        memory_bytes=min(AMOUNT_MAX, float(sum(memory for _, memory, _ in tasks))),
        young_tasks=len(young),
        young_cpu_cores=min(AMOUNT_MAX, float(sum(young))),
    )
