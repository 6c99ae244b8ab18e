"""Lists the remote copies of a database, and downloads one as a new volume. Only admins can read them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from itertools import product
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmbus.features.databases.core.archive_manifest import MANIFEST_FILE
from swarmbus.features.databases.core.history import get_backed_up_volume, is_same_instance
from swarmbus.features.databases.core.history_selection import is_only_history
from swarmbus.features.databases.core.placement import select_download_nodes
from swarmbus.features.databases.core.remote_copies import RemoteCopy, parse_copy_tags
from swarmbus.features.databases.core.specs import find_name_problems
from swarmbus.features.databases.records import Database, Engine, RemoteBackup
from swarmbus.features.databases.runtimes.catalog import ENGINE_VERSIONS
from swarmbus.features.databases.workflows import remote_backup
from swarmbus.features.volume_backups import records
from swarmbus.features.volume_backups.core import snapshot_selection
from swarmbus.features.volume_backups.core.branches import Snapshot, group_branches
from swarmbus.features.volume_backups.core.data_items import DamagedSnapshot, RecoverySource
from swarmbus.features.volume_backups.core.listings import INSPECT_REPOSITORY, READ_SNAPSHOT_FILE, ListingFailure
from swarmbus.features.volume_backups.core.status import latest_backup_time
from swarmbus.features.volume_backups.spec import destinations
from swarmbus.features.volume_backups.system_tasks import REPLACED_NODE, BackupStore, get_backup, get_snapshots
from swarmbus.features.volume_backups.task_messages import parse_conflicting_snapshot
from swarmbus.features.volume_backups.workflows import jobs, repositories, restore
from swarmbus.features.volume_backups.workflows.cluster_copies import (
    fetch_cluster_sources,
    get_source_repository,
    names_cluster_destination,
)
from swarmbus.features.volume_backups.workflows.repositories import BackupRepository, open_reader
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.storage.local_volumes import NODE_ENGINE_NAME, VolumeKey
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.system_tasks import classify_system_task
from swarmbus.operations import system_services
from swarmbus.operations.context import Context
from swarmbus.operations.stored.kinds import report_warning

_MISSING_FILE: Final = "not found in snapshot"


class Repository(NamedTuple):
    """The backups of one database name at a destination."""

    to: str
    source: BackupRepository
    image: str
    """The runtime with restic."""

    @property
    def readable(self) -> BackupRepository:
        """In the operations of 0.5.0, ``source`` has no image."""
        return self.source._replace(image=self.image)

    def belongs_to(self, name: str) -> bool:
        return self.source.repository == remote_backup.name_repository(name)


class Download(Value):
    repository: Repository
    snapshot_id: str
    at: float
    patterns: tuple[str, ...] = ()
    """The files that the restore needs, or none for the whole snapshot."""
    is_compressed: bool = False
    """Unused. The operations of 0.5.0 have it."""


def parse_restore_time(text: str, now: float) -> float:
    """Return the Unix time for a value of ``--at``, in the formats of ``volume restore``. Raises InvalidArgument."""
    at = snapshot_selection.parse_time(text.strip(), now)
    if at is None:
        hint = "use a time such as '2026-12-21 14:30:05 Europe/Berlin', or an age such as '10 minutes ago' or 3h"
        raise InvalidArgument.at("--at", "must be a time", text, hint)
    return at


async def find_copies(
    context: Context, database: Database, name: str, *, only_latest: bool
) -> dict[RemoteCopy, Repository]:
    """Return the snapshots that a user may restore a database from, as the new database ``name``.

    A promotion leaves snapshots under the former name, and can give Valkey's job another node's store. With
    ``only_latest``, those are read only if the current job has no snapshot of the instance.
    """
    if not await context.is_admin():
        return {}
    volume, found = get_backed_up_volume(database), dict[RemoteCopy, Repository]()
    await remote_backup.wait_for_backup(context, database)
    job, cluster_job = await remote_backup.find_jobs(context, database)
    failure: FailedPrecondition | None = None

    async def add_copies(repository: Repository, until: float | None = None) -> bool:
        """Return whether the repository has a snapshot of the current instance."""
        copies = [x for x in await _list_if_available(context, repository, name) if until is None or x.at <= until]
        # An operator can write the former name, so it must not give access to another instance's snapshots.
        is_own = repository.belongs_to(database.name)
        found.update({each: repository for each in copies if is_own or is_same_instance(each.tags.volume, volume)})
        return any(each.tags.volume == volume for each in copies)

    names = list(filter(None, (database.name, get_former_name(database))))
    for source, known_as in product(await fetch_cluster_sources(context), names):
        try:
            if await add_copies(open_cluster_repository(source, known_as), source.until) and only_latest:
                break
        except FailedPrecondition as error:
            failure = error
            break
    has_cluster_copy = any(each.tags.volume == volume for each in found)
    for repository in await _list_repositories(context, database, names):
        is_current = job is not None and repository.source == jobs.get_job_repository(job)
        try:
            if await add_copies(repository) and only_latest and is_current:
                break
        except FailedPrecondition as error:
            if is_current and not has_cluster_copy:
                raise
            report_warning(context, f"the restore may miss a later backup: {error}")
    if failure is not None:
        if not found:
            raise failure
        report_warning(context, f"the restore may miss a later backup: {failure}")
    return {_with_idle_time(copy, cluster_job): repository for copy, repository in found.items()}


async def _list_if_available(context: Context, repository: Repository, name: str) -> list[RemoteCopy]:
    """Like ``list_remote_copies``, but don't wait for a destination whose node is unavailable."""
    if outage := remote_backup.describe_destination_outage(repository.to, await context.list_nodes()):
        raise FailedPrecondition(f"cannot read {repository.to}: {outage}")
    return await list_remote_copies(context, repository, name)


