"""Tracks which nodes have each needed upload, and chooses the nodes that make the missing copies.

Invariant: a report never causes a deletion. A node that reports a copy that it lacks is no worse than a lost node.
"""

from __future__ import annotations

import hashlib
from bisect import bisect
from collections import defaultdict
from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from swarmbus.dispatcher.core.base.object_lookup import format_name_list
from swarmbus.dispatcher.core.sessions.needed_images import NeededImageIndex
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.control import ImageCopyState
from swarmbus.kit.messages.needed_images import ImageInstructions, ImageReport, NeededImageList
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Node, Task
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import Availability, NodeState, TaskState
from swarmbus.kit.model.syntax.image_names import format_image, get_store_key, parse_registry_host, split_image
from swarmbus.kit.model.workloads.runtime_images import is_runtime_image
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.view import StoreView

COPIES: Final = 2
FETCHES_MAX: Final = 8
REPORTS_DUE_S: Final = 30.0
"""How long a new leader waits for every node's report before it requests copies."""
RECOVERY_S: Final = 6 * 3600.0
"""How long the list is incomplete after the state was rewound. No node can free images meanwhile."""
NAMES_PER_S: Final = 100_000
"""Limits the rate at which the leader sends the list's entries to all nodes together."""
_LIVE: Final = frozenset({NodeState.READY, NodeState.UNKNOWN})
"""A node's state is unknown after an election, until it registers again."""


class CopyShortage(NamedTuple):
    """An image that too few nodes can serve."""

    image: str
    store: str
    """The name of the store's service."""
    since: float
    serving: frozenset[NodeId]
    unavailable: frozenset[NodeId]
    """The nodes that have reported a copy, but don't run the store now."""
    candidate: NodeId | None
    """Another node that runs the store, or is about to."""
    is_copying: bool
    is_store_starting: bool


