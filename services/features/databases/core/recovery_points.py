"""Decides which databases of a lost cluster are recovered, from which copies, and with which definitions.

The cluster's state and each database's copies are uploaded separately, so either can be slightly newer. Unlike
``history_selection.py``, this module accepts earlier data if no copy has the requested time.

Invariants:

- A copy counts only if its instance has served the database's name, so never that of a removed namesake.
- Data that a confined server has written is never given to one that isn't confined.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Final

from msgspec.structs import replace

from swarmbus.features.databases.core import definitions, history
from swarmbus.features.databases.core.history_selection import ARCHIVE_LAG_S, describe_copy
from swarmbus.features.databases.core.remote_copies import RemoteCopy
from swarmbus.features.databases.core.stored import StoredDatabase
from swarmbus.features.databases.records import (
    ArchiveOrigin,
    Database,
    DatabaseRecord,
    Engine,
    Operation,
    Runtime,
    Term,
)
from swarmbus.kit.model.value import Value

_REPLACEMENTS: Final = frozenset({Operation.PROMOTE, Operation.UPGRADE})


class RecoveryPoint(Value):
    """A copy, and the time in it that is restored. A recovery stores this."""

    copy: RemoteCopy
    as_of: float
    is_whole: bool
    """Whether to restore everything in the copy, whose WAL can extend a few seconds past ``as_of``."""
    terms: tuple[Term, ...]
    """The name's terms up to that of the copy."""


def resume_interrupted(saved: Sequence[StoredDatabase]) -> list[StoredDatabase]:
    """Return the databases of a saved state. One that only an unfinished operation has stopped counts as running."""
    replaced = {
        (each.unfinished.other, each.stack, each.is_confined)
        for each in (record.spec for _, record in saved)
        if each.unfinished and each.unfinished.operation in _REPLACEMENTS
    }

    def resume(record: DatabaseRecord) -> DatabaseRecord:
        database = record.spec
        was_running = (
            (database.unfinished is None and isinstance(record.status.origin, ArchiveOrigin))
            or database.is_stopped_to_convert
            or (database.name, database.stack, database.is_confined) in replaced
        )
        running = replace(database, is_stopped=False, is_stopped_to_convert=False)
        return replace(record, spec=running) if was_running else record

    return [StoredDatabase(server, resume(record)) for server, record in saved]


def explain_omission(record: DatabaseRecord, others: Sequence[Database], *, has_copy: bool) -> str:
    """Return the reason that a saved database needs no recovery, or an empty string."""
    database = record.spec
    pending = database.unfinished
    twins = {each.name for each in others if each.instance.data_volume == database.instance.data_volume}
    if record.status.is_removing:
        return "it was being removed"
    if owners := (twins - {database.name}) & {pending.other if pending else database.former_name}:
        return f"an unfinished promotion left its data with {owners.pop()}"
    is_incomplete = pending is not None and pending.operation is not Operation.PROMOTE and not has_copy
    if pending is not None and (pending.operation is Operation.UPGRADE or is_incomplete):
        return f"it was an unfinished {pending.operation} of {pending.other}"
    if database.is_stopped and database.former_name and not has_copy:
        return "a promotion has replaced it, and it has no copy"
    return "a fork that expires has no backups" if database.expires_at is not None and not has_copy else ""


def map_runtimes(database: Database, saved: Sequence[DatabaseRecord]) -> dict[int, Runtime]:
    """Return the saved runtimes that a database can use, by major version. Only their images are restored."""
    users = (database.engine, database.stack, database.is_confined)
    peers = [record for record in saved if (record.spec.engine, record.spec.stack, record.spec.is_confined) == users]
    peers.sort(key=lambda record: record.spec.name == database.name)
    return {record.spec.instance.major_version: record.runtime for record in peers}


