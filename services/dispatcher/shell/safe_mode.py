"""Keeps the dispatcher in safe mode for as long as its recent failures require. See ``core/safe_mode.py``."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from swarmbus.dispatcher.core.safe_mode import (
    SafeModeStatus,
    may_be_repaired,
    plan_removed_service_cleanup,
    remaining_pause_s,
)
from swarmbus.dispatcher.shell.failure_monitor import FailureMonitor
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.notifier import ChangeNotifier, wait_at_most
from swarmbus.kit.state.view import get_node_name
from swarmbus.kit.store.client import StoreClient
from swarmbus.kit.store.replica import ChangeBatch, StoreReplica

LOOPS_ACTOR = "dispatcher"
"""The actor name that the event log shows for transactions that the control loops write."""
RESUME_DELAY_S = 2.0
"""How long safe mode continues after a user removes an object, so that one command can remove several objects."""
RETRY_S = 1.0


class SafeMode:
    """Tracks whether this dispatcher is in safe mode, and acts as the leader while it is."""

    def __init__(
        self, monitor: FailureMonitor, replica: StoreReplica, store: StoreClient, clock: Clock, node: NodeId
    ) -> None:
        self._monitor = monitor
        self._replica = replica
        self._store = store
        self._clock = clock
        self._node = node
        self._log = Log("safe_mode")
        self._until = 0.0
        self._failures = monitor.failures
        self._removed: set[ServiceId] = set()
        """Removed services that may have tasks or spec versions left."""
        self.is_leading = False
        self._start()

    def update(self) -> None:
        """Start safe mode if the monitor has recorded a failure that requires it."""
        if self._monitor.failures[-1:] != self._failures[-1:]:
            self._failures = self._monitor.failures
            self._start()

    def _start(self) -> None:
        pause_s = remaining_pause_s(self._failures, self._clock.wall())
        self._until = self._clock.monotonic() + pause_s
        if pause_s:
            last = self._failures[-1]
            self._log.error(
                "safe mode started after repeated dispatcher failures",
                failures=len(self._failures),
                cause=last.cause,
                suspects=", ".join(map(str, last.suspects)),
                location=last.location,
                retry_in_s=round(pause_s),
            )

    @property
    def is_active(self) -> bool:
        return self.is_leading or self._remaining_s() > 0

    def status(self) -> SafeModeStatus | None:
        """Return the notice for users, or None outside safe mode."""
        if not self.is_active:
            return None
        name = get_node_name(self._replica.state, self._node)
        return SafeModeStatus(manager=name, failures=self._failures, remaining_s=max(0.0, self._remaining_s()))

    def on_store_changes(self, batch: ChangeBatch) -> None:
        """Shorten safe mode if a change may have removed its cause."""
        if not self.is_active:
            return
        events = () if batch.reset or batch.origin.actor == LOOPS_ACTOR else batch.events
        self._removed.update(event.old.id for event in events if event.new is None and isinstance(event.old, Service))
        if (events or batch.reset) and may_be_repaired(self._replica.state, self._failures[-1], events):
            self._until = self._clock.monotonic() + RESUME_DELAY_S

    async def run_as_leader(self, is_leader: Callable[[], bool], changes: ChangeNotifier) -> None:
        """Act as the leader until safe mode ends or leadership is lost.

        ``changes`` signals when either may have happened.
        """
        state = self._replica.state
        self._removed.update({task.service_id for task in state.tasks.values()} - {"", *state.services})
        self.is_leading = True
        changes.notify_all()
        try:
            while is_leader():
                if await self._purge_removed_services():
                    continue
                if self._remaining_s() <= 0:
                    self._log.info("dispatcher left safe mode")
                    return
                await wait_at_most(min(RETRY_S, self._remaining_s()), changes)
        finally:
            self.is_leading = False

    async def _purge_removed_services(self) -> bool:
        """Delete a batch of tasks and spec versions of removed services. Return whether anything was deleted."""
        ops = plan_removed_service_cleanup(self._replica.state, self._removed)
        if not ops:
            return False
        try:
            result = await self._store.propose(ops, actor="safe mode", cause="service removed")
            async with asyncio.timeout(RETRY_S):
                await self._replica.wait_for_version(result.version)
        except (SwarmError, TimeoutError) as error:
            self._log.warning("failed to delete tasks of removed services", reason=str(error))
            return False
        return True

    def _remaining_s(self) -> float:
        return self._until - self._clock.monotonic()
