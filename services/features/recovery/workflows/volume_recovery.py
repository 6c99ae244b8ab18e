"""Selects and restores the plain volumes of a lost cluster, with ordinary restore jobs.

Invariant: a recovery never replaces data that the new cluster has, and never reports such data as restored.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import msgspec
from msgspec.structs import replace

from swarmbus.dispatcher.core.local_volumes.affinity import max_concurrent_tasks, spreads_replicas
from swarmbus.features.recovery.core.cluster_policies import list_plain_volumes
from swarmbus.features.volume_backups.core.branches import TOKEN_LENGTH, Snapshot, list_open_branches
from swarmbus.features.volume_backups.core.cluster_jobs import VOLUME_KIND, name_cluster_repository
from swarmbus.features.volume_backups.core.data_items import (
    DataItem,
    ItemProblem,
    ProblemKind,
    RecoveredItem,
    RecoverySource,
)
from swarmbus.features.volume_backups.core.snapshot_selection import SnapshotSelector, describe_fallback, list_fallbacks
from swarmbus.features.volume_backups.records import CLUSTER_DESTINATION, CONSISTENT, PREFERS_DUMP
from swarmbus.features.volume_backups.system_tasks import OWNING_SLOT, REPLACED_NODE, list_restore_jobs
from swarmbus.features.volume_backups.task_messages import reports_inconsistency
from swarmbus.features.volume_backups.workflows import cluster_copies, restore
from swarmbus.kit.errors import DataLoss, FailedPrecondition
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.data_mounts import list_slot_volume_mounts
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import LocalVolume, Object, Service, select_objects
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.remedy import Placeholder, Remedy, suggest, swarmctl
from swarmbus.kit.model.status.volume_availability import find_available_copy, get_volume_node_name
from swarmbus.kit.model.storage.local_volumes import (
    VolumeKey,
    can_mount_volume,
    get_requested_pinning,
    get_volume_key,
    get_volume_reference_names,
    has_mounts,
    is_volume_name,
)
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.tasks import finish_all
from swarmbus.operations.context import Context
from swarmbus.operations.local_volumes import list_volume_copies
from swarmbus.operations.system_services import remove_service_if_exists


class _Details(Value):
    slot: int = 0
    warnings: tuple[str, ...] = ()
    inconsistency_remedy: str = ""


async def list_volume_items(
    context: Context, objects: Sequence[Object], sources: Sequence[RecoverySource], at: float | None
) -> list[DataItem]:
    """Return an item for each plain volume of a saved state."""
    services = select_objects(objects, Service)
    volumes = select_objects(objects, LocalVolume)
    pinned = list_plain_volumes(objects)
    # A volume can be pinned and uploaded after the last state that has its service, which would then start empty.
    unrecorded = set(_iter_mounted_volumes(services)) - {get_volume_key(each.held) for each in volumes if each.kept}
    if not (keys := sorted({*pinned, *unrecorded})):
        return []
    selection = SnapshotSelector() if at is None else SnapshotSelector(until=at)
    deployed_at = max((each.meta.created_at for each in services), default=0.0)
    async with cluster_copies.open_listings(context, sources) as read:
        results = await finish_all(
            select_item(read, sources, key, pinned.get(key), selection, deployed_at=deployed_at) for key in keys
        )
    nodes = {each.id for each in await context.client.nodes.list() if each.backed_up_at is None}
    copies = (each.volume for each in await context.client.volumes.list_local())
    present = {get_volume_key(each.held) for each in copies if each.kept and each.node_id in nodes}
    items = []
    templates = [each.spec.task for each in services if each.spec.task.copies is None]
    for key, item in zip(keys, results, strict=True):
        is_unreadable = item.problem is not None and item.problem.kind is ProblemKind.UNREADABLE
        is_chosen = item.snapshot_id.startswith(sources[0].chosen)
        if key in pinned or is_unreadable or is_chosen or item.as_of > deployed_at:
            name = get_volume_reference_names(key)[sum(each.name == key.name for each in keys) > 1]
            # No remedy exists for an unused volume without a copy, so a failure would keep the recovery from finishing.
            has_no_copy = item.problem is not None and item.problem.kind is ProblemKind.NO_COPY
            is_settled = key in present or (has_no_copy and not any(can_mount_volume(x, key) for x in templates))
            items.append(replace(item, name=name, problem=None if is_settled else item.problem))
    return items


def _iter_mounted_volumes(services: Sequence[Service]) -> Iterator[VolumeKey]:
    """Yield the volumes of the services' slots, except those of which each node has a copy."""
    for service in (each for each in services if has_mounts(each.spec.task)):
        replicas = max_concurrent_tasks(service.spec)
        for slot in range(1, replicas + 1):
            for each in list_slot_volume_mounts(service.spec, service.id, slot):
                is_single = each.is_slots_own or not spreads_replicas(service.spec)
                if is_single and get_requested_pinning(each.mount) is not False and is_volume_name(each.key.name):
                    yield each.key


