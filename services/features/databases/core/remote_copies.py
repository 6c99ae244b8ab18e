"""Describes the policy of a database's backup job, its snapshots, and their tags."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from swarmbus.features.databases.core.extensions import is_extension_name
from swarmbus.features.databases.core.history import are_valid_terms, get_backed_up_volume
from swarmbus.features.databases.core.task_output import TIME_MAX
from swarmbus.features.databases.records import Database, Engine, Term
from swarmbus.features.databases.task_contract import PROGRAM, Period, Program
from swarmbus.features.volume_backups.policies import BackupPolicy
from swarmbus.features.volume_backups.records import DATABASE_REPOSITORY_SUFFIX
from swarmbus.kit.model.specs import VolumeCopy
from swarmbus.kit.model.value import Value

_PREFIX: Final = "swarmbus-database-"
_PERIODS_MAX: Final = 32


class CopyTags(Value):
    """The tags of a snapshot, from which a new cluster builds the definition. Only admins write them.

    Lists are separated by plus signs, because a comma separates tags.
    """

    engine: Engine
    major_version: int
    volume: str
    """Identifies the instance."""
    since: float
    """The time since which the instance has served the name, or since which the name has been backed up."""
    is_confined: bool
    extensions: str = ""
    first_volume: str = ""
    """The instance with which this history of promotions and upgrades started, if it is another one.

    At the cluster's destination, this is the ID of the server's service.
    """
    terms: str = ""
    """The name's terms, each as ``VOLUME@SINCE``. Empty if version 0.4.0 created the job."""
    periods: str = ""
    """The restorable periods, each as ``START-END``. The job adds this tag, unless it has version 0.4.0."""

    @property
    def history(self) -> str:
        """Differs between unrelated databases with the same name, as after the loss of a cluster."""
        return self.first_volume or self.volume

    def list_extensions(self) -> tuple[str, ...]:
        return _split(self.extensions)

    def list_terms(self) -> tuple[Term, ...]:
        pairs = (each.split("@") for each in _split(self.terms))
        return tuple(Term(volume=volume, since=float(since)) for volume, since in pairs)

    def list_periods(self) -> tuple[Period, ...]:
        pairs = (each.split("-") for each in _split(self.periods))
        return tuple(Period(start=float(start), end=float(end)) for start, end in pairs)

    def format(self) -> list[str]:
        return [f"{_PREFIX}{name}={value}" for name, value in msgspec.to_builtins(self).items()]


class RemoteCopy(Value):
    """A snapshot of an archive, or of Valkey's data."""

    snapshot_id: str
    at: float
    tags: CopyTags
    finished_at: float = 0.0
    """The end of the upload, if it is known. The snapshot can have commits up to that time."""
    branch: str = ""
    """Differs between the snapshots of two disks with the same volume, as after a rollback."""
    forked_at: float = 0.0
    """The time of the last snapshot that the branch shares with an earlier one, or 0."""
    branched_at: float = 0.0
    """The time of the branch's first snapshot, which may have been deleted."""
    is_superseded: bool = False
    """Whether a user has chosen another branch over this one."""
    unchanged_until: float = 0.0
    """The time up to which the job has found no later commit of a user, if the cluster still has that record."""
    may_be_outdated: bool = False
    """Whether the repository has an unreadable snapshot, which can be newer."""

    def limit_time(self, at: float | None) -> float | None:
        """Return the time to restore for ``at``. An idle time after the snapshot has the data of its end."""
        periods = self.tags.list_periods()
        return periods[-1].end if at is not None and periods and periods[-1].end < at <= self.unchanged_until else at


def build_copy_tags(database: Database, terms: Iterable[Term], *, since: float, history: str) -> CopyTags:
    return CopyTags(
        engine=database.engine,
        major_version=database.instance.major_version,
        volume=get_backed_up_volume(database),
        since=since,
        is_confined=database.is_confined,
        extensions="+".join(database.extensions),
        first_volume=history,
        terms=format_terms(terms),
    )


def build_policy(database: Database, tags: CopyTags) -> BackupPolicy:
    """Return the settings that a database's own job and its cluster job share."""
    copy = VolumeCopy(name=tags.volume)
    # A hook needs a running server. The files of a stopped one are consistent.
    if database.engine is Engine.VALKEY and not database.is_stopped:
        before, after = (" ".join((*PROGRAM, program)) for program in (Program.WRITE_COPY, Program.REMOVE_COPY))
        copy = VolumeCopy(name=tags.volume, before=before, after=after)
    return BackupPolicy(
        copy=copy,
        repository=database.name + DATABASE_REPOSITORY_SUFFIX,
        tags=tuple(tags.format()),
        is_archive=database.engine is Engine.POSTGRES,
    )


def format_terms(terms: Iterable[Term]) -> str:
    return "+".join(f"{each.volume}@{each.since:.6f}" for each in terms)


def format_periods_tag(periods: tuple[Period, ...]) -> str:
    return f"{_PREFIX}periods=" + "+".join(f"{each.start:.6f}-{each.end:.6f}" for each in periods[-_PERIODS_MAX:])


def parse_copy_tags(tags: Iterable[str]) -> CopyTags | None:
    """Return None for a snapshot that no database's job has written, or whose tags are ambiguous."""
    pairs = [each.removeprefix(_PREFIX).partition("=")[::2] for each in tags if each.startswith(_PREFIX)]
    try:
        parsed = msgspec.convert(dict(pairs), CopyTags, strict=False)
        terms, periods = parsed.list_terms(), parsed.list_periods()
    except msgspec.ValidationError, ValueError:
        return None
    is_valid = (
        len(dict(pairs)) == len(pairs)
        and all(map(is_extension_name, parsed.list_extensions()))
        and (not terms or are_valid_terms(terms))
        and all(0 <= each.start <= each.end < TIME_MAX for each in periods)
    )
    return parsed if is_valid else None


def _split(text: str) -> tuple[str, ...]:
    return tuple(filter(None, text.split("+")))
