"""Sends the route and overlay tables to their readers: each gets its full table first, and then every change."""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncGenerator, Iterator, Mapping
from functools import cache, cached_property

from msgspec import Struct, field
from msgspec.structs import replace

from swarmbus.dispatcher.core.base.pacing import (
    LARGE_CLUSTER_NODES,
    get_table_interval_s,
    get_table_turn_s,
)
from swarmbus.dispatcher.core.routing.backend_subsets import BackendSubsets, BusyGateways, GatewayGroups
from swarmbus.dispatcher.core.routing.overlay_table import OverlayTableBuilder
from swarmbus.dispatcher.core.routing.routes import (
    BACKENDS_MAX,
    RouteTableBuilder,
    filter_table_for_node,
    split_large_routes,
)
from swarmbus.dispatcher.shell.stream_signals import StreamSignal, StreamSignalGroup, TurnQueue
from swarmbus.kit.messages.overlay import OverlayTable, WatchOverlays
from swarmbus.kit.messages.routes import RouteTable, WatchRoutes, pack_backends
from swarmbus.kit.model.ids import NetworkId, NodeId
from swarmbus.kit.state.view import StoreView
from swarmbus.kit.wire.chunking import split_stream_message
from swarmbus.kit.wire.codec import encode

CHANGES_MAX = 64
"""A reader that falls this many changes behind gets the full table again."""
HANDOVER_S, HANDOVER_WAITS_MAX = 0.5, 3
"""A large cluster's next table waits this long after a service's ports change, because another may take them over."""


class _SharedRoutes:
    """A route table or a change. Each variant of it is encoded only once for all gateways that receive it."""

    def __init__(self, table: RouteTable, node_count: int) -> None:
        self.table = table
        self.node_count = node_count
        limits = {nodes for route in table.routes for nodes in (route.nodes, route.certificate_nodes)}
        self._serving_nodes = tuple(frozenset(nodes) for nodes in limits if nodes is not None)
        self._variants: dict[object, tuple[RouteTable, ...]] = {}
        self._sizes: dict[bool, int] = {}
        self.queued_groups: set[int | None] = set()

    @cached_property
    def _subsets(self) -> BackendSubsets:
        return BackendSubsets(self.table, max(self.node_count, LARGE_CLUSTER_NODES))

    def get_turn_s(self, group: int | None, earlier_groups: set[int | None]) -> float:
        """Return the length of a gateway's turn, and add its group to the set. Small clusters have no turns."""
        if self.node_count <= LARGE_CLUSTER_NODES:
            return 0.0
        group = self._choose_variant(group)
        if (is_whole := group is None) not in self._sizes:
            self._sizes[is_whole] = len(encode(self.table if is_whole else self._subsets.build_group_table(0)))
        is_built = group in earlier_groups
        earlier_groups.add(group)
        return get_table_turn_s(self._sizes[is_whole], is_built=is_built)

    def _choose_variant(self, group: int | None) -> int | None:
        return group if group is not None and self._subsets.has_large_routes else None

    def get_parts(self, node: NodeId, group: int | None) -> tuple[RouteTable, ...]:
        """Return a gateway's messages. Without a group, they have every backend."""
        group, served = self._choose_variant(group), tuple(node in each for each in self._serving_nodes)
        key = group, served
        if key not in self._variants:
            table = filter_table_for_node(self.table if group is None else self._subsets.build_group_table(group), node)
            shrink = split_large_routes if group is None else pack_backends
            self._variants[key] = tuple(split_stream_message(shrink(table)))
        if group is None or not (own := self._subsets.get_own_backends(node)):
            return self._variants[key]
        *first, last = self._variants[key]
        for at in range(BACKENDS_MAX, len(own), BACKENDS_MAX):
            more = own[at : at + BACKENDS_MAX]
            first.append(RouteTable(epoch=last.epoch, full=last.full, more_follows=True, more_backends=more))
        return *first, replace(last, more_backends=(*last.more_backends, *own[:BACKENDS_MAX]))


class _SharedOverlays:
    """An overlay table or a change, whose entries are encoded only once for all of its readers."""

    def __init__(self, table: OverlayTable) -> None:
        self.table = table

    @cached_property
    def parts(self) -> tuple[OverlayTable, ...]:
        return tuple(split_stream_message(self.table))


