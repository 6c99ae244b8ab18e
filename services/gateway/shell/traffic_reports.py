"""Reports the response counts of this node's routes to the leader (``routes.report``).

Invariants:

- A gateway without HTTP traffic sends nothing.
- Each count is sent at most once. Counts that can't be delivered are dropped, so that old traffic never appears new.
- A failed report doesn't affect the route table stream, which uses the same connection.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence

from swarmbus.gateway.core.route_table import RouteTableReplica
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.errors import SwarmError, Unimplemented
from swarmbus.kit.messages.routes import REPORT, REPORT_INTERVAL_S, REPORT_ROWS_MAX, RouteTraffic, TrafficReport
from swarmbus.kit.runtime.log import Log

INTERVAL_MIN_S, INTERVAL_MAX_S = 1.0, 300.0


class TrafficReporter:
    def __init__(self, table: RouteTableReplica) -> None:
        self._table = table
        self._counts: dict[str, tuple[int, int]] = {}
        """The unreported responses and server errors, by route key."""
        self._has_counts = asyncio.Event()

    def add_counts(self, counts: Mapping[str, Sequence[int]]) -> None:
        """Add the ``responses`` of a worker's health report. Routes beyond ``REPORT_ROWS_MAX`` are ignored."""
        for key, (responses, errors) in counts.items():
            if key in self._counts or len(self._counts) < REPORT_ROWS_MAX:
                earlier = self._counts.get(key, (0, 0))
                self._counts[key] = earlier[0] + responses, earlier[1] + errors
                self._has_counts.set()

    async def run(self, connection: Connection) -> None:
        """Send reports over a connection to the leader, until canceled."""
        self._counts.clear()
        while await self._has_counts.wait():
            self._has_counts.clear()
            counts, self._counts, routes = self._counts, {}, self._table.routes
            rows = tuple(
                RouteTraffic(service_id=route.service_id, port=route.port_key, responses=responses, errors=errors)
                for key, (responses, errors) in counts.items()
                if (route := routes.get(key)) is not None
            )
            if rows:
                await asyncio.sleep(await _send_report(connection, TrafficReport(rows=rows)))


async def _send_report(connection: Connection, report: TrafficReport) -> float:
    """Send a report, and return the number of seconds until the next one."""
    try:
        reply = await connection.call(REPORT, report)
    except Unimplemented:
        # The leader runs an older release that doesn't accept traffic reports, so wait the maximum interval. The next
        # leader is reached on a new connection.
        return INTERVAL_MAX_S
    except SwarmError as error:
        Log("ingress").debug("failed to report traffic to the leader", cause=str(error))
        return REPORT_INTERVAL_S
    return min(INTERVAL_MAX_S, max(INTERVAL_MIN_S, reply.interval_s))