def _with_idle_time(copy: RemoteCopy, cluster_job: Service | None) -> RemoteCopy:
    saved = get_snapshots(cluster_job) if cluster_job else ()
    return replace(copy, unchanged_until=saved[-1].at) if saved and copy.snapshot_id.startswith(saved[-1].id) else copy


def open_cluster_repository(source: RecoverySource, name: str) -> Repository:
    destination = source.destination
    return Repository(
        destination.to, get_source_repository(source, remote_backup.name_repository(name)), destination.image
    )


def get_former_name(database: Database) -> str:
    """Return the name that a database's instance had, or an empty string if it had none or the name is invalid."""
    return "" if any(find_name_problems(database.former_name, "")) else database.former_name


async def _list_repositories(context: Context, database: Database, names: Sequence[str]) -> list[Repository]:
    """Return the repositories that may have a database's snapshots, starting with that of its job."""
    services, found = await context.client.services.list(), dict[tuple[str, str], Repository]()
    kinds = (classify_system_task(each.spec) for each in services if database.engine is Engine.VALKEY)
    stores = {x.node_id for x in kinds if isinstance(x, BackupStore) and x.path == destinations.STORE_VOLUME}
    for name in names:
        for stored in reversed(await remote_backup.fetch_policies(context, name)):
            to, image = stored.policy.to, await remote_backup.ensure_job_image(context, database, stored.job)
            found.setdefault((name, to), Repository(to, jobs.get_job_repository(stored.job), image))
        for store in (remote_backup.name_store(each) for each in await context.list_nodes() if each.id in stores):
            if (name, store.to) not in found:
                found[name, store.to] = await open_repository(context, name, store, Engine.VALKEY)
    return list(found.values())


