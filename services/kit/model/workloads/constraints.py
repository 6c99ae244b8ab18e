"""The placement constraint language: ``key == value`` or ``key != value`` over node attributes.

Validation uses this module to check syntax, and the scheduler and control loops use it to match nodes. The rules follow
SwarmKit: the entire value is compared case-insensitively, there are no wildcards, a missing attribute is an empty
string, and all constraints must match.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from enum import StrEnum
from ipaddress import ip_address, ip_network

from swarmbus.kit.model.networking.engine_names import to_engine_architecture
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.specs import Platform, ServiceSpec
from swarmbus.kit.model.value import Value

NODE_LABELS = "node.labels."
ENGINE_LABELS = "engine.labels."
KEYS = ("node.id", "node.hostname", "node.ip", "node.role", "node.platform.os", "node.platform.arch")
"""The valid keys other than node labels and engine labels."""
SELECT_NODES_HINT = "add a reachable node, or label the nodes to use and set a constraint such as node.labels.db==true"

_KEY = re.compile(r"[a-z_][a-z0-9\-_.]+", re.IGNORECASE)
_VALUE = re.compile(r"[a-z0-9:\-_\s.*()?+\[\]\\^$|/]+", re.IGNORECASE)


class Operator(StrEnum):
    EQUAL = "=="
    DIFFERENT = "!="


class Constraint(Value):
    key: str
    operator: Operator
    value: str


def parse_constraint(text: str) -> Constraint:
    """Parse a constraint. Raises ValueError with a human-readable reason."""
    for operator in Operator:
        key, found, value = text.partition(operator)
        if not found:
            continue
        key, value = key.strip(), value.strip()
        if not _KEY.fullmatch(key):
            raise ValueError(f"the constraint key {key!r} is not an identifier of at least two characters")
        if not value:
            raise ValueError("the value is missing after the constraint's operator")
        if not _VALUE.fullmatch(value):
            raise ValueError(f"the constraint value {value!r} contains invalid characters")
        return Constraint(key=key, operator=operator, value=value)
    raise ValueError("a constraint must contain == or !=")


def parse_constraints(texts: Iterable[str]) -> tuple[Constraint, ...]:
    """Parse a placement's constraints. Raises ValueError for the first malformed one."""
    return tuple(parse_constraint(text) for text in texts)


def is_known_key(key: str) -> bool:
    """Return whether a node can have this key. A constraint on any other key never matches."""
    lowered = key.lower()
    return lowered in KEYS or any(
        lowered.startswith(family) and len(key) > len(family) for family in (NODE_LABELS, ENGINE_LABELS)
    )


def selects_nodes(texts: Iterable[str]) -> bool:
    """Return whether constraints name their nodes, directly or by a node label."""
    keys = (each.key.lower() for each in parse_constraints(texts) if each.operator is Operator.EQUAL)
    return any(key.startswith(("node.id", "node.hostname", "node.ip", NODE_LABELS)) for key in keys)


def satisfies_all_constraints(node: Node, constraints: Iterable[Constraint]) -> bool:
    return all(satisfies_constraint(node, constraint) for constraint in constraints)


def satisfies_constraint(node: Node, constraint: Constraint) -> bool:
    if constraint.key.lower() == "node.ip":
        return _satisfies_ip_constraint(node.status.addr, constraint)
    actual = _get_node_attribute(node, constraint.key)
    if actual is None:
        return False
    same = actual.lower() == constraint.value.lower()
    return same is (constraint.operator is Operator.EQUAL)


def _get_node_attribute(node: Node, key: str) -> str | None:
    """Return a node's value for a key, or None for an unknown key. Label names are case-sensitive."""
    lowered = key.lower()
    if lowered.startswith(NODE_LABELS) and len(key) > len(NODE_LABELS):
        return node.spec.annotations.labels.get(key[len(NODE_LABELS) :], "")
    if lowered.startswith(ENGINE_LABELS) and len(key) > len(ENGINE_LABELS):
        return node.description.engine.labels.get(key[len(ENGINE_LABELS) :], "")
    match lowered:
        case "node.id":
            return node.id
        case "node.hostname":
            return node.description.hostname
        case "node.role":
            return node.role.value
        case "node.platform.os":
            return node.description.platform.os
        case "node.platform.arch":
            return node.description.platform.architecture
        case _:
            return None


def _satisfies_ip_constraint(addr: str, constraint: Constraint) -> bool:
    """Match a node's address against an IP address or network. A malformed value matches no node."""
    try:
        network = ip_network(constraint.value, strict=False)
    except ValueError:
        return False
    try:
        inside = ip_address(addr) in network
    except ValueError:
        inside = False
    return inside is (constraint.operator is Operator.EQUAL)


HELD = "node.id==held-by-recovery"
"""The constraint of a service that a recovery doesn't start, and that can't be scaled to zero."""
STANDBY = "node.id==standby-for-migration"
RETURNED_LABEL = "swarmbus.returned"
"""Marks a service on standby whose tasks have started in Docker Swarm again."""


def is_on_standby(spec: ServiceSpec) -> bool:
    """Return whether a service must not start, because its stack is being migrated or has returned to Docker Swarm."""
    return STANDBY in spec.task.placement.constraints


def has_returned(spec: ServiceSpec) -> bool:
    """Return whether Docker Swarm has taken over a service's data. An interrupted move also leaves it on standby."""
    return is_on_standby(spec) and RETURNED_LABEL in spec.annotations.labels


def format_platform(platform: Platform) -> str:
    return f"{to_engine_architecture(platform.architecture)}/{platform.os.lower()}"


def is_platform_compatible(wanted: Platform, have: str) -> bool:
    """Return whether a task built for ``wanted`` runs on a platform, given as text. Empty fields match anything."""
    arch, _, system = have.partition("/")
    same_arch = not wanted.architecture or to_engine_architecture(wanted.architecture) == arch
    return same_arch and (not wanted.os or wanted.os.lower() == system)
