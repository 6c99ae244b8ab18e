"""Collects the state of databases from their services, status reports, volumes, and issues. A viewer can read it all."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from enum import StrEnum
from typing import Final

import msgspec

from swarmbus.features.databases.core import definitions, history
from swarmbus.features.databases.core.replication import Observation, Replication, Writes, assess_replication
from swarmbus.features.databases.core.runtime_versions import parse_version
from swarmbus.features.databases.core.task_output import TIME_MAX, parse_connections, parse_summary
from swarmbus.features.databases.core.unfinished import describe_unfinished
from swarmbus.features.databases.records import Database, DatabaseRecord, Engine, Term
from swarmbus.features.databases.runtimes.catalog import ENGINE_VERSIONS, StoredLocks
from swarmbus.features.databases.task_contract import (
    ARCHIVE_FACT,
    CONNECTIONS_FACT,
    SIZE_FACT,
    VERSION_FACT,
    ArchiveSummary,
    Period,
)
from swarmbus.features.databases.workflows.attached import list_attached
from swarmbus.features.databases.workflows.records import fetch_records
from swarmbus.features.databases.workflows.runtimes import fetch_stored_locks, find_update, get_locked_versions
from swarmbus.kit.errors import FailedPrecondition, NotFound
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.messages.task_reports import TaskReport
from swarmbus.kit.messages.volumes import BACKUP_UNREACHABLE, LocalVolumeEntry
from swarmbus.kit.model.apps.app import App
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.liveness import is_node_ready, is_task_serving
from swarmbus.kit.model.objects import Node, Service, Task
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.status.volume_availability import describe_unavailability, get_node_display_name
from swarmbus.kit.model.storage.local_volumes import is_background_copy
from swarmbus.kit.model.stored_operations import StoredOperation
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.model.value import Value
from swarmbus.operations.apps import fetch_apps
from swarmbus.operations.context import Context, fetch_cluster_time


class DatabaseState(StrEnum):
    READY = "ready"
    STARTING = "starting"
    RESTORING = "restoring"
    """The server is being filled from an archive or from an earlier major version."""
    UNAVAILABLE = "unavailable"
    STOPPED = "stopped"
    REMOVING = "removing"
    UNKNOWN = "unknown"
    """The primary of a highly available database runs, but no current report shows whether it accepts writes."""


_STATES: Final = {
    Writes.ACCEPTED: DatabaseState.READY,
    Writes.BLOCKED: DatabaseState.UNAVAILABLE,
    Writes.NO_PRIMARY: DatabaseState.UNAVAILABLE,
    Writes.UNKNOWN: DatabaseState.UNKNOWN,
}


class DatabaseStatus(Value):
    """A database and its backups."""

    name: str
    state: DatabaseState
    definition: Database
    version: str = ""
    """The version that the server reports, such as ``18.6``."""
    available_version: str = ""
    """A newer minor version, which ``db update`` installs."""
    node: str = ""
    """The node of the server, or of the primary."""
    size_bytes: int = 0
    attached: tuple[str, ...] = ()
    """The services that have its password."""
    archive_node: str = ""
    restorable: tuple[Period, ...] = ()
    """The periods of the name that its archives can restore, oldest first. Empty if its archiver reports none."""
    archive_size_bytes: int = 0
    tested_at: float = 0.0
    """The time of the last test restore that succeeded, or 0."""
    copied_at: float = 0.0
    """The time of the last copy to the remote destination, or of Valkey's last backup, or 0."""
    warnings: tuple[str, ...] = ()
    is_archive_report_stale: bool = False
    """Whether the archiver's report is stale, so that the archive's periods, size, and restore test are unknown."""
    replication: Replication | None = None
    """The members of a highly available database, unless it is stopped."""
    connections: int | None = None
    """The connections of clients, or None without a current report of them."""
    connections_max: int | None = None
    has_cluster_backup: bool = False
    """Whether a job copies the database to the cluster's destination."""