async def find_named_copies(
    context: Context, source: str, remote: RemoteBackup, name: str
) -> dict[RemoteCopy, Repository]:
    """Return the snapshots of the database ``source`` at a location that the user named. Raises FailedPrecondition.

    The cluster's backups include those of its predecessors, up to the times that were recovered.
    """
    own = next((each.job for each in reversed(await remote_backup.fetch_policies(context, source))), None)
    clusters, found = await fetch_cluster_sources(context), dict[RemoteCopy, Repository]()
    for position, cluster in enumerate(clusters):
        if names_cluster_destination(remote.to, cluster.destination.to, own, has_secrets=bool(remote.secrets)):
            # The directory of one predecessor also has the data that it wrote after the recovered time.
            for each in [replace(cluster, until=None)] if position else clusters:
                repository = open_cluster_repository(each, source)
                copies = await list_remote_copies(context, repository, name)
                found |= {copy: repository for copy in copies if each.until is None or copy.at <= each.until}
            break
    else:
        repository = await open_repository(context, source, remote)
        found = dict.fromkeys(await list_remote_copies(context, repository, name), repository)
    if not found:
        raise FailedPrecondition(f"{remote.to} has no backup of {source}")
    return found


async def open_repository(
    context: Context, name: str, remote: RemoteBackup, engine: Engine = Engine.POSTGRES
) -> Repository:
    """Return the repository of a database that this cluster may never have had. Raises NotFound without the key.

    ``engine`` selects only the runtime that supplies restic.
    """
    await remote_backup.check_remote_backup(context, remote, "--from")
    source = await repositories.open_repository(
        context, remote_backup.name_repository(name), remote.to, remote.secrets, creates_key=False
    )
    return Repository(
        remote.to, source, await remote_backup.ensure_restic(context, engine, max(ENGINE_VERSIONS[engine]))
    )


async def list_remote_copies(context: Context, repository: Repository, name: str) -> list[RemoteCopy]:
    """Return the snapshots in a repository, oldest first. ``name`` is that of the database that they are read for."""
    async with open_reader(context, repository.readable, name, f"read {repository.to}") as task:
        listing = await task.call(INSPECT_REPOSITORY.with_arguments(*repository.source.arguments))
    if listing.failure not in {None, ListingFailure.NO_REPOSITORY}:
        raise FailedPrecondition(f"cannot read {repository.to}: {listing.message}")
    if listing.is_partial and not listing.snapshots:
        raise FailedPrecondition(f"cannot read {repository.to}: its snapshots are unreadable")
    return [replace(each, may_be_outdated=listing.is_partial) for each in parse_snapshots(listing.snapshots)]


def parse_snapshots(snapshots: Sequence[Snapshot]) -> list[RemoteCopy]:
    """Return those of a repository's snapshots that a database's job has written, oldest first."""
    copies = (
        RemoteCopy(
            snapshot_id=each.id,
            at=each.created_at,
            tags=tags,
            finished_at=each.finished_at,
            branch=branch.id,
            forked_at=branch.forked_at,
            branched_at=branch.started_at,
            is_superseded=not branch.is_open,
        )
        for series in {each.series for each in snapshots}
        for branch in group_branches(each for each in snapshots if each.series == series)
        for each in branch.snapshots
        if (tags := parse_copy_tags(each.tags or ())) is not None
    )
    return sorted(copies, key=lambda each: each.at)


@asynccontextmanager
async def open_manifests(
    context: Context, repository: Repository, name: str
) -> AsyncIterator[Callable[[RemoteCopy], Awaitable[bytes]]]:
    """Yield a function that returns a snapshot's manifest, or no bytes if it has none. It raises FailedPrecondition."""
    location = (MANIFEST_FILE, *repository.source.arguments)
    async with open_reader(context, repository.readable, name, f"read {repository.to}") as task:

        async def read(copy: RemoteCopy) -> bytes:
            try:
                return await task.call(READ_SNAPSHOT_FILE.with_arguments(copy.snapshot_id, *location))
            except FailedPrecondition as error:
                if _MISSING_FILE not in str(error):
                    raise
                return b""

        yield read


async def has_other_branch(context: Context, volume: str) -> bool:
    """Return whether a volume's job reports another branch. Unlike the repository, an operator can read that."""
    return any(
        x.volume == volume and parse_conflicting_snapshot(x.what) for x in await context.client.volumes.problems()
    )


