"""Watches the leader's route table, applies it to the data plane, and acknowledges each update.

The ingress runs in the gateway process on every node. Each update has a sequence number, called its epoch.

Invariants:

- Without a leader, the last table stays in effect.
- If an epoch is skipped, the ingress requests a full table.
- An epoch is acknowledged to the leader only after every data plane worker has applied it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import aclosing
from functools import partial
from typing import NamedTuple, Protocol

import msgspec

from swarmbus.gateway.core.load_balancing.latency import BOUNDS_S, LatencyHistogram
from swarmbus.gateway.core.load_balancing.route_table import MissedRouteUpdate, RouteTableChange, RouteTableReplica
from swarmbus.gateway.plane.messages import WorkerCounters, WorkerTraffic
from swarmbus.gateway.shell.traffic_reports import TrafficReporter, WakeReporter
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.bus.reconnect import BackOff, send_on_change
from swarmbus.kit.bus.session import ManagerLink
from swarmbus.kit.errors import SwarmError, Unavailable
from swarmbus.kit.messages import routes
from swarmbus.kit.messages.routes import (
    AckRoutes,
    IngressStatus,
    LatencyCounts,
    PortProblem,
    TaskTraffic,
    WatchRoutes,
)
from swarmbus.kit.runtime.host.local_address import is_reached_by_other_addresses
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.kit.wire.chunking import join_stream_parts

_TRAFFIC = ("open", "connections", "failures", "ejections", "bytes_in", "bytes_out")


class KernelForwardingStatus(NamedTuple):
    """The ports that the kernel forwards with nftables, and the reason if that forwarding has failed."""

    ports: tuple[str, ...] = ()
    failure: str = ""


class DataPlaneHealth(NamedTuple):
    problems: tuple[PortProblem, ...] = ()
    workers_lost: int = 0


class DataPlaneInterface(Protocol):
    """The data plane interface that the ingress and the gateway app use. ``DataPlaneWorkerPool`` implements it."""

    closed_ports: dict[str, str]
    """The ports in the route table that aren't open on this node, with the reason for each."""

    async def start(self) -> None:
        """Return when the workers that are already running have handed over their listeners."""

    async def wait_for_failure(self) -> BaseException:
        """Wait for a fatal error and return it."""

    def apply(self, change: RouteTableChange) -> None:
        """Apply a route table change."""

    async def collect_counters(self) -> list[WorkerCounters]:
        """Return the counters of every worker that responds in time."""

    async def collect_traffic(self) -> list[WorkerTraffic] | None:
        """Take the traffic samples of all workers, or return None after a timeout."""

    async def drain(self, within_s: float) -> None:
        """Stop the data plane, giving open connections this long to finish."""

    async def detach(self, back_within_s: float = 0.0) -> None:
        """Leave the workers running until the next gateway connects, for at most ``back_within_s`` if it is set."""


