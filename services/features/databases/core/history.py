"""Records which instance served a database's name at which time.

The archive of a promoted instance also covers the time before its promotion, and that of a replaced instance can cover
later times. No application of the name saw that data, so a restore uses an archive only within its terms.

Invariants:

- A term starts in the write that gives the name its volume, after the server of a replaced instance has stopped.
- A time before the first term is unknown, and is never attributed to an instance.
- Under 0.5.0, an operator could write the terms of a confined database, so a term grants no access to its volume.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import pairwise
from math import inf
from typing import Final

from msgspec.structs import replace

from swarmbus.features.databases.core import definitions
from swarmbus.features.databases.core.task_output import TIME_MAX
from swarmbus.features.databases.records import Database, Term
from swarmbus.features.databases.task_contract import Period
from swarmbus.kit.model.storage.local_volumes import is_volume_name

TERMS_MAX: Final = 32
_PERIODS_MAX: Final = 4


def get_backed_up_volume(database: Database) -> str:
    return database.instance.archive_volume or database.instance.data_volume


def is_same_instance(volume: str, other: str) -> bool:
    """Return whether two volumes belong to one instance, which gets a new archive each time its archiver moves."""
    return volume.rpartition("_")[0] == other.rpartition("_")[0]


def get_first_name(volume: str) -> str:
    """Return the name under which a volume's instance was created."""
    return volume.rpartition("_")[0].rpartition("-")[0]


def is_created_for(volume: str, name: str) -> bool:
    return get_first_name(volume) == name


def are_valid_terms(terms: Sequence[Term]) -> bool:
    """The terms reach a system task's environment and suggested commands, so they must have a plain syntax."""
    times = (*pair for each in terms for pair in ((each.since,), *each.periods))
    return (
        0 < len(terms) <= TERMS_MAX
        and all(is_volume_name(each.volume) for each in terms)
        and all(0 <= each < TIME_MAX for each in times)
        and all(older.since <= newer.since for older, newer in pairwise(terms))
    )


def find_serving_volume(terms: Sequence[Term], at: float) -> str:
    """Return the volume of the term that includes a time, or an empty string if the time is before the first."""
    return next((each.volume for each in reversed(terms) if each.since <= at), "")


def read_terms(database: Database) -> tuple[Term, ...]:
    """Return the terms of a stored database, oldest first. Without any, the name has always had its volume."""
    volume = get_backed_up_volume(database)
    is_valid = are_valid_terms(database.terms) and database.terms[-1].volume == volume
    return database.terms if is_valid else (Term(volume=volume),)


def continue_terms(terms: Sequence[Term], volume: str, now: float) -> tuple[Term, ...]:
    """Return the terms of a name that has ``volume`` from now on. A new name gets the volume's whole past."""
    if terms and terms[-1].volume == volume:
        return tuple(terms)
    return (*terms, Term(volume=volume, since=max(now, terms[-1].since) if terms else 0.0))[-TERMS_MAX:]


def record_periods(terms: Sequence[Term], periods: Sequence[tuple[float, float]]) -> tuple[Term, ...]:
    """Return terms with the periods of the current archive, for the time in which no archiver reports them."""
    pairs = tuple(pair for pair in periods[-_PERIODS_MAX:] if all(0 <= at < TIME_MAX for at in pair))
    return tuple(replace(x, periods=pairs) if pairs and x.volume == terms[-1].volume else x for x in terms)


def with_terms(database: Database, terms: tuple[Term, ...]) -> Database:
    """Return a definition with terms. Those that ``read_terms`` assumes aren't stored, so most specs don't change."""
    volume = get_backed_up_volume(database)
    is_assumed = terms == (Term(volume=volume),) and (database.former_name or is_created_for(volume, database.name))
    return replace(database, terms=() if is_assumed else terms)


def limit_to_terms(terms: Sequence[Term], get_periods: Callable[[Term], Iterable[Period]]) -> tuple[Period, ...]:
    """Return the periods of a name, oldest first, given those of each term's volume."""
    merged: list[Period] = []
    for term, until in zip(terms, (*(each.since for each in terms[1:]), inf), strict=True):
        for start, end in sorted((max(x.start, term.since), min(x.end, until)) for x in get_periods(term)):
            if start > end:
                continue
            if merged and start <= merged[-1].end:
                merged[-1] = replace(merged[-1], end=max(end, merged[-1].end))
            else:
                merged.append(Period(start=start, end=end))
    return tuple(merged)


def find_archive_owner(source: Database, volume: str, databases: Iterable[Database]) -> Database | None:
    """Return the database that has an archive of ``source``'s history now, if the same users can change both."""
    for each in (source, *databases):
        is_permitted = (each.stack, each.is_confined) == (source.stack, source.is_confined)
        has_archive = definitions.has_own_archive(replace(each.instance, archive_volume=volume))
        if is_permitted and has_archive and definitions.has_archiver(each):
            return each
    return None
