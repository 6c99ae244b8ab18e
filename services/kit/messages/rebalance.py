"""Messages that request moving running tasks to spread them evenly across the nodes.

A request either returns the planned moves or starts one batch of them.
"""

from __future__ import annotations

from swarmbus.kit.messages.idempotency import Order
from swarmbus.kit.messages.method import MANAGERS, Call, Owner
from swarmbus.kit.model.ids import NodeId, TaskId
from swarmbus.kit.model.value import Value

PARALLELISM_MAX = 1000


class Move(Value):
    """One task that should move to another node."""

    task_id: TaskId
    service_name: str
    slot: int
    source: NodeId
    source_name: str
    target: NodeId
    """The node that would be selected now. The scheduler makes the final choice when the task moves."""
    target_name: str
    successor: TaskId | None = None
    """The replacement task, which takes over once it is running. None if the move is only planned."""


class RebalanceRequest(Order):
    """Determine which tasks should move and, unless ``plan`` is set, start the first moves."""

    services: tuple[str, ...] = ()
    """Services by ID, name, or ID prefix. Empty means all replicated services."""
    plan: bool = True
    at_once: int = 0
    """The maximum number of concurrent moves. 0 uses the cluster's setting, with a minimum of one.

    If ``plan`` is set, the reply lists all moves regardless of this limit.
    """


class RebalanceReply(Value):
    """The moves. If there are none and none are in progress, the nodes are as balanced as possible."""

    moves: tuple[Move, ...] = ()
    under_way: tuple[TaskId, ...] = ()
    """The replacement tasks that aren't running yet."""
    version: int = 0
    """The store version that the moves are based on. To follow their progress, start a watch from this version."""


REBALANCE = Call(
    name="control.rebalance",
    request=RebalanceRequest,
    reply=RebalanceReply,
    owner=Owner.DISPATCHER,
    roles=MANAGERS,
    in_parts=True,
)
