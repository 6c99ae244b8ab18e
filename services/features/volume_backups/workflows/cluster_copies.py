"""Finds the copies of volumes at the cluster's destination."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import asynccontextmanager
from itertools import product
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmbus.features.volume_backups.core import cluster_jobs
from swarmbus.features.volume_backups.core.branches import Snapshot
from swarmbus.features.volume_backups.core.cluster_location import SETTINGS_NAME, ClusterDestination, ClusterLocation
from swarmbus.features.volume_backups.core.data_items import RecoverySource
from swarmbus.features.volume_backups.core.listings import (
    INSPECT_REPOSITORY,
    READ_SNAPSHOT_FILE,
    Listing,
    ListingFailure,
)
from swarmbus.features.volume_backups.core.snapshot_selection import SnapshotSelector
from swarmbus.features.volume_backups.records import (
    CLUSTER_DESTINATION,
)
from swarmbus.features.volume_backups.system_tasks import get_backup
from swarmbus.features.volume_backups.workflows.repositories import BackupRepository, open_reader
from swarmbus.kit.errors import DataLoss, FailedPrecondition, NotFound, Unavailable
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.storage.local_volumes import DOCKER, VolumeKey, get_volume_reference_names, is_volume_name
from swarmbus.kit.model.syntax.json_decoding import decode_json_or_none
from swarmbus.operations.context import Context
from swarmbus.operations.temporary_tasks import TemporaryTask

LISTINGS_MAX: Final = 4
"""The number of repositories that are listed concurrently."""
ReadListing = Callable[[RecoverySource, str], Awaitable[Listing]]


class ClusterCopy(NamedTuple):
    """A repository that has a requested snapshot."""

    source: RecoverySource
    listing: Listing
    selection: SnapshotSelector
    """The request, limited to the time for which the source counts."""


async def get_destination(context: Context, location: ClusterLocation, cluster_id: str = "") -> ClusterDestination:
    """Return the destination of a cluster, by default this one. Raises FailedPrecondition if a secret is missing."""
    current = {each.name.lower(): each for each in await context.client.secrets.list() if each.superseded_by is None}
    return location.build_destination(lambda name: current.get(name.lower()), cluster_id)


async def fetch_cluster_sources(context: Context) -> list[RecoverySource]:
    """Return the backups of this cluster and its predecessors, or none without a destination or the admin role."""
    if not await context.is_admin():
        return []
    try:
        record = await context.client.resources.get(SETTINGS_NAME)
    except NotFound:
        return []
    if (location := decode_json_or_none(record.spec.payload, ClusterLocation)) is None:
        return []
    clusters = ((location.cluster_id, None), *((each.cluster_id, each.until) for each in location.predecessors))
    try:
        return [
            RecoverySource(destination=await get_destination(context, location, cluster_id), until=until)
            for cluster_id, until in clusters
        ]
    except FailedPrecondition as error:  # Disabled backups that lack a secret must not prevent other restores.
        context.output.print_to_stderr(f"warning: cannot read the cluster's backups: {error}")
        return []


def names_cluster_destination(text: str, to: str, own: Service | None, *, has_secrets: bool) -> bool:
    """Return whether ``--to`` or ``--from`` means the cluster's backups in ``to``. ``own`` is the user's job.

    Users know only the parent of that directory, which can also have ordinary repositories. Those are meant if the
    request has its own credentials, or if the user's job writes there.
    """
    text = text.rstrip("/")
    if own is not None and text == get_backup(own.spec).to.rstrip("/"):
        return False
    return text in {CLUSTER_DESTINATION, to} or (not has_secrets and text == to.rpartition("/")[0])


def get_source_repository(source: RecoverySource, name: str) -> BackupRepository:
    return BackupRepository(name, (source.destination.to,), source.destination.task_secrets, source.destination.image)


def name_repositories(volume: str, job: Service | None) -> dict[VolumeKey, str]:
    """Return the repositories that a volume's name can refer to. ``job`` is its cluster job, if it has one."""
    if job is not None:
        backup = get_backup(job.spec)
        return {backup.volume: backup.repository}
    keys = (VolumeKey(engine=engine, name=volume.rpartition("/")[2]) for engine in ("", DOCKER))
    named = (key for key in keys if volume in get_volume_reference_names(key) and is_volume_name(key.name))
    return {key: cluster_jobs.name_cluster_repository(key) for key in named}


