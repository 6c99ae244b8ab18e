"""Decides which job's backups a restore uses, whether it may replace a volume, and on which node it runs.

Invariant: a restore never replaces data that tasks can still use, and an outdated copy of the volume never prevents a
restore.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from swarmbus.features.volume_backups.system_tasks import get_snapshots, is_cluster_job
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.volumes import BACKUP_LOST, BACKUPS_UNUSABLE, LocalVolumeEntry
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.liveness import is_node_ready
from swarmbus.kit.model.objects import LocalVolume, Node, Service
from swarmbus.kit.model.states import Availability
from swarmbus.kit.model.status.volume_availability import (
    Nodes,
    find_available_copy,
    get_volume_node_name,
    is_restarting,
)
from swarmbus.kit.model.storage.local_volumes import (
    VolumeKey,
    get_volume_key,
)
from swarmbus.kit.model.workloads.constraints import parse_constraints, satisfies_all_constraints


class RestoreTarget(NamedTuple):
    """The destination of a restore."""

    constraints: tuple[str, ...]
    old_copy: LocalVolume | None = None
    """An outdated copy of the volume on the chosen node, which the restore renames."""


def choose_backup_job(jobs: Sequence[Service], get_state: Callable[[Service], str]) -> Service:
    """Return the job that represents a volume's backups: the user's, unless the cluster's backups are more usable.

    ``get_state`` returns the ``backup_state`` of a job's problem.
    """

    def rank(job: Service) -> tuple[bool, ...]:
        state = get_state(job)
        return state == BACKUP_LOST, not get_snapshots(job), state in BACKUPS_UNUSABLE, is_cluster_job(job.spec)

    return jobs[0] if len(jobs) == 1 else min(jobs, key=rank)


def check_volume_replaceable(copies: Sequence[LocalVolumeEntry], nodes: Nodes) -> None:
    """Raise FailedPrecondition if an available copy of the volume contains, or may contain, its current data."""
    available = find_available_copy([each.volume for each in copies], nodes)
    if available is not None:
        name, location = available.name, get_volume_node_name(available, nodes)
        error = FailedPrecondition(f"{name} exists on {location}: a restore never overwrites available data")
        if is_restarting(available, nodes):
            error.add_note(
                f"{location} is restarting, and its tasks keep running; if it is lost, wait until it is Down"
            )
        error.add_note(f"use `--as {name}-2` to restore to a new volume")
        error.add_note(f"or stop using the current volume and remove it: `swarmctl volume rm --node {location} {name}`")
        raise error


def choose_target(
    key: VolumeKey,
    volumes: Sequence[LocalVolumeEntry],
    nodes: Nodes,
    constraints: Sequence[str],
    drivers: Sequence[str],
    requested: Node | None,
) -> RestoreTarget:
    """Return the target of a restore. Raises FailedPrecondition if the requested node can't accept the volume.

    ``volumes`` are all local volumes. ``constraints`` and ``drivers`` are those of the services that mount the volume.
    Without a requested node, prefer the node with the other volumes of the same tasks, then any node without a copy.
    """
    copies = {each.volume.node_id: each for each in volumes if get_volume_key(each.volume.held) == key}
    if requested is not None:
        if reason := _find_restore_blocker(requested, copies.get(requested.id)):
            raise FailedPrecondition(
                f"cannot restore {key.name} on node {requested.name}: {reason}",
                hint="choose another node, or let the cluster choose one",
            )
        return _build_target_for_node(requested, copies)
    rules = parse_constraints(tuple(constraints))
    eligible = [
        node
        for node in sorted(nodes.values(), key=lambda each: each.name)
        if not _find_restore_blocker(node, copies.get(node.id))
        and satisfies_all_constraints(node, rules)
        and all(driver in node.description.drivers for driver in drivers)
    ]
    tasks = {*each.used_by for each in copies.values() if each.volume.kept}
    with_others = {
        each.volume.node_id
        for each in volumes
        if each.volume.kept and get_volume_key(each.volume.held) != key and tasks.intersection(each.used_by)
    }
    if chosen := next((node for node in eligible if node.id in with_others), None):
        return _build_target_for_node(chosen, copies)
    if eligible and all(node.id in copies for node in eligible):
        return _build_target_for_node(eligible[0], copies)
    return RestoreTarget((*constraints, *(f"node.id!={node_id}" for node_id in copies)))


def _build_target_for_node(node: Node, copies: Mapping[NodeId, LocalVolumeEntry]) -> RestoreTarget:
    copy = copies.get(node.id)
    return RestoreTarget((f"node.id=={node.id}",), None if copy is None or copy.volume.kept else copy.volume)


def _find_restore_blocker(node: Node, copy: LocalVolumeEntry | None) -> str:
    """Return the reason that a node can't accept a restored volume, or an empty string if it can."""
    if not is_node_ready(node):
        return f"the node is {node.status.state.name.lower()}"
    if node.spec.availability is not Availability.ACTIVE:
        return f"its availability is {node.spec.availability.name.lower()}"
    if copy is not None and not copy.volume.kept and copy.used_by:
        return f"{', '.join(copy.used_by)} uses the copy on that node"
    return ""