class _Cluster(Value):
    databases: Sequence[Database]
    services: Sequence[Service]
    tasks: Sequence[Task]
    nodes: Mapping[NodeId, Node]
    volumes: Mapping[str, LocalVolumeEntry]
    """The pinned copies."""
    reports: Sequence[TaskReport]
    holders: Mapping[ServiceId, TaskId | None]
    """The lease holder of each highly available database that isn't stopped."""
    now: float
    issues: Sequence[Issue]
    apps: Mapping[str, App]
    locks: StoredLocks = {}
    operations: Sequence[StoredOperation] = ()


async def fetch_statuses(context: Context, name: str = "") -> tuple[DatabaseStatus, ...]:
    """Return the status of all databases that the user can see, or of the one with a name."""
    client = context.client
    if not (records := {record.spec.name: record for record in await fetch_records(client)}):
        return ()
    services = await client.services.list()
    servers = [(x, records[x.name]) for x in services if name in {"", x.name} and x.name in records]
    if not servers:
        return ()
    own = tuple(x.id for x in services if any(definitions.is_member(x, record.spec) for _, record in servers))
    reports = await client.services.status_reports()
    holders: dict[ServiceId, TaskId | None] = {}
    for server, record in servers:
        if record.spec.instance.generation and not record.spec.is_stopped:
            with suppress(NotFound):  # The database has just been removed.
                holders[server.id] = (await client.services.lease(server.id)).holder_id
    # Only the leader knows which managers are reachable.
    nodes = await client.nodes.list(Filters(archived=True)) if holders else await context.list_nodes()
    cluster = _Cluster(
        databases=[record.spec for record in records.values()],
        services=services,
        tasks=await client.tasks.list(Filters(service_ids=own)) if own else (),
        nodes={each.id: each for each in nodes},
        volumes={
            x.volume.name: x for x in await client.volumes.list_local() if x.volume.kept and not x.volume.held.engine
        },
        reports=reports,
        holders=holders,
        now=await fetch_cluster_time(context) if holders else 0.0,
        issues=await client.issues.list(),
        apps=await fetch_apps(context.client),
        locks=await fetch_stored_locks(context),
        operations=await context.client.operations.list(),
    )
    return tuple(_build_status(cluster, server, record) for server, record in servers)


