"""Selects the local archive or remote snapshot with the data that a database's name had at a time.

The cluster and each snapshot record the name's terms. These records differ after a cluster restore, a disk rollback, or
the removal of a database, and none of them takes precedence.

Invariants:

- A backup is selected only if its instance served the name at that time, according to every record of that time.
- An archive on a rolled-back disk appears to cover the time that it missed. If a remote branch shows that, the user
  must choose.
- Each listed choice selects a backup.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import floor, inf
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmbus.features.databases.core import history
from swarmbus.features.databases.core.archive_manifest import Manifest
from swarmbus.features.databases.core.remote_copies import RemoteCopy
from swarmbus.features.databases.records import Engine, Term
from swarmbus.features.databases.task_contract import Period
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.model.value import Value

ARCHIVE_LAG_S: Final = 60.0
"""A snapshot that is this much later than a time almost certainly has the WAL of that time."""
_RETRY_STEP_S: Final = 12 * 3600.0
"""Less than the shortest history, so that a snapshot this much later still has the base backup."""
LOCAL: Final = "local"
"""Takes the place of a branch in ``--instance``, and selects the archive in the cluster."""


class Backup(Value):
    """An archive in the cluster, or a remote snapshot."""

    volume: str
    periods: tuple[Period, ...]
    """The times that it can restore, oldest first. A snapshot of Valkey stands for every later time."""
    copy: RemoteCopy | None = None
    is_inherited: bool = False
    """Whether the snapshot was taken under the instance's former name, whose terms it has."""
    destination: str = ""
    is_unchecked: bool = False
    """Whether an archive's disk can have been rolled back without a branch that shows it."""

    @property
    def series(self) -> tuple[str, str, bool]:
        """Identifies the snapshots of one volume in one repository. Only their branches are comparable."""
        return self.volume, self.destination, self.is_inherited

    @property
    def branch(self) -> str:
        return LOCAL if self.copy is None else self.copy.branch

    @property
    def is_dump(self) -> bool:
        return self.copy is not None and self.copy.tags.engine is Engine.VALKEY

    @property
    def last_at(self) -> float:
        """The time of its newest data."""
        return self.periods[-1].start if self.is_dump else self.periods[-1].end

    def covers(self, at: float | None) -> bool:
        return any(at is None or each.start <= at <= each.end for each in self.periods)


class Choice(NamedTuple):
    instance: str
    """The value of ``--instance``."""
    at: float | None
    description: str


class Unrestorable(FailedPrecondition):
    """No backup, or more than one, has the data. The message is the reason."""


class Branched(Unrestorable):
    """The instance is known, but several disks have written the backups of its volume."""

    volume = ""


class _Record(NamedTuple):
    """The name's terms, as they were known at a time."""

    at: float
    terms: tuple[Term, ...]
    history: str = ""
    branched_at: float = 0.0
    """An earlier time at which the same disk wrote a snapshot, which retention may have deleted."""

    def continues(self, earlier: _Record) -> bool:
        # A job can copy a replaced instance once more before the next job replaces it.
        lags = (0.0, ARCHIVE_LAG_S) if self.history in {"", earlier.history} else (0.0,)
        volumes = [history.find_serving_volume(self.terms, earlier.at - each) for each in lags]
        return earlier.terms[-1].volume in volumes or (not volumes[0] and self.history in {"", earlier.history})


def describe_copy(copy: RemoteCopy, destination: str = "", *, is_inherited: bool = False) -> Backup:
    """Without a tag for its periods, a snapshot is assumed to cover every earlier time, until its manifest is read."""
    assumed = Period(start=copy.at, end=inf) if copy.tags.engine is Engine.VALKEY else Period(start=0.0, end=copy.at)
    periods = copy.tags.list_periods() or (assumed,)
    if copy.tags.periods:
        periods = (*periods[:-1], replace(periods[-1], end=max(periods[-1].end, copy.unchanged_until)))
    return Backup(
        volume=copy.tags.volume, periods=periods, copy=copy, is_inherited=is_inherited, destination=destination
    )


