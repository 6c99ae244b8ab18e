"""Which servers continue an archive, and what a failover abandons."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from swarmbus.features.databases.core.archive_coverage import WalRun, find_coverage
from swarmbus.features.databases.core.archive_manifest import Ancestor, BaseBackup, Commit, History, JobState, Manifest
from swarmbus.features.databases.core.archive_schedule import select_expired_backups
from swarmbus.features.databases.core.archive_timelines import (
    ArchiveEnd,
    Continuation,
    Mismatch,
    Rewound,
    Source,
    can_count_archiver,
    find_confirmed_lsn,
    format_timeline_history,
    parse_timeline_history,
    plan_continuation,
)
from swarmbus.features.databases.programs.archive.files import Archive
from swarmbus.features.databases.programs.archive.tools import Tools
from swarmbus.kit.errors import DataLoss

SEGMENT = 16 << 20
FORMAT_1 = b"""{"format":1,"major_version":18,"extensions":["vector"],
"history":{"system_identifier":"7","timeline":2,"segment_bytes":16777216},
"backups":[{"id":"20261230T120000","start_lsn":40,"end_lsn":50,"finished_at":9.0,"size_bytes":1}],
"gaps":[{"last_commit_at":1.5,"next_segment":3}],"durable_lsn":60,"backup_job":{"succeeded_at":9.5}}"""


def make_history(timeline: int, *ancestors: tuple[int, int]) -> History:
    return History(
        system_identifier="7",
        timeline=timeline,
        segment_bytes=SEGMENT,
        ancestors=tuple(Ancestor(timeline=number, end_lsn=end_lsn) for number, end_lsn in ancestors),
    )


def make_backup(end_lsn: int) -> BaseBackup:
    return BaseBackup(id=str(end_lsn), start_lsn=end_lsn - 10, end_lsn=end_lsn, finished_at=end_lsn, size_bytes=1)


def make_manifest(history: History | None, acknowledged_lsn: int | None = None, **fields: object) -> Manifest:
    replication = {} if acknowledged_lsn is None else {"is_replicated": True, "acknowledged_lsn": acknowledged_lsn}
    return Manifest(format=1, major_version=18, history=history, **replication, **fields)


def follow(manifest: Manifest, found: History, same_until: int | None = 9999, **source: object) -> Continuation:
    """The archive's last commit is at 900. Without ``same_until``, the server has deleted its WAL."""
    return plan_continuation(
        manifest,
        Source(history=found, **{"is_replicated": True} | source),
        ArchiveEnd(commit_lsn=900, wal_lsn=924),
        lambda _, lsn: None if same_until is None else lsn <= same_until,
    )


def test_manifest_of_format_1_opens_and_stays_unchanged(tmp_path: Path) -> None:
    (tmp_path / "archive.json").write_bytes(FORMAT_1)
    manifest = Archive(tmp_path, Tools(tmp_path)).read_manifest()
    plan = follow(manifest, make_history(2, (1, 20)), is_replicated=False)
    assert (plan.branch_lsn, plan.new_timelines) == (None, ())
    assert msgspec.json.encode(plan.manifest) == FORMAT_1.replace(b"\n", b"")
    assert follow(manifest, make_history(2, (1, 20))).manifest.format == 1


def test_manifest_with_disordered_timelines_is_damaged(tmp_path: Path) -> None:
    (tmp_path / "archive.json").write_bytes(msgspec.json.encode(make_manifest(make_history(3, (1, 500), (2, 400)))))
    with pytest.raises(DataLoss, match="out of order"):
        Archive(tmp_path, Tools(tmp_path)).read_manifest()


def test_segment_belongs_to_newest_timeline_that_starts_in_or_before_it() -> None:
    history = make_history(5, (1, SEGMENT + 8), (2, SEGMENT + 80), (4, 3 * SEGMENT))
    assert [history.format_segment(number)[7] for number in range(5)] == list("14455")
    assert history.has_segment("000000040000000000000002.partial")
    assert not history.has_segment("000000010000000000000001.partial")


def test_timeline_history_lists_promotions_since_last_restore() -> None:
    history = make_history(4, (1, 0x500), (3, 1 << 32))
    text = format_timeline_history(history)
    assert parse_timeline_history(f"# comment\n\n{text}") == history.ancestors
    assert parse_timeline_history(f"{text}4\t1/50\tbefore 2026-01-01 00:00:00+00\n") == ()
    assert parse_timeline_history(f"{text}4\t0/600\tno recovery target specified\n") == (
        make_history(5, (1, 0x500), (3, 0x600)).ancestors
    )
    with pytest.raises(DataLoss, match="invalid line"):
        parse_timeline_history("1 soon")


@pytest.mark.parametrize(
    ("names", "standby_lsns", "expected"),
    [
        ("", [], 100),
        ("ANY 1 (a,b)", [], 0),
        ("ANY 1 (a,b)", [70, 50], 70),
        ("ANY 2 (a,b)", [70, 50], 50),
        ("2 (a,b)", [70], 0),
        ('"2"', [70], 70),
    ],
)
def test_confirmed_position_needs_enough_standbys(names: str, standby_lsns: list[int], expected: int) -> None:
    assert find_confirmed_lsn(names, 100, standby_lsns) == expected


