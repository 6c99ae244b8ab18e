"""Keeps new members of highly available databases off workers behind NAT, where short outages are common.

The rule isn't a constraint, so it changes no spec, and a member whose volume is pinned to such a worker stays there.
"""

from __future__ import annotations

from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.networking.sites import get_site
from swarmbus.kit.model.workloads.constraints import selects_nodes
from swarmbus.kit.model.workloads.leases import get_lease_scope
from swarmbus.kit.state.view import StoreView

AVOIDS_SITES = "highly available databases avoid nodes behind NAT"


def list_avoided_nodes(view: StoreView, service_id: ServiceId, version: int) -> list[NodeId]:
    spec = view.spec(service_id, version)
    if spec is None or spec.task.placement.max_replicas != 1 or not get_lease_scope(spec.task):
        return []
    return [] if selects_nodes(spec.task.placement.constraints) else [x.id for x in view.nodes.values() if get_site(x)]
