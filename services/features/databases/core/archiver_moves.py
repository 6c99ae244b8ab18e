"""Decides when an archiver gets a new archive on another node, and when the archive that it left is deleted.

``controller.py`` starts the operations in ``workflows/archiver_moves.py`` for these decisions.

Invariants:

- An archiver moves only while its database serves. Otherwise, the lost archive may have the newest data.
- A move changes only the name of the archive in the record, so it restarts no server.
- The former archive keeps its name and its files until the new one is older than the database's history.
"""

from __future__ import annotations

from collections.abc import Iterator, Set
from contextlib import suppress
from typing import Final

from swarmbus.dispatcher.core.health.context import IssueContext, build_service_issue
from swarmbus.features.databases.core import definitions, specs, stored
from swarmbus.features.databases.core.archive_schedule import DAY_S
from swarmbus.features.databases.core.archive_warnings import GAP_WARNING_S
from swarmbus.features.databases.core.member_replacement import is_serving
from swarmbus.features.databases.core.placement import can_run_database
from swarmbus.features.databases.core.task_output import parse_summary
from swarmbus.features.databases.records import Database, DatabaseRecord
from swarmbus.features.databases.task_contract import ARCHIVE_FACT
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.model.objects import LocalVolume, Service
from swarmbus.kit.model.states import UNREACHABLE_STATES
from swarmbus.kit.model.status.health_summary import BAD, WARN
from swarmbus.kit.model.status.node_status_messages import expected_by
from swarmbus.kit.model.status.remedy import Remedy, suggest, swarmctl
from swarmbus.kit.model.status.volume_availability import describe_unavailability
from swarmbus.kit.model.stored_operations import OperationState, decode_operations
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.model.value import Value
from swarmbus.kit.state.view import StoreView

MOVE_KIND: Final = "database.move-archiver"
EXPIRY_KIND: Final = "database.expire-archive"
MOVE_AFTER_S: Final = 300.0
"""Longer than a reboot. Meanwhile, the server retains its WAL."""
RETRY_S: Final = {MOVE_KIND: 300.0, EXPIRY_KIND: DAY_S}


class ArchiveRequest(Value):
    """The stored arguments of both operations."""

    name: str
    volume: str
    """The archive that is lost, or that has expired."""


def list_due_operations(view: StoreView, now: float) -> Iterator[tuple[str, ArchiveRequest]]:
    """Yield the kind and the arguments of each operation to start, at most one for a database."""
    for server, record in stored.list_stored(view):
        database = record.spec
        if stored.find_archiver(view, database) is None or database.is_stopped or record.status.is_removing:
            continue
        if _is_lost(view, record, now):
            architectures = record.runtime.architectures
            has_target = any(can_run_database(each, database, architectures) for each in view.nodes.values())
            kind, volume = MOVE_KIND, database.instance.archive_volume if has_target else ""
        else:
            kind, volume = EXPIRY_KIND, _find_expired_archive(view, database, now)
        subjects = {database.name, definitions.get_archiver_name(database.name)}
        if volume and is_serving(view, server) and not must_wait(view, subjects, kind, now - RETRY_S[kind]):
            yield kind, ArchiveRequest(name=database.name, volume=volume)


def _find_archive(view: StoreView, database: Database) -> LocalVolume | None:
    return stored.find_volume(view, database.instance.archive_volume)


def _is_held(record: DatabaseRecord) -> bool:
    return record.status.archiver_constraint == specs.LOST_ARCHIVE_CONSTRAINT


def _is_lost(view: StoreView, record: DatabaseRecord, now: float) -> bool:
    archive = _find_archive(view, record.spec)
    if archive is None or (node := view.nodes.get(archive.node_id)) is None:
        return _is_held(record)
    # The times of a node from a cluster backup are those of the backup, and its host may be about to join again.
    if node.backed_up_at is not None:
        return False
    if node.status.state in UNREACHABLE_STATES:
        return now >= max(node.status.since + MOVE_AFTER_S, expected_by(node))
    return archive.missing and now >= archive.meta.updated_at + MOVE_AFTER_S


def _find_expired_archive(view: StoreView, database: Database, now: float) -> str:
    archive = _find_archive(view, database)
    if archive is None or not definitions.has_moved_archive(database.instance):
        return ""
    for copy in definitions.list_former_archives(view.local_volumes.values(), database.instance):
        ends_at = max(archive.meta.created_at, copy.held.made_at, copy.held.written_at)
        is_reachable = not any(describe_unavailability(each, view.nodes) for each in (archive, copy))
        if is_reachable and now >= ends_at + max(database.history_days, 1) * DAY_S:
            mounted = (*definitions.list_mounted_volumes(each.spec) for each in view.services.values())
            if copy.name not in mounted:
                return copy.name
    return ""


def must_wait(view: StoreView, subjects: Set[str], kind: str, failed_after: float) -> bool:
    """Return whether one of the subjects has an active operation, or one of this kind that failed after a time."""
    for record in decode_operations(view.resources.values()):
        operation = record.operation
        has_failed = operation.kind == kind and operation.state is OperationState.FAILED
        is_blocking = operation.state.is_active or (has_failed and failed_after < operation.finished_at)
        if is_blocking and not subjects.isdisjoint(operation.scope.subjects):
            return True
    return False


# -- issues


def suggest_archive_recovery(view: StoreView, server: Service, database: Database) -> Remedy:
    """Return the remedy if a database's archive is permanently lost."""
    name, archive = database.name, _find_archive(view, database)
    if database.is_stopped:
        return suggest(
            "run ", swarmctl("db start", name, "--detach"), ", because an archiver moves only while its database serves"
        )
    if not is_serving(view, server):
        return suggest(
            "follow ", swarmctl("why", name), " first, because an archiver moves only while its database serves"
        )
    if archive is not None and (node := view.nodes.get(archive.node_id)) and node.backed_up_at is not None:
        return suggest("run ", swarmctl("node rm --force", node.id), ", after which the archiver moves automatically")
    return suggest(
        f"wait for the archiver to move to an active node, which starts within {MOVE_AFTER_S / 60:g} minutes"
    )


def find_archive_issues(
    context: IssueContext, server: Service, archiver: Service, record: DatabaseRecord
) -> Iterator[Issue]:
    database = record.spec
    name, archive = database.name, _find_archive(context.view, database)
    if _is_held(record):
        text = f"database {name} is not backed up, because the node with its archive was removed"
        remedy = suggest_archive_recovery(context.view, server, database)
        since = archiver.meta.updated_at
        yield build_service_issue("backup", server, BAD, text, "archiver", since=since, remedy=remedy)
        return
    terms = [each for each in database.terms[-2:] if definitions.is_archive_of(database.instance, each.volume)]
    if archive is None or len(terms) < 2 or context.task_reports is None:
        return
    moved_at = terms[-1].since
    if not 0 <= context.now - moved_at < GAP_WARNING_S:
        return
    # An archive that continues a remote copy starts before the move, and its archiver reports a gap itself.
    for each in context.task_reports.list_reports(archiver, context.now):
        with suppress(FailedPrecondition):
            periods = parse_summary(each.report.facts.get(ARCHIVE_FACT, ""), archiver.name).periods
            if not periods or periods[0].start > moved_at:
                until = format_timestamp(periods[0].start) if periods else "its next base backup"
                text = f"database {name} lost its archive, and can't be restored to a time from then until {until}"
                remedy = suggest(
                    "earlier times need a remote copy, or the former archive's node; this warning expires after a day"
                )
                yield build_service_issue("backup", server, WARN, text, "archive-gap", since=moved_at, remedy=remedy)
                return
