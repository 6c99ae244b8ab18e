"""Recognizes the nodes that run 0.5.0."""

from __future__ import annotations

from collections.abc import Iterable

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.liveness import is_node_up
from swarmbus.kit.model.objects import Cluster, Node
from swarmbus.kit.model.typed_data.node_reports import CAPABILITIES
from swarmbus.kit.model.typed_data.report_types import NodeCapability


def has_previous_release(node: Node) -> bool:
    capabilities = CAPABILITIES.read(node)
    return bool(capabilities) and NodeCapability.LOOPBACK_PORTS not in capabilities


def is_outdated(node: Node) -> bool:
    """Return whether a node is up and runs 0.5.0."""
    return is_node_up(node) and has_previous_release(node)


def needs_variables(cluster: Cluster | None, nodes: Iterable[Node]) -> bool:
    """Return whether tasks need their input as variables: a node has 0.5.0, or a manager can return to it."""
    return not (cluster and cluster.migrated) or any(map(has_previous_release, nodes))


def has_changed_release(old: object, new: Node) -> bool:
    """Return whether a node has joined with 0.5.0, left that version, or returned to it."""
    return (isinstance(old, Node) and has_previous_release(old)) != has_previous_release(new)


def build_outdated_manager_error(app: str) -> FailedPrecondition:
    """As the next leader, such a manager would deploy the application without the change."""
    return FailedPrecondition(
        f"cannot change the variables or settings of {app} while a manager runs version 0.5.0: "
        "finish the upgrade with `swarmctl node upgrade`"
    )
