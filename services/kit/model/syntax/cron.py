"""Parses cron expressions and computes when a scheduled job is due, for validation and the loop that starts runs.

An expression has five fields: minute, hour, day of month, month, and day of week. An optional sixth field at the start
gives the seconds. Fields support ``*``, lists, ranges, steps, and English month and day names, and use the local time
of a time zone. As in traditional cron, day of month and day of week are ORed if both are restricted.

Clock changes are handled as in cron(8):

- A local time that is skipped is due after the clocks have moved forward.
- A local time that occurs twice is due only the first time, so that a job at a fixed time runs once.
- If the minute or hour is ``*``, it is due both times, so that a frequent job doesn't pause for an hour.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta, timezone, tzinfo

from swarmbus.kit.model.value import Value

YEARS_MAX = 9
"""How many years to search for the next due time. The next February 29 can be up to eight years away.

An expression that isn't due within this period is never due.
"""
NAMES = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}
_MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_DAYS = ("sun", "mon", "tue", "wed", "thu", "fri", "sat")
_SECOND = ("second", 0, 59)
_FIELDS = (("minute", 0, 59), ("hour", 0, 23), ("day of month", 1, 31), ("month", 1, 12), ("day of week", 0, 7))


class Cron(Value):
    """A parsed expression."""

    minutes: tuple[int, ...]
    hours: tuple[int, ...]
    days: frozenset[int]
    months: frozenset[int]
    weekdays: frozenset[int]
    """The days of the week, where 0 is Sunday."""
    any_day: bool
    any_weekday: bool
    seconds: tuple[int, ...] = (0,)
    recurs: bool = False
    """Whether the minute or hour is ``*``. If so, a local time that occurs twice is due both times."""

    def next_due_time(self, moment: float, zone: tzinfo) -> float | None:
        """Return the first due time after ``moment``, or None if there is none. Both are in seconds since the epoch."""
        due = self._next_due_ignoring_repeats(moment, zone)
        if (
            due is None
            or not self.recurs
            or _get_utc_offset(moment - CLOCK_SHIFT_MAX_S, zone) == _get_utc_offset(moment + CLOCK_SHIFT_MAX_S, zone)
        ):
            return due
        for start, offset in ((moment, _get_utc_offset(moment, zone)), _find_next_offset_change(moment, zone)):
            again = self._next_due_ignoring_repeats(start, timezone(offset))
            if again is not None and again < due and _get_utc_offset(again, zone) == offset:
                return again
        return due

    def _next_due_ignoring_repeats(self, moment: float, zone: tzinfo) -> float | None:
        """Like ``next_due_time``, but consider only the first occurrence of each local time."""
        # Start the search three hours earlier, because local times repeat after clocks are set back.
        wall = datetime.fromtimestamp(moment, zone).replace(tzinfo=None) - timedelta(hours=3)
        day = wall.replace(hour=0, minute=0, second=0, microsecond=0)
        last = day.replace(year=day.year + YEARS_MAX, day=1)
        while day < last:
            if day.month not in self.months:
                day = (day.replace(day=1) + timedelta(days=32)).replace(day=1)
                continue
            if self._matches_day(day) and (due := self._find_time_on_day(day, moment, zone)) is not None:
                return due
            day += timedelta(days=1)
        return None

    def last_due_time(self, moment: float, after: float, zone: tzinfo) -> float | None:
        """Return the latest due time in (after, moment], None when there is none."""
        for back_s in LOOKBACK_STEPS_S:
            found, due = None, self.next_due_time(max(after, moment - back_s), zone)
            while due is not None and due <= moment:
                found, due = due, self.next_due_time(due, zone)
            if found is not None or after >= moment - back_s:
                return found
        return None

    def _find_time_on_day(self, day: datetime, moment: float, zone: tzinfo) -> float | None:
        for hour in self.hours:
            last_minute = day.replace(hour=hour, minute=self.minutes[-1], tzinfo=zone).timestamp()
            if last_minute + self.seconds[-1] > moment:
                starts = (day.replace(hour=hour, minute=minute, tzinfo=zone).timestamp() for minute in self.minutes)
                return next(due for start in starts for second in self.seconds if (due := start + second) > moment)
        return None

    def _matches_day(self, day: datetime) -> bool:
        of_month, of_week = day.day in self.days, (day.weekday() + 1) % 7 in self.weekdays
        if self.any_day or self.any_weekday:
            return of_month and of_week
        return of_month or of_week


CLOCK_SHIFT_MAX_S = 3 * 3600.0
"""The maximum amount by which clocks are set back."""


def _get_utc_offset(moment: float, zone: tzinfo) -> timedelta:
    """Return a zone's UTC offset at a point in time."""
    return datetime.fromtimestamp(moment, zone).utcoffset() or timedelta()


