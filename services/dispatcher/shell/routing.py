"""Streams route tables to gateways and overlay tables to nodes. It runs only on the leader.

``core/routing/routes.py`` and ``overlay_table.py`` build the tables, and ``table_streams.py`` sends them. A task is
instructed to stop only after no gateway or node routes traffic to it (see ``core/routing/connection_draining.py``).
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing, suppress
from typing import NamedTuple

from swarmbus.dispatcher.core.base.pacing import LARGE_CLUSTER_NODES
from swarmbus.dispatcher.core.planning.time_slicing import Slices
from swarmbus.dispatcher.core.routing.connection_draining import (
    ACK_TIMEOUT_S,
    ConnectionDraining,
    cancels_minimum_drain,
    get_minimum_drain_s,
)
from swarmbus.dispatcher.core.routing.overlay_table import OverlayTableBuilder
from swarmbus.dispatcher.core.routing.route_policies import (
    build_old_password_error,
    is_password_secret,
    may_change_access,
)
from swarmbus.dispatcher.core.tasks.lifecycle import is_endpoint_allocated
from swarmbus.dispatcher.shell.table_streams import OverlayStreams, RouteStreams
from swarmbus.kit.bus.api import Context
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.messages.overlay import AckOverlays, OverlayTable, WatchOverlays
from swarmbus.kit.messages.routes import (
    AckRoutes,
    PortProblem,
    RouteTable,
    WatchRoutes,
)
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.objects import Object, Secret, Service, Task
from swarmbus.kit.model.states import NodeState, TaskState
from swarmbus.kit.model.status.node_status_messages import expected_by
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.view import StoreView

ACCESS_POLL_S = 0.02
ORPHANED_PLANE_S = 70.0
"""How long a data plane can serve after its gateway crashed: the default of ``plane_orphan_s``, and time to stop."""


class _AccessChange(NamedTuple):
    epoch: int
    """The first route table that has a service's access controls."""
    nodes: frozenset[NodeId]
    """The nodes that must acknowledge it."""
    orphans_end_at: float
    """Until when those that have gone down may still serve clients."""