def limit_to_manifest(backup: Backup, copy: RemoteCopy, manifest: Manifest) -> Backup:
    """Return a backup without the times that the manifest of ``copy`` rules out.

    An archive never regains a base backup, so the start also applies to the later snapshots of the branch.
    """
    is_later = (
        backup.copy and (backup.volume, backup.branch) == (copy.tags.volume, copy.branch) and backup.copy.at > copy.at
    )
    if backup.copy != copy and not (is_later and manifest.backups):
        return backup
    start = min((each.finished_at for each in manifest.backups), default=inf)
    periods = (Period(start=max(start, each.start), end=each.end) for each in backup.periods if start <= each.end)
    return replace(backup, periods=tuple(periods))


def select_backup(
    name: str, terms: Sequence[Term], backups: Sequence[Backup], at: float | None, chosen: str = ""
) -> Backup:
    """Return the backup for a time, or the one with the newest data. Raises Unrestorable.

    ``terms`` are those of the database in this cluster, and are empty for ``--from``. ``chosen`` is the user's choice,
    as ``VOLUME`` or ``VOLUME@BRANCH``, which overrides the terms. A whole snapshot ID selects only that snapshot.
    """
    backups = [each for each in backups if each.periods]
    volume, has_branch, branch = chosen.partition("@")
    if chosen:
        backups = [x for x in backups if x.copy and x.copy.snapshot_id == branch] or backups
        # The issue about a branch names one of its snapshots.
        branch = next(
            (x.branch for x in backups if x.copy and branch and x.copy.snapshot_id.startswith(branch)), branch
        )
        own = [x for x in backups if x.volume == volume and (not has_branch or x.branch == branch)]
        if not own:
            raise Unrestorable(f"it has no backup of {chosen}")
        known: Sequence[Term] = (Term(volume=volume),)
    else:
        records = _list_records(name, terms, backups)
        if not records:
            raise Unrestorable("it has no complete backup")
        volume = _find_last_volume(terms, records) if at is None else _find_volume(records, backups, at)
        # The archives of one instance overlap, because a moved archiver continues from the remote copy.
        own = [each for each in backups if history.is_same_instance(each.volume, volume)]
        known = records[-1].terms
    if at is None:
        own = [each for each in own if not (each.copy and each.copy.is_superseded)] or own
    covering = [each for each in own if each.covers(at)]
    if not covering:
        raise Unrestorable(_explain_gap(known, own if chosen else backups, volume, has_backups=bool(own)))
    best = max(covering, key=lambda each: _rank(each, at, is_unchecked=_is_unchecked(each, own, terms)))
    # The running archiver's data is what the name has now, whatever another disk has written.
    is_current = at is None and best.copy is None
    if is_current and best.volume != volume:
        raise Unrestorable(f"its former archive {best.volume} has no data after {format_timestamp(best.last_at)}")
    for each in () if is_current else sorted({x.series for x in own} if at is not None else {best.series}):
        if fork := _find_fork(own, each, at):
            error = Branched(fork)
            error.volume = each[0]
            raise error
    if at is not None and best.copy and best.copy.tags.is_confined and best.copy.tags.periods:
        # These periods end at the upload, even if the archiver was behind. A later snapshot has at least the same WAL.
        return max((x for x in covering if _is_same_branch(x, best)), key=lambda each: each.last_at)
    return best


def find_later_copy(backups: Sequence[Backup], selected: Backup, at: float | None) -> RemoteCopy | None:
    """Return a snapshot to try if one without recorded periods ends before a time, because its archiver was behind.

    Only the user can choose it: version 0.4.0 records no branches, so it can be from a disk that was rolled back.
    """
    if at is None or (copy := selected.copy) is None or copy.tags.periods:
        return None
    copies = (x.copy for x in backups if x.copy and _is_same_branch(x, selected) and x.covers(at))
    return min((x for x in copies if x.at > copy.at), key=lambda x: abs(x.at - copy.at - _RETRY_STEP_S), default=None)


def is_only_history(newest: RemoteCopy, copies: Sequence[RemoteCopy]) -> bool:
    """Return whether no other disk can have had other data at the times that a snapshot covers."""
    start = describe_copy(newest).periods[0].start
    rivals = (x for x in copies if x.tags.volume == newest.tags.volume and x.branch != newest.branch)
    return all(each.is_superseded and max(each.at, newest.branched_at) < start for each in rivals)


def _is_same_branch(backup: Backup, other: Backup) -> bool:
    return (backup.series, backup.branch) == (other.series, other.branch)


