"""Tracks which nodes have each needed upload, and chooses the nodes that make the missing copies.

Invariant: a report never causes a deletion. A node that reports a copy that it lacks is no worse than a lost node.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec

from swarmbus.dispatcher.core.base.object_lookup import format_name_list
from swarmbus.dispatcher.core.sessions.needed_images import NeededImageIndex
from swarmbus.kit.messages.needed_images import ImageInstructions, ImageReport, NeededImageList
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Node, Task
from swarmbus.kit.model.states import Availability, NodeState, TaskState
from swarmbus.kit.model.syntax.image_names import format_image, get_store_key, parse_registry_host, split_image
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.view import StoreView

COPIES: Final = 2
FETCHES_MAX: Final = 8
REPORTS_DUE_S: Final = 30.0
"""How long a new leader waits for every node's report before it requests copies."""
NAMES_PER_S: Final = 100_000
"""Limits the rate at which the leader sends the list's entries to all nodes together."""


class CopyShortage(NamedTuple):
    """An image that too few nodes can serve."""

    image: str
    store: str
    """The name of the store's service."""
    since: float
    serving: frozenset[NodeId]
    unavailable: frozenset[NodeId]
    """The nodes that have reported a copy, but don't run the store now."""
    candidates: frozenset[NodeId]
    """The other nodes that run the store, or are about to."""


class _StoreNodes(NamedTuple):
    name: str
    assigned: frozenset[NodeId]
    serving: frozenset[NodeId]
    is_known: bool
    """Whether all serving nodes have reported. A node of version 0.4.0 never does."""


class ImageCopies:
    def __init__(self, view: StoreView, now: float) -> None:
        self.index = NeededImageIndex(view)
        self._view = view
        self._reports_due_at: float | None = now + REPORTS_DUE_S
        self._list: NeededImageList | None = None
        self._list_id = ""
        self._uploads: dict[tuple[str, str], str] = {}
        """A name for each needed upload, by its registry and key."""
        self._held: dict[NodeId, frozenset[str]] = {}
        self._declined: dict[NodeId, frozenset[str]] = {}
        self._fetches: dict[NodeId, list[str]] = {}
        self._shortages: dict[str, CopyShortage] = {}
        self._is_outdated = True
        self._planned_at = float("-inf")

    def on_store_event(self, event: ObjectChangeEvent) -> None:
        self.index.on_store_event(event)
        changed = event.object
        if isinstance(changed, Node) or (isinstance(changed, Task) and changed.service_id in self.index.stores):
            self._is_outdated = True
        if isinstance(changed, Node) and event.new is None:
            self.remove_report(changed.id)

    def remove_report(self, node: NodeId) -> None:
        self._held.pop(node, None)
        self._declined.pop(node, None)
        self._is_outdated = True

    def instruct(self, node: NodeId, report: ImageReport | None, now: float) -> ImageInstructions:
        """Record the report in a node's heartbeat, if there is one, and return the reply."""
        if report is not None:
            held, declined = frozenset(report.held), frozenset(report.declined)
            self._is_outdated |= (held, declined) != (self._held.get(node), self._declined.get(node))
            self._held[node], self._declined[node] = held, declined
        listed = self._update(now)
        return ImageInstructions(
            list_id=self._list_id,
            needed=listed if report is not None and report.list_id != self._list_id else None,
            fetch=tuple(self._fetches.get(node, ())[:FETCHES_MAX]),
            pause_s=(len(listed.current) + len(listed.rollback)) * len(self._view.nodes) / NAMES_PER_S,
        )

    def find_shortage(self, image: str, now: float) -> CopyShortage | None:
        """Return None if an image has enough copies, or if that is unknown."""
        self._update(now)
        return self._shortages.get(get_store_key(image)) if self._shortages else None

    def describe_last_copies(self, node: NodeId, now: float, *, is_drain: bool = False) -> str:
        """Name the current images that a node has, and that no other node can serve.

        A drain deletes nothing, so it matters only if the node serves an image that another node could take over.
        """
        found = filter(None, (self._shortages.get(get_store_key(image)) for image in self._update(now).current))
        last = (each for each in found if each.serving <= {node} and node in each.serving | each.unavailable)
        return format_name_list({format_image(x.image) for x in last if not is_drain or (x.serving and x.candidates)})

    def _update(self, now: float) -> NeededImageList:
        listed = self.index.get_list()
        if listed is not self._list:
            self._list, self._is_outdated = listed, True
            self._list_id = hashlib.sha256(msgspec.msgpack.encode(listed)).hexdigest()[:32]
            names = (*listed.current, *listed.rollback)
            self._uploads = {(parse_registry_host(x), key): x for x in names if (key := get_store_key(x))}
        if self._reports_due_at is not None and now >= self._reports_due_at:
            self._reports_due_at, self._is_outdated = None, True
        # A large cluster plans at most once per second for each thousand nodes and images.
        if self._is_outdated and abs(now - self._planned_at) >= (len(self._uploads) + len(self._held)) // 100 / 10:
            self._is_outdated, self._planned_at = False, now
            self._plan(now)
        return listed

    def _plan(self, now: float) -> None:
        stores, holders = dict(self._list_stores()), defaultdict[str, set[NodeId]](set)
        for node, keys in self._held.items():
            for key in keys:
                holders[key].add(node)
        before, self._shortages, self._fetches = self._shortages, {}, {}
        for (registry, key), image in self._uploads.items():
            store = stores.get(registry)
            if store is None or len(serving := store.serving & holders[key]) >= COPIES:
                continue
            if store.is_known:
                candidates, known = store.assigned - serving, before.get(key)
                is_same = known and (known.serving, bool(known.candidates)) == (serving, bool(candidates))
                since = known.since if known and is_same else now
                self._shortages[key] = CopyShortage(
                    image, store.name, since, serving, frozenset(holders[key] - serving), candidates
                )
            if serving if store.is_known else self._reports_due_at is None:
                willing = [x for x in store.serving - serving if x in self._held and key not in self._declined[x]]
                for node in _rank_nodes(willing, image)[: COPIES - len(serving)]:
                    self._fetches.setdefault(node, []).append(image)

    def _list_stores(self) -> Iterator[tuple[str, _StoreNodes]]:
        """Yield the registry of each store, as it appears in the names of images, and the store's nodes."""
        for service_id in sorted(self.index.stores):
            assigned, serving = set(), set()
            for task in self._view.tasks_of_service(service_id).values():
                node = self._view.nodes.get(NodeId(task.node_id or ""))
                if node is not None and _is_available(node) and task.desired_state <= TaskState.RUNNING:
                    assigned.add(node.id)
                    if task.status.state is TaskState.RUNNING:
                        serving.add(node.id)
            service = self._view.services[service_id]
            nodes = _StoreNodes(service.name, frozenset(assigned), frozenset(serving), serving <= self._held.keys())
            for port in (each for each in service.spec.endpoint.ports if each.name == "engines"):
                yield f"127.0.0.1:{port.published_port}", nodes


def _is_available(node: Node) -> bool:
    """A node's state is unknown after an election, until it registers again."""
    return (
        node.status.state in {NodeState.READY, NodeState.UNKNOWN} and node.spec.availability is not Availability.DRAIN
    )


def _rank_nodes(nodes: list[NodeId], image: str) -> list[NodeId]:
    """Spread repositories over the nodes, but keep each one's versions together, because they share layers."""
    repository = split_image(image)[0]
    return sorted(nodes, key=lambda node: hashlib.sha256(f"{node}{repository}".encode()).digest())
