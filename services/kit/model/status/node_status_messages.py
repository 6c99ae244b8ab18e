"""Node status messages for two cases: a node announced its shutdown, or two hosts use the same node identity.

A stopping node is DISCONNECTED. It retains its tasks, gets no new ones, and receives no clients that other nodes can
serve.
"""

from __future__ import annotations

from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.status.reasons import Reason, ReasonCode
from swarmbus.kit.model.status.status_reasons import get_node_reason
from swarmbus.kit.model.status.status_text import format_reason

RESTART_GRACE_S_MAX = 24 * 3600.0
"""Longest restart grace period that a node can request."""
STOPPED = "node and its tasks were stopped"
NOT_BACK = "did not reconnect within the restart grace period"
TWO_MACHINES = format_reason(Reason(code=ReasonCode.DUPLICATE_IDENTITY))
DUPLICATE_NODE_HINT = (
    "keep the host whose volumes are current; stop the other one, rename its state directory, and join it as a new "
    "node; see docs/troubleshooting/disaster-recovery.md"
)


def expected_by(node: Node) -> float:
    """Return the time by which a node is expected back, or 0 if it didn't announce a restart."""
    return get_node_reason(node.status).expected_by


def has_duplicate_identity(node: Node) -> bool:
    """Return whether a second host is using this node's identity."""
    return get_node_reason(node.status).code is ReasonCode.DUPLICATE_IDENTITY


def format_node_state(node: Node) -> str:
    """Return a node's state for display."""
    if node.backed_up_at is not None:
        return "Not rejoined"
    if node.status.archived:
        return "Archived"
    if has_duplicate_identity(node):
        return "Two machines"
    return "Restarting" if expected_by(node) else node.status.state.name.capitalize()
