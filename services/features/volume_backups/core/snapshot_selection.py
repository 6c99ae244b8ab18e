"""Decides which snapshot a restore uses. This module does no I/O.

The client parses ``--at`` and resolves it against the snapshots that ``swarmctl volume backups`` lists. The restore
task then applies the resulting ``SnapshotSelector`` to the repository.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Final

from swarmbus.features.volume_backups.core.branches import TOKEN_LENGTH, Snapshot
from swarmbus.features.volume_backups.records import INCONSISTENT, REPORTED_BACKUPS_MAX
from swarmbus.features.volume_backups.task_messages import format_fallback
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.model.objects import SavedVolume
from swarmbus.kit.model.syntax.cron import parse_zone
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.model.syntax.value_parsing import parse_duration_s
from swarmbus.kit.model.value import Value

SELECTION: Final = "SWARMBUS_RESTORE_SELECTION"
"""Environment variable that passes the ``SnapshotSelector`` to a restore task as JSON."""
SET_ASIDE: Final = "SWARMBUS_RESTORE_SET_ASIDE"
"""Environment variable that gives a restore task the name to which it renames the node's existing copy of the volume."""
AT_HELP: Final = (
    "a snapshot ID, or the newest backup at or before a time such as 2026-12-21, 2026-12-21T14:30+01:00, or 3h"
    " (UTC unless you specify a time zone)"
)
_HINT: Final = (
    "use a snapshot ID from `swarmctl volume backups`, a time such as 2026-12-21 or '2026-12-21 14:30 Europe/Berlin',"
    " or an age such as 90s, 3h, or 2d"
)
_FULL_ID: Final = 64
_SHORT_ID: Final = 8
"""Number of leading characters of a snapshot ID that the cluster stores."""
_LAST_TIME: Final = datetime(9999, 1, 1, tzinfo=UTC).timestamp()
_ID: Final = re.compile(r"[0-9a-f]{4,64}")
_UNIX_TIME: Final = re.compile(r"\d{9,10}(\.\d+)?")
_CALENDAR: Final = re.compile(
    r"(?P<year>\d{4})(?:-(?P<month>\d\d)(?:-(?P<day>\d\d)"
    r"(?:(?:[T ]| at )(?P<hour>\d\d)(?::?(?P<minute>\d\d)(?::?(?P<second>\d\d)(?:[.,](?P<fraction>\d+))?)?)?)?"
    r"(?: ?(?P<zone>Z|UTC|[+-]\d\d(?::?\d\d)?)| (?P<zone_name>[A-Z][\w+/-]*))?)?)?",
    re.ASCII | re.IGNORECASE,
)
_AGE: Final = re.compile(r"(\d{1,9}) (second|minute|hour|day|week)s?")
_UNIT_S: Final = {"second": 1, "minute": 60, "hour": 3600, "day": 86400, "week": 7 * 86400}


class SnapshotSelector(Value):
    """Describes the snapshots that a restore request accepts: the one with ``id``, and any in a time range.

    With a time range, the snapshot must be the head of the only branch that was open at its end. The range covers
    backups that the cluster has no record of, for example because the cluster's own state was restored from a backup.
    """

    id: str = ""
    """A prefix of the snapshot's ID."""
    after: float = 0.0
    until: float = _LAST_TIME

    def matches_snapshot(self, snapshot_id: str, at: float) -> bool:
        """Return whether a snapshot satisfies the request; its ID may be shortened."""
        return self.names(snapshot_id) or self.after < at <= self.until

    def names(self, snapshot_id: str) -> bool:
        return bool(self.id) and (snapshot_id.startswith(self.id) or self.id.startswith(snapshot_id))

    def __str__(self) -> str:
        if self.id:
            return f"snapshot {self.id}"
        return "the newest backup" + (
            "" if self.until >= _LAST_TIME else f" at or before {format_timestamp(self.until)}"
        )


