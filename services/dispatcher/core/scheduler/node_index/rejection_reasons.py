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
    obstacle: str
    """What is wrong with a rejected node. ``[]`` is replaced with the required capabilities."""
    template: str = "{obstacle} on {nodes}"
    """The message for a number of nodes."""

    def describe_obstacle(self, group: SchedulingGroup) -> str:
        if "[]" not in self.obstacle:
            return self.obstacle
        return self.obstacle.replace("[]", " or ".join(map(describe_capability, group.drivers)))

    def format_message(self, nodes: int, group: SchedulingGroup) -> str:
        counted = "1 node" if nodes == 1 else f"{nodes} nodes"
        return self.template.format(obstacle=self.describe_obstacle(group), nodes=counted)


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
    NodeRejectionReason(filters.filter_ready_nodes, "not available for new tasks", "{nodes} {obstacle}"),
    NodeRejectionReason(filters.filter_by_capacity, "insufficient resources"),
    NodeRejectionReason(filters.filter_by_driver_and_plugins, "no []"),
    NodeRejectionReason(filters.filter_by_constraints, "scheduling constraints not satisfied"),
    NodeRejectionReason(filters.filter_by_platform, "unsupported platform"),
    NodeRejectionReason(filters.has_ports_free, "host-mode port already in use"),
    NodeRejectionReason(filters.is_below_max, "max replicas per node limit exceed", "{obstacle}"),
    NodeRejectionReason(filters.filter_by_cluster_volumes, "cannot fulfill requested CSI volume mounts"),
    NodeRejectionReason(filters.filter_by_affinity, "affinity not satisfied"),
    NodeRejectionReason(filters.filter_by_running_engine, "Docker engine down"),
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
