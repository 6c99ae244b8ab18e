"""Finds the backup jobs that write to a backup store, and explains why a store is unavailable.

A backup store is a service that stores volume backups in a directory on one node.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import Struct

from swarmbus.dispatcher.core.base.object_lookup import format_name_list, format_node_reference
from swarmbus.features.volume_backups.system_tasks import Backup, BackupStore, list_backup_jobs
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.states import Availability, NodeState
from swarmbus.kit.model.status.remedy import Placeholder, Remedy, suggest, swarmctl
from swarmbus.kit.model.workloads.system_tasks import classify_system_task, list_node_bound_volumes
from swarmbus.kit.state.view import StoreView


class Outage(Struct, frozen=True, kw_only=True):
    """Why backups are unreachable."""

    cause: str
    remedy: Remedy
    since: float = 0.0
    is_permanent: bool = False


def iter_backup_stores(view: StoreView) -> Iterator[tuple[Service, BackupStore]]:
    for service in view.services.values():
        if isinstance(store := classify_system_task(service.spec), BackupStore):
            yield service, store


def backup_uses_store(backup: Backup, service: Service, store: BackupStore) -> bool:
    """Return whether a backup job writes to a backup store.

    Compares the published port instead of the node name, because a new node can reuse a removed node's name.
    """
    if len(backup.destination) != 2 or service.endpoint is None:
        return False
    location, port = backup.destination
    is_same_path = location.partition(":")[2].rstrip("/") == store.path
    return is_same_path and any(str(each.published_port) == port for each in service.endpoint.ports)


def list_volumes_in_store(view: StoreView, service: Service, store: BackupStore) -> list[str]:
    """Return the names of the volumes whose backup jobs use a store."""
    return sorted(
        backup.volume.name
        for _, backup in list_backup_jobs(view.services.values())
        if backup_uses_store(backup, service, store)
    )


def describe_backups_on_node(view: StoreView, node_id: NodeId) -> str:
    """Describe the backups that a node stores, and how to stop storing them there.

    Returns an empty string if the node stores no backups.
    """
    found = [(service, store) for service, store in iter_backup_stores(view) if store.node_id == node_id]
    if not found:
        return ""
    volumes = [*list_volumes_in_store(view, service, store) for service, store in found]
    paths = format_name_list(store.path for _, store in found)
    remove = f"`swarmctl service rm {' '.join(sorted(service.name for service, _ in found))}`"
    if own := sorted(key.name for service, _ in found for key in list_node_bound_volumes(service.spec)):
        remove += f" and `swarmctl volume rm --node {format_node_reference(view, node_id)} {' '.join(own)}`"
    if not volumes:
        return f"stores backups in {paths} that no job updates: if you don't need them, run {remove}"
    return (
        f"stores the backups of {format_name_list(volumes)} in {paths}: choose another destination with"
        f" `swarmctl volume backup {volumes[0] if len(volumes) == 1 else 'VOLUME'} --to DESTINATION`, then run {remove}"
    )


def find_store_node_outage(view: StoreView, service: Service, store: BackupStore, volume: str = "") -> Outage | None:
    """Return the outage of a backup store whose node is removed, down, or drained.

    If a backup job uses the store, pass the job's volume name as ``volume``, for use in the remedy.
    """
    if not store.node_id:
        return None
    node, remove = view.nodes.get(store.node_id), swarmctl("service rm", service.name)
    relocate = swarmctl("volume backup", volume, "--to", Placeholder("DESTINATION"))
    abandon = (
        suggest("run ", remove, ", then choose a new destination with ", relocate)
        if volume
        else suggest("run ", remove)
    )
    if node is None:
        return Outage(cause="its node was removed from the cluster", remedy=abandon, is_permanent=True)
    name, is_drained = format_node_reference(view, node.id), node.spec.availability is Availability.DRAIN
    activate = suggest("run ", swarmctl("node activate", name))
    if node.backed_up_at is not None:
        remedy = suggest(
            f"join {node.name or name} to this cluster with its state directory. If it is permanently lost, ", abandon
        )
        return Outage(cause=f"node {node.name or name} has not joined the restored cluster", remedy=remedy)
    if node.status.state is NodeState.DOWN:
        start = suggest(f"start {name} again", suggest(", then ", activate) if is_drained else "")
        remedy = suggest(start, ". If it is permanently lost, ", abandon)
        return Outage(cause=f"node {name} is down", remedy=remedy, since=node.status.since)
    if is_drained:
        remedy = (
            suggest(activate, ", or choose a new destination with ", relocate)
            if volume
            else suggest(activate, " or ", remove)
        )
        return Outage(cause=f"node {name} is drained", remedy=remedy)
    return None


def find_backup_store_outage(view: StoreView, service: Service) -> Outage | None:
    """Return the outage of a backup store whose node can't run it."""
    store = get_backup_store(service)
    return find_store_node_outage(view, service, store, next(iter(list_volumes_in_store(view, service, store)), ""))


def get_backup_store(service: Service) -> BackupStore:
    store = classify_system_task(service.spec)
    assert isinstance(store, BackupStore), "the rules are selected by kind"
    return store