class _TableStreams[BuilderT: (RouteTableBuilder, OverlayTableBuilder)]:
    """The streams that send one table, either routes or overlays, to its readers."""

    _watchers: Mapping[NodeId, object]

    def __init__(self, builder: BuilderT, interval_s: float) -> None:
        self.builder: BuilderT = builder
        self.wake_ups = StreamSignalGroup()
        self._interval_s = interval_s
        self._flushed_at = float("-inf")
        self.delivered_at = float("-inf")
        """When the last reader's turn to receive the last change will end. The next change waits until then."""

    @property
    def is_urgent(self) -> bool:
        return True

    def seconds_until_flush(self, loop_now: float) -> float | None:
        """Return the seconds until the next flush, or None if nothing has changed."""
        interval_s = max(self._interval_s, get_table_interval_s(len(self._watchers), is_urgent=self.is_urgent))
        due_at = max(self._flushed_at + interval_s, self.delivered_at)
        return max(0.0, due_at - loop_now) if self.builder.is_stale else None

    def _start_flush(self, loop_now: float) -> bool:
        """Start a flush and return True, if there are changes and the minimum interval has passed."""
        if self.seconds_until_flush(loop_now) != 0:
            return False
        self._flushed_at = loop_now
        return True


class _RouteSubscriber(Struct):
    node: NodeId
    wake_up: StreamSignal
    queue: deque[_SharedRoutes]
    group: int | None = None
    """None if the gateway gets every backend."""


class RouteStreams(_TableStreams[RouteTableBuilder]):
    """The route table streams of all gateways."""

    def __init__(self, view: StoreView, interval_s: float) -> None:
        super().__init__(RouteTableBuilder(view, is_deferred=True), interval_s)
        self.busy_gateways = BusyGateways()
        self.turns = TurnQueue()
        self.has_port_changes = False
        """Whether a service has changed or lost its ports since the last table or wait."""
        self._handover_waits = 0
        self._view = view
        self._groups = GatewayGroups()
        self._watchers: dict[NodeId, dict[StreamSignal, _RouteSubscriber]] = {}
        self._full_table: _SharedRoutes | None = None
        self._unsupported_nodes: set[NodeId] = set()

    @property
    def is_urgent(self) -> bool:
        return self.builder.is_urgent

    def record_load(self, node: NodeId, load: float, now: float) -> None:
        """Record a gateway's load. If it has become busy, it gets every backend."""
        self.busy_gateways.record_load(node, load, now)
        if node in self.busy_gateways:
            for wake_up in self._watchers.get(node, ()):
                wake_up.notify()

    def record_node_support(self, node: NodeId, *, is_supported: bool) -> None:
        """Record whether this leader supports a node's version. If not, the node's tables have no routes."""
        if is_supported == (node in self._unsupported_nodes):
            self._unsupported_nodes ^= {node}
            for watcher in self._watchers.get(node, {}).values():
                self._restart_queue(watcher)
                watcher.wake_up.notify()

    async def watch(self, node: NodeId, request: WatchRoutes) -> AsyncGenerator[RouteTable]:
        """Yield the parts of the route table and its changes for as long as this manager is the leader."""
        wake_up, group, queue = self.wake_ups.add(), self._groups.join(), deque([self._get_full_table()])
        watcher = self._watchers.setdefault(node, {})[wake_up] = _RouteSubscriber(node, wake_up, queue)
        try:
            while True:
                is_large = len(self._view.nodes) > LARGE_CLUSTER_NODES
                has_subsets = is_large and not request.serves_discovery and node not in self.busy_gateways
                if watcher.group is not None and not has_subsets:
                    self._restart_queue(watcher)
                watcher.group = group if has_subsets else None
                if not queue:
                    await wake_up.wait()
                    continue
                if turn_s := sum(each.get_turn_s(watcher.group, each.queued_groups) for each in queue):
                    await self.turns.wait(node, turn_s)
                    wake_up.raise_if_failed()
                while queue:
                    shared = queue.popleft()
                    if node in self._unsupported_nodes or not request.has_policies:
                        # An error would leave the gateway with its last table, whose access controls become stale.
                        yield replace(shared.table, routes=(), removed=())
                        continue
                    for part in shared.get_parts(node, watcher.group):
                        yield part
        finally:
            self.wake_ups.remove(wake_up)
            self._groups.leave(group)
            del self._watchers[node][wake_up]
            if not self._watchers[node]:
                del self._watchers[node]

    def _start_flush(self, loop_now: float) -> bool:
        if self.seconds_until_flush(loop_now) != 0:
            return False
        has_changes, self.has_port_changes = self.has_port_changes, False
        may_wait = len(self._view.nodes) > LARGE_CLUSTER_NODES and self._handover_waits < HANDOVER_WAITS_MAX
        if has_changes and may_wait and not self.is_urgent:
            self._handover_waits += 1
            self.delivered_at = loop_now + HANDOVER_S
            return False
        self._handover_waits = 0
        return super()._start_flush(loop_now)

    def flush(self, loop_now: float) -> None:
        if not self._start_flush(loop_now) or (table := self.builder.refresh(self._view)) is None:
            return
        self._full_table = None
        shared = _SharedRoutes(table, len(self._view.nodes))
        watchers = [*streams.values() for streams in self._watchers.values()]
        # A gateway rejects connections that are relayed to a task that it doesn't know yet. Busy gateways come next.
        first_nodes, groups = self.builder.nodes_with_new_backends, set[int | None]()
        watchers.sort(key=lambda each: (each.node not in first_nodes, each.group is not None))
        for watcher in watchers:
            watcher.queue.append(shared)
            if len(watcher.queue) > CHANGES_MAX:
                self._restart_queue(watcher)
            watcher.wake_up.notify()
        turns = {each.node: shared.get_turn_s(each.group, groups) for each in watchers}
        if round_s := sum(turns.values()):
            self.delivered_at = loop_now + round_s

    def _restart_queue(self, watcher: _RouteSubscriber) -> None:
        watcher.queue.clear()
        watcher.queue.append(self._get_full_table())

    def _get_full_table(self) -> _SharedRoutes:
        node_count = len(self._view.nodes)
        if self._full_table is None or node_count > 2 * self._full_table.node_count:
            self._full_table = _SharedRoutes(self.builder.build_full_table(), node_count)
        return self._full_table


