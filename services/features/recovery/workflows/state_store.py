"""Reads and writes the catalog, the states, and the images at the destination, through the state store's task.

Each function takes this cluster's own destination, also to read the backups of another cluster. Each raises Unavailable
if the storage or the task can't be reached, and can be repeated.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmbus.features.recovery.core import store_service as store
from swarmbus.features.recovery.core.catalog import (
    CatalogEntry,
    SavedCluster,
    StateDetails,
    StateStamp,
    StateVersion,
    decode_unverified_entry,
    list_candidate_states,
    sign_record,
    verify_record,
)
from swarmbus.features.recovery.workflows.settings import fetch_master_key
from swarmbus.features.volume_backups.core.cluster_location import ClusterDestination
from swarmbus.kit.errors import DataLoss, FailedPrecondition, NotFound, Unavailable
from swarmbus.kit.messages.backup import BackupItem
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.grouping import group_values
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.liveness import is_task_serving
from swarmbus.kit.model.objects import Object
from swarmbus.kit.model.spec_edits import replace_container
from swarmbus.kit.model.specs import Annotations
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.model.text import get_last_line
from swarmbus.kit.model.value import FrozenStruct, Value
from swarmbus.kit.model.workloads.manager_tasks import constrain_to_managers
from swarmbus.operations.cluster_backup.content import assemble_backup_content
from swarmbus.operations.cluster_backup.file import SALT_BYTES, decrypt_backup, encrypt_backup
from swarmbus.operations.context import Context
from swarmbus.operations.task_calls import ProgramFailed, call_task
from swarmbus.operations.temporary_tasks import open_temporary_task

START_TIMEOUT_S: Final = 120.0
_POLL_S: Final = 0.25
_STATE_BYTES_MAX: Final = 2 << 30
_SCRYPT_COST: Final = 2
"""The master key is random, so a higher cost would only take the leader's memory and time."""


class DestinationUnreachable(Unavailable):
    """The storage doesn't respond."""


class CredentialsRejected(FailedPrecondition):
    """The storage denies access."""


class SavedImage(Value):
    name: str
    """The reference in service specs, which also identifies the store and the stack."""
    size_bytes: int
    """Excludes the blobs that an earlier image of the state has."""
    is_current: bool
    """False if only a rollback needs the image."""
    cluster_id: str
    """The cluster that uploaded the image, which can be a predecessor."""


class SavedState(FrozenStruct):
    at: float
    objects: tuple[Object, ...]
    """In the order of a cluster backup, with the users before the cluster."""
    images: tuple[SavedImage, ...] = ()
    missing_images: tuple[str, ...] = ()
    """The images of running services that the destination doesn't have."""
    unavailable: frozenset[str] = frozenset()
    """The IDs of the services that had no working task."""
    warnings: tuple[str, ...] = ()

    @property
    def image_bytes(self) -> int:
        return sum(each.size_bytes for each in self.images)


class _StateFile(Value):
    """The content of a state's snapshot."""

    backup: bytes
    """A cluster backup file, whose passphrase is the master key."""
    details: bytes
    """The signed ``StateDetails``."""


async def probe(context: Context, destination: ClusterDestination) -> tuple[str, ...]:
    """Verify that a destination accepts backups with this key, and return the IDs of the clusters in its catalog.

    This uses a temporary task. It creates no catalog, so the destination stays open to another key.
    """
    spec = replace_container(store.build_store_service(destination), labels={})
    spec = replace(spec, annotations=Annotations(name="list-backups-probe"))
    async with open_temporary_task(context, constrain_to_managers(spec), "test the destination") as prober:
        reply = await _run_in_task(context, prober.id, store.Probe(to=destination.to))
    return tuple(sorted({x.cluster_id for x in map(decode_unverified_entry, reply.records.values()) if x is not None}))


async def save_state(
    context: Context, destination: ClusterDestination, parts: Sequence[BackupItem], details: StateDetails, key: str
) -> bool:
    """Encrypt a state with the master key, upload it, and return whether the destination had no earlier state."""

    def encrypt() -> bytes:
        assemble_backup_content(parts)  # A state that a recovery would reject must not count as a backup.
        backup = encrypt_backup(parts, key, secrets.token_bytes(SALT_BYTES), cost=_SCRYPT_COST)
        return msgspec.msgpack.encode(_StateFile(backup=backup, details=sign_record(details, key)))

    record = sign_record(StateStamp(cluster_id=details.cluster_id, at=details.at), key)
    content = await asyncio.to_thread(encrypt)
    request = store.SaveState(to=destination.to, record=record, content=content, images=details.images)
    return (await run_request(context, destination, request)).was_empty


