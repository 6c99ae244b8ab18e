"""The control loop that writes node status updates to the store. Its work queue is keyed by node ID.

An update records that a node registered with a description, stopped responding, or hasn't connected to a new leader
yet. Each node's latest update waits in an inbox until it is written.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, Key, PlannerView, ReconcilePlan
from swarmbus.dispatcher.core.planning.time_slicing import Slices, iter_batches
from swarmbus.kit.messages.input_limits import truncate_to_size_limit
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Node, NodeDescription
from swarmbus.kit.model.states import NodeState
from swarmbus.kit.model.status.reasons import Reason
from swarmbus.kit.model.value import Value
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.view import StoreView

LEADER_CHANGED = "no heartbeat since the leader changed"


class NodeUpdate(Value):
    """The latest known status of a node."""

    state: NodeState
    message: str = ""
    reason: Reason | None = None
    """The typed form of ``message``, if it has one."""
    addr: str = ""
    """If empty, the stored address is unchanged."""
    description: NodeDescription | None = None


class NodeStatusLoop:
    """Collects node status updates, and writes them to the store."""

    name = "presence"
    tables: frozenset[Table] = frozenset()

    def __init__(self) -> None:
        self._inbox: dict[NodeId, NodeUpdate] = {}

    def load(self, view: PlannerView) -> Slices[list[Key]]:
        """Truncate stored descriptions that exceed the size limit, so that their nodes can be written again."""
        self._inbox = {}
        for nodes in iter_batches(view.nodes.values()):
            yield
            for node in nodes:
                if truncate_to_size_limit(node.description) is not node.description:
                    self._inbox[node.id] = NodeUpdate(
                        state=node.status.state, message=node.status.message, reason=node.status.reason
                    )
        return list(self._inbox)

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        """Return no keys: store events don't affect this loop."""
        return ()

    def queue_node_update(self, view: StoreView, node_id: NodeId, node_update: NodeUpdate) -> bool:
        """Queue a node update. Return False if the store already matches it and no earlier update is pending."""
        node = view.nodes.get(node_id)
        if node is None or (node_id not in self._inbox and _apply_node_update(node, node_update, 0.0) is None):
            return False
        # A later status must not discard a pending description or address, because neither is sent again.
        pending = self._inbox.get(node_id, node_update)
        description = node_update.description or pending.description
        self._inbox[node_id] = replace(
            node_update,
            addr=node_update.addr or pending.addr,
            description=None if description is None else truncate_to_size_limit(description),
        )
        return True

    def on_node_stored(self, event: ObjectChangeEvent) -> NodeId | None:
        """Process a stored node change. Return the node's ID if its pending update is now stored or obsolete."""
        node_id = NodeId(event.object.id)
        node_update = self._inbox.get(node_id)
        if node_update is None or (
            isinstance(event.new, Node) and _apply_node_update(event.new, node_update, 0.0) is not None
        ):
            return None
        del self._inbox[node_id]
        return node_id

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> Slices[ReconcilePlan]:
        """Write the pending updates.

        An update that changes nothing is written too, because only a write causes ``on_node_stored`` to remove it from the
        inbox.
        """
        steps: list[AtomicWriteStep] = []
        for key in keys:
            yield
            node_id = NodeId(str(key))
            node_update, node = self._inbox.get(node_id), view.nodes.get(node_id)
            if node_update is not None and node is not None:
                steps.append(AtomicWriteStep(key=key, puts=(_apply_node_update(node, node_update, now) or node,)))
        return ReconcilePlan(steps=steps)


def _apply_node_update(node: Node, node_update: NodeUpdate, now: float) -> Node | None:
    """Return the node with the update applied, or None if nothing changes."""
    old = node.status
    since = old.since if old.state is node_update.state else now
    status = replace(
        old,
        state=node_update.state,
        message=node_update.message,
        reason=node_update.reason,
        addr=node_update.addr or old.addr,
        since=since,
        archived=old.archived and node_update.state is NodeState.DOWN,
    )
    fresh = replace(
        node, status=status, description=truncate_to_size_limit(node_update.description or node.description)
    )
    return None if fresh == node else fresh
