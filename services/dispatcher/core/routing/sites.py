"""The control loop that stores detected sites, and chooses the relay. Its keys are node IDs, and ``_RELAY``."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, Key, PlannerView, ReconcilePlan
from swarmbus.dispatcher.core.routing.addresses import is_routable_address
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.liveness import is_node_ready, is_node_up
from swarmbus.kit.model.networking.sites import (
    RELAY_LABEL,
    SITE_LABEL,
    find_relay,
    get_site,
    is_reached_by_tunnel,
    supports_sites,
)
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.spec_edits import replace_labels
from swarmbus.kit.model.states import Role
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table

RELAY_GRACE_S = 8.0
"""How long a relay can be without a session. A new leader would take much longer to mark the previous one as down."""
_NEW_NODE_S = 600.0
_RELAY = "relay"


def needs_site_probe(node: Node, observed: str) -> bool:
    """Return whether a node that connects from a translated address may be a worker behind NAT."""
    is_worker = Role.MANAGER not in {node.role, node.spec.desired_role}
    is_elsewhere = is_routable_address(observed) and node.status.addr not in {"", observed}
    return is_worker and is_elsewhere and SITE_LABEL not in node.spec.annotations.labels


def count_probe_attempts(node: Node, now: float) -> int:
    """A site is permanent, so a worker that may have been reachable must outlast a fault such as a VPN's restart."""
    return 3 if now < node.meta.created_at + _NEW_NODE_S else 100


class SiteLoop:
    name = "sites"
    tables = frozenset({Table.NODE})

    def __init__(self) -> None:
        self.observed: dict[NodeId, str] = {}
        """The source address of each node's last session, if it isn't one of the node's own addresses."""
        self.unreachable: set[NodeId] = set()
        """The nodes whose probe failed, until their site is stored."""

    def load(self, view: PlannerView) -> list[Key]:
        return [_RELAY]

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        return (_RELAY,) if _get_relay_inputs(event.old) != _get_relay_inputs(event.new) else ()

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> ReconcilePlan:
        nodes = dict(view.nodes.items())
        steps = []
        for node_id in sorted(self.unreachable.intersection(keys, nodes)):
            if needs_site_probe(node := nodes[node_id], self.observed.get(node_id, "")):
                nodes[node_id] = _with_label(node, SITE_LABEL, self._choose_site(nodes, node))
                steps.append(AtomicWriteStep(key=node_id, puts=(nodes[node_id],)))
        if steps:
            return ReconcilePlan(steps=steps, wakes={_RELAY: now})
        relay = _choose_relay(list(nodes.values()), now)
        wrong = (each for each in nodes.values() if (RELAY_LABEL in each.spec.annotations.labels) != (each is relay))
        puts = tuple(_with_label(each, RELAY_LABEL, "true" if each is relay else "") for each in wrong)
        due = 0.0 if relay is None or is_node_ready(relay) else relay.status.since + RELAY_GRACE_S
        return ReconcilePlan(
            steps=[AtomicWriteStep(key=_RELAY, puts=puts)] if puts else (), wakes={_RELAY: due} if due > now else {}
        )

    def _choose_site(self, nodes: Mapping[NodeId, Node], node: Node) -> str:
        """Return the site of the workers with the same public address, or else a new one that is named after it.

        With carrier-grade NAT, several LANs share that address. Two live nodes with one private address reveal that.
        """
        observed = self.observed[node.id]
        shared = sorted(get_site(each) for each in nodes.values() if self.observed.get(each.id) == observed)
        live = (each for each in nodes.values() if is_node_ready(each))
        taken = {"", *(get_site(each) for each in live if each.status.addr == node.status.addr)}
        return next((each for each in (*shared, observed) if each not in taken), node.id)


def _choose_relay(nodes: Sequence[Node], now: float) -> Node | None:
    if not any(map(is_reached_by_tunnel, nodes)):
        return None
    managers = [each for each in nodes if each.role is Role.MANAGER and supports_sites(each)]
    current = find_relay(managers)
    if is_node_up(current):
        is_in_grace = now < current.status.since + RELAY_GRACE_S
        if is_in_grace or is_node_ready(current):
            return current
    ready = (each for each in managers if is_node_ready(each))
    return min(ready, key=lambda each: (each.meta.created_at, each.id), default=current)


def _get_relay_inputs(node: object) -> object:
    if not isinstance(node, Node):
        return False, False
    is_marked = RELAY_LABEL in node.spec.annotations.labels
    if node.role is Role.MANAGER:
        return is_marked, supports_sites(node), node.status.state
    return is_marked, is_reached_by_tunnel(node)


def _with_label(node: Node, name: str, value: str) -> Node:
    """Return the node with this label, or without it if the value is empty."""
    annotations = node.spec.annotations
    labels = {key: text for key, text in (annotations.labels | {name: value}).items() if value or key != name}
    return replace(node, spec=replace_labels(node.spec, labels))