async def register_cluster(
    context: Context, destination: ClusterDestination, cluster_id: str, predecessors: Sequence[str], key: str
) -> None:
    """Add a cluster to the catalog unless it is there."""
    entries, _ = await _read_catalog(context, destination, key)
    if cluster_id not in entries:
        states, _ = await _list_states(context, destination, cluster_id, key)
        if not states:
            raise DataLoss("the cluster's state is missing from the destination")
        entry = CatalogEntry(cluster_id=cluster_id, started_at=states[0].at, predecessors=tuple(predecessors))
        await run_request(context, destination, store.AddToCatalog(to=destination.to, record=sign_record(entry, key)))


async def list_clusters(context: Context, destination: ClusterDestination) -> list[SavedCluster]:
    """Return the clusters in the catalog with their states, oldest first."""
    key, clusters = await fetch_master_key(context), []
    entries, is_partial = await _read_catalog(context, destination, key)
    for entry in entries.values():
        warnings = ["an entry of the catalog is damaged, and may be that of a newer cluster"] if is_partial else []
        try:
            states, lacks_state = await _list_states(context, destination, entry.cluster_id, key)
        except DataLoss as error:  # Damage to one cluster's repository must not hide the other clusters.
            states, lacks_state = (), False
            context.output.print_to_stderr(f"warning: cannot list the states of cluster {entry.cluster_id}: {error}")
        warnings += ["a saved state is damaged, and may be newer than the selected one"] if lacks_state else []
        cluster = SavedCluster(id=entry.cluster_id, started_at=entry.started_at, predecessors=entry.predecessors)
        clusters.append(replace(cluster, states=states, warnings=tuple(warnings)))
    return clusters


async def _read_catalog(
    context: Context, destination: ClusterDestination, key: str
) -> tuple[dict[str, CatalogEntry], bool]:
    reply = await run_request(context, destination, store.ReadCatalog(to=destination.to))
    verified = (verify_record(CatalogEntry, each, key) for each in reply.records.values())
    entries: dict[str, CatalogEntry] = {}
    for entry in sorted((each for each in verified if each is not None), key=lambda each: each.started_at):
        entries.setdefault(entry.cluster_id, entry)
    return entries, reply.is_partial


async def _list_states(
    context: Context, destination: ClusterDestination, cluster_id: str, key: str
) -> tuple[tuple[StateVersion, ...], bool]:
    reply = await run_request(context, destination, store.ListStates(to=_locate_cluster(destination, cluster_id)))
    states = [
        StateVersion(snapshot_id=snapshot_id, at=stamp.at)
        for snapshot_id, record in reply.records.items()
        if (stamp := verify_record(StateStamp, record, key)) is not None and stamp.cluster_id == cluster_id
    ]
    return tuple(sorted(states, key=lambda each: each.at)), reply.is_partial


async def load_state(
    context: Context, destination: ClusterDestination, cluster: SavedCluster, at: float | None = None
) -> SavedState:
    """Return a cluster's newest intact state up to a time. Raises NotFound with the available range, or DataLoss."""
    key, to, damage = await fetch_master_key(context), _locate_cluster(destination, cluster.id), []
    for version in list_candidate_states(cluster, at):
        try:
            reply = await run_request(context, destination, store.ReadState(to=to, snapshot_id=version.snapshot_id))
            objects, details = await asyncio.to_thread(_decrypt_state, reply.content, cluster.id, version.at, key)
        except DataLoss as error:
            damage.append(f"skipped the damaged state of {format_timestamp(version.at)}: {error}")
            continue
        images = await _find_images(context, destination, cluster, details)
        return SavedState(
            at=version.at,
            objects=objects,
            images=tuple(images.values()),
            missing_images=tuple(each for each in details.current_images if each not in images),
            unavailable=frozenset(details.unavailable),
            warnings=(*cluster.warnings, *damage),
        )
    raise DataLoss(f"cluster {cluster.id} has no intact state: {damage[0]}")


