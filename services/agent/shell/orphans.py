"""Tracks orphans, which are tasks that a driver found on the node but that the agent has no record of.

An orphan is kept until the dispatcher assigns it to this node or it is discarded. ``shell.tasks`` uses this module, and
discards the remaining orphans once it has the complete list of the node's assigned tasks.
"""

from __future__ import annotations

from collections.abc import Callable, Container

from swarmbus.agent.core.task import REMOVE_ATTEMPTS_MAX, RETRY_FIRST_S, RETRY_MAX_S
from swarmbus.agent.drivers.api import Driver, Recovered
from swarmbus.agent.shell.drivers import TaskDriverRegistry
from swarmbus.kit.bus.reconnect import BackOff
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.text import describe_exception
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner


class OrphanTaskTracker:
    def __init__(
        self, drivers: TaskDriverRegistry, owner: TaskOwner, assigned: Container[TaskId], on_end: Callable[[], None]
    ) -> None:
        """``assigned`` are the tasks that this node has accepted.

        ``on_end`` is called when an orphan has been discarded.
        """
        self._drivers = drivers
        self._owner = owner
        self._assigned = assigned
        self._on_end = on_end
        self._log = Log("orphans")
        self._found: dict[TaskId, tuple[Driver, Recovered]] = {}
        self._stopping: set[TaskId] = set()
        """Orphans that were running and are being discarded."""

    def __len__(self) -> int:
        return len(self._found)

    async def collect_from_drivers(self) -> None:
        """List the tasks of drivers that have become healthy."""
        await self._drivers.recover(self._found)

    def pop(self, task_id: TaskId) -> tuple[Driver, Recovered] | None:
        """Remove and return a driver's record of a newly accepted task, which is therefore not an orphan."""
        return self._found.pop(task_id, None)

    def running(self) -> set[TaskId]:
        """Return the orphans that may be running."""
        held = {
            task_id for task_id, (_, orphan) in self._found.items() if orphan.running and task_id not in self._assigned
        }
        return held | self._stopping

    def discard_all(self) -> None:
        """Stop and remove all recovered tasks that aren't assigned to this node."""
        for task_id, (driver, orphan) in sorted(self._found.items()):
            if task_id not in self._assigned:
                if orphan.running:
                    self._stopping.add(task_id)
                self._owner.spawn(f"discard {task_id}", self._stop_and_remove_orphan(driver, orphan))
        self._found.clear()

    async def _stop_and_remove_orphan(self, driver: Driver, orphan: Recovered) -> None:
        self._log.warning(
            "removing leftover task that is not assigned to this node",
            task=orphan.task_id,
            driver=driver.name,
            running=orphan.running,
        )
        back_off, reason = BackOff(RETRY_FIRST_S, RETRY_MAX_S), ""
        for _ in range(REMOVE_ATTEMPTS_MAX):
            if orphan.task_id in self._assigned:
                break  # Stop retrying, because the task has been assigned to this node in the meantime.
            try:
                await driver.discard(orphan)
            except Exception as error:  # noqa: BLE001 - a driver bug must leave only this task behind, not stop the agent
                reason = describe_exception(error)
                await back_off.wait()
            else:
                break
        else:
            self._log.error(
                "failed to remove leftover task that is not assigned to this node",
                task=orphan.task_id,
                driver=driver.name,
                reason=reason,
            )
        self._stopping.discard(orphan.task_id)
        self._on_end()