async def select_item(
    read: cluster_copies.ReadListing,
    sources: Sequence[RecoverySource],
    key: VolumeKey,
    pinned: LocalVolume | None,
    selection: SnapshotSelector,
    *,
    deployed_at: float,
) -> DataItem:
    """Return a volume with its newest snapshot. Of several branches, that is the one that the cluster was serving."""
    item, ref = DataItem(kind=VOLUME_KIND, name=key.name, volumes=(key,)), get_volume_reference_names(key)[1]
    remedy = suggest(
        "restore another backup with ",
        swarmctl("volume restore", ref, "--from", Placeholder("LOCATION")),
        ", or start with an empty volume with ",
        swarmctl("volume pin --force", ref, Placeholder("NODE")),
    )
    try:
        found = await cluster_copies.find_cluster_copy(read, sources, name_cluster_repository(key), selection)
    except DataLoss as error:
        text = f"cannot read the backups of volume {key.name}: {error}"
        return replace(item, problem=ItemProblem(kind=ProblemKind.UNREADABLE, text=text, remedy=remedy))
    if found is None:
        limit = "" if selection == SnapshotSelector() else f" at or before {format_timestamp(selection.until)}"
        text = f"volume {key.name} has no backup{limit}"
        return replace(item, problem=ItemProblem(kind=ProblemKind.NO_COPY, text=text, remedy=remedy))
    branches = list_open_branches(found.listing.snapshots, found.selection.until)
    *others, head = (each.head for each in branches)
    if pinned is None and found.listing.is_partial and head.created_at <= deployed_at:
        text = f"a snapshot of volume {key.name} is unreadable, and the others are from an earlier volume"
        return replace(item, problem=ItemProblem(kind=ProblemKind.UNREADABLE, text=text, remedy=remedy))
    if found.listing.is_partial:
        fallback = list_fallbacks(branches[-1].snapshots)[0]
        text = describe_fallback(f"a snapshot of volume {key.name} is unreadable, and may be the newest", fallback)
        problem = ItemProblem(kind=ProblemKind.UNREADABLE, text=text, fallback_id=fallback.id)
        return replace(item, as_of=head.created_at, problem=problem)
    warnings = []
    if pinned is not None and head.created_at < pinned.held.made_at:
        since = format_timestamp(pinned.held.made_at)
        warnings.append(f"{key.name} has its data from before it was recreated, moved, or restored at {since}")
    warnings.extend(
        f"{key.name} was emptied, rolled back, or recreated: to get its data of "
        f"{format_timestamp(other.created_at)}, run {_format_restore(key, other)}"
        for other in others
    )
    details = _Details(
        slot=pinned.slot if pinned else 0,
        warnings=tuple(warnings),
        inconsistency_remedy=_suggest_consistent_copy(key, branches[-1].snapshots),
    )
    return replace(
        item,
        source=found.source,
        snapshot_id=head.id,
        required_bytes=head.size_bytes or (pinned.held.size_bytes if pinned else 0),
        as_of=head.created_at,
        details=msgspec.json.encode(details).decode(),
    )


