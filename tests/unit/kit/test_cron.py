"""Tests parsing of cron expressions and calculation of due times."""

from __future__ import annotations

import zoneinfo
from datetime import UTC, datetime
from functools import cache
from zoneinfo import ZoneInfo

import pytest

from swarmbus.kit.model.syntax.cron import parse_cron, parse_zone


def due_times(text: str, start: str, count: int, zone: str = "UTC") -> list[str]:
    cron, tzinfo = parse_cron(text), parse_zone(zone)
    moment = datetime.fromisoformat(start).replace(tzinfo=tzinfo).timestamp()
    found = []
    for _ in range(count):
        due = cron.next_due_time(moment, tzinfo)
        assert due is not None
        assert due > moment
        moment = due
        found.append(datetime.fromtimestamp(due, UTC).strftime("%Y-%m-%d %H:%M"))
    return found


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("*/15 * * * *", ["2026-01-01 00:15", "2026-01-01 00:30", "2026-01-01 00:45"]),
        ("30 4 * * mon-fri", ["2026-01-01 04:30", "2026-01-02 04:30", "2026-01-05 04:30"]),
        ("0 0 29 feb *", ["2028-02-29 00:00", "2032-02-29 00:00", "2036-02-29 00:00"]),
        ("0 12 13 * fri", ["2026-01-02 12:00", "2026-01-09 12:00", "2026-01-13 12:00"]),
        ("0 0 31 * *", ["2026-01-31 00:00", "2026-03-31 00:00", "2026-05-31 00:00"]),
        ("5,10 1-2 * * *", ["2026-01-01 01:05", "2026-01-01 01:10", "2026-01-01 02:05"]),
        ("0 0 * * 7", ["2026-01-04 00:00", "2026-01-11 00:00", "2026-01-18 00:00"]),
        ("@monthly", ["2026-02-01 00:00", "2026-03-01 00:00", "2026-04-01 00:00"]),
    ],
)
def test_cron_expression_yields_expected_due_times(text: str, expected: list[str]) -> None:
    assert due_times(text, "2026-01-01T00:00", 3) == expected


def test_cron_optional_first_field_sets_seconds() -> None:
    cron, zone = parse_cron("*/20 59 23 31 12 *"), parse_zone("UTC")
    start = datetime(2026, 12, 31, 23, 59, 20, tzinfo=UTC).timestamp()
    assert cron.next_due_time(start - 0.5, zone) == start
    assert cron.next_due_time(start, zone) == start + 20
    assert cron.next_due_time(start + 20, zone) == datetime(2027, 12, 31, 23, 59, tzinfo=UTC).timestamp()


def test_cron_time_skipped_by_dst_runs_once_afterward() -> None:
    assert due_times("30 2 * * *", "2026-03-28T12:00", 2, "Europe/Berlin") == ["2026-03-29 01:30", "2026-03-30 00:30"]


def test_cron_time_repeated_by_dst_runs_once() -> None:
    assert due_times("30 2 * * *", "2026-10-24T12:00", 2, "Europe/Berlin") == ["2026-10-25 00:30", "2026-10-26 01:30"]


ZONES = (
    "Europe/Berlin",
    "America/New_York",
    "America/Santiago",
    "America/Havana",
    "Asia/Beirut",
    "Asia/Gaza",
    "Atlantic/Azores",
    "Australia/Lord_Howe",
    "Antarctica/Troll",
    "UTC",
)
"""Zones whose DST ends at 00:00, 01:00, 02:00, or 03:00, with a shift of 30 minutes, one hour, or two hours."""


@cache
def dst_fallback_time(zone: ZoneInfo) -> float:
    """Return when DST ends in the zone in 2026, or an arbitrary time if the zone has no DST."""
    start = datetime(2026, 1, 1, tzinfo=UTC).timestamp()
    offsets = [datetime.fromtimestamp(start + hour * 1800, zone).utcoffset() for hour in range(365 * 48)]
    changes = (half for half in range(1, len(offsets)) if offsets[half] < offsets[half - 1])  # type: ignore[operator]
    return start + next(changes, 7000) * 1800