def list_choices(backups: Sequence[Backup], at: float | None) -> Iterator[Choice]:
    """Yield a restore for each instance and branch: of the time if it has that, or else of the nearest time."""
    backups = sorted((each for each in backups if each.periods), key=lambda each: each.last_at)
    groups: dict[str, list[Backup]] = {}
    branches = {(each.volume, each.branch) for each in backups if each.copy is not None}
    for each in backups:
        is_branched = sum(volume == each.volume for volume, _ in branches) > 1
        groups.setdefault(f"{each.volume}@{each.branch}" if is_branched else each.volume, []).append(each)
    for instance, group in groups.items():
        periods = [*each.periods for each in group]
        nearest = at
        if at is not None and not any(each.covers(at) for each in group):
            seconds = (floor(x) + 0.999999 for each in periods for x in (each.start, each.end - 1) if 0 < x < inf)
            covered = (x for x in seconds if at < group[-1].last_at and any(each.covers(x) for each in group))
            nearest = min(((abs(x - at), x) for x in covered), default=(0.0, None))[1]
        times = _format_range(min(each.start for each in periods), group[-1].last_at)
        yield Choice(instance, nearest, f"the data that was backed up {times}")


def list_branch_choices(backups: Sequence[Backup], at: float | None, volume: str, uploaded: str) -> Iterator[Choice]:
    """Like ``list_choices``, but only for the instance of a branched volume, and with the origin of each branch.

    ``uploaded`` is the archive that has just been copied, if any. It replaces the branch that it has written.
    """
    own = [each for each in backups if each.periods and history.is_same_instance(each.volume, volume)]
    copies = sorted((x.copy for x in own if x.copy and x.volume == volume), key=lambda each: each.at)
    heads, newest = {f"{volume}@{each.branch}": each for each in copies}, copies[-1]
    is_comparable = len({each.series for each in own if each.copy and each.volume == volume}) == 1
    is_rollback = is_comparable and all(x.branch == newest.branch or x.at < newest.branched_at for x in copies)
    has_archive = any(x.copy is None and x.volume == volume == uploaded and x.covers(at) for x in own)
    for choice in list_choices(own, at):
        text, head = choice.description, heads.get(choice.instance)
        if choice.instance == f"{uploaded}@{LOCAL}":
            text = "the history of the current data"
        elif head is not None:
            if is_rollback and head is newest and has_archive:
                continue
            side = "after" if head is newest else "before"
            origin = f"the data from {side} the rollback" if is_rollback else "the branch"
            text = f"{origin}, up to snapshot {head.snapshot_id[:12]} of {format_timestamp(head.at)}"
        yield choice._replace(description=text)


def format_periods(periods: Sequence[Period]) -> str:
    return ", and ".join(_format_range(each.start, each.end) for each in periods)


def _format_range(start: float, end: float) -> str:
    if end == inf:
        return f"from {format_timestamp(start)} on"
    return f"from {format_timestamp(start)} to {format_timestamp(end)}" if start else f"until {format_timestamp(end)}"


def _list_records(name: str, terms: Sequence[Term], backups: Sequence[Backup]) -> list[_Record]:
    """Return the records of the snapshots, oldest first, and then that of the cluster."""
    copies = [
        (each.last_at, each.copy.tags, each.copy.branched_at)
        for each in backups
        if each.copy is not None and not each.is_inherited
    ]
    jobs = sorted({(tags.since, tags.volume, tags.history) for _, tags, _ in copies})
    records = []
    for at, tags, branched_at in copies:
        # Version 0.4.0 tags only the start of each job. The first job of a history can be later than its instance.
        own = tags.list_terms() or tuple(
            Term(
                volume=volume,
                since=0.0 if index == 0 and volume == tags.history and history.is_created_for(volume, name) else since,
            )
            for index, (since, volume, _) in enumerate(x for x in jobs if x[2] == tags.history and x[0] <= tags.since)
        )
        records.append(_Record(max(at, own[-1].since), own, tags.history, branched_at))
    return [*sorted(records, key=lambda each: each.at), *([_Record(inf, tuple(terms))] if terms else [])]


def _find_last_volume(terms: Sequence[Term], records: Sequence[_Record]) -> str:
    last = records[-1]
    volume = last.terms[-1].volume
    if not terms and not all(
        last.continues(x) or history.is_same_instance(x.terms[-1].volume, volume) for x in records
    ):
        raise Unrestorable("several databases have had that name, and the newest may be empty or outdated")
    return volume