def test_archiver_matches_wildcard_and_its_name() -> None:
    names = ("*", "ANY 1 (*)", "a, Swarmbus_Archiver", "ANY 1 (a)", "")
    assert list(map(can_count_archiver, names)) == [True, True, True, False, False]


def test_failover_abandons_unacknowledged_wal_and_backups() -> None:
    backups = (make_backup(100), make_backup(600), make_backup(601))
    manifest = make_manifest(make_history(1), 500, backups=backups, backup_job=JobState(succeeded_at=601))
    plan = follow(manifest, make_history(4, (1, 600), (3, 700)), same_until=600)
    assert (plan.branch_lsn, plan.new_timelines, plan.manifest.format) == (600, (3, 4), 2)
    assert (plan.manifest.backups, plan.manifest.backup_job.succeeded_at) == (backups[:2], 600)


@pytest.mark.parametrize(
    ("found", "same_until", "branch_lsn", "new_timelines"),
    [
        pytest.param(make_history(2, (1, 600)), 9999, None, (), id="same"),
        pytest.param(make_history(2, (1, 600)), 600, 600, (2,), id="reused-at-same-position"),
        pytest.param(make_history(2, (1, 600)), None, 600, (2,), id="cannot-compare"),
        pytest.param(make_history(2, (1, 550)), 550, 550, (2,), id="reused-earlier"),
        pytest.param(make_history(2, (1, 650)), 600, 600, (2,), id="reused-later"),
        pytest.param(make_history(3, (1, 600), (2, 800)), 600, 600, (2, 3), id="reused-by-ancestor"),
        pytest.param(make_history(3, (1, 600), (2, 800)), 800, 800, (3,), id="continued"),
        pytest.param(make_history(1), 600, 600, (), id="previous-primary-returns"),
    ],
)
def test_timeline_without_acknowledged_commit_lasts_only_if_its_wal_matches(
    found: History, same_until: int | None, branch_lsn: int | None, new_timelines: tuple[int, ...]
) -> None:
    plan = follow(make_manifest(make_history(2, (1, 600)), 500), found, same_until)
    assert (plan.manifest.history, plan.branch_lsn, plan.new_timelines) == (found, branch_lsn, new_timelines)


def test_timeline_with_acknowledged_commit_is_never_abandoned() -> None:
    history = make_history(2, (1, 600))
    manifest = make_manifest(history, 700)
    assert follow(manifest, history, same_until=None).branch_lsn is None
    with pytest.raises(Rewound):
        follow(manifest, history, same_until=600)
    with pytest.raises(Rewound):
        follow(replace(manifest, is_rewound=True), history, same_until=None)
    for found in (make_history(1), make_history(3, (1, 600)), make_history(3, (1, 600), (2, 699))):
        with pytest.raises(Mismatch, match="acknowledged"):
            follow(manifest, found)


def test_single_server_changes_timeline_only_through_high_availability() -> None:
    single, later, earlier = make_manifest(make_history(1)), make_history(2, (1, 950)), make_history(2, (1, 900))
    for found in (later, earlier):
        with pytest.raises(Mismatch, match="outside of swarmbus"):
            follow(single, found, is_replicated=False)
    for source in ({}, {"is_replicated": False, "former_generation": "first"}):
        assert follow(single, later, **source).branch_lsn == 950
        with pytest.raises(Mismatch, match="acknowledged"):
            follow(single, earlier, **source)
    converted = follow(make_manifest(make_history(1), 500), earlier, is_replicated=False).manifest
    with pytest.raises(Mismatch, match="outside of swarmbus"):
        follow(converted, make_history(3, (1, 900), (2, 950)), is_replicated=False)


def test_member_with_unrelated_history_is_rejected() -> None:
    manifest = make_manifest(make_history(2), 0)
    with pytest.raises(Mismatch, match="system identifier"):
        follow(manifest, replace(make_history(2), system_identifier="8"))
    for found in (make_history(1), make_history(3), make_history(3, (1, 950))):
        with pytest.raises(Mismatch, match="outside of swarmbus"):
            follow(manifest, found)


def test_new_archive_records_ancestors_only_of_member() -> None:
    found = make_history(2, (1, 600))
    assert follow(make_manifest(None), found).manifest.history == found
    assert follow(make_manifest(None), found, is_replicated=False).manifest == make_manifest(make_history(2))


def test_retention_keeps_backup_until_its_successor_is_acknowledged() -> None:
    backups = (make_backup(100), make_backup(600))
    run = WalRun(first_segment=0, last_segment=0, last_commit=Commit(lsn=900, at=900))
    coverage = find_coverage(backups, [run], SEGMENT, wal_bytes=0)
    for acknowledged_lsn, expired in ((599, ()), (600, backups[:1])):
        manifest = make_manifest(make_history(1), acknowledged_lsn, backups=backups)
        assert select_expired_backups(manifest, coverage, 0, 1000) == expired


def test_failover_keeps_format_3_and_drops_abandoned_index_entries() -> None:
    kept, abandoned = Commit(lsn=500, at=1), Commit(lsn=700, at=2)
    manifest = replace(make_manifest(make_history(1), 500), format=3, index=(kept, abandoned))
    manifest = follow(manifest, make_history(2, (1, 600))).manifest
    assert (manifest.format, manifest.index) == (3, (kept,))