def _format_restore(key: VolumeKey, snapshot: Snapshot) -> Remedy:
    ref, at = get_volume_reference_names(key)[1], snapshot.id[:TOKEN_LENGTH]
    return swarmctl("volume restore", ref, "--from", CLUSTER_DESTINATION, "--at", at, "--as", f"{key.name}-{at}")


def _suggest_consistent_copy(key: VolumeKey, snapshots: Sequence[Snapshot]) -> str:
    """Return the remedy if the last snapshot of a branch is inconsistent."""
    for each in reversed(snapshots[:-1]):
        if CONSISTENT in (each.tags or ()) and not each.lineage.is_empty:
            return (
                f"check the data. The newest consistent copy is from {format_timestamp(each.created_at)}: to restore "
                f"it as a new volume, run {_format_restore(key, each)}"
            )
    return "check the data, because no consistent copy was found"


async def recover_volume(
    context: Context, item: DataItem, objects: Sequence[Object], node_id: NodeId, *, is_rehearsal: bool
) -> RecoveredItem:
    """Restore and pin a volume, or continue to watch the job of an earlier call."""
    [key] = item.volumes
    job = await _find_job_to_resume(context, key, item.snapshot_id)
    copies = [each.volume for each in await list_volume_copies(context, key)]
    nodes = {each.id: each for each in await context.client.nodes.list(Filters(archived=True))}
    pinned = next((each for each in copies if each.kept), None)
    if job is None and pinned is not None and pinned.node_id in nodes and nodes[pinned.node_id].backed_up_at is None:
        node = get_volume_node_name(pinned, nodes)
        return RecoveredItem(as_of=0.0, warnings=(f"{key.name} was already on {node}, and was left unchanged",))
    if item.source is None:
        return RecoveredItem(as_of=0.0, warnings=(f"{key.name}, which no service mounts, has no backup and is lost",))
    if job is None and (other := find_available_copy(copies, nodes)) is not None:
        ref, node = get_volume_reference_names(key)[1], get_volume_node_name(other, nodes)
        raise FailedPrecondition(
            f"{node} already has a volume {key.name}: to use it, run {swarmctl('volume pin', ref, node)}; to delete "
            f"it in favor of the backup, run {swarmctl('volume rm --node', node, ref)}"
        )
    details, replaced = msgspec.json.decode(item.details, type=_Details), pinned.node_id if pinned else ""
    repository = cluster_copies.get_source_repository(item.source, name_cluster_repository(key))
    request = restore.BackupSelection(repository, SnapshotSelector(id=item.snapshot_id, until=0.0))
    env = {REPLACED_NODE: replaced, OWNING_SLOT: str(details.slot), PREFERS_DUMP: ""}
    job = job or await restore.start_restore(context, key, request, (), (f"node.id=={node_id}",), env)
    restored = await restore.watch_restore(context, key, request, job, replaced, removes_job=False)
    await restore.wait_for_volume(context, key, restored.node_id)
    # The job is the only proof of where the data came from, so it is removed last.
    await remove_service_if_exists(context.client, job)
    done = RecoveredItem(as_of=restored.snapshot.at, warnings=details.warnings)
    warning = f"{key.name}: {restored.warning}"
    if reports_inconsistency(restored.warning):
        return replace(done, inconsistency=warning, remedy=details.inconsistency_remedy)
    return replace(done, warnings=(*done.warnings, warning)) if restored.warning else done


async def _find_job_to_resume(context: Context, key: VolumeKey, snapshot_id: str) -> Service | None:
    """Return the job that restores a snapshot as a volume, unless it has failed."""
    for job, kind in list_restore_jobs(await context.client.services.list()):
        if kind.volume == key and snapshot_id in job.spec.task.container.command:
            states = {each.status.state for each in await context.client.services.tasks(job.id)}
            if states.isdisjoint({TaskState.FAILED, TaskState.REJECTED}):
                return job
    return None
