"""Converts a node to the key-value attributes that the scheduler indexes: labels, names, role, platform, and
capabilities.
"""

from __future__ import annotations

from collections.abc import Iterator
from operator import attrgetter

import msgspec

from swarmbus.kit.model.objects import EngineDescription, Node
from swarmbus.kit.model.specs import Platform
from swarmbus.kit.model.status.node_conditions import ENGINE_DRIVER, get_node_conditions
from swarmbus.kit.model.typed_data.node_reports import CAPABILITIES, iter_engine_plugins
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.model.workloads.constraints import ENGINE_LABELS, NODE_LABELS, format_platform

PLATFORM = "platform"
CAPABILITY_PREFIX = "able"
"""The key prefix for a node's capabilities."""
CONDITION_PREFIX = "condition/"
VOLUMES = "volumes/"
"""The key prefix for volume drivers. The value is the node's volume limit, or 0 for no limit."""
TOPOLOGY_PREFIX = "place/"
"""The key prefix for the topology segments that a volume driver reports."""
NO_TOPOLOGY_PREFIX = "placeless/"
"""The key prefix for volume drivers that report no topology."""

_NO_PLATFORM, _NO_ENGINE = Platform(), EngineDescription()

_encode = msgspec.msgpack.Encoder().encode
_attribute_fields = attrgetter(
    "role",
    "spec.annotations.labels",
    "description.platform",
    "description.drivers",
    "description.engine",
    "description.volume_drivers",
)
"""The node fields that attributes are derived from."""

Attribute = tuple[str, str]


def iter_node_attributes(node: Node) -> Iterator[Attribute]:
    """Yield a node's attributes, except its names and address. Each key appears once."""
    description = node.description
    yield "node.role", node.role.value
    yield "node.platform.os", description.platform.os
    yield "node.platform.arch", description.platform.architecture
    for name, value in node.spec.annotations.labels.items():
        yield NODE_LABELS + name, value
    for name, value in description.engine.labels.items():
        yield ENGINE_LABELS + name, value
    if description.platform != _NO_PLATFORM:
        yield PLATFORM, format_platform(description.platform)
    for capability in set(_iter_node_capabilities(node)):
        yield CAPABILITY_PREFIX + capability, ""
    for condition in get_node_conditions(node):
        yield CONDITION_PREFIX + condition.value, ""
    for driver in description.volume_drivers:
        yield VOLUMES + driver.name, str(driver.volumes_max)
        if not driver.topology.segments:
            yield NO_TOPOLOGY_PREFIX + driver.name, ""
        for segment, location in driver.topology.segments.items():
            yield f"{TOPOLOGY_PREFIX}{driver.name}/{segment}", location


def get_node_identifier(node: Node, key: str) -> str:
    """Return a node's ``node.id``, ``node.hostname``, or ``node.ip``."""
    if key == "node.ip":
        return node.status.addr
    return node.id if key == "node.id" else node.description.hostname


def attribute_fingerprint(node: Node) -> bytes:
    """Return a fingerprint that is equal only for nodes with the same attributes."""
    return _encode(_attribute_fields(node))


def _iter_node_capabilities(node: Node) -> Iterator[str]:
    """Yield a node's drivers and plugins. An engine that reports no plugins is assumed to have the required ones."""
    for driver in node.description.drivers:
        yield driver_capability_name(driver)
    engine = node.description.engine
    if engine.name == ENGINE_DRIVER:  # An engine that is down is still installed, and has its own filter.
        yield driver_capability_name(ENGINE_DRIVER)
    yield from map(node_capability_name, CAPABILITIES.read(node))
    plugins = list(iter_engine_plugins(engine))
    kinds = {plugin.partition("/")[0] for plugin in plugins}
    if engine == _NO_ENGINE:
        yield from (wildcard_plugin_capability(kind) for kind in ("Volume", "Network", "Log"))
    else:
        yield from (wildcard_plugin_capability(kind) for kind in ("Network", "Log") if kind not in kinds)
    for plugin in plugins:
        kind, _, name = plugin.partition("/")
        yield plugin_capability_name(kind, name)


def driver_capability_name(driver: str) -> str:
    return f"/driver/{driver}"


def node_capability_name(capability: NodeCapability) -> str:
    return f"/plugin/{capability}"


def plugin_capability_name(kind: str, name: str) -> str:
    return f"/plugin/{kind}/{name.removesuffix(':latest')}"


def wildcard_plugin_capability(kind: str) -> str:
    """Return the capability name that matches any plugin of this kind."""
    return f"/any/{kind}"


def parse_plugin_kind(capability: str) -> str | None:
    """Return the plugin kind in a capability name, or None for a driver capability."""
    _, family, rest = capability.split("/", 2)
    return rest.partition("/")[0] if family == "plugin" else None
