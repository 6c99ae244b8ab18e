"""Recognizes the nodes that run 0.5.0."""

from __future__ import annotations

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.liveness import is_node_up
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.typed_data.node_reports import CAPABILITIES
from swarmbus.kit.model.typed_data.report_types import NodeCapability


def is_outdated(node: Node) -> bool:
    """Return whether a node is up and runs 0.5.0."""
    capabilities = CAPABILITIES.read(node)
    return is_node_up(node) and bool(capabilities) and NodeCapability.LOOPBACK_PORTS not in capabilities


def build_outdated_manager_error(app: str) -> FailedPrecondition:
    """As the next leader, such a manager would deploy the application without the change."""
    return FailedPrecondition(
        f"cannot change the variables or settings of {app} while a manager runs version 0.5.0: "
        "finish the upgrade with `swarmctl node upgrade`"
    )
