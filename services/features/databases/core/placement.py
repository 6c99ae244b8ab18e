"""Decides which nodes can run a database's archiver, and whether the cluster can run a database's members."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Final

from swarmbus.features.databases.records import MEMBERS, Database
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.host_usage import NodeUsage
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.liveness import is_node_ready
from swarmbus.kit.model.networking.engine_names import normalize_architecture
from swarmbus.kit.model.networking.sites import get_site
from swarmbus.kit.model.objects import Node, format_node_name
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import Availability, Role
from swarmbus.kit.model.typed_data.node_reports import CAPABILITIES
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.model.workloads.constraints import (
    SELECT_NODES_HINT,
    parse_constraints,
    satisfies_all_constraints,
    selects_nodes,
)

MANAGERS_MIN: Final = 3
"""With fewer managers, the loss of one host can cost the quorum, without which there is no failover."""


def get_architecture(node: Node) -> str:
    return normalize_architecture(node.description.platform.architecture)


def list_architectures(spec: ServiceSpec) -> tuple[str, ...]:
    """Return the architectures that the runtime of a server or an archiver has packages for."""
    return tuple(each.architecture for each in spec.task.placement.platforms)


def can_run_database(node: Node, database: Database, architectures: Sequence[str]) -> bool:
    """Return whether a node can take a new archiver of a database. The server's constraints don't apply to it."""
    capabilities = CAPABILITIES.read(node)
    return (
        is_node_ready(node)
        and node.spec.availability is Availability.ACTIVE
        and "process" in node.description.drivers
        and NodeCapability.RUNTIMES in capabilities
        and (get_architecture(node) in architectures or not architectures)
        and (NodeCapability.OVERLAY in capabilities or not database.has_network)
        and (NodeCapability.CONFINEMENT in capabilities or not database.is_confined)
    )


def select_download_nodes(able: Collection[NodeId], usage: Iterable[NodeUsage], size_bytes: int) -> set[NodeId]:
    """Return the nodes for a copy of an archive. It must not fill a disk, which may also have a database's data."""
    disks = ((each.node_id, disk) for each in usage for disk in each.disks)
    return {*able} - {node_id for node_id, disk in disks if disk.free_bytes < 2 * size_bytes}


def check_high_availability(nodes: Iterable[Node], database: Database, architectures: Sequence[str]) -> None:
    """Raise FailedPrecondition if a cluster can't run a database's members, or couldn't fail over between them."""
    current = sorted((each for each in nodes if each.backed_up_at is None), key=lambda each: (each.name, each.id))
    managers = [each for each in current if each.role is Role.MANAGER]
    if (missing := MANAGERS_MIN - len(managers)) > 0:
        workers = [each for each in current if each.role is not Role.MANAGER and is_node_ready(each)]
        workers = [each for each in workers if not get_site(each)]
        steps = [f"run `swarmctl node promote {_join_names(workers[:missing], ' ')}`"] if workers else []
        if missing > len(workers):
            steps.append(f"add {missing - len(workers)} more with `swarmctl node add --role manager USER@HOST`")
        reason = f"it needs {MANAGERS_MIN} managers, and the cluster has {len(managers)}"
        raise _build_error(database, reason, ", and ".join(steps))
    able = [each for each in current if can_run_database(each, database, architectures)]
    constraints = database.constraints
    eligible = [each for each in able if satisfies_all_constraints(each, parse_constraints(constraints))]
    if len(able) < MEMBERS:
        unable = _join_names([each for each in current if each not in able], ", ")
        reason = f"it needs {MEMBERS} ready, active nodes that can run it, and the cluster has {len(able)}"
        hint = f"check {unable} with `swarmctl node ls`, or add a node with `swarmctl node add USER@HOST`"
        raise _build_error(database, reason, hint)
    if len(eligible) < MEMBERS:
        reason = f"it needs {MEMBERS} nodes, and the constraints {', '.join(constraints)} match {len(eligible)}"
        hint = (
            f"use constraints that match {MEMBERS} nodes, and no --node; `db update --constraint ''` removes them all"
        )
        raise _build_error(database, reason, hint)
    avoided = [] if selects_nodes(constraints) else list(filter(get_site, eligible))
    if len(eligible) - len(avoided) < MEMBERS:
        reason = f"it needs {MEMBERS} nodes, and by default avoids those behind NAT: {_join_names(avoided, ', ')}"
        raise _build_error(database, reason, SELECT_NODES_HINT)


def _join_names(nodes: Sequence[Node], separator: str) -> str:
    return separator.join(format_node_name(each) for each in nodes)


def _build_error(database: Database, reason: str, hint: str) -> FailedPrecondition:
    return FailedPrecondition(f"database {database.name} cannot be highly available: {reason}", hint=hint)