def _find_volume(records: Sequence[_Record], backups: Sequence[Backup], at: float) -> str:
    earlier, later = [x for x in records if x.at < at], [x for x in records if x.at >= at]
    covering = {each.volume for each in backups if each.covers(at)}
    claims, first = set[str](), ""
    for record in later:
        term = next((each for each in reversed(record.terms) if each.since <= at), None)
        if term is not None and (term.since or any(history.is_same_instance(term.volume, x) for x in covering)):
            claims.add(term.volume)
        elif term is not None:
            first = first or term.volume  # A first term has no start, so its instance may not have existed yet.
    # An instance that the next record doesn't have can have served until that record.
    if earlier and not (later and later[0].continues(earlier[-1])):
        last = earlier[-1]
        is_related = not later or later[0].terms[0].volume in {each.volume for each in last.terms}
        is_replaced = any(last.at < each.branched_at <= at for each in later)
        if (is_related and not is_replaced) or not claims:
            claims.add(last.terms[-1].volume)
    if len(claims) > 1:
        raise Unrestorable("several databases may have had that name then, as after a cluster restore or a rollback")
    if not (claims or first):
        raise Unrestorable("its data was replaced later, and there is no record of which data it had then")
    return claims.pop() if claims else first


def _is_unchecked(backup: Backup, backups: Sequence[Backup], terms: Sequence[Term]) -> bool:
    """No job copies a former archive. If one has grown since its last snapshot, no branch would show a rollback."""
    if backup.copy is not None or not terms or backup.volume == terms[-1].volume:
        return backup.is_unchecked
    times = (x.copy.at for x in backups if x.copy and x.copy.tags.periods and x.volume == backup.volume)
    return backup.is_unchecked or backup.last_at > max(times, default=inf) + ARCHIVE_LAG_S


def _rank(backup: Backup, at: float | None, *, is_unchecked: bool) -> tuple[float, ...]:
    if at is None or backup.is_dump:
        return backup.last_at, backup.copy is None
    # The first snapshot after a time is from the disk that was in use then, even if version 0.4.0 recorded no branch.
    has_margin = backup.last_at >= at + ARCHIVE_LAG_S
    return not is_unchecked, backup.copy is None, has_margin, -backup.last_at if has_margin else backup.last_at


def _find_fork(backups: Sequence[Backup], series: tuple[str, str, bool], at: float | None) -> str:
    """Return a description if two disks with one volume can have had different data at a time."""
    copies = sorted(((x.copy, x) for x in backups if x.copy and x.series == series), key=lambda pair: pair[0].at)
    for head in {copy.branch: copy for copy, _ in copies}.values():
        older = {copy.branch for copy, _ in copies if copy.branched_at < head.branched_at}
        rivals = [(copy, each) for copy, each in copies if copy.branch in older and copy.at > head.forked_at]
        if not rivals:
            continue
        rival_at, rival_end = rivals[-1][0].at, max(each.periods[-1].end for _, each in rivals)
        if is_concurrent := rival_at > head.branched_at:
            until = next((copy.at for copy, _ in copies if copy.at > min(rival_at, head.at)), inf)
        else:
            until = head.branched_at
        # A period that starts with a later base backup, as in an archive that replaces a lost one, has missed nothing.
        newer = (each for each in backups if each.series != series or each.branch not in older)
        periods = (x for each in newer for x in each.periods if x.start <= rival_end <= x.end)
        is_doubtful = is_concurrent or any(at is None or each.start <= at <= each.end for each in periods)
        if is_doubtful and (at is None or head.forked_at < at < until):
            after = f" after {format_timestamp(head.forked_at)}" if head.forked_at else ""
            return f"its backups have several branches{after}, because a disk was rolled back or copied"
    return ""


def _explain_gap(terms: Sequence[Term], backups: Sequence[Backup], volume: str, *, has_backups: bool) -> str:
    periods = history.limit_to_terms(
        terms, lambda term: (*x.periods for x in backups if history.is_same_instance(x.volume, term.volume))
    )
    reasons = [] if has_backups else [f"no complete backup of volume {volume} is available"]
    if periods:
        reasons.append(f"its history covers only {format_periods(periods)}")
    return ", and ".join(reasons) or f"no backup of volume {volume} covers that time"
