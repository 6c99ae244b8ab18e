"""Creates the ``ingress`` network if it doesn't exist. The loop's work queue is keyed by cluster ID.

Gateways handle published ports, so this network has no attachments and no addresses. It exists only for tools that
expect it. Its ID is derived from the cluster ID, so that any leader creates the same network.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence

from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, Key, PlannerView, ReconcilePlan
from swarmbus.kit.model.ids import ENTROPY_BYTES, NetworkId, id_from_entropy
from swarmbus.kit.model.networking.network_rules import INGRESS
from swarmbus.kit.model.objects import Cluster, Network
from swarmbus.kit.model.specs import Annotations, NetworkSpec
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table


class IngressNetworkLoop:
    """The loop that creates the ingress network."""

    name = "networks"
    tables = frozenset({Table.CLUSTER, Table.NETWORK})

    def load(self, view: PlannerView) -> list[Key]:
        return [] if view.cluster is None else [view.cluster.id]

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        """Return the cluster ID, which schedules a check, if the cluster was created or a network was removed."""
        if isinstance(event.object, Cluster):
            return (event.object.id,) if event.old is None else ()
        return () if event.new is not None or view.cluster is None else (view.cluster.id,)

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> ReconcilePlan:
        """Create the network unless an ingress network exists or another network has its name."""
        taken = any(each.spec.ingress or each.name.lower() == INGRESS for each in view.networks.values())
        if taken or view.cluster is None:
            return ReconcilePlan()
        return ReconcilePlan(
            steps=tuple(AtomicWriteStep(key=key, puts=(build_ingress_network(view.cluster),)) for key in keys[:1])
        )


def build_ingress_network(cluster: Cluster) -> Network:
    seed = hashlib.sha256(f"network/{INGRESS}/{cluster.id}".encode()).digest()
    return Network(
        id=NetworkId(id_from_entropy(seed[:ENTROPY_BYTES])),
        spec=NetworkSpec(annotations=Annotations(name=INGRESS), ingress=True),
    )