def list_former_names(database: Database) -> list[str]:
    """Return the other names under which a database's instance may have been copied before a promotion."""
    names = (database.former_name, history.get_first_name(database.instance.data_volume))
    return [each for each in dict.fromkeys(names) if each and each != database.name]


def can_open(database: Database, server_id: str, copy: RemoteCopy) -> bool:
    """Return whether a copy is a database's own. An operator can write terms, but not an ID."""
    tags = copy.tags
    is_own = tags.history == server_id or history.is_same_instance(tags.volume, database.instance.data_volume)
    is_permitted = is_own and tags.is_confined <= database.is_confined
    return is_permitted and tags.engine is database.engine


def extend_terms(terms: tuple[Term, ...], copies: Sequence[RemoteCopy]) -> tuple[Term, ...]:
    """Return a name's saved terms, with those that started between the state's upload and that of its newest copy."""
    last = terms[-1]
    for copy in reversed(copies):
        tagged = copy.tags.list_terms()
        for position, term in enumerate(tagged):
            if term.volume == last.volume and round(term.since, 6) == round(last.since, 6):
                return (*terms, *tagged[position + 1 :])
    return terms


def select_point(terms: Sequence[Term], copies: Sequence[RemoteCopy], at: float | None) -> RecoveryPoint | None:
    """Return the newest data that a name had up to a time. If an instance has no copy yet, that of the previous one."""
    requested, following = inf if at is None else at, Term(volume="", since=inf)
    for position, term in reversed(list(enumerate(terms))):
        if position and term.since > requested:
            continue
        own = [each for each in copies if history.is_same_instance(each.tags.volume, term.volume)]
        known = tuple(terms[: position + 1])
        if recovered := next((each for each in own if each.snapshot_id == following.snapshot_id), None):
            return RecoveryPoint(copy=recovered, as_of=describe_copy(recovered).last_at, is_whole=True, terms=known)
        limit = min(requested, following.since)
        if points := [found for each in own if (found := _limit_copy(each, limit, known))]:
            # The first snapshot that covers a time is from the disk that was in use then.
            return max(points, key=lambda x: (x.as_of, -x.copy.at if x.as_of == limit else x.copy.at))
        following = term
    return None


def _limit_copy(copy: RemoteCopy, limit: float, terms: tuple[Term, ...]) -> RecoveryPoint | None:
    periods = [each for each in describe_copy(copy).periods if each.start <= limit]
    if not periods or (copy.is_superseded and limit == inf):
        return None
    if copy.tags.engine is Engine.VALKEY:
        return RecoveryPoint(copy=copy, as_of=copy.at, is_whole=True, terms=terms)
    is_whole = limit > max(copy.at, copy.finished_at, periods[-1].end) + ARCHIVE_LAG_S
    return RecoveryPoint(copy=copy, as_of=min(limit, periods[-1].end), is_whole=is_whole, terms=terms)


def define_recovered(saved: Database, point: RecoveryPoint | None, token: str) -> Database:
    """Return a single server's definition, with a new instance. A preview has no point, and keeps its volume's name.

    ``is_highly_available`` remains, so that a stack file with ``ha: true`` still deploys on fewer nodes.
    """
    database = replace(
        saved,
        member_ports=(),
        unfinished=None,
        next_password_hash="",
        is_highly_available=saved.is_highly_available and not saved.is_stopped,
    )
    if point is None:
        return database
    tags = point.copy.tags
    if not history.is_same_instance(tags.volume, saved.instance.data_volume):
        database = replace(database, extensions=tuple(dict.fromkeys((*saved.extensions, *tags.list_extensions()))))
    database = replace(
        database, instance=definitions.build_instance(saved.name, saved.engine, tags.major_version, token)
    )
    lost = [replace(each, periods=()) for each in point.terms]
    *earlier, current = history.continue_terms(lost, history.get_backed_up_volume(database), point.as_of)
    current = replace(current, snapshot_id=point.copy.snapshot_id if point.is_whole else "")
    return replace(database, terms=(*earlier, current))
