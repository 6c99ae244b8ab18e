"""A simulated cluster with a service whose tasks share a lease."""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.kit.model.objects import EngineDescription, Task
from swarmbus.kit.model.specs import Annotations, ServiceSpec
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.model.workloads.leases import LEASE_HOLDER, ROUTE_TO_LABEL
from swarmbus.kit.state.transaction import build_update_op, create
from tests.support.inputs.stored_leases import build_lease_objects, with_lease
from tests.support.simulated.convergence import MemorySwarm, a_node, a_service_spec


def a_group_spec(**fields: object) -> ServiceSpec:
    """Return the spec of ``web``, with three replicas and routes to its lease holder."""
    annotations = Annotations(name="web", labels={ROUTE_TO_LABEL: LEASE_HOLDER})
    return with_lease(a_service_spec(**{"replicas": 3, "annotations": annotations, **fields}))  # type: ignore[arg-type]


class LeaseSwarm(MemorySwarm):
    def __init__(self, nodes: int = 3, *, seed: int = 1) -> None:
        super().__init__(0, seed=seed)
        for number in range(nodes):
            self.add_lease_node(f"n{number + 1}")

    def add_lease_node(self, name: str) -> None:
        engine = EngineDescription(name="fake", plugins=(NodeCapability.OVERLAY,))
        self.add_node(name, description=replace(a_node(name).description, engine=engine))

    def get_slot_task(self, slot: int) -> Task:
        """Return the oldest task of a slot that hasn't terminated."""
        return self.tasks(where=lambda task: task.slot == slot and not task.status.state.terminal)[0]

    def give_lease(self, slot: int | None) -> None:
        """Make a slot's task the holder, or free the lease."""
        holder = None if slot is None else self.get_slot_task(slot)
        for obj in build_lease_objects(self.state, self.service(), holder):
            assert self.write(build_update_op(obj) if obj.meta.version else create(obj)).conflict is None
