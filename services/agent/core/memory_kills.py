"""Tracks the processes that the kernel kills for lack of memory while their task keeps running. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress

from msgspec import DecodeError, Struct, json

from swarmbus.agent.core.usage import Reading, StartedTask
from swarmbus.kit.messages.task_reports import HEARTBEAT_RESULTS_MAX, OUT_OF_MEMORY_S, MemoryKills
from swarmbus.kit.model.ids import TaskId


class _Kills(Struct):
    """The kills in one task since its last quiet period."""

    counter: int = 0
    """The latest reading of the task's counter."""
    count: int = 0
    first_at: float = 0.0
    last_at: float = float("-inf")
    has_survived: bool = False
    """Whether the task was measured again after the first kill, which could have been that of its main process."""


class MemoryKillTracker:
    def __init__(self) -> None:
        self._tasks: dict[TaskId, _Kills] = {}

    def encode(self) -> bytes:
        """Return the state for the next agent process, because the kernel's counters have no times."""
        return json.encode({task_id: kills for task_id, kills in self._tasks.items() if kills.count})

    def restore(self, data: bytes, now: float) -> None:
        """Continue from ``encode``. Its monotonic times stay valid, because no task outlives a reboot."""
        with suppress(ValueError, DecodeError):
            stored = json.decode(data, type=dict[TaskId, _Kills])
            self._tasks = {task_id: kills for task_id, kills in stored.items() if kills.last_at <= now}

    def record_pass(self, tasks: Iterable[StartedTask], readings: Mapping[TaskId, Reading]) -> None:
        known, self._tasks = self._tasks, {}
        for task in tasks:
            kills = known.get(task.id)
            if (reading := readings.get(task.id)) is not None:
                # Kills before the first reading, as after an agent restart, may be as old as the task.
                at = reading.at - (max(0.0, task.running_s or 0.0) if kills is None else 0.0)
                kills = kills or _Kills()
                kills.has_survived = True
                if (added := reading.memory_kills - kills.counter) > 0:
                    if at - kills.last_at > OUT_OF_MEMORY_S:
                        kills = _Kills(first_at=at)
                    kills.count, kills.last_at = kills.count + added, at
                kills.counter = reading.memory_kills
            if kills is not None:
                self._tasks[task.id] = kills

    def list_recent(self, now: float) -> tuple[MemoryKills, ...]:
        return tuple(
            MemoryKills(task_id=task_id, count=kills.count, age_s=now - kills.first_at)
            for task_id, kills in self._tasks.items()
            if kills.has_survived and now - kills.last_at <= OUT_OF_MEMORY_S
        )[:HEARTBEAT_RESULTS_MAX]
