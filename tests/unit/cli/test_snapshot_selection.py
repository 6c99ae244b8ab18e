"""``--at`` selects the snapshot that the user means, or is rejected."""

from __future__ import annotations

from datetime import datetime

import pytest

from swarmbus.features.volume_backups.core.snapshot_selection import SnapshotSelector, build_snapshot_selector
from swarmbus.features.volume_backups.records import REPORTED_BACKUPS_MAX
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.model.objects import SavedVolume
from swarmbus.kit.model.syntax.time_format import format_time_ago, format_timestamp


def at(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()


NOW = at("2026-12-25T12:00:00Z")
LISTED = (
    SavedVolume(id="2025aaaa", at=at("2026-11-30T23:59:59.9Z")),
    SavedVolume(id="12345678", at=at("2026-12-21T03:00:00.25Z")),
    SavedVolume(id="3dbeef01", at=at("2026-12-21T14:30:20.75Z")),
    SavedVolume(id="3dbeef02", at=at("2026-12-25T11:00:00.5Z")),
)


@pytest.mark.parametrize(
    ("text", "index"),
    [
        (None, 3),
        ("2026", 3),
        ("2026-11", 0),
        ("2026-12-20", 0),
        ("2026-12-21", 2),
        ("2026-12-21T13", 1),
        ("2026-12-21T14:29", 1),
        ("2026-12-21T14:30", 2),
        ("2026-12-21 14:30:19", 1),
        ("2026-12-21 14:30 UTC", 2),
        ("2026-12-21 at 14:30 UTC", 2),
        ("2026-12-21T14:30:20.749Z", 1),
        ("2026-12-21T14:30:20.750000000Z", 2),
        ("2026-12-21T15:00:00+01:00", 1),
        ("2026-12-21T1500+0100", 1),
        ("2026-12-21 10:00 -05", 2),
        ("2026-12-21 15:00 Europe/Berlin", 1),
        ("2026-12-20 America/Los_Angeles", 1),
        ("3d", 2),
        ("1h30m", 2),
        ("90s", 3),
        ("2 weeks ago", 0),
        ("a moment ago", 3),
        ("12345678", 1),
        ("1234", 1),
        ("3DBEEF01", 2),
        ("3dbeef01" + "0" * 56, 2),
    ],
)
def test_snapshot_is_selected_by_time_or_id(text: str | None, index: int) -> None:
    selection = build_snapshot_selector(text, "data", LISTED, NOW)
    assert [each for each in LISTED if selection.matches_snapshot(each.id, each.at)] == [LISTED[index]]


@pytest.mark.parametrize("snapshot", LISTED)
def test_snapshot_selector_accepts_every_format_printed_by_volume_backups_command(snapshot: SavedVolume) -> None:
    printed = (
        snapshot.id,
        format_timestamp(snapshot.at),
        format_time_ago(snapshot.at, NOW),
        repr(snapshot.at),
        str(int(snapshot.at)),
    )
    assert {build_snapshot_selector(text, "data", LISTED, NOW).id for text in printed} == {snapshot.id}


@pytest.mark.parametrize("listed", [LISTED, ()])
@pytest.mark.parametrize(
    "text",
    [
        "",
        " ",
        "yesterday",
        "latest",
        "22.12.2026",
        "2026/12/22",
        "2026-12-5",
        "2026-13",
        "2026-02-30",
        "3",
        "-1h",
        "2026-12-21T25:00",
        "2026-12-21 14:30 Mars/Base",
        "2026-12-21T14:30+99:00",
        "9999-12",
        "--verify",
    ],
)
def test_invalid_snapshot_selector_is_rejected(text: str, listed: tuple[SavedVolume, ...]) -> None:
    with pytest.raises(InvalidArgument, match="--at"):
        build_snapshot_selector(text, "data", listed, NOW)


@pytest.mark.parametrize("text", ["deadbeef", "20261222", "2345", "1797850000000", "1999", "2026-11-29", "30d"])
def test_snapshot_selection_fails_when_no_snapshot_matches(text: str) -> None:
    with pytest.raises(FailedPrecondition, match=r"no backup of data|no snapshot with the ID"):
        build_snapshot_selector(text, "data", LISTED, NOW)


@pytest.mark.parametrize("text", ["3dbeef", "2025"])
def test_ambiguous_snapshot_selector_is_rejected(text: str) -> None:
    with pytest.raises(InvalidArgument, match="could mean"):
        build_snapshot_selector(text, "data", LISTED, NOW)


@pytest.mark.parametrize("is_listed", [True, False])
@pytest.mark.parametrize("text", ["10d93d9d", "1234567d", "10d93d9d123d"])
def test_whole_id_is_never_read_as_age(text: str, is_listed: bool) -> None:
    listed = [SavedVolume(id=text[:8], at=NOW)] if is_listed else []
    assert build_snapshot_selector(text, "data", listed, NOW).id == text


def test_node_selects_snapshot_when_snapshot_list_in_cluster_is_truncated() -> None:
    listed = [
        SavedVolume(id=f"{number:08x}", at=NOW - REPORTED_BACKUPS_MAX + number)
        for number in range(REPORTED_BACKUPS_MAX)
    ]
    assert build_snapshot_selector("deadbeef", "data", listed, NOW) == SnapshotSelector(id="deadbeef", until=0.0)
    assert build_snapshot_selector("1d", "data", listed, NOW) == SnapshotSelector(until=NOW - 86400)


def test_selecting_latest_snapshot_includes_one_that_cluster_has_not_listed_yet() -> None:
    assert build_snapshot_selector(None, "data", LISTED[:2], NOW).matches_snapshot(LISTED[3].id, LISTED[3].at)
    assert not build_snapshot_selector(LISTED[1].id, "data", LISTED[:2], NOW).matches_snapshot(
        LISTED[3].id, LISTED[3].at
    )