def _build_status(cluster: _Cluster, server: Service, record: DatabaseRecord) -> DatabaseStatus:
    database = record.spec
    instance, replication = database.instance, _assess_members(cluster, server, database)
    reports = [each for each in cluster.reports if not each.is_stale]
    own = (x for x in reports if x.service_id == server.id and cluster.holders.get(server.id, x.task_id) == x.task_id)
    facts = next((each.report.facts for each in own), {})
    data, archive = cluster.volumes.get(instance.data_volume), cluster.volumes.get(instance.archive_volume)
    members = [each for each in cluster.services if definitions.is_member(each, database)]
    archiver = next((x for x in members if instance.archive_volume in definitions.list_mounted_volumes(x.spec)), None)
    archived = next((each for each in cluster.reports if archiver and each.service_id == archiver.id), None)
    summary = _read_summary({} if archived is None or archived.is_stale else archived.report.facts)
    node = "" if data is None or instance.generation else get_node_display_name(data.volume.node_id, cluster.nodes)
    issues = [each for each in cluster.issues if {each.object_id, each.service_id} & {x.id for x in members}]
    size, copied = facts.get(SIZE_FACT, ""), archive or data
    connections, connections_max = parse_connections(facts.get(CONNECTIONS_FACT, ""))
    status = DatabaseStatus(
        name=database.name,
        state=_get_state(cluster, server, record, issues, replication),
        definition=database,
        version=facts.get(VERSION_FACT, ""),
        available_version=_find_newer_version(database, facts.get(VERSION_FACT, ""), cluster.locks),
        node=node if replication is None else replication.primary_node,
        size_bytes=int(size)
        if size.isascii() and size.isdecimal() and len(size) < 19
        else (data.volume.held.size_bytes if data else 0),
        attached=list_attached(database, cluster.services, cluster.apps),
        archive_node="" if archive is None else get_node_display_name(archive.volume.node_id, cluster.nodes),
        restorable=_list_periods(cluster, database, summary.periods),
        archive_size_bytes=summary.size_bytes,
        tested_at=summary.tested_at or 0.0,
        copied_at=0.0 if copied is None else copied.saved_at,
        is_archive_report_stale=archived is not None and archived.is_stale,
        replication=replication,
        connections=connections,
        connections_max=connections_max,
        has_cluster_backup=_has_cluster_backup(cluster, database, archive),
    )
    warnings = [each.text + (f": {each.remedy}" if each.remedy else "") for each in issues]
    unfinished = describe_unfinished(database, cluster.databases)
    if active := [x for x in cluster.operations if x.state.is_active and database.name in x.scope.subjects]:
        warnings += (each.describe_progress() for each in active if each.scope.subjects[0] == database.name)
    elif unfinished and not any(unfinished in each.text for each in cluster.issues):
        warnings.append(unfinished)
    if copied is not None and copied.backup_state:
        warnings.append(
            f"the backup of volume {copied.volume.name} is in the state {copied.backup_state!r}: run `swarmctl why`"
        )
    if (newer := find_update(record, cluster.locks)) is not None:
        update, name = " with ".join(newer) or "another runtime", database.name
        warnings.append(f"{update} is available for {name}: run `swarmctl db update {name}`, which restarts it")
    is_unreachable = copied is not None and copied.backup_state == BACKUP_UNREACHABLE
    # Once the first backup has been started, its failure or delay has a warning of its own.
    templates = (each.spec.task for each in cluster.services)
    is_started = any(x.force_update and x.copies and x.copies.name == instance.data_volume for x in templates)
    risks = _describe_risks(status, issues, may_have_copy=bool(status.copied_at) or is_unreachable or is_started)
    return msgspec.structs.replace(status, warnings=(*warnings, *risks))


def _has_cluster_backup(cluster: _Cluster, database: Database, archive: LocalVolumeEntry | None) -> bool:
    volume, templates = history.get_backed_up_volume(database), (each.spec.task for each in cluster.services)
    if jobs := [each for each in templates if each.copies and each.copies.name == volume]:
        return any(map(is_background_copy, jobs))
    # A user who is limited to stacks sees only the job's result.
    return archive is not None and bool(archive.saved_at) and database.remote_backup is None


def _list_periods(cluster: _Cluster, database: Database, reported: tuple[Period, ...]) -> tuple[Period, ...]:
    """Return the periods of the current archive within its terms, and those of the archives that it replaced."""

    def get_periods(term: Term) -> Iterator[Period]:
        if history.is_same_instance(term.volume, database.instance.archive_volume):
            yield from reported
        owner, entry = (
            history.find_archive_owner(database, term.volume, cluster.databases),
            cluster.volumes.get(term.volume),
        )
        if owner is None or entry is None or describe_unavailability(entry.volume, cluster.nodes):
            return
        if owner.is_stopped or owner.instance.archive_volume != term.volume:
            terms = (term, *history.read_terms(owner))
            stored = next((x.periods for x in reversed(terms) if x.volume == term.volume and x.periods), ())
            yield from (Period(start=start, end=end) for start, end in stored)
        else:
            ids = {each.id for each in cluster.services if each.name == definitions.get_archiver_name(owner.name)}
            for each in cluster.reports:
                if each.service_id in ids and not each.is_stale:
                    yield from _read_summary(each.report.facts).periods

    return history.limit_to_terms(history.read_terms(database), get_periods) if reported else ()