def build_snapshot_selector(
    text: str | None, volume: str, listed: Sequence[SavedVolume], now: float
) -> SnapshotSelector:
    """Return the selection for the value of ``--at``, or for the newest backup if ``text`` is None.

    ``listed`` contains the snapshots that the cluster has recorded, oldest first. It is empty if the snapshots are
    recorded only in the repository. Raises InvalidArgument for an invalid or ambiguous value, and FailedPrecondition if
    no listed snapshot matches.
    """
    if text is None:
        return SnapshotSelector(id=listed[-1].id, after=listed[-1].at) if listed else SnapshotSelector()
    text = text.strip()
    is_whole_list = 0 < len(listed) < REPORTED_BACKUPS_MAX
    until = parse_time(text, now)
    by_id = SnapshotSelector(id=text.lower(), until=0.0) if _ID.fullmatch(text.lower()) else None
    named = [each.id for each in listed if by_id is not None and by_id.names(each.id)]
    if by_id is not None and len(text) >= _SHORT_ID and (named or not text.isdecimal()):
        until = None  # A whole ID, such as 10d93d9d, can look like an age.
    if len(named) + (until is not None) > 1:
        meanings = [f"snapshot {each}" for each in named] + ([] if until is None else ["a time"])
        raise InvalidArgument.at("--at", f"could mean {' or '.join(meanings)}", text, "use the whole ID or time")
    if until is not None:
        earlier = [each for each in listed if each.at <= until]
        if earlier:
            return SnapshotSelector(id=earlier[-1].id, after=earlier[-1].at, until=until)
        if is_whole_list:
            oldest = f"the oldest is from {format_timestamp(listed[0].at)}"
            raise _no_matching_backup_error(f"there is no backup of {volume} at or before {text}: {oldest}", volume)
        return SnapshotSelector(until=until)
    if by_id is None:
        raise InvalidArgument.at("--at", "must be a time or a snapshot ID", text, _HINT)
    # Messages about branches have longer IDs, because the cluster may have no record of those snapshots.
    if is_whole_list and not named and len(text) not in {TOKEN_LENGTH, _FULL_ID}:
        raise _no_matching_backup_error(f"volume {volume} has no snapshot with the ID {text!r}", volume)
    return SnapshotSelector(id=named[0], until=0.0) if named and len(text) < _SHORT_ID else by_id


def _no_matching_backup_error(message: str, volume: str) -> FailedPrecondition:
    return FailedPrecondition(
        message, hint=f"`swarmctl volume backups {volume}` lists the backups; write a date as 2026-12-21, an age as 3h"
    )


def list_fallbacks(snapshots: Sequence[Snapshot]) -> list[Snapshot]:
    """Order the snapshots that can replace a damaged one: newest first, but consistent ones before all others."""
    return sorted(snapshots, key=lambda each: (INCONSISTENT in (each.tags or ()), -each.created_at))


def describe_fallback(damage: str, fallback: Snapshot) -> str:
    time = format_timestamp(fallback.created_at)
    if INCONSISTENT in (fallback.tags or ()):
        time += ", which is not consistent"
    return format_fallback(damage, fallback.id, time)


def parse_time(text: str, now: float) -> float | None:
    """Parse a time or age as a Unix timestamp, or return None if the text is neither.

    The result is the end of the specified period. For example, a date gives the last microsecond of that day.
    """
    if _UNIX_TIME.fullmatch(text):
        return float(text) if "." in text else int(text) + 0.999999
    if found := _CALENDAR.fullmatch(text):
        if found["month"] is None and not 1970 <= int(text) <= datetime.fromtimestamp(now, UTC).year:
            return None  # These four digits aren't a plausible year, so they can only be the start of a snapshot ID.
        try:
            return max(0.0, _end_of_period(found).timestamp())
        except (ValueError, OverflowError) as error:
            raise InvalidArgument.at("--at", f"must be a valid time: {error}", text, _HINT) from None
    age = text.removesuffix(" ago")
    if age == "a moment":
        return now
    if found := _AGE.fullmatch(age):
        return max(0.0, now - int(found[1]) * _UNIT_S[found[2]])
    # Treat a number without a unit, or four or more digits followed by "d", as the start of a snapshot ID and not as an
    # age.
    if re.fullmatch(r"[\d.]+|\d{4,}d", age):
        return None
    try:
        return max(0.0, now - parse_duration_s(age, "--at"))
    except InvalidArgument:
        return None


def _end_of_period(found: re.Match[str]) -> datetime:
    """Return the last microsecond of the year, month, day, hour, minute, or second that a match specifies."""
    year, month, day = (int(found[name] or 1) for name in ("year", "month", "day"))
    hour, minute, second = (int(found[name] or 0) for name in ("hour", "minute", "second"))
    fraction = (found["fraction"] or "")[:6]
    start = datetime(
        year, month, day, hour, minute, second, int(fraction.ljust(6, "0")), tzinfo=_parse_time_zone(found)
    )
    if found["month"] is None:
        end = start.replace(year=year + 1)
    elif found["day"] is None:
        end = (start + timedelta(days=31)).replace(day=1)
    elif found["hour"] is None:
        end = start + timedelta(days=1)
    else:
        if found["second"]:
            seconds = 10 ** -len(fraction)
        elif found["minute"]:
            seconds = 60
        else:
            seconds = 3600
        end = start + timedelta(seconds=seconds)
    return end - timedelta(microseconds=1)


def _parse_time_zone(found: re.Match[str]) -> tzinfo:
    if found["zone_name"]:
        return parse_zone(found["zone_name"])
    if (found["zone"] or "Z").upper() in {"Z", "UTC"}:
        return UTC
    zone = datetime.fromisoformat(f"2000-01-01T00:00{found['zone']}").tzinfo
    assert zone is not None, "the text must have a UTC offset"
    return zone
