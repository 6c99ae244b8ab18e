"""Stored nodes that can run builds."""

from __future__ import annotations

from swarmbus.kit.model.objects import EngineDescription, Node, NodeDescription, NodeStatus
from swarmbus.kit.model.specs import Annotations, NodeSpec, Platform
from swarmbus.kit.model.states import NodeState, Role
from swarmbus.kit.model.typed_data.node_reports import CAPABILITIES
from swarmbus.kit.model.typed_data.report_types import NodeCapability


def create_build_node(name: str, role: Role = Role.MANAGER, **labels: str) -> Node:
    engine = EngineDescription(plugins=CAPABILITIES.encode(frozenset(NodeCapability)))
    return Node(
        id=name,
        role=role,
        spec=NodeSpec(annotations=Annotations(labels=labels)),
        description=NodeDescription(hostname=name, platform=Platform(os="linux", architecture="x86_64"), engine=engine),
        status=NodeStatus(state=NodeState.READY),
    )
