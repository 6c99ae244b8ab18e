"""Selects the nodes and the platform that an image is built for."""

from __future__ import annotations

import platform
from collections.abc import Sequence
from typing import Final

from swarmbus.kit.model.networking.engine_names import normalize_architecture
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.specs import Placement, ServiceSpec
from swarmbus.kit.model.workloads.constraints import parse_constraints, satisfies_all_constraints

GO_ARCHITECTURES: Final = {"x86_64": "amd64", "aarch64": "arm64", "riscv64": "riscv64"}
"""The name of each node architecture in Go and in images."""


def choose_image_platform(nodes: Sequence[Node], specs: Sequence[ServiceSpec]) -> str:
    """Return the ``--platform`` to build a Dockerfile for, or an empty string if this host's architecture will do."""
    named = [normalize_architecture(each.architecture) for spec in specs for each in spec.task.placement.platforms]
    found = [node.description.platform.architecture for node in list_eligible_nodes(nodes, specs, "docker")]
    usable = sorted(filter(None, named or found))
    if not usable or normalize_architecture(platform.machine()) in usable:
        return ""
    most_common = max(usable, key=usable.count)
    return f"linux/{GO_ARCHITECTURES.get(most_common, most_common)}"


def list_eligible_nodes(nodes: Sequence[Node], specs: Sequence[ServiceSpec], driver: str = "process") -> Sequence[Node]:
    """Return the nodes that can run tasks of any of the services, ignoring filters that no node passes."""
    capable = [node for node in nodes if driver in node.description.drivers and not node.status.archived] or nodes
    return [
        node for node in capable if any(_placement_allows_node(spec.task.placement, node) for spec in specs)
    ] or capable


def _placement_allows_node(placement: Placement, node: Node) -> bool:
    named = {normalize_architecture(each.architecture) for each in placement.platforms}
    if named and not named & {"", node.description.platform.architecture}:
        return False
    try:
        return satisfies_all_constraints(node, parse_constraints(placement.constraints))
    except ValueError:  # The invalid constraint is reported when the service is created.
        return True
