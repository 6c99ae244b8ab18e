"""Node status messages for two cases: a node announced its shutdown, or two hosts use the same node identity.

The dispatcher writes these messages, and code that displays nodes parses them.

A stopping node is DISCONNECTED. It retains its tasks, gets no new ones, and receives no clients that other nodes can
serve. The time by which it is expected back is encoded in the status message, because every release supports that
field.
"""

from __future__ import annotations

from datetime import UTC, datetime

from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.states import NodeState

RESTART_GRACE_S_MAX = 24 * 3600.0
"""Longest restart grace period that a node can request."""
STOPPED = "node and its tasks were stopped"
NOT_BACK = "did not reconnect within the restart grace period"
TWO_MACHINES = "two machines have the identity of this node"
DUPLICATE_NODE_HINT = "stop one of them, empty its state directory, and join it as a new node; see docs/troubleshooting/disaster-recovery.md"
_RESTARTING = "restarting, expected by "
_TIME_FORMAT = "%Y-%m-%dT%H:%M:%SZ"


def format_restarting_message(expected_by: float) -> str:
    """Return the status message for a node that is expected back at a wall-clock time."""
    return _RESTARTING + datetime.fromtimestamp(expected_by, UTC).strftime(_TIME_FORMAT)


def expected_by(node: Node) -> float:
    """Return the time by which a node is expected back, or 0 if it didn't announce a restart."""
    if node.status.state is not NodeState.DISCONNECTED or not node.status.message.startswith(_RESTARTING):
        return 0.0
    try:
        return datetime.fromisoformat(node.status.message.removeprefix(_RESTARTING)).timestamp()
    except ValueError:
        return 0.0


def has_duplicate_identity(node: Node) -> bool:
    """Return whether a second host is using this node's identity."""
    return node.status.message.startswith(TWO_MACHINES)


def format_node_state(node: Node) -> str:
    """Return a node's state for display."""
    if node.backed_up_at is not None:
        return "Not rejoined"
    if node.status.archived:
        return "Archived"
    if has_duplicate_identity(node):
        return "Two machines"
    return "Restarting" if expected_by(node) else node.status.state.name.capitalize()