def _decrypt_state(content: bytes, cluster_id: str, at: float, key: str) -> tuple[tuple[Object, ...], StateDetails]:
    try:
        file = msgspec.msgpack.decode(content, type=_StateFile)
        parts = decrypt_backup(file.backup, key)
    except msgspec.DecodeError, FailedPrecondition:
        raise DataLoss("it was modified or truncated") from None
    details = verify_record(StateDetails, file.details, key)
    # An old state under a new stamp would reinstate revoked users.
    if details is None or {(details.cluster_id, details.at), (parts[0].cluster_id, parts[0].at)} != {(cluster_id, at)}:
        raise DataLoss("it has the content of another state")
    return assemble_backup_content(parts).objects, details


async def _find_images(
    context: Context, destination: ClusterDestination, cluster: SavedCluster, details: StateDetails
) -> dict[str, SavedImage]:
    found: dict[str, SavedImage] = {}
    for cluster_id in (cluster.id, *cluster.predecessors):
        if not (wanted := tuple(each for each in details.images if each not in found)):
            break
        request = store.MeasureImages(to=_locate_cluster(destination, cluster_id), images=wanted)
        try:
            sizes = (await run_request(context, destination, request)).sizes
        except DataLoss as error:
            context.output.print_to_stderr(f"warning: cannot list the images of cluster {cluster_id}: {error}")
            continue
        for name in (each for each in wanted if each in sizes):
            is_current = name in details.current_images
            found[name] = SavedImage(name=name, size_bytes=sizes[name], is_current=is_current, cluster_id=cluster_id)
    return found


async def restore_images(context: Context, destination: ClusterDestination, state: SavedState) -> dict[str, str]:
    """Write a state's images to the image stores of one node, and return the problem of each image that is missing."""
    problems = dict.fromkeys(state.missing_images, "the backup does not have it")
    # Current images come first, because the space may not suffice for all.
    batches = group_values(((not each.is_current, each.cluster_id), each.name) for each in state.images)
    for (_, cluster_id), names in sorted(batches.items()):
        request = store.RestoreImages(to=_locate_cluster(destination, cluster_id), images=tuple(names))
        problems |= (await run_request(context, destination, request)).problems
    return problems


def _locate_cluster(destination: ClusterDestination, cluster_id: str) -> str:
    return f"{destination.to.rpartition('/')[0]}/{cluster_id}"


async def run_request(
    context: Context, destination: ClusterDestination, request: store.AnyStoreRequest
) -> store.StoreReply:
    """Run a request in the state store, and raise its error."""
    return await _run_in_task(context, await _wait_for_task(context, destination), request)


async def _wait_for_task(context: Context, destination: ClusterDestination) -> TaskId:
    """Return the state store's task, once it runs with the destination's secrets."""
    services, deadline = context.client.services, context.clock.monotonic() + START_TIMEOUT_S
    name, pause_s = store.STORE_SERVICE, _POLL_S
    while context.clock.monotonic() < deadline:
        for service in (each for each in await services.list() if store.is_store_service(each.spec)):
            name = service.name
            listed = await context.client.tasks.list_with_specs(Filters(service_ids=(service.id,)))
            versions = {each.version for each in listed.specs if each.task.container.secrets == destination.secrets}
            for task in listed.tasks:
                if task.spec_version in versions and is_task_serving(task):
                    return task.id
        await asyncio.sleep(pause_s)
        pause_s *= 1.05
    raise Unavailable(f"service {name} has no running task: run `swarmctl why {name}`")


async def _run_in_task(context: Context, task_id: TaskId, request: store.AnyStoreRequest) -> store.StoreReply:
    call = store.RUN_REQUEST
    if isinstance(request, store.ReadState):
        call = replace(call, event_bytes_max=_STATE_BYTES_MAX)
    try:
        reply = await call_task(context, task_id, call, request)
    except ProgramFailed as error:
        kind = FailedPrecondition if 0 < (error.exit_code or 0) < 128 else Unavailable
        raise kind(f"the command that accesses the backups failed: {get_last_line(error.message)}") from None
    except (FailedPrecondition, NotFound) as error:
        raise Unavailable(f"lost the connection to the task that accesses the backups: {error}") from None
    if reply.error is None:
        return reply
    failure = reply.error.to_error()
    if reply.is_unreachable:
        raise (DestinationUnreachable if isinstance(failure, Unavailable) else CredentialsRejected)(failure.message)
    raise failure
