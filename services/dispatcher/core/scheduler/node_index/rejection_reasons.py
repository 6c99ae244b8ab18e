"""Explains why no node can run a task, by counting the nodes that each scheduler filter rejects.

This code runs only when tasks stay pending. In each scheduler pass, it runs once for all tasks with the same
requirements.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from msgspec import Struct

from swarmbus.dispatcher.core.scheduler.node_index import filters
from swarmbus.dispatcher.core.scheduler.node_index.bitsets import ALL, Bits
from swarmbus.dispatcher.core.scheduler.node_index.index import NodeIndex
from swarmbus.dispatcher.core.scheduler.node_index.task_group import SchedulingGroup
from swarmbus.kit.model.status.reasons import Reason, ReasonCode
from swarmbus.kit.model.status.status_text import format_reason
from swarmbus.kit.model.typed_data.report_types import NodeCapability

NO_SUITABLE_NODE = format_reason(Reason(code=ReasonCode.NO_SUITABLE_NODE))


class NodeRejectionReason(Struct, frozen=True):
    """A filter, and the messages for the nodes that it rejects."""

    passes: Callable[[NodeIndex, SchedulingGroup], Bits]
    one: str
    many: str
    """The message for several nodes.

    ``{}`` is replaced with their number, and ``[]`` with the required capabilities.
    """

    def format_message(self, nodes: int, group: SchedulingGroup) -> str:
        text = self.one if nodes == 1 else self.many.format(nodes)
        return text.replace("[]", " or ".join(map(describe_capability, group.drivers))) if "[]" in text else text


def describe_capability(capability: str) -> str:
    """Return the name of the component that a user installs to provide a capability (see ``node_attributes.py``)."""
    _, family, name = capability.split("/", 2)
    if family == "driver":
        return "Docker engine" if name == "docker" else f"{name} driver"
    if name == NodeCapability.OVERLAY:
        return "overlay networks"
    if name == NodeCapability.CONFINEMENT:
        return "support for confined processes"
    if name == NodeCapability.RUNTIMES:
        return "support for runtime images"
    kind, _, plugin = name.partition("/")
    return f"{kind.lower()} plugin {plugin}"


REASONS = (
    NodeRejectionReason(
        filters.filter_ready_nodes, "1 node not available for new tasks", "{} nodes not available for new tasks"
    ),
    NodeRejectionReason(
        filters.filter_by_capacity, "insufficient resources on 1 node", "insufficient resources on {} nodes"
    ),
    NodeRejectionReason(filters.filter_by_driver_and_plugins, "no [] on 1 node", "no [] on {} nodes"),
    NodeRejectionReason(
        filters.filter_by_constraints,
        "scheduling constraints not satisfied on 1 node",
        "scheduling constraints not satisfied on {} nodes",
    ),
    NodeRejectionReason(
        filters.filter_by_platform, "unsupported platform on 1 node", "unsupported platform on {} nodes"
    ),
    NodeRejectionReason(
        filters.has_ports_free, "host-mode port already in use on 1 node", "host-mode port already in use on {} nodes"
    ),
    NodeRejectionReason(
        filters.is_below_max, "max replicas per node limit exceed", "max replicas per node limit exceed"
    ),
    NodeRejectionReason(
        filters.filter_by_cluster_volumes,
        "cannot fulfill requested CSI volume mounts on 1 node",
        "cannot fulfill requested CSI volume mounts on {} nodes",
    ),
    NodeRejectionReason(
        filters.filter_by_affinity, "affinity not satisfied on 1 node", "affinity not satisfied on {} nodes"
    ),
    NodeRejectionReason(
        filters.filter_by_running_engine, "Docker engine down on 1 node", "Docker engine down on {} nodes"
    ),
)
"""All filters, in order. A node is counted under the first filter that rejects it."""


def count_rejections(fleet: NodeIndex, group: SchedulingGroup, within: Bits = ALL) -> Mapping[NodeRejectionReason, int]:
    """Return, for each filter, the number of nodes that it is the first to reject."""
    rows = fleet.known & within
    counts: dict[NodeRejectionReason, int] = {}
    for reason in REASONS:
        passing = rows & reason.passes(fleet, group)
        if passing != rows:
            counts[reason] = rows.bit_count() - passing.bit_count()
            rows = passing
    return counts


def format_unschedulable_message(counts: Mapping[NodeRejectionReason, int], group: SchedulingGroup, *more: str) -> str:
    ranked = sorted(counts, key=lambda reason: (-counts[reason], REASONS.index(reason)))
    reasons = "; ".join((*more, *(reason.format_message(counts[reason], group) for reason in ranked)))
    return format_reason(Reason(code=ReasonCode.NO_SUITABLE_NODE, detail=reasons))