class _StoreNodes(NamedTuple):
    name: str
    assigned: list[NodeId]
    ring: list[tuple[bytes, NodeId]]
    """The serving nodes that have reported, in the order of their hashes."""
    serving: frozenset[NodeId]
    is_known: bool
    """Whether all serving nodes have reported."""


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
        self._incomplete_until = float("-inf")
        for node in view.nodes.values():
            if node.backed_up_at is not None:
                self.record_rewind(node.meta.created_at)

    def record_rewind(self, at: float) -> None:
        """Record a restore or a forced new cluster. Nodes may have the only copies of images that the state lacks."""
        self._incomplete_until = max(self._incomplete_until, at + RECOVERY_S)

    def on_store_event(self, event: ObjectChangeEvent) -> None:
        self.index.on_store_event(event)
        changed = event.object
        if isinstance(changed, Node) or (isinstance(changed, Task) and changed.service_id in self.index.stores):
            self._is_outdated = True
        if isinstance(changed, Node) and event.new is None:
            self._held.pop(changed.id, None)
            self._declined.pop(changed.id, None)

    def instruct(self, node: NodeId, report: ImageReport | None, now: float) -> ImageInstructions:
        """Record the report in a node's heartbeat, if there is one, and return the reply."""
        if report is not None:
            held, declined = frozenset(report.held), frozenset(report.declined)
            self._is_outdated |= (held, declined) != (self._held.get(node), self._declined.get(node))
            self._held[node], self._declined[node] = held, declined
        listed, list_id = self._update(now), self._list_id
        if now < self._incomplete_until:
            listed, list_id = replace(listed, is_complete=False), f"{list_id}-rewound"
        return ImageInstructions(
            list_id=list_id,
            needed=listed if report is not None and report.list_id != list_id else None,
            fetch=tuple(self._fetches.get(node, ())[:FETCHES_MAX]),
            pause_s=(len(listed.current) + len(listed.rollback)) * len(self._view.nodes) / NAMES_PER_S,
        )

    def find_shortage(self, image: str, now: float) -> CopyShortage | None:
        """Return None if an image has enough copies, or if that is unknown."""
        self._update(now)
        return self._shortages.get(get_store_key(image)) if self._shortages else None

    def describe_last_copies(self, node: NodeId, now: float) -> str:
        """Name the services' images that no other node has, except for runtimes, which any client can upload again."""
        down = {each.id for each in self._view.nodes.values() if each.status.state not in _LIVE}
        ignored = set() if node in down else down  # A node that may never return can't replace a working copy.
        found = (x for x in self._list_service_shortages(now) if (x.serving | x.unavailable) - ignored == {node})
        names = {format_image(each.image) for each in found if not is_runtime_image(each.image)}
        return format_name_list(names) if names and self._has_all_reports() else ""

    def get_copy_state(self, node: NodeId, now: float) -> ImageCopyState:
        """Return whether the other active nodes, if there are any, can serve the services' images without a node."""
        last = [each for each in self._list_service_shortages(now) if each.serving == {node} and each.candidate]
        if any(x.is_copying or (x.is_store_starting and now - x.since < REPORTS_DUE_S) for x in last):
            return "copying"
        if last:
            return "failed"
        return "unknown" if self._uploads and not self._has_all_reports() else ""

    def check_rollback(self, spec: ServiceSpec, now: float) -> None:
        """Raise FailedPrecondition if a service would return to an upload that no node stores."""
        image, key = spec.task.container.image, get_store_key(spec.task.container.image)
        found = self.find_shortage(image, now)
        if found is None or found.serving or found.unavailable or spec.task.driver == "fake":
            return
        # The report of a recent upload may still be due.
        is_lost = now - found.since >= REPORTS_DUE_S or any(key in each for each in self._declined.values())
        # A rollback to a version that still runs must be able to cancel an update.
        if is_lost and self.index.locate(image) not in self._update(now).current and self._has_all_reports():
            raise FailedPrecondition(
                f"cannot roll back service {spec.annotations.name}, because no node stores its image "
                f"{format_image(image)}: deploy that version from its source, or choose another release"
            )

    def _has_all_reports(self) -> bool:
        return all(node.id in self._held for node in self._view.nodes.values() if node.status.state in _LIVE)

    def _list_service_shortages(self, now: float) -> list[CopyShortage]:
        self._update(now)
        services = self._view.services.values() if self._shortages else ()
        keys = map(get_store_key, {each.spec.task.container.image for each in services})
        return [self._shortages[key] for key in keys if key in self._shortages]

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
            chosen: list[NodeId] = []
            if serving if store.is_known else self._reports_due_at is None:
                willing = (
                    x for x in _walk_ring(store.ring, image) if x not in serving and key not in self._declined[x]
                )
                chosen += islice(willing, COPIES - len(serving))
            for node in chosen:
                self._fetches.setdefault(node, []).append(image)
            if store.is_known:
                candidate, known = next((x for x in store.assigned if x not in serving), None), before.get(key)
                is_same = known and (known.serving, bool(known.candidate)) == (serving, bool(candidate))
                since = known.since if known and is_same else now
                unavailable, is_starting = frozenset(holders[key] - serving), len(store.assigned) > len(store.serving)
                self._shortages[key] = CopyShortage(
                    image, store.name, since, serving, unavailable, candidate, bool(chosen), is_starting
                )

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
            ring = sorted((_hash(each), each) for each in serving if each in self._held)
            nodes = _StoreNodes(service.name, sorted(assigned), ring, frozenset(serving), len(ring) == len(serving))
            for port in (each for each in service.spec.endpoint.ports if each.name == "engines"):
                yield f"127.0.0.1:{port.published_port}", nodes


def _is_available(node: Node) -> bool:
    return node.status.state in _LIVE and node.spec.availability is not Availability.DRAIN


def _hash(text: str) -> bytes:
    return hashlib.sha256(text.encode()).digest()


def _walk_ring(ring: list[tuple[bytes, NodeId]], image: str) -> Iterator[NodeId]:
    """Spread repositories over the nodes, but keep each one's versions together, because they share layers."""
    start = bisect(ring, (_hash(split_image(image)[0]), ""))
    return (ring[(start + step) % len(ring)][1] for step in range(len(ring)))