def _find_next_offset_change(moment: float, zone: tzinfo) -> tuple[float, timedelta]:
    """Return the last second before the next clock change, and the UTC offset after it.

    If there is no change within ``CLOCK_SHIFT_MAX_S``, return the end of that period.
    """
    before, after = int(moment), int(moment + CLOCK_SHIFT_MAX_S)
    while after - before > 1:
        middle = (before + after) // 2
        if _get_utc_offset(middle, zone) == _get_utc_offset(moment, zone):
            before = middle
        else:
            after = middle
    return float(before), _get_utc_offset(after, zone)


LOOKBACK_STEPS_S = (5.0, 300.0, 3600.0, 24 * 3600.0)
"""The increasing periods in which to search backward for the most recent due time.

Starting with a short period avoids iterating over many due times for a frequent schedule. A missed run that is older
than the longest period is never started, regardless of the schedule's own catch-up window.
"""


def parse_cron(text: str) -> Cron:
    """Parse an expression. Raises ValueError with a user-facing reason."""
    tokens = NAMES.get(text.strip().lower(), text).split()
    seconds: tuple[int, ...] = (0,)
    if len(tokens) == len(_FIELDS) + 1:
        seconds = tuple(sorted(_parse_field(tokens.pop(0), *_SECOND)))
    if len(tokens) != len(_FIELDS):
        raise ValueError(
            "expected five fields (minute, hour, day of month, month, day of week), or six with the seconds first"
        )
    sets = [_parse_field(token, *field) for token, field in zip(tokens, _FIELDS, strict=True)]
    cron = Cron(
        minutes=tuple(sorted(sets[0])),
        hours=tuple(sorted(sets[1])),
        days=sets[2],
        months=sets[3],
        weekdays=frozenset(day % 7 for day in sets[4]),
        any_day=tokens[2].startswith("*"),
        any_weekday=tokens[4].startswith("*"),
        seconds=seconds,
        recurs=tokens[0].startswith("*") or tokens[1].startswith("*"),
    )
    if cron.next_due_time(datetime(2000, 1, 1, tzinfo=UTC).timestamp(), UTC) is None:
        raise ValueError("the schedule never runs: there is no such day in the given months")
    return cron


def parse_zone(name: str) -> tzinfo:
    """Return a time zone; raises ValueError for a name that is not known."""
    from zoneinfo import ZoneInfo, ZoneInfoNotFoundError  # noqa: PLC0415 - only cron schedules need time zones

    try:
        return ZoneInfo(name)
    except ZoneInfoNotFoundError, OSError, ValueError:
        raise ValueError(f"there is no time zone {name!r}") from None


def _parse_field(text: str, name: str, low: int, high: int) -> frozenset[int]:
    values: set[int] = set()
    for part in text.split(","):
        span, _, step_text = part.partition("/")
        step = _parse_field_value(step_text, name, 1, high) if step_text else 1
        if not step_text and part.endswith("/"):
            raise ValueError(f"a step is missing after the slash in the {name} {part!r}")
        if span == "*":
            first, last = low, high
        else:
            start, dash, end = span.partition("-")
            first = _parse_field_value(start, name, low, high)
            if dash:
                last = _parse_field_value(end, name, low, high)
            elif step_text:
                last = high
            else:
                last = first
        if last < first:
            raise ValueError(f"the {name} {part!r} is a reversed range")
        values.update(range(first, last + 1, step))
    return frozenset(values)


def _parse_field_value(text: str, name: str, low: int, high: int) -> int:
    lowered = text.lower()
    if name == "month" and lowered in _MONTHS:
        return _MONTHS.index(lowered) + 1
    if name == "day of week" and lowered in _DAYS:
        return _DAYS.index(lowered)
    if not text.isascii() or not text.isdigit() or not low <= int(text) <= high:
        raise ValueError(f"the {name} {text!r} is not a number from {low} to {high}")
    return int(text)
