"""The gateway's local copy of the dispatcher's route table, built from a full table followed by incremental updates.

Each update has a sequence number, called its epoch. The gateway applies the updates that it receives from
``routes.watch``, and configures the data plane from the result.

Invariants:

- The copy equals the dispatcher's table at the same epoch, except that it omits tasks with an invalid address or port.
  Nodes report these values, so they can be invalid. In a large cluster, a route can have a subset of its backends.
- If the table lacks the mesh address of a node, the copy has the last known one. A new leader learns the address only
  when that node's gateway connects, but a node that is restarting still serves its tasks.
- An incremental update that doesn't have the next epoch is ignored, and the caller receives a ``MissedRouteUpdate``.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from swarmbus.kit.messages.routes import Backend, Route, RouteTable, unpack_backends
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.validation.validate_ingress import is_ip_address
from swarmbus.kit.model.value import FrozenStruct

PORT_MAX = 65535


class RouteTableChange(FrozenStruct):
    epoch: int
    full: bool
    """Whether ``routes`` replaces the whole table."""
    routes: tuple[Route, ...]
    removed: tuple[str, ...]
    """The keys of removed routes."""
    removed_nodes: tuple[NodeId, ...] = ()
    """All nodes that were removed from the cluster. Set only if this list has grown or the update is a full table."""
    static_responses: Mapping[str, str] | None = None
    """Response bodies that gateways serve directly, by path. None if unchanged."""


class MissedRouteUpdate(FrozenStruct):
    """An update was missed, so the caller must request a full table."""

    expected: int
    got: int


class RouteTableReplica:
    def __init__(self) -> None:
        self.epoch: int | None = None
        """The sequence number of the last applied update, or None until the first full table arrives."""
        self.routes: dict[str, Route] = {}
        self.revoked: frozenset[bytes] = frozenset()
        self.mesh_addresses: dict[NodeId, str] = {}

    def apply(self, update: RouteTable) -> RouteTableChange | MissedRouteUpdate:
        if update.full:
            self.routes = {}
            self.revoked = frozenset(update.revoked)
        elif self.epoch is None or update.epoch != self.epoch + 1:
            return MissedRouteUpdate(expected=-1 if self.epoch is None else self.epoch + 1, got=update.epoch)
        elif update.revoked:
            self.revoked = frozenset(update.revoked)
        removed = tuple(key for key in update.removed if self.routes.pop(key, None) is not None)
        routes = tuple(self._with_mesh_addresses(_without_invalid_backends(each)) for each in _with_all_tasks(update))
        self.routes.update((route.key, route) for route in routes)
        for node in update.removed_nodes:
            self.mesh_addresses.pop(node, None)
        self.epoch = update.epoch
        return RouteTableChange(
            epoch=update.epoch,
            full=update.full,
            routes=routes,
            removed=removed,
            removed_nodes=update.removed_nodes,
            static_responses=update.answers or {} if update.full else update.answers,
        )

    def _with_mesh_addresses(self, route: Route) -> Route:
        known = self.mesh_addresses
        known.update((each.node_id, each.via) for each in route.backends if each.via)
        if all(each.via or not each.is_private for each in route.backends):
            return route
        backends = (
            msgspec.structs.replace(each, via=known.get(each.node_id, "")) if each.is_private else each
            for each in route.backends
        )
        return msgspec.structs.replace(route, backends=tuple(backends))


def _with_all_tasks(update: RouteTable) -> tuple[Route, ...]:
    """Return an update's routes, merging backends that were split across several entries."""
    update = unpack_backends(update)
    if not update.more_backends:
        return update.routes
    tasks = {route.key: {each.task_id: each for each in route.backends} for route in update.routes}
    for more in update.more_backends:
        tasks[more.key] |= {each.task_id: each for each in more.backends}
    return tuple(msgspec.structs.replace(route, backends=tuple(tasks[route.key].values())) for route in update.routes)


def _without_invalid_backends(route: Route) -> Route:
    """Return a route without tasks that have no address or port."""
    if all(map(_has_valid_address, route.backends)):
        return route
    return msgspec.structs.replace(route, backends=tuple(filter(_has_valid_address, route.backends)))


def _has_valid_address(backend: Backend) -> bool:
    return 0 < backend.port <= PORT_MAX and is_ip_address(backend.addr)