def _assess_members(cluster: _Cluster, server: Service, database: Database) -> Replication | None:
    if server.id not in cluster.holders:
        return None
    volumes = enumerate(map(cluster.volumes.get, definitions.list_member_volumes(database.instance)), 1)
    seen = Observation(
        now=cluster.now,
        tasks=[each for each in cluster.tasks if each.service_id == server.id],
        holder_id=cluster.holders[server.id],
        reports={each.task_id: each for each in cluster.reports},
        nodes=cluster.nodes,
        managers=[each for each in cluster.nodes.values() if each.manager_status is not None],
        pinned_nodes={slot: each.volume.node_id for slot, each in volumes if each is not None},
    )
    return assess_replication(seen)


def _get_state(
    cluster: _Cluster, server: Service, record: DatabaseRecord, issues: Sequence[Issue], replication: Replication | None
) -> DatabaseState:
    if record.status.is_removing:
        return DatabaseState.REMOVING
    if record.spec.is_stopped:
        return DatabaseState.STOPPED
    if replication is not None:
        is_new = record.status.origin is not None and not any(each.is_unavailable for each in issues)
        return DatabaseState.STARTING if is_new else _STATES[replication.writes]
    if any(each.is_unavailable and each.object_id == server.id for each in issues):
        return DatabaseState.UNAVAILABLE
    for task in cluster.tasks:
        if task.service_id == server.id and is_task_serving(task):
            node = cluster.nodes.get(task.node_id) if task.node_id else None
            is_up = is_node_ready(node)
            return DatabaseState.READY if is_up else DatabaseState.UNAVAILABLE
    is_filling = definitions.get_source_volume(record.status.origin)
    return DatabaseState.RESTORING if is_filling else DatabaseState.STARTING


def _read_summary(facts: Mapping[str, str]) -> ArchiveSummary:
    """Return an archiver's summary, or an empty one. An operator's task can report anything."""
    with suppress(FailedPrecondition):
        return parse_summary(facts.get(ARCHIVE_FACT, ""), "the archiver")
    return ArchiveSummary(major_version=0)


def _find_newer_version(database: Database, running: str, locks: StoredLocks) -> str:
    if database.instance.major_version not in ENGINE_VERSIONS[database.engine]:
        return ""
    locked = get_locked_versions(database, locks)[database.engine]
    return locked if running and parse_version(locked) > parse_version(running) else ""


def describe_missing_periods(status: DatabaseStatus) -> str:
    return "unknown" if status.state is DatabaseState.STOPPED or status.is_archive_report_stale else "none reported"


def is_archive_with_only_copy(status: DatabaseStatus) -> bool:
    return bool(status.node) and status.node == status.archive_node and not status.definition.instance.generation


def _describe_risks(status: DatabaseStatus, issues: Sequence[Issue], *, may_have_copy: bool) -> Iterator[str]:
    """Yield the risks that aren't issues, because they may be intended, or because nothing in the cluster can fix them."""
    database, name = status.definition, status.name
    if database.expires_at is not None and 0 <= database.expires_at < TIME_MAX:
        yield f"{name} and its data are deleted at {format_timestamp(database.expires_at)}"
    is_reported = any(each.id.endswith(":same-node") for each in issues)
    if (
        is_archive_with_only_copy(status)
        and database.remote_backup is None
        and not (is_reported or status.has_cluster_backup)
    ):
        yield (
            f"{name} and its backups are both on {status.node}, so they protect against mistakes, but not against the "
            "loss of that host or its disk: run `swarmctl backup enable s3://HOST/BUCKET --kit ~/recovery.kit`"
        )
    lacks_job = any(each.id.endswith(":backup-job") for each in issues)
    if database.engine is Engine.VALKEY and not (
        database.is_temporary or may_have_copy or lacks_job or status.has_cluster_backup
    ):
        yield f"{name} has no backup yet: an admin can run `swarmctl db backup {name}`"
