"""Chooses the default network driver, and reports nodes that don't support overlay networks."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from swarmbus.kit.model.networking.network_rules import BRIDGE, OVERLAY
from swarmbus.kit.model.objects import Network, Node
from swarmbus.kit.model.specs import NetworkSpec
from swarmbus.kit.model.text import format_names
from swarmbus.kit.model.typed_data.node_reports import has_capability
from swarmbus.kit.model.typed_data.report_types import NodeCapability

OVERLAY_OPTIONS = frozenset(
    {"encrypted", "com.docker.network.driver.mtu", "com.docker.network.driver.overlay.vxlanid_list"}
)
"""The options of Docker's overlay driver that are accepted but ignored.

Encryption is a cluster-wide setting, and nodes detect the MTU.
"""
OVERLAY_REQUIREMENTS = (
    "overlay networks require a node that runs as root and has iproute2, nftables, and either kernel WireGuard "
    "or the wireguard-go package"
)
_ENGINE = "docker"


def choose_stack_network_driver(nodes: Collection[Node], options: Collection[str] = ()) -> str:
    """Return the driver for a stack's new network.

    The driver is overlay if any node supports it. Otherwise it's empty, which means a bridge on each node. Options that
    overlay networks don't support also select a bridge.
    """
    return (
        OVERLAY
        if any(map(_supports_overlay, _find_nodes_with_engine(nodes))) and OVERLAY_OPTIONS.issuperset(options)
        else ""
    )


def is_bridge(network: Network) -> bool:
    """Return whether a network connects only tasks on the same node."""
    return not network.spec.ingress and (network.spec.driver.name or BRIDGE) == BRIDGE


def is_overlay(network: Network) -> bool:
    """Return whether a network is an overlay network that spans nodes."""
    return network.spec.driver.name == OVERLAY and not network.spec.ingress


def describe_unsupported_nodes(nodes: Collection[Node]) -> str:
    """Describe the nodes that don't support overlay networks and what they need, or return an empty string."""
    names = sorted(node.name for node in _find_nodes_with_engine(nodes) if not _supports_overlay(node))
    return f"tasks on overlay networks cannot run on {format_names(names)}: {OVERLAY_REQUIREMENTS}" if names else ""


def get_network_warnings(spec: NetworkSpec, nodes: Collection[Node]) -> Iterator[str]:
    """Yield warnings for the user who creates a network, or deploys a stack on an external one."""
    if spec.driver.name == OVERLAY and (problem := describe_unsupported_nodes(nodes)):
        yield problem
    if not (spec.driver.name or spec.ingress) and len(nodes) > 1:
        yield (
            f"network {spec.annotations.name} is a bridge, which connects only tasks on the same node; to connect all "
            "nodes, replace it with a network that you create with --driver overlay"
        )


def _find_nodes_with_engine(nodes: Collection[Node]) -> Collection[Node]:
    """Return the nodes that have a container engine, or all nodes if none has one.

    Nodes with an engine matter most, because most networks are used by containers.
    """
    return [node for node in nodes if _ENGINE in node.description.drivers] or nodes


def _supports_overlay(node: Node) -> bool:
    return has_capability(node, NodeCapability.OVERLAY)
