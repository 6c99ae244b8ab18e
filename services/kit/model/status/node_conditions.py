"""Node conditions: problems that keep a connected node from running tasks.

The agent reports them in the node's description, in fields that every release can store. They therefore survive a
leader change, and clear with the agent's next report.
"""

from __future__ import annotations

from enum import Enum

from swarmbus.kit.model.liveness import is_node_ready
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.specs import TaskSpec
from swarmbus.kit.model.typed_data.node_reports import HAS_FULL_DISK

ENGINE_DRIVER = "docker"
"""The name of the driver that needs an engine, and of the engine that this driver reports."""


class NodeCondition(Enum):
    ENGINE_DOWN = "engine-down"
    """The node's Docker engine is stopped or doesn't respond. The node gets no containers."""
    DISK_FULL = "disk-full"
    """A disk of the node is full. The node gets only the tasks that no other node can run."""


def get_node_conditions(node: Node) -> frozenset[NodeCondition]:
    """Return the conditions that a node last reported. They may be outdated if the node is down."""
    description = node.description
    found: set[NodeCondition] = set()
    # An agent continues to describe the engine that it last used, but lists only the drivers that work.
    if description.engine.name == ENGINE_DRIVER and ENGINE_DRIVER not in description.drivers:
        found.add(NodeCondition.ENGINE_DOWN)
    if HAS_FULL_DISK.read(node):
        found.add(NodeCondition.DISK_FULL)
    return frozenset(found)


def is_engine_down(node: Node) -> bool:
    """Return whether a connected node reports that its Docker engine is down."""
    return is_node_ready(node) and NodeCondition.ENGINE_DOWN in get_node_conditions(node)


def find_blocking_condition(node: Node, task_spec: TaskSpec) -> NodeCondition | None:
    """Return the most severe of a node's conditions that affects tasks with this spec."""
    conditions = get_node_conditions(node)
    if NodeCondition.ENGINE_DOWN in conditions and task_spec.driver == ENGINE_DRIVER:
        return NodeCondition.ENGINE_DOWN
    return NodeCondition.DISK_FULL if NodeCondition.DISK_FULL in conditions else None
