"""Reports each service's traffic (``routes.report``) and waiting clients (``routes.wake``) to the leader.

``core/load_balancing/traffic_reports.py`` decides what to report and when.

Invariants:

- Counts that can't be delivered are dropped, so that old traffic never appears new. The next report states that.
- Nothing is reported while a worker doesn't respond, because its load is unknown and may not be zero.
- A failed call doesn't affect the route table stream, which uses the same connection.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence

from msgspec.structs import replace

from swarmbus.gateway.core.load_balancing.route_table import RouteTableReplica
from swarmbus.gateway.core.load_balancing.traffic_reports import INTERVAL_MIN_S, TrafficReportPlanner
from swarmbus.gateway.plane.channel import ChannelLost, WorkerControlChannel
from swarmbus.gateway.plane.messages import WAKE_INTERVAL_S, HeldClientsReport, TrafficRequest, WorkerTraffic
from swarmbus.gateway.shell.worker_link import WorkerLink
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages.routes import REPORT, REPORT_INTERVAL_S, WAKE, WakeServices
from swarmbus.kit.messages.service_load import ROWS_MAX
from swarmbus.kit.model.ids import ServiceId, TaskId
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.notifier import wait_at_most

COLLECT_TIMEOUT_S = 1.0

CollectTraffic = Callable[[], Awaitable[Sequence[WorkerTraffic] | None]]
"""Takes the samples of all workers, or returns None if a worker doesn't respond in time."""


class TrafficCollector:
    """Requests the traffic samples of the data plane's workers. The unreported traffic of a worker that dies is lost."""

    def __init__(self, links: Sequence[WorkerLink]) -> None:
        self._links = links
        self._replies: list[WorkerTraffic] = []
        self._awaited: set[int | WorkerControlChannel] = set()
        """The numbers of the workers, and the channels of the retired workers, whose replies are missing."""
        self._is_complete = asyncio.Event()
        self._retired: dict[WorkerControlChannel, bool] = {}
        """Whether each retired worker has sent the unrequested sample that starts its reports."""

    def add_retired_worker(self, channel: WorkerControlChannel) -> None:
        """Count a replaced worker's open connections until it exits."""
        self._retired[channel] = False
        asyncio.get_running_loop().add_reader(channel.sock.fileno(), self._read_retired_worker, channel)

    def close(self) -> None:
        for channel in list(self._retired):
            self._remove_retired_worker(channel)

    async def collect(self) -> list[WorkerTraffic] | None:
        """Return the samples of all workers. If one doesn't respond in time, return None and retain the others."""
        for number, link in enumerate(self._links):
            if link.up.is_set() and number not in self._awaited:
                self._awaited.add(number)
                link.send(TrafficRequest())
        for channel in {each for each, counts in self._retired.items() if counts} - self._awaited:
            self._awaited.add(channel)
            try:
                channel.send(TrafficRequest())
            except ChannelLost:
                self._remove_retired_worker(channel)
        if self._awaited:
            self._is_complete.clear()
            if not await wait_at_most(COLLECT_TIMEOUT_S, self._is_complete):
                return None
        replies, self._replies = self._replies, []
        return replies

    def on_reply(self, number: int, reply: WorkerTraffic) -> None:
        self._replies.append(reply)
        self.stop_awaiting(number)

    def stop_awaiting(self, worker: int | WorkerControlChannel) -> None:
        self._awaited.discard(worker)
        if not self._awaited:
            self._is_complete.set()

    def _read_retired_worker(self, channel: WorkerControlChannel) -> None:
        try:
            for message, _ in channel.receive():
                if isinstance(message, WorkerTraffic) and not self._retired[channel]:
                    self._retired[channel] = True  # Discard the first sample, which covers the time without a gateway.
                elif isinstance(message, WorkerTraffic):
                    # This worker's route table is out of date. Of merged samples, the last one sets the canary step.
                    self._replies.insert(0, message)
                    self.stop_awaiting(channel)
        except ChannelLost:
            self._remove_retired_worker(channel)

    def _remove_retired_worker(self, channel: WorkerControlChannel) -> None:
        asyncio.get_running_loop().remove_reader(channel.sock.fileno())
        channel.close()
        del self._retired[channel]
        self.stop_awaiting(channel)


class TrafficReporter:
    def __init__(self, table: RouteTableReplica) -> None:
        self._table = table
        self.is_busy = False
        self._watched: frozenset[str] = frozenset()
        self._is_watching = asyncio.Event()

    def on_route_table_changed(self) -> None:
        self._watched = frozenset(route.service_id for route in self._table.routes.values() if route.is_watched)
        if self._watched:
            self._is_watching.set()
        else:
            self._is_watching.clear()

    async def run(self, connection: Connection, collect: CollectTraffic) -> None:
        """Send reports over a connection to the leader, until canceled."""
        clock = asyncio.get_running_loop().time
        await _collect_from_all_workers(collect)  # Discard the counts of the time without a leader.
        sampled_at = clock()
        planner = TrafficReportPlanner(sampled_at)
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(sampled_at + (0.0 if planner.has_loss else REPORT_INTERVAL_S)):
                    await self._is_watching.wait()
            await asyncio.sleep(sampled_at + INTERVAL_MIN_S - clock())
            replies = await _collect_from_all_workers(collect)
            sampled_at = clock()
            report = planner.plan_report((reply.services for reply in replies), self._watched, sampled_at)
            if report is None:
                continue
            busy = sorted({TaskId(task) for reply in replies for task in reply.busy_tasks})
            report = replace(report, busy_tasks=tuple(busy[:ROWS_MAX]))
            try:
                reply = await connection.call(REPORT, report)
                planner.set_interval(reply.interval_s)
                self.is_busy = reply.is_busy
            except SwarmError as error:
                planner.record_loss(report, sampled_at)
                Log("ingress").debug("failed to report traffic to the leader", cause=str(error))


async def _collect_from_all_workers(collect: CollectTraffic) -> Sequence[WorkerTraffic]:
    while (replies := await collect()) is None:
        continue
    return replies


class WakeReporter:
    """Forwards the workers' reports of held clients. Each worker repeats its report while clients wait."""

    def __init__(self) -> None:
        self._waiting: set[str] = set()
        self._timed_out: set[str] = set()
        self._changed = asyncio.Event()

    def add_held_clients(self, report: HeldClientsReport) -> None:
        self._waiting.update(report.waiting)
        self._timed_out.update(report.timed_out)
        self._changed.set()

    async def run(self, connection: Connection) -> None:
        """Send ``routes.wake`` over a connection to the leader, until canceled."""
        clock = asyncio.get_running_loop().time
        self._waiting, self._timed_out = set(), set()
        sent: set[str] = set()
        sent_at = 0.0
        while await self._changed.wait():
            self._changed.clear()
            waiting, timed_out, self._waiting, self._timed_out = self._waiting, self._timed_out, set(), set()
            # Skip the repetitions of other workers, so that the rate of calls doesn't grow with their number.
            if clock() >= sent_at + 0.8 * WAKE_INTERVAL_S:
                sent = set()
            if not timed_out and waiting <= sent:
                continue
            if not sent:
                sent_at = clock()
            sent |= waiting
            request = WakeServices(
                service_ids=tuple(map(ServiceId, sorted(waiting))), timed_out=tuple(map(ServiceId, sorted(timed_out)))
            )
            try:
                await connection.call(WAKE, request)
            except SwarmError as error:
                Log("ingress").debug("failed to report waiting clients to the leader", cause=str(error))
