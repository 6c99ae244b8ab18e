"""Supplies the policy that copies each database to the cluster's destination, and the age of that copy. Does no I/O.

Invariants:

- An operator's definition supplies no image or command, and selects only a volume that their own service writes.
- The time of a PostgreSQL copy is that of its data, so a job that copies a stalled archive doesn't make it current.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from swarmbus.features.databases.core import definitions, history, stored
from swarmbus.features.databases.core.remote_copies import build_copy_tags, build_policy
from swarmbus.features.databases.records import Database, DatabaseRecord, Engine, Operation
from swarmbus.features.volume_backups.core import cluster_jobs
from swarmbus.features.volume_backups.core.cluster_coverage import STALE_GRACE_S, get_job_coverage
from swarmbus.features.volume_backups.core.cluster_jobs import ItemCoverage
from swarmbus.features.volume_backups.core.status import get_backed_up_time, latest_backup_time
from swarmbus.features.volume_backups.policies import BackupPolicy
from swarmbus.features.volume_backups.spec.options import build_backup_schedule
from swarmbus.kit.model.objects import Object, Service, select_objects
from swarmbus.kit.model.status.remedy import suggest, swarmctl
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.model.workloads.stack_expiry import parse_expiry_record
from swarmbus.kit.state.view import StoreView

_KIND: Final = "database"


def list_claimed_volumes(objects: Sequence[Object], pinned: Iterable[VolumeKey]) -> Iterator[VolumeKey]:
    """Yield the volumes that aren't backed up or recovered as plain ones."""
    owned, downloads, mounted = set[str](), set[str](), set[str]()
    databases = {server.id: record.spec for server, record in stored.list_saved(objects)}
    for service in select_objects(objects, Service):
        if (database := databases.get(service.id)) is None:
            mounted.update(definitions.list_mounted_volumes(service.spec))
            continue
        owned.update(definitions.list_member_volumes(database.instance))
        if database.instance.former_generation:
            owned.update(definitions.list_former_member_volumes(database.instance))
        sources = (definitions.get_download_volume(database.name), definitions.find_source_mount(service.spec))
        downloads.update(each for each in sources if definitions.get_download_owner(each) == database.name)
    owned |= downloads - mounted
    return (x for x in pinned if not x.engine and (definitions.get_archived_volume(x.name) or x.name) in owned)


def _list_permanent(view: StoreView) -> list[stored.StoredDatabase]:
    """Return the databases that need a copy. If two have one instance during a promotion, the older name counts."""
    expiring = {(each.group, each.stack) for each in filter(None, map(parse_expiry_record, view.configs.values()))}
    found = [each for each in stored.list_stored(view) if not each.status.is_removing]
    found.sort(key=lambda x: (x.database.is_confined, x.database.is_stopped, x.server.meta.created_at, x.server.id))
    chosen: dict[str, stored.StoredDatabase] = {}
    for each in found:
        database = each.database
        is_expiring = database.expires_at is not None and (database.name, database.stack) in expiring
        if not (database.is_preview or is_expiring):
            chosen.setdefault(database.instance.data_volume, each)
    return sorted(chosen.values(), key=lambda each: each.database.name)


def _is_being_filled(record: DatabaseRecord) -> bool:
    pending = record.spec.unfinished
    return record.status.origin is not None or (pending is not None and pending.operation is not Operation.PROMOTE)


def _has_own_source(view: StoreView, database: Database) -> bool:
    """Return whether the volume to copy is proven to be the database's. A server's spec has only its data volume."""
    if definitions.has_archiver(database) != (database.engine is Engine.POSTGRES):
        return False
    is_trusted = database.engine is Engine.VALKEY or not database.is_confined
    return is_trusted or stored.find_archiver(view, database) is not None


def list_database_policies(view: StoreView) -> Iterator[BackupPolicy]:
    """Yield the defaults of the cluster jobs, without a destination. They must not depend on the time."""
    for server, record in _list_permanent(view):
        database = record.spec
        if _is_being_filled(record) or not _has_own_source(view, database):
            continue
        terms = history.read_terms(database)
        # The server's ID outlasts promotions and recoveries, and unlike the first term, no operator can choose it.
        tags = build_copy_tags(database, terms, since=terms[-1].since, history=server.id)
        is_archive = database.engine is Engine.POSTGRES
        schedule = build_backup_schedule(
            cluster_jobs.EVERY_MINUTE if is_archive else cluster_jobs.EVERY_FIVE_MINUTES, "UTC"
        )
        policy = build_policy(database, tags)
        # The dump stays until the next one. If the server stops, an ``after`` hook holds the volume for minutes.
        yield replace(policy, copy=replace(policy.copy, after=""), schedule=schedule)


def list_database_coverage(view: StoreView, now: float) -> Iterator[ItemCoverage]:
    jobs = cluster_jobs.index_cluster_jobs(view)
    for server, record in _list_permanent(view):
        database = record.spec
        job = jobs.get(VolumeKey(engine="", name=history.get_backed_up_volume(database)))
        item = get_job_coverage(view, job, _KIND, database.name, now)
        if job is not None and database.engine is Engine.POSTGRES:
            item = replace(item, as_of=latest_backup_time(job))
        if (item.is_warning or not item.problem) and (problem := _describe_lag(view, server, record, job, now)):
            remedy = suggest("to see the reason, run ", swarmctl("db inspect", database.name))
            if database.is_stopped:
                remedy = suggest("run ", swarmctl("db start", database.name))
            item = replace(item, problem=problem, remedy=remedy, is_warning=False)
        yield item


def _describe_lag(view: StoreView, server: Service, record: DatabaseRecord, job: Service | None, now: float) -> str:
    """Return the reason that a database's copy lacks data although no run of its job has failed, or an empty string."""
    database, name = record.spec, server.name
    if job is None:
        volume = stored.find_volume(view, history.get_backed_up_volume(database))
        if volume is not None and not volume.missing and _has_own_source(view, database):
            return ""
        if _is_being_filled(record) or now < server.meta.updated_at + STALE_GRACE_S:
            return ""
        return f"database {name} is not copied: its {'archive' if database.engine is Engine.POSTGRES else 'volume'} is missing"
    if database.engine is Engine.VALKEY or not (as_of := latest_backup_time(job)):
        return ""
    wanted_at = get_backed_up_time(view, job)
    if database.is_stopped:
        data = stored.find_volume(view, database.instance.data_volume)
        wanted_at = min(wanted_at, 0.0 if data is None else data.held.written_at)
    # The archiver of a database that has just been started is still catching up.
    if wanted_at < as_of + STALE_GRACE_S or now < server.meta.updated_at + STALE_GRACE_S:
        return ""
    return f"the copy of database {name} ends at {format_timestamp(as_of)}: its archive has no later commit"