async def download_copy(context: Context, download: Download, volume: str, constraints: Sequence[str]) -> None:
    """Restore a snapshot as a new volume, and wait until the volume is pinned. Raises FailedPrecondition."""
    key, services, repository = VolumeKey(engine="", name=volume), context.client.services, download.repository
    request = restore.BackupSelection(
        repository.readable, snapshot_selection.SnapshotSelector(id=download.snapshot_id, until=0.0)
    )
    env = {REPLACED_NODE: "", records.RESTORED_PATHS: "\n".join(download.patterns)}
    job = await restore.start_restore(context, key, request, (), constraints, env)
    try:
        restored = await restore.watch_restore(context, key, request, job, "")
    except DamagedSnapshot:
        await system_services.cancel_moves_and_restores(context, key)
        raise
    except FailedPrecondition as error:
        tasks = await services.tasks(job.id)
        lines = [line for each in tasks for line in await context.client.last_log_lines(each.id)]
        await system_services.cancel_moves_and_restores(context, key)
        raise FailedPrecondition(f"cannot download from {repository.to}: {' '.join(lines) or error}") from None
    await restore.wait_for_volume(context, key, restored.node_id)
    if restored.warning:
        report_warning(context, restored.warning)


async def download_archive(context: Context, database: Database, volume: str, node_ids: Sequence[NodeId]) -> bool:
    """Restore the newest copy of a lost archive on one of these nodes, and return whether there is a copy.

    This uses only an admin's settings in the archive's job, and uploads no runtime. Raises FailedPrecondition.
    """
    found: list[tuple[Service, Repository, list[RemoteCopy]]] = []
    errors: list[FailedPrecondition] = []
    for each in filter(None, await remote_backup.find_jobs(context, database)):
        to, image = get_backup(each.spec).to, each.spec.task.container.image
        repository = Repository(to, jobs.get_job_repository(each), image)
        try:
            listed = await _list_if_available(context, repository, database.name)
        except FailedPrecondition as error:
            errors.append(error)
            continue
        if copies := [x for x in listed if is_same_instance(x.tags.volume, get_backed_up_volume(database))]:
            found.append((each, repository, copies))
        elif latest_backup_time(each):
            errors.append(FailedPrecondition(f"the copies that {each.name} has uploaded are missing"))
    if not found:
        if errors:
            raise errors[0]
        return False
    job, repository, copies = max(found, key=lambda candidate: candidate[2][-1].at)
    newest, nodes = copies[-1], await context.list_nodes()
    # Under a new name, nothing would show that another disk had other data at the times that this copy covers.
    if not is_only_history(newest, copies):
        raise FailedPrecondition(f"the copies in {repository.to} have several branches")
    await remove_download(context, volume)
    size_bytes = saved[-1].size_bytes if (saved := get_snapshots(job)) else 0
    if not (targets := select_download_nodes(node_ids, await context.client.nodes.list_usage(), size_bytes)):
        raise FailedPrecondition(f"no node has enough disk space for the copy in {repository.to}")
    download = Download(repository=repository, snapshot_id=newest.snapshot_id, at=newest.at)
    await download_copy(context, download, volume, [f"node.id!={each.id}" for each in nodes if each.id not in targets])
    return True


async def cancel_download(context: Context, volume: str) -> None:
    """Remove the job that downloads a volume, if an interrupted command has left one."""
    if await context.is_admin():
        await system_services.cancel_moves_and_restores(context, VolumeKey(engine="", name=volume))


async def remove_download(context: Context, volume: str) -> None:
    """Remove a downloaded archive and its job, if they exist."""
    if not await context.is_admin():
        return
    await cancel_download(context, volume)
    for copy in await restore.list_reported_volume_copies(context, VolumeKey(engine="", name=volume)):
        remove = partial(context.client.volumes.remove_local, f"{NODE_ENGINE_NAME}/{volume}", copy.node_id, force=True)
        await restore.remove_when_unused(context, remove)
