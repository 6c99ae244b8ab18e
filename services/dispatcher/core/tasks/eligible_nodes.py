"""Determines whether a node can receive a service's tasks, regardless of its capacity."""

from __future__ import annotations

from swarmbus.dispatcher.core.planning.control_loop import (
    PlannerView,
    SlotKey,
    can_node_keep_tasks,
)
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Node, Service
from swarmbus.kit.model.specs import ServiceSpec, is_global
from swarmbus.kit.model.states import Availability, NodeState
from swarmbus.kit.model.workloads.constraints import (
    Constraint,
    parse_constraint,
    parse_constraints,
    satisfies_all_constraints,
    satisfies_constraint,
)

_READY, _ACTIVE = NodeState.READY, Availability.ACTIVE
"""These enum members are cached because an enum lookup costs more than all other per-node checks combined."""


def is_node_schedulable(node: Node) -> bool:
    return node.status.state is _READY and node.spec.availability is _ACTIVE


def is_node_eligible(node: Node, constraints: tuple[Constraint, ...]) -> bool:
    """Return whether a node gets a task of a global service with these constraints."""
    return is_node_schedulable(node) and satisfies_all_constraints(node, constraints)


def list_unmet_constraints(node: Node, spec: ServiceSpec) -> list[str]:
    """Return the constraints that exclude a node, as the spec spells them."""
    return [text for text in spec.task.placement.constraints if not _node_meets_constraint(node, text)]


def _node_meets_constraint(node: Node, text: str) -> bool:
    try:
        return satisfies_constraint(node, parse_constraint(text))
    except ValueError:
        return True  # Validation reports an invalid constraint.


def is_slot_eligible(view: PlannerView, service: Service, slot: SlotKey) -> bool:
    """Return whether a service can have a task in a slot. For a global service, the slot's node must be eligible."""
    if not is_global(service.spec):
        return True
    slot_node = view.nodes.get(NodeId(str(slot)))
    constraints = parse_constraints(service.spec.task.placement.constraints)
    return (
        slot_node is not None and can_node_keep_tasks(slot_node) and satisfies_all_constraints(slot_node, constraints)
    )