class SourceReader:
    """Reads repositories through a temporary task. Calling it lists one."""

    def __init__(self, task: TemporaryTask, sources: Sequence[RecoverySource]) -> None:
        self._task = task
        self._sources = sources
        self._slots = asyncio.Semaphore(LISTINGS_MAX)

    async def __call__(self, source: RecoverySource, repository: str) -> Listing:
        """List a repository without the snapshots that are later than a chosen one, which a predecessor can have."""
        candidates = self._sources[self._sources.index(source) :] if source.chosen else ()
        for candidate in candidates:
            snapshots = (await self._list(candidate, repository)).snapshots
            for position, snapshot in enumerate(snapshots):
                if snapshot.id.startswith(source.chosen):
                    return Listing(snapshots=snapshots[: position + 1] if candidate == source else ())
        return await self._list(source, repository)

    async def _list(self, source: RecoverySource, repository: str) -> Listing:
        async with self._slots:
            return await self._task.call(INSPECT_REPOSITORY.with_arguments(repository, source.destination.to))

    async def read_file(self, source: RecoverySource, repository: str, snapshot_id: str, path: str) -> bytes:
        """Return a file of a snapshot. Raises DataLoss only if that fails twice while the repository is readable."""
        read = READ_SNAPSHOT_FILE.with_arguments(snapshot_id, path, repository, source.destination.to)
        failure = ""
        for _ in range(2):
            try:
                async with self._slots:
                    return await self._task.call(read)
            except FailedPrecondition as error:
                failure = str(error)
            check_listing(await self._list(source, repository))
        raise DataLoss(failure)


@asynccontextmanager
async def open_listings(
    context: Context, sources: Sequence[RecoverySource], noun: str = "volumes"
) -> AsyncIterator[SourceReader]:
    """Yield a reader of repositories. One task serves all sources, because they share their secrets."""
    first = get_source_repository(sources[0], "")
    async with open_reader(context, first, f"of-{noun}", f"list the backups of {noun}") as task:
        yield SourceReader(task, sources)


def check_listing(listing: Listing) -> Listing:
    """Return a listing, which is empty without a repository. Raises DataLoss for a damaged one, or a SwarmError."""
    if listing.failure is ListingFailure.UNREACHABLE:
        raise Unavailable(listing.message)
    if listing.failure is ListingFailure.REJECTED_CREDENTIALS:
        raise FailedPrecondition(listing.message)
    if listing.failure not in {None, ListingFailure.NO_REPOSITORY}:
        raise DataLoss(listing.message)
    return listing


async def list_cluster_snapshots(
    context: Context, sources: Sequence[RecoverySource], repositories: Collection[str]
) -> list[Snapshot]:
    """Return the snapshots of a cluster and its predecessors, oldest first. Warns about those that are unreadable."""
    found: list[Snapshot] = []
    async with open_listings(context, sources) as read:
        for source, repository in product(sources, repositories):
            listing = await read(source, repository)
            try:
                found += check_listing(listing).snapshots
            except DataLoss as error:
                context.output.print_to_stderr(f"warning: {error}")
            if listing.is_partial:
                context.output.print_to_stderr("warning: a snapshot is unreadable, and is not listed")
    return sorted(found, key=lambda each: each.created_at)


async def find_cluster_copy(
    read: ReadListing, sources: Sequence[RecoverySource], repository: str, selection: SnapshotSelector
) -> ClusterCopy | None:
    """Return the newest source with a matching snapshot. Raises DataLoss for a damaged repository, or a SwarmError.

    A source that can't be read is never skipped, because an older one would silently supply outdated data. Only a
    snapshot's ID selects one regardless.
    """
    for source in sources:
        listing = check_listing(await read(source, repository))
        limited = replace(selection, until=source.limit_time(selection.until) or 0.0)
        if any(limited.matches_snapshot(each.id, each.created_at) for each in listing.snapshots):
            return ClusterCopy(source, listing, limited)
        if listing.is_partial and selection.until:
            raise DataLoss(f"restic cannot load the snapshots of {repository}")
    return None
