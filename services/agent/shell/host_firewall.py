"""Monitors which ports the host's own firewall blocks, for the node's description."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from swarmbus.kit.model.typed_data.report_types import FirewallReport
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.host.host_firewall import can_read_firewall, read_host_firewall, read_rules_generation
from swarmbus.kit.runtime.host.system_commands import SystemCommandFailed
from swarmbus.kit.runtime.log import Log

CHECK_INTERVAL_S = 1.0
POLL_INTERVAL_S = 5.0
"""How often the rules are read if their changes can't be detected."""
REFRESH_INTERVAL_S = 60.0
"""How often unchanged rules are read, because the report also depends on the host's routes."""
IDLE_FACTOR = 20
"""A reading is followed by a pause of this multiple of its duration, so that a huge ruleset is read less often."""
FAILURES_MAX = 3
"""The last report is withdrawn after this many failed readings in a row."""


class HostFirewallMonitor:
    def __init__(self, clock: Clock) -> None:
        self.report = FirewallReport()
        self._clock = clock
        self._failures = 0
        self._generation: int | None = None
        self._read_at = 0.0

    async def refresh(self) -> None:
        self._read_at, self._generation = self._clock.monotonic(), read_rules_generation()
        try:
            self.report, self._failures = await read_host_firewall(), 0
        except SystemCommandFailed as error:
            self._failures, self._generation = self._failures + 1, None
            if self._failures == FAILURES_MAX:
                self.report = FirewallReport()
                Log("firewall").info("failed to read the host's firewall rules", reason=str(error))

    async def run(self, on_change: Callable[[], None]) -> None:
        while can_read_firewall():
            await self._wait_for_change()
            before = self.report
            await self.refresh()
            if self.report != before:
                on_change()
            await asyncio.sleep(min(IDLE_FACTOR * (self._clock.monotonic() - self._read_at), REFRESH_INTERVAL_S / 2))

    async def _wait_for_change(self) -> None:
        """Wait until a change is complete, because reloading a firewall takes many transactions."""
        current = self._generation
        while (elapsed_s := self._clock.monotonic() - self._read_at) < REFRESH_INTERVAL_S:
            previous, current = current, read_rules_generation()
            if None in {current, self._generation} and elapsed_s >= POLL_INTERVAL_S:
                return
            if current != self._generation and current == previous:
                return
            await asyncio.sleep(CHECK_INTERVAL_S)
