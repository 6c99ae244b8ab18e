"""Messages for ``swarmctl node df``, which shows what uses a node's disks.

The leader sends a ``StorageQuestion`` on the node's session stream, and the agent responds with ``REPORT_STORAGE``.
"""

from __future__ import annotations

from typing import Final

from swarmbus.kit.messages.host_usage import DiskUsage
from swarmbus.kit.messages.method import MANAGERS, Empty, Owner, declare_leader_call, declare_node_report
from swarmbus.kit.model.ids import NodeId, QuestionId
from swarmbus.kit.model.value import Value

RESPONSE_TIMEOUT_S: Final = 240.0
"""How long the leader waits for a node, which visits every file."""
_CALL_TIMEOUT_S: Final = RESPONSE_TIMEOUT_S + 20.0


class NodeStorageRequest(Value):
    """Selects a node by its ID, name, or ID prefix."""

    ref: str


class NodeStorage(Value):
    """A node's disk usage by type."""

    node_id: NodeId = NodeId("")
    hostname: str = ""
    disks: tuple[DiskUsage, ...] = ()
    freed_bytes: int = 0
    """After a prune, by how much the measured usage has dropped."""
    failures: tuple[str, ...] = ()
    """The reasons why a prune was incomplete."""
    warnings: tuple[str, ...] = ()
    """The reasons why the figures are incomplete."""


class StorageQuestion(Value):
    """Requests that an agent measure its disks."""

    question_id: QuestionId
    prunes: bool = False


class StorageResult(Value):
    """An agent's measurement."""

    question_id: QuestionId
    storage: NodeStorage


MEASURE_NODE = declare_leader_call(
    "control.measure_node", NodeStorageRequest, NodeStorage, Owner.DISPATCHER, MANAGERS, timeout_s=_CALL_TIMEOUT_S
)
PRUNE_NODE = declare_leader_call(
    "control.prune_node", NodeStorageRequest, NodeStorage, Owner.DISPATCHER, MANAGERS, timeout_s=_CALL_TIMEOUT_S
)
REPORT_STORAGE = declare_node_report("storage.report", StorageResult, Empty)