class _OverlaySubscriber(Struct):
    node: NodeId
    networks: frozenset[NetworkId]
    queue: deque[_SharedOverlays] = field(default_factory=deque)
    sent_epoch: int = 0
    """The table version that was last sent to the node."""
    acked_epoch: int = -1
    """The table version that the node last acknowledged."""

    def send(self, shared: _SharedOverlays) -> None:
        if shared.table.full:
            self.queue.clear()
        self.queue.append(shared)
        self.sent_epoch = shared.table.epoch


class OverlayStreams(_TableStreams[OverlayTableBuilder]):
    """The overlay table streams of all nodes."""

    def __init__(self, builder: OverlayTableBuilder, interval_s: float) -> None:
        super().__init__(builder, interval_s)
        self._watchers: dict[NodeId, dict[StreamSignal, _OverlaySubscriber]] = {}

    async def watch(self, view: StoreView, node: NodeId, request: WatchOverlays) -> AsyncGenerator[_SharedOverlays]:
        """Yield a node's overlay table and its changes for as long as this manager is the leader."""
        self.builder.set_tunnel_endpoint(view, node, request)
        wake_up, watcher = self.wake_ups.add(), _OverlaySubscriber(node, self.builder.get_node_networks(node))
        self._watchers.setdefault(node, {})[wake_up] = watcher
        watcher.send(_SharedOverlays(self.builder.build_full_table(watcher.networks)))
        try:
            while True:
                while watcher.queue:
                    yield watcher.queue.popleft()
                await wake_up.wait()
        finally:
            self.wake_ups.remove(wake_up)
            del self._watchers[node][wake_up]
            if not self._watchers[node]:
                del self._watchers[node]

    def flush(self, view: StoreView, loop_now: float) -> None:
        """Send each node the changes that affect it. Nodes on the same networks share one message."""
        if not self._start_flush(loop_now) or not self.builder.refresh(view):
            return

        @cache
        def build(networks: frozenset[NetworkId], *, is_full: bool) -> _SharedOverlays | None:
            table = (self.builder.build_full_table if is_full else self.builder.build_incremental_update)(networks)
            return None if table is None else _SharedOverlays(table)

        for node, watchers in self._watchers.items():
            networks = self.builder.get_node_networks(node)
            for wake_up, watcher in watchers.items():
                is_full = networks != watcher.networks or len(watcher.queue) >= CHANGES_MAX
                watcher.networks = networks
                if (shared := build(networks, is_full=is_full)) is not None:
                    watcher.send(shared)
                    wake_up.notify()

    def record_ack(self, node: NodeId, epoch: int) -> None:
        """Record that a node has applied this version of the overlay table to its kernel."""
        for watcher in self._watchers.get(node, {}).values():
            watcher.acked_epoch = max(watcher.acked_epoch, epoch)

    def acknowledged_epochs(self) -> Iterator[tuple[NodeId, int]]:
        """Yield each node with the version of the overlay table that it is up to date with.

        A node that has acknowledged everything sent to it counts as having the newest version, because later changes
        didn't affect it.
        """
        for watcher in (*watchers.values() for watchers in self._watchers.values()):
            yield watcher.node, self.builder.epoch if watcher.acked_epoch >= watcher.sent_epoch else watcher.acked_epoch