class RoutingTablePublisher:
    """The route and overlay tables of one leadership term, and the tasks whose shutdown waits for nodes to apply them."""

    def __init__(
        self,
        state: StoreView,
        clock: Clock,
        interval_s: float,
        *,
        wake: Callable[[], None],
        release: Callable[[Task], None],
    ) -> None:
        """Call ``wake`` to request a call to ``flush``, and ``release`` to send a task's withheld shutdown to its node.

        ``load`` builds the first route table.
        """
        self._state = state
        self._clock = clock
        self._wake = wake
        self._release = release
        self._routes = RouteStreams(state, interval_s)
        self._overlays = OverlayStreams(OverlayTableBuilder(state), interval_s)
        self._gateways = ConnectionDraining(self._is_restarting)
        self._overlay_nodes = ConnectionDraining(self._is_restarting)
        self._unpublished_access: dict[ServiceId, float] = {}
        """The services whose changed access controls aren't in a table yet, each with its ``orphans_end_at``."""
        self._access_changes: dict[ServiceId, _AccessChange] = {}
        self._connect_events: dict[NodeId, asyncio.Event] = {}
        """The events that wake a node's status reports when its gateway connects."""
        self._gateway_waiters: dict[TaskId, asyncio.Event] = {}
        """The calls that are waiting for gateways to apply the newest route table.

        Each uses a placeholder task ID, so that ``ConnectionDraining`` can track it like a stopping task.
        """

    def _is_restarting(self, node_id: NodeId) -> bool:
        return (node := self._state.nodes.get(node_id)) is not None and expected_by(node) > 0

    def load(self) -> Slices[None]:
        yield from self._routes.builder.prepare(self._state)
        self._routes.builder.refresh(self._state)
        for service in self._state.services.values():
            self._track_access_change(None, service)
            yield

    # -- inputs

    def expect_acks_from_nodes(self, nodes: Sequence[NodeId], now: float) -> None:
        """Wait for acknowledgments from these nodes, because they may still use an earlier leader's tables."""
        self._gateways.expect_gateways(nodes, now)
        self._overlay_nodes.expect_gateways(
            [node for node in nodes if self._overlays.builder.get_node_networks(node)], now
        )

    def on_store_event(self, event: ObjectChangeEvent) -> None:
        if event.table is Table.TASK:
            self.defer_task_shutdown(event.old, event.new)
        elif event.table is Table.NODE and event.new is None:
            self.remove_node(NodeId(event.object.id))
            self._gateways.confirmed_epochs.pop(NodeId(event.object.id), None)
        elif isinstance(event.old, Service) and cancels_minimum_drain(
            event.old, self._state.services.get(event.old.id)
        ):
            drain_s = self._routes.builder.get_drain_timeout_s(event.old.id)
            for task_id, task in self._state.tasks_of_service(event.old.id).items():
                if event.new is None and self._routes.builder.routes_to(task):
                    # The routes can leave the table before the task's desired state changes.
                    self._gateways.defer_task_shutdown(task_id, self._clock.wall(), drain_s)
                self._gateways.shorten_drain(task_id, drain_s)
                self._overlay_nodes.shorten_drain(task_id, drain_s)
        if isinstance(event.old, Service):
            new = event.new if isinstance(event.new, Service) else None
            if event.old.spec.endpoint.ports and (new is None or new.endpoint != event.old.endpoint):
                self._routes.has_port_changes = True
            if new is None:
                self._access_changes.pop(event.old.id, None)
                self._unpublished_access.pop(event.old.id, None)
            else:
                self._track_access_change(event.old, new)
        self._routes.builder.on_store_event(self._state, event)
        self._overlays.builder.on_store_event(event)

    def _track_access_change(self, old: Service | None, new: Service) -> None:
        if may_change_access(old, new):
            self._access_changes.pop(new.id, None)
            # A new leader doesn't know whether anything changed, so it doesn't wait for nodes that go down.
            self._unpublished_access[new.id] = 0.0 if old is None else self._clock.wall() + ORPHANED_PLANE_S

    def _list_live_gateways(self) -> frozenset[NodeId]:
        return frozenset(
            node for node in self._gateways.confirmed_epochs if not self._is_down(node) or self._is_restarting(node)
        )

    def _is_down(self, node_id: NodeId) -> bool:
        return (node := self._state.nodes.get(node_id)) is not None and node.status.state is NodeState.DOWN

    def _list_gateways_behind(self, nodes: Iterable[NodeId], epoch: int) -> list[NodeId]:
        """Return those of the nodes that are still in the cluster, and haven't acknowledged a table."""
        return [node for node in nodes if self._gateways.confirmed_epochs.get(node, epoch) < epoch]

    def is_access_change_pending(self, service: ServiceId) -> bool:
        """Return whether a node that was up at the time of the change may still use a service's previous access controls."""
        current = self._state.services.get(service)
        if current is not None and not is_endpoint_allocated(current) and may_change_access(None, current):
            return True  # The routes change only after the allocator has copied the ports.
        if (change := self._access_changes.get(service)) is None:
            return service in self._unpublished_access
        behind = self._list_gateways_behind(change.nodes, change.epoch)
        return any(self._clock.wall() < change.orphans_end_at or not self._is_down(node) for node in behind)

    def set_request_logging(self, service: ServiceId, *, is_logged: bool) -> None:
        self._routes.builder.set_request_logging(service, is_logged=is_logged)
        self._wake()

    def record_node_support(self, node: NodeId, *, is_supported: bool) -> None:
        self._routes.record_node_support(node, is_supported=is_supported)

    def remove_node(self, node: NodeId) -> None:
        self._gateways.remove_gateway(node)
        self._overlay_nodes.remove_gateway(node)

    def defer_task_shutdown(self, old: Object | None, new: Object | None) -> None:
        """Withhold a task's shutdown from its node while traffic may still be routed to it."""
        is_newly_stopping = not isinstance(old, Task) or is_task_active(old)
        routes = self._routes.builder
        for draining, builder in ((self._gateways, routes), (self._overlay_nodes, self._overlays.builder)):
            if isinstance(new, Task) and new.desired_state > TaskState.COMPLETE and builder.routes_to(new):
                if is_newly_stopping:
                    minimum_s = get_minimum_drain_s(self._state.services.get(new.service_id), new)
                    drain_s = routes.get_drain_timeout_s(new.service_id, minimum_s)
                    if draining is self._overlay_nodes:  # Only a restarting node makes a task use this time.
                        drain_s = max(drain_s, minimum_s)
                    draining.defer_task_shutdown(new.id, self._clock.wall(), drain_s)
            elif isinstance(old, Task) and not (isinstance(new, Task) and new.status.state is TaskState.RUNNING):
                draining.remove_task(old.id)

    # -- outputs

    def prepare_flush(self, loop_now: float) -> Slices[None] | None:
        """Return the work of the next ``flush`` if new routes are due. The state must not change during that work."""
        return self._routes.builder.prepare(self._state) if self._routes.seconds_until_flush(loop_now) == 0 else None

    def flush(self, now: float, loop_now: float) -> None:
        """Publish the changes, and release the tasks that no longer receive traffic."""
        self._routes.flush(loop_now)
        self._gateways.delivered_at = now + self._routes.delivered_at - loop_now + self._routes.turns.backlog_s
        self._overlays.flush(self._state, loop_now)
        if not self._routes.builder.is_stale:
            self._gateways.on_route_table_published(self._routes.builder.epoch)
            self._record_published_access()
        if not self._overlays.builder.is_stale and self._overlay_nodes.holds_tasks:
            self._overlay_nodes.on_route_table_published(self._overlays.builder.epoch)
            for node, epoch in self._overlays.acknowledged_epochs():
                self._overlay_nodes.record_route_table_ack(node, AckRoutes(epoch=epoch))
        for task_id in (*self._gateways.release_drained_tasks(now), *self._overlay_nodes.release_drained_tasks(now)):
            if task_id in self._gateway_waiters:
                self._gateway_waiters.pop(task_id).set()
            task = self._state.tasks.get(task_id)
            if task is not None and not (
                self._gateways.is_shutdown_deferred(task_id) or self._overlay_nodes.is_shutdown_deferred(task_id)
            ):
                self._release(task)

    def _record_published_access(self) -> None:
        if self._unpublished_access:
            epoch, nodes = self._routes.builder.epoch, self._list_live_gateways()
            for service, orphans_end_at in self._unpublished_access.items():
                self._access_changes[service] = _AccessChange(epoch, nodes, orphans_end_at)
            self._unpublished_access.clear()

    async def wait_for_gateways(self, owner: NodeId | ServiceId) -> None:
        """Wait until every gateway has applied the current state of a node or a service, or has timed out."""
        waiter_id = TaskId(f"tasks of {owner}")
        done = self._gateway_waiters.setdefault(waiter_id, asyncio.Event())
        self._gateways.defer_task_shutdown(waiter_id, self._clock.wall())
        self._routes.builder.is_urgent = True
        self._wake()
        await done.wait()

    async def wait_for_access_change(self, changed: Object, within_s: float) -> None:
        """Wait until gateways enforce an updated service's access controls, or a rotated secret's passwords.

        Raises FailedPrecondition if a node may still accept an old password. For a service, ``why`` reports the rest.
        """
        if isinstance(changed, Service):
            with suppress(TimeoutError):
                async with asyncio.timeout(min(within_s, ACK_TIMEOUT_S)):
                    while self.is_access_change_pending(changed.id):  # noqa: ASYNC110 - several events can end it
                        await asyncio.sleep(ACCESS_POLL_S)
        elif isinstance(changed, Secret) and is_password_secret(self._state, changed):
            await self._wait_for_passwords(changed, within_s)

    async def _wait_for_passwords(self, secret: Secret, within_s: float) -> None:
        builder, nodes = self._routes.builder, self._list_live_gateways()
        epoch = builder.epoch + builder.is_stale  # The next table has all pending changes.
        builder.is_urgent |= builder.is_stale
        self._wake()
        try:
            async with asyncio.timeout(within_s):
                while builder.is_stale and builder.epoch < epoch:  # noqa: ASYNC110 - several events can end it
                    await asyncio.sleep(ACCESS_POLL_S)
                epoch = min(epoch, builder.epoch)
                while self._list_gateways_behind(nodes, epoch):  # noqa: ASYNC110
                    await asyncio.sleep(ACCESS_POLL_S)
        except TimeoutError:
            behind = sorted(self._list_gateways_behind(nodes, epoch))
            names = [node.name for each in behind[:5] if (node := self._state.nodes.get(each))]
            raise build_old_password_error(secret, names) from None

    def get_gateway_wait_s(self, node: NodeId) -> float:
        """Return the time that a large cluster's gateway has left to connect to this leader, unless it already has."""
        is_large = len(self._state.nodes) > LARGE_CLUSTER_NODES
        return self._gateways.get_expected_until(node) - self._clock.wall() if is_large else 0.0

    async def wait_for_own_gateway(self, node: NodeId) -> None:
        if (left_s := self.get_gateway_wait_s(node)) > 0:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._connect_events.setdefault(node, asyncio.Event()).wait(), left_s)

    def iter_next_flush_delays(self, now: float, loop_now: float) -> Iterator[float]:
        """Yield the delays in seconds until ``flush`` has work, assuming no further input."""
        for draining in (self._gateways, self._overlay_nodes):
            if (end := draining.next_release_time()) is not None:
                yield end - now
        for streams in (self._routes, self._overlays):
            if (flush := streams.seconds_until_flush(loop_now)) is not None:
                yield flush

    def get_task_for_agent(self, task: Task) -> Task:
        return self._overlay_nodes.get_task_for_agent(self._gateways.get_task_for_agent(task))

    def get_port_problems(self, leader: NodeId) -> Mapping[NodeId, Sequence[PortProblem]]:
        """Return the port problems by node. Ports that were omitted from the table are listed under the leader."""
        found: dict[NodeId, Sequence[PortProblem]] = self._gateways.get_port_problems()
        if omitted := self._routes.builder.get_port_problems():
            found[leader] = (*omitted, *found.get(leader, ()))
        return found

    def fail_streams(self, error: SwarmError) -> None:
        self._routes.wake_ups.fail(error)
        self._routes.turns.close()
        self._overlays.wake_ups.fail(error)

    # -- gateways

    async def watch_routes(self, context: Context, request: WatchRoutes) -> AsyncGenerator[RouteTable]:
        """Stream the route table and its changes to a gateway.

        From now on, connection draining waits for this gateway's acknowledgments.
        """
        node, backlog_s = NodeId(context.caller.node_id), self._routes.turns.backlog_s
        self._gateways.on_gateway_connected(node, self._clock.wall() + backlog_s if backlog_s > 0.001 else None)
        if node in self._connect_events:
            self._connect_events.pop(node).set()
        if request.was_busy:
            self.record_gateway_load(node, 1.0)
        if request.mesh_port or self._routes.builder.is_stale:
            self._routes.builder.record_gateway_mesh_port(self._state, node, request.mesh_port)
            self._wake()
        try:
            async with aclosing(self._routes.watch(node, request)) as parts:
                async for part in parts:
                    yield part
        finally:
            self._gateways.on_gateway_disconnected(node, self._clock.wall())
            self._wake()

    def record_gateway_load(self, node: NodeId, load: float) -> bool:
        """Record a gateway's load, and return whether it is one of the busiest, which receive every backend."""
        self._routes.record_load(node, load, self._clock.monotonic())
        return node in self._routes.busy_gateways

    async def acknowledge_routes(self, context: Context, ack: AckRoutes) -> Empty:
        """Record that a gateway has applied a table."""
        if ack.epoch > self._routes.builder.epoch:  # It was meant for the previous leader.
            return Empty()
        self._gateways.restore_gateway(NodeId(context.caller.node_id))
        self._gateways.record_route_table_ack(NodeId(context.caller.node_id), ack)
        self._wake()
        return Empty()

    # -- nodes with overlay networks

    async def watch_overlays(self, context: Context, request: WatchOverlays) -> AsyncGenerator[OverlayTable]:
        """Stream a node's overlay table and its changes.

        From now on, connection draining waits for this node's acknowledgments.
        """
        node = NodeId(context.caller.node_id)
        self._overlay_nodes.on_gateway_connected(node)
        try:
            async with aclosing(self._overlays.watch(self._state, node, request)) as tables:
                self._wake()
                async for shared in tables:
                    for part in shared.parts:
                        yield part
        finally:
            self._overlay_nodes.on_gateway_disconnected(node, self._clock.wall())
            self._wake()

    async def acknowledge_overlays(self, context: Context, ack: AckOverlays) -> Empty:
        """Record that a node has applied an overlay table to its kernel."""
        if ack.epoch > self._overlays.builder.epoch:  # It was meant for the previous leader.
            return Empty()
        self._overlay_nodes.restore_gateway(NodeId(context.caller.node_id))
        self._overlays.record_ack(NodeId(context.caller.node_id), ack.epoch)
        self._wake()
        return Empty()