class IngressController:
    def __init__(
        self,
        revoked: Callable[[frozenset[bytes]], None],
        mesh_port: Callable[[], int],
        kernel: Callable[[], KernelForwardingStatus],
        health: Callable[[], DataPlaneHealth],
        *,
        serves_discovery: bool,
        external_ports: Callable[[], tuple[str, ...]],
        host: str,
        localize: Callable[[routes.Route], routes.Route],
    ) -> None:
        """``revoked`` is called with the public keys of removed nodes.

        ``mesh_port`` returns the port on which this node accepts connections from other gateways. ``host`` is the
        address on which published ports listen. ``localize`` adapts a route for the data plane, but not for discovery.
        """
        self._kernel = kernel
        self._health = health
        self._serves_discovery = serves_discovery
        self._mesh_port = mesh_port
        self._external_ports = external_ports
        self._host = host
        self._localize = localize
        self.table = RouteTableReplica()
        self._traffic = TrafficReporter(self.table)
        self.wake = WakeReporter()
        self._revoked = revoked
        self._plane: DataPlaneInterface | None = None
        self._confirmed: AckRoutes | None = None
        self._has_table = False
        """Whether the current leader's first route table has arrived.

        Until then, confirmations from workers are ignored, because they refer to a previous leader's tables.
        """
        self._changed = asyncio.Event()
        self._log = Log("ingress")

    def set_data_plane(self, plane: DataPlaneInterface) -> None:
        self._plane = plane

    def on_route_table_applied(self, epoch: int, draining: dict[str, int]) -> None:
        """Record that every worker has applied the route table update with this sequence number."""
        if self._has_table:
            self._confirmed = AckRoutes(epoch=epoch, connections=draining)
            self._changed.set()

    def on_problems_changed(self) -> None:
        """Schedule a report to the leader, because this node's port problems have changed."""
        self._changed.set()

    async def run(self, link: ManagerLink) -> None:
        back_off = BackOff()
        while True:
            connection: Connection | None = None
            try:
                connection = await link.wait_for_connection()
                await self._watch_and_confirm(connection, link.record_success)
            except SwarmError as error:
                self._log.debug("lost the stream of ingress route table updates from the leader", cause=str(error))
                if connection is not None:
                    await link.report(connection, error)
                if self._has_table:
                    back_off.reset()
                if not isinstance(error, Unavailable):
                    await back_off.wait()

    async def _watch_and_confirm(self, connection: Connection, succeeded: Callable[[], None]) -> None:
        """Watch the route table over a connection to the leader. Raises the SwarmError that interrupts the watch."""
        self._confirmed = None
        self._has_table = False
        assert self._plane is not None, "the data plane is set before the first connection"
        async with TaskOwner("ingress") as owner:
            watch = owner.spawn("watch", self._watch_route_table(connection, succeeded))
            confirm = owner.spawn(
                "confirm", send_on_change(self._changed, partial(self._send_acks_to_leader, connection))
            )
            report = owner.spawn("report", self._traffic.run(connection, self._plane.collect_traffic))
            wake = owner.spawn("wake", self.wake.run(connection))
            done, _ = await asyncio.wait((watch, confirm, report, wake), return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                await task

    async def status(self) -> IngressStatus:
        assert self._plane is not None, "the data plane is set before any request arrives"
        counts = await self._plane.collect_counters()
        tasks: dict[str, dict[str, int]] = {}
        for each in counts:
            for name, numbers in each.tasks.items():
                sums = tasks.setdefault(name, dict.fromkeys(_TRAFFIC, 0))
                for counter in _TRAFFIC:
                    sums[counter] += numbers[counter]
        totals = {
            name: sum(each.worker[name] for each in counts) for name in ("open", "accepted", "refused", "retried")
        }
        kernel, health = self._kernel(), self._health()
        return IngressStatus(
            epoch=-1 if self.table.epoch is None else self.table.epoch,
            workers=len(counts),
            closed_ports=dict(self._plane.closed_ports),
            kernel_ports=kernel.ports,
            kernel_failure=kernel.failure,
            problems=health.problems,
            workers_lost=health.workers_lost,
            external_ports=tuple(each for each in self._external_ports() if each not in kernel.ports),
            mesh_port=self._mesh_port(),
            has_one_address=not is_reached_by_other_addresses(self._host),
            tasks=tuple(
                TaskTraffic(
                    task_id=name.partition("@")[0],
                    port=name.partition("@")[2],
                    connects=_merge_latency_histograms(each.connects.get(name) for each in counts),
                    answers=_merge_latency_histograms(each.answers.get(name) for each in counts),
                    **sums,
                )
                for name, sums in sorted(tasks.items())
            ),
            latency_bounds_s=BOUNDS_S,
            **totals,
        )

    async def _watch_route_table(self, connection: Connection, succeeded: Callable[[], None]) -> None:
        """Apply route table updates. If an update was missed, reopen the stream to get a full table."""
        back_off = BackOff()
        while True:
            request = WatchRoutes(
                mesh_port=self._mesh_port(),
                in_parts=True,
                has_policies=True,
                reports_traffic=True,
                serves_discovery=self._serves_discovery,
                accepts_packed_subsets=True,
                was_busy=self._traffic.is_busy,
            )
            async with connection.open(routes.WATCH, request) as parts, aclosing(join_stream_parts(parts)) as updates:
                async for update in updates:
                    change = self.table.apply(update)
                    if isinstance(change, MissedRouteUpdate):
                        self._log.warning(
                            "missed an ingress route table update from the leader",
                            expected=change.expected,
                            got=change.got,
                        )
                        break
                    self._log.debug(
                        "ingress route table received",
                        epoch=change.epoch,
                        full=change.full,
                        routes=len(self.table.routes),
                    )
                    self._revoked(self.table.revoked)
                    assert self._plane is not None, "the data plane is set before the first table arrives"
                    succeeded()
                    self._has_table = True
                    self._plane.apply(msgspec.structs.replace(change, routes=tuple(map(self._localize, change.routes))))
                    self._traffic.on_route_table_changed()
                else:
                    raise Unavailable("the leader closed the route table stream")
            await back_off.wait()

    async def _send_acks_to_leader(self, connection: Connection) -> None:
        """Report the sequence number of the applied route table, and any port problems, to the leader."""
        confirmed = self._confirmed or AckRoutes(epoch=-1)
        await connection.call(routes.ACK, msgspec.structs.replace(confirmed, problems=self._health().problems))


def _merge_latency_histograms(numbers: Iterable[list[float] | None]) -> LatencyCounts:
    total = LatencyHistogram()
    for each in numbers:
        if each is not None:
            total.add(each)
    return LatencyCounts(sum_s=total.sum_s, counts=tuple(total.counts)) if any(total.counts) else LatencyCounts()
