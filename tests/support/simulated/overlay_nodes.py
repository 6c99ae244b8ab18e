"""Node descriptions that report overlay network support."""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.state.transaction import build_update_op
from tests.support.fakes.control_server import ControlServer


def with_overlay_support(node: Node, *drivers: str) -> Node:
    """Return a node with overlay networks and these drivers."""
    engine = replace(node.description.engine, name="engine", plugins=(NodeCapability.OVERLAY,))
    return replace(node, description=replace(node.description, drivers=drivers, engine=engine))


def enable_overlays(server: ControlServer, *names: str) -> None:
    """Give the named nodes, or all nodes, container and overlay network support."""
    for node in tuple(server.state.nodes.values()):
        if not names or node.description.hostname in names:
            server.commit(build_update_op(with_overlay_support(node, "docker", "process")))
