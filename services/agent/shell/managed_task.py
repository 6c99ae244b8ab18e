"""The state that the agent's task runner holds for each task on the node."""

from __future__ import annotations

import asyncio

from msgspec import Struct, field

from swarmbus.agent.core.task import (
    TaskStateMachine,
)
from swarmbus.agent.core.volume_locks import WritableLocation
from swarmbus.agent.drivers.api import Controller
from swarmbus.kit.model.objects import SpecVersion, Task, TaskStatus


class ManagedTask(Struct, eq=False):
    task: Task
    spec: SpecVersion
    machine: TaskStateMachine
    stored_status: TaskStatus
    """The latest status that is on disk and may be reported."""
    controller: Controller | None = None
    operation: asyncio.Task[None] | None = None
    cancelled: set[asyncio.Task[None]] = field(default_factory=set)
    """Canceled operations that may not have returned yet."""
    timer: asyncio.TimerHandle | None = None
    followers: set[asyncio.Event] = field(default_factory=set)
    write_targets: frozenset[WritableLocation] = frozenset()
    """The locations where the task writes persistent data."""
    was_running: bool = False
    """Whether the driver found the task already running before its start operation completed."""
    waits_for_driver: bool = False
    grace_s: float = 0.0
    """A stop grace period from the dispatcher, which overrides the one in the task's spec if it is longer."""
    stopped_at: float = 0.0
    """The wall-clock time at which this agent started stopping the task."""

    def record_stop_time(self, now: float) -> None:
        self.stopped_at = self.stopped_at or now
