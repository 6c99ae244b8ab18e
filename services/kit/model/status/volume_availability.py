"""Determines whether a restore may replace a local volume. The client checks before it starts, and the leader decides."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.liveness import is_node_ready
from swarmbus.kit.model.objects import LocalVolume, Node, format_node_name
from swarmbus.kit.model.states import Availability
from swarmbus.kit.model.status.node_status_messages import expected_by

Nodes = Mapping[NodeId, Node]


def describe_unavailability(volume: LocalVolume, nodes: Mapping[NodeId, Node]) -> str:
    """Return a short reason that tasks can't use a copy now, or an empty string if they can."""
    node = nodes.get(volume.node_id)
    if node is None:
        return "gone"
    if node.backed_up_at is not None:
        return "not rejoined"
    if not is_node_ready(node):
        return node.status.state.name.lower()
    if volume.missing:
        return "not found"
    return "drained" if node.spec.availability is Availability.DRAIN else ""


def find_available_copy(copies: Sequence[LocalVolume], nodes: Mapping[NodeId, Node]) -> LocalVolume | None:
    """Return a copy that tasks can use and that contains, or may contain, the volume's current data.

    A copy on a restarting node counts, because that node's tasks keep writing to it.
    """
    current = [each for each in copies if each.kept] or [each for each in copies if each.moved_to is None]
    usable = (each for each in current if not describe_unavailability(each, nodes) or is_restarting(each, nodes))
    return next(usable, None)


def list_rejoined_copies(copies: Sequence[LocalVolume], nodes: Nodes) -> list[LocalVolume]:
    """Return the copies that can take over a pin that still refers to a node of the cluster backup."""
    former = {each.id for each in copies if each.node_id in nodes and nodes[each.node_id].backed_up_at is not None}
    if not any(each.kept and each.id in former for each in copies):
        return []
    return [each for each in copies if each.id not in former and each.node_id in nodes and each.moved_to is None]


def is_restarting(volume: LocalVolume, nodes: Mapping[NodeId, Node]) -> bool:
    """Return whether a copy's node has announced a restart, after which tasks can use the copy."""
    node = None if volume.missing else nodes.get(volume.node_id)
    return node is not None and node.spec.availability is not Availability.DRAIN and expected_by(node) > 0


def get_volume_node_name(volume: LocalVolume, nodes: Nodes) -> str:
    return get_node_display_name(volume.node_id, nodes)


def get_node_display_name(node_id: NodeId, nodes: Nodes) -> str:
    node = nodes.get(node_id)
    return node_id if node is None else format_node_name(node)