@pytest.mark.parametrize("zone_name", ZONES)
@pytest.mark.parametrize(
    "text", ["*/10 * * * *", "0 * * * *", "15 * * * *", "* 0-3 * * *", "5,35 */2 * * *", "@hourly"]
)
def test_frequent_cron_schedule_keeps_running_during_hour_repeated_by_dst(text: str, zone_name: str) -> None:
    cron, zone = parse_cron(text), parse_zone(zone_name)
    change = dst_fallback_time(zone)
    first, last = int(change) - 4 * 3600, int(change) + 4 * 3600
    expected = []
    for moment in range(first + 60, last + 1, 60):
        wall = datetime.fromtimestamp(moment, zone)
        if wall.minute in cron.minutes and wall.hour in cron.hours:
            expected.append(float(moment))
    found, due = [], cron.next_due_time(first, zone)
    while due is not None and due <= last:
        found.append(due)
        due = cron.next_due_time(due, zone)
    assert found == expected


@pytest.mark.parametrize("zone_name", ZONES)
def test_fixed_time_cron_schedule_runs_once_daily_across_dst(zone_name: str) -> None:
    zone = parse_zone(zone_name)
    change = dst_fallback_time(zone)
    for hour in range(24):
        cron = parse_cron(f"30 {hour} * * *")
        moment, days = change - 36 * 3600, []
        while (due := cron.next_due_time(moment, zone)) is not None and due < change + 36 * 3600:
            days.append(datetime.fromtimestamp(due, zone).date())
            moment = due
        assert len(set(days)) == len(days) >= 2


@pytest.mark.parametrize(("name", "equivalent"), [("@midnight", "@daily"), ("@annually", "@yearly")])
def test_cron_macro_aliases_are_equivalent(name: str, equivalent: str) -> None:
    assert parse_cron(name) == parse_cron(equivalent)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "* * * *",
        "60 * * * *",
        "* 24 * * *",
        "* * 0 * *",
        "* * * 13 *",
        "5-1 * * * *",
        "*/0 * * * *",
        "0 0 30 2 *",
        "x * * * *",
        "60 * * * * *",
        "0 0 * * * * *",
    ],
)
def test_invalid_cron_expression_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r".+"):
        parse_cron(text)


def test_unknown_time_zone_is_rejected() -> None:
    with pytest.raises(ValueError, match="no time zone"):
        parse_zone("Mars/Olympus")


def test_cron_previous_run_lookup_returns_latest_due_time_in_range() -> None:
    cron, zone = parse_cron("0 * * * *"), parse_zone("UTC")
    start = datetime(2026, 1, 1, tzinfo=UTC).timestamp()
    assert cron.last_due_time(start + 3 * 3600 + 60, start, zone) == start + 3 * 3600
    assert cron.last_due_time(start + 60, start, zone) is None


@pytest.mark.parametrize("text", ["* * * * * *", "*/7 * * * *", "0 4 * * *", "0 0 1 1 *"])
@pytest.mark.parametrize("since_s", [0.01, 0.9, 40.0, 4000.0, 80_000.0, 1e7])
def test_finding_previous_cron_run_returns_latest_due_time_without_skipping_any(text: str, since_s: float) -> None:
    cron, zone = parse_cron(text), parse_zone("UTC")
    for start in (
        datetime(2026, 1, 1, tzinfo=UTC).timestamp(),
        datetime(2026, 6, 1, 4, 0, 59, 995_000, tzinfo=UTC).timestamp(),
    ):
        moment = start + since_s
        found = cron.last_due_time(moment, start, zone)
        due = cron.next_due_time(max(start, moment - 24 * 3600.0) if found is None else found, zone)
        assert due is not None
        assert due > moment
        assert found is None or start < found <= moment


@pytest.mark.parametrize(("name", "hours"), [("UTC", 2.5), ("Europe/Berlin", 1.5)])
def test_time_zones_need_no_database_on_host(name: str, hours: float) -> None:
    zoneinfo.reset_tzpath(())
    ZoneInfo.clear_cache()
    try:
        assert parse_cron("30 2 * * *").next_due_time(0, parse_zone(name)) == hours * 3600
    finally:
        zoneinfo.reset_tzpath()
