"""Transfers leadership if the leader's dispatcher hangs, because no changes can be made through that leader.

Invariants: a dispatcher that has never sent a heartbeat is still starting, and doesn't time out. The only manager of a
cluster remains the leader.
"""

from __future__ import annotations

from swarmbus.kit.bus.api import Context
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages.method import Empty, Owner
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.log import Log
from swarmbus.raft.shell.run_loop import Driver


class DispatcherWatchdog:
    def __init__(self, driver: Driver, clock: Clock, *, timeout_s: float) -> None:
        """``timeout_s`` is how long the leader's dispatcher can go without a heartbeat."""
        self._driver = driver
        self._member = driver.member
        self._clock = clock
        self._timeout_s = timeout_s
        self._last_heartbeat_at: float | None = None
        self._timeout_started_at = clock.monotonic()
        """When this member became the leader, or last tried to transfer leadership."""
        self._tries = 0
        self._log = Log("watchdog")

    def record_heartbeat(self, context: Context, message: Empty) -> None:
        """Record a heartbeat from the dispatcher."""
        if context.peer.process == Owner.DISPATCHER:
            self._last_heartbeat_at = self._clock.monotonic()

    async def watch(self) -> None:
        """Transfer leadership whenever the dispatcher times out.

        Each attempt targets the next peer in rotation, because a peer's dispatcher may be hung too.
        """
        while True:
            await self._driver.until(self._is_timed_out)
            self._timeout_started_at = self._clock.monotonic()
            others = [peer for peer in self._member.other_member_ids if self._member.is_reachable(peer)]
            if others:
                self._transfer_leadership(others[self._tries % len(others)])

    def _transfer_leadership(self, target: NodeId) -> None:
        self._tries += 1
        self._log.warning("dispatcher is unresponsive; transferring leadership", silence_s=self._timeout_s, next=target)
        try:
            self._member.proposing.transfer_leadership(target)
        except SwarmError as error:
            self._log.info("failed to transfer leadership", reason=str(error))
        self._driver.wake()

    def _is_timed_out(self) -> bool:
        now = self._clock.monotonic()
        if not self._member.is_leader:
            self._timeout_started_at = now
        return (
            self._last_heartbeat_at is not None
            and now - max(self._last_heartbeat_at, self._timeout_started_at) > self._timeout_s
        )
