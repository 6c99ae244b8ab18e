"""The state that the agent's task runner holds for each task on the node."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from contextlib import suppress

from msgspec import Struct, field

from swarmbus.agent.core.task import REMOVE_ATTEMPTS_MAX, TaskStateMachine
from swarmbus.agent.core.volume_locks import WritableLocation
from swarmbus.agent.drivers.api import Controller, SupportsFirewall, SupportsTaskSource
from swarmbus.agent.shell.log_archive import LogArchive
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.objects import SpecVersion, Task, TaskStatus
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.runtime.notifier import ChangeNotifier

LOG_COPY_RETRIES_MAX = REMOVE_ATTEMPTS_MAX - 2
"""How often a task's removal is postponed because its log is temporarily unreadable."""


class ManagedTask(Struct, eq=False):
    task: Task
    spec: SpecVersion
    machine: TaskStateMachine
    stored_status: TaskStatus
    """The latest status that is on disk and may be reported."""
    controller: Controller | None = None
    is_partial: bool = False
    """Whether the controller's bundle may lack something that preparing or starting the task needs."""
    firewall_source: SupportsFirewall | None = None
    """The driver's controller, if the firewall protects the task's ports."""
    packet_source: SupportsTaskSource | None = None
    """The driver's controller, if the firewall can block the task's connections."""
    operation: asyncio.Task[None] | None = None
    cancelled: set[asyncio.Task[None]] = field(default_factory=set)
    """Canceled operations that may not have returned yet."""
    timer: asyncio.TimerHandle | None = None
    changed: ChangeNotifier = field(default_factory=ChangeNotifier)
    write_targets: frozenset[WritableLocation] = frozenset()
    """The locations where the task writes persistent data."""
    required_directories: Collection[str] = ()
    """The bind mounts that the task's controller doesn't create."""
    was_running: bool = False
    """Whether the driver found the task already running before its start operation completed."""
    is_held_back: bool = False
    """Whether the task is starting but isn't allowed to use its volumes yet."""
    was_released: bool = False
    """Whether the task was allowed to start before, so that it may be running even though that attempt failed."""
    waits_for_driver: bool = False
    grace_s: float = 0.0
    """A stop grace period from the dispatcher, which overrides the one in the task's spec if it is longer."""
    stopped_at: float = 0.0
    """The wall-clock time at which this agent started stopping the task."""
    log_copy_attempts: int = 0
    is_waiting_for_files: bool = False
    """Whether the task would start, but for other tasks in its application's directory."""
    uses_files: bool = False
    """Whether the task was allowed to start in that directory."""
    has_exited: bool = False
    """Whether the task has exited. Its status shows that only once the node has its files."""
    own_files: Sequence[str] = ()
    """Some of the data that the task has written outside that directory."""

    def on_stopping(self, now: float) -> None:
        self.stopped_at = self.stopped_at or now

    async def retain_log(self, controller: Controller, archive: LogArchive) -> None:
        """Copy the task's log before its driver deletes it. A task that still runs is killed, as the removal would do."""
        if self.machine.handle is None and self.machine.status.state is not TaskState.STARTING:
            return
        self.log_copy_attempts += 1
        may_retry = self.log_copy_attempts <= LOG_COPY_RETRIES_MAX
        if not self.machine.status.state.terminal:
            # Ignore a failure to terminate the task. If the problem persists, removing the task reports it.
            with suppress(SwarmError):
                await controller.terminate()
        await archive.save(self.task, self.spec, controller, may_retry=may_retry)
