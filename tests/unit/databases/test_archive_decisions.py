"""An archive's coverage, schedule, retention, and warnings."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.features.databases.core import archive_schedule as schedule
from swarmbus.features.databases.core.archive_coverage import (
    Coverage,
    WalRun,
    find_coverage,
    find_wal_runs,
    plan_restore,
)
from swarmbus.features.databases.core.archive_manifest import (
    FORMAT,
    BaseBackup,
    Commit,
    Gap,
    History,
    JobState,
    Manifest,
)
from swarmbus.features.databases.core.archive_schedule import DAY_S, HOUR_S
from swarmbus.features.databases.core.archive_warnings import ArchiverState, list_archive_warnings
from swarmbus.features.databases.records import ArchiveOrigin
from swarmbus.kit.errors import DataLoss, FailedPrecondition, InvalidArgument

SEGMENT = 16 << 20
EMPTY = Manifest(format=FORMAT, major_version=18)


def make_backup(day: int) -> BaseBackup:
    """Return a backup in a history with one segment per day."""
    lsn = day * SEGMENT
    return BaseBackup(id=str(day), start_lsn=lsn, end_lsn=lsn + 100, finished_at=day * DAY_S, size_bytes=1 << 30)


def make_archive(backup_days: list[int], *runs: tuple[int, int]) -> tuple[Manifest, Coverage]:
    """Each run has its first and last day. Its last commit is an hour into that day."""
    wal = [
        WalRun(
            first_segment=first,
            last_segment=last,
            last_commit=Commit(lsn=last * SEGMENT + 500, at=last * DAY_S + HOUR_S),
        )
        for first, last in runs
    ]
    backups = tuple(map(make_backup, backup_days))
    job = JobState(succeeded_at=backups[-1].finished_at if backups else None)
    return replace(EMPTY, backups=backups, backup_job=job, test_job=job), find_coverage(
        backups, wal, SEGMENT, wal_bytes=0
    )


def list_codes(manifest: Manifest, coverage: Coverage, now: float, **state: object) -> list[str]:
    warnings = list_archive_warnings(
        manifest, coverage, ArchiverState(name="shop", now=now, **{"free_bytes": 1 << 40} | state)
    )
    assert all(warning.remedy for warning in warnings)
    return [warning.code for warning in warnings]


def test_segment_names_continue_across_high_word() -> None:
    history = History(system_identifier="1", timeline=2, segment_bytes=SEGMENT)
    names = ["0000000200000000000000FF", "000000020000000100000000"]
    assert [history.format_segment(number) for number in (255, 256)] == names
    assert [history.parse_segment(name) for name in names] == [255, 256]


def test_wal_runs_break_at_missing_and_unfinished_segments() -> None:
    runs = find_wal_runs({1: True, 2: False, 3: True, 4: True, 6: False, 7: False})
    assert [(run.first_segment, run.last_segment) for run in runs] == [(1, 2), (3, 4), (6, 6), (7, 7)]


def test_coverage_omits_backups_without_their_wal() -> None:
    _, coverage = make_archive([1, 3, 5, 8, 10], (2, 4), (6, 9))
    assert [[backup.id for backup in span.backups] for span in coverage.spans] == [["3"], ["8"]]


def test_restore_plan_uses_newest_backups_before_time() -> None:
    archive = make_archive([1, 2, 3], (1, 3))
    plan = plan_restore(*archive, ArchiveOrigin(archive_volume="", at=3 * DAY_S - 1))
    assert ([backup.id for backup in plan.backups], plan.stop_at) == (["2", "1"], 3 * DAY_S - 1)
    for at in (None, 3 * DAY_S + HOUR_S):
        plan = plan_restore(*archive, ArchiveOrigin(archive_volume="", at=at))
        assert (plan.backups[0].id, plan.stop_at, plan.min_lsn) == ("3", None, 3 * SEGMENT + 501)


@pytest.mark.parametrize(
    ("at", "error", "text"),
    [
        (DAY_S - 1, FailedPrecondition, "not in the archive; the archive can restore 1970-01-02 00:00:00 UTC to"),
        (3 * DAY_S, FailedPrecondition, "in a gap; .*, and 1970-01-06 00:00:00 UTC to 1970-01-07 01:00:00 UTC"),
        (7 * DAY_S, FailedPrecondition, "not in the archive"),
        (float("nan"), InvalidArgument, "must be between"),
        (1e300, InvalidArgument, "must be between"),
    ],
)
def test_restore_plan_rejects_uncovered_time(at: float, error: type[Exception], text: str) -> None:
    with pytest.raises(error, match=text):
        plan_restore(*make_archive([1, 5], (1, 2), (4, 6)), ArchiveOrigin(archive_volume="", at=at))


def test_restore_of_everything_fails_when_newest_commits_are_unreachable() -> None:
    origin = ArchiveOrigin(archive_volume="")
    with pytest.raises(DataLoss, match="choose a time"):
        plan_restore(*make_archive([1], (1, 2), (4, 6)), origin)
    manifest, coverage = make_archive([1], (1, 2))
    with pytest.raises(DataLoss, match="choose a time"):
        plan_restore(replace(manifest, durable_lsn=3 * SEGMENT), coverage, origin)


def test_backup_is_due_at_first_then_daily_and_after_gap() -> None:
    assert schedule.is_backup_due(EMPTY, Coverage(), 0)
    archive = make_archive([5], (5, 5))
    assert [schedule.is_backup_due(*archive, day * DAY_S) for day in (5.9, 6, 1)] == [False, True, True]
    assert schedule.is_backup_due(*make_archive([5], (5, 5), (7, 7)), 5.5 * DAY_S)


def test_backup_backs_off_after_kills_and_failures() -> None:
    job = JobState()
    for _ in range(20):
        job = schedule.record_start(job, 100)
    for each in (job, schedule.record_outcome(job, 100, "disk full", needed_bytes=0)):
        manifest = replace(EMPTY, backup_job=each)
        assert [schedule.is_backup_due(manifest, Coverage(), 100 + wait_s) for wait_s in (600, HOUR_S)] == [False, True]
    assert schedule.record_outcome(job, 200, "", needed_bytes=0) == JobState(succeeded_at=200)


def test_restore_test_is_due_soon_after_first_backup_then_weekly() -> None:
    manifest, coverage = make_archive([1], (1, 1))
    assert [schedule.is_test_due(manifest, coverage, day * DAY_S) for day in (7.9, 8)] == [False, True]
    untested = replace(manifest, test_job=JobState())
    assert [schedule.is_test_due(untested, coverage, DAY_S + wait_s) for wait_s in (15, 300)] == [False, True]
    assert not schedule.is_test_due(untested, Coverage(), 9 * DAY_S)


@pytest.mark.parametrize(
    ("backup_days", "runs", "today", "expired"),
    [
        ([1, 2, 3, 4, 10], [(1, 10)], 10.5, ["1", "2"]),
        pytest.param([1, 2, 3], [(1, 3)], 100, [], id="server-is-gone"),
        pytest.param([1], [(1, 100)], 100, [], id="backups-fail"),
        pytest.param([1, 4], [(1, 2), (5, 100)], 100, [], id="newer-backup-lacks-wal"),
        pytest.param([1, 2, 3], [(1, 100)], 3, [], id="server-clock-jumped"),
    ],
)
def test_retention_keeps_history_and_last_good_backup(
    backup_days: list[int], runs: list[tuple[int, int]], today: float, expired: list[str]
) -> None:
    selected = schedule.select_expired_backups(*make_archive(backup_days, *runs), 7, today * DAY_S)
    assert [backup.id for backup in selected] == expired


def test_archive_warnings_report_each_problem() -> None:
    manifest, coverage = make_archive([1], (1, 1))
    assert list_codes(EMPTY, Coverage(), DAY_S) == list_codes(manifest, coverage, 2 * DAY_S) == []
    assert list_codes(manifest, coverage, DAY_S, lag_s=60) == ["archive-lagging"]
    assert list_codes(manifest, coverage, DAY_S, backlog_bytes=600, safe_wal_bytes=400) == ["archive-lagging"]
    assert list_codes(manifest, coverage, DAY_S, lag_s=60, mismatch="other data") == ["archive-mismatch"]
    assert list_codes(manifest, coverage, DAY_S, free_bytes=2 << 30) == ["archive-disk-filling"]
    assert list_codes(manifest, coverage, DAY_S, storage_error="read-only") == ["archive-storage-failed"]
    assert list_codes(manifest, coverage, 10 * DAY_S) == ["backup-overdue", "restore-test-overdue"]
    failed = replace(manifest, backup_job=JobState(error="no", attempts=3), test_job=JobState(error="no"))
    assert list_codes(failed, coverage, DAY_S) == ["backup-failed", "restore-test-failed"]
    assert list_codes(replace(manifest, backup_job=JobState(error="restarted", attempts=1)), coverage, DAY_S) == []


def test_gap_warning_lasts_until_day_after_next_backup() -> None:
    assert "archive-gap" in list_codes(*make_archive([1], (1, 1), (3, 9)), 9 * DAY_S)
    manifest, coverage = make_archive([1, 3], (1, 1), (3, 3))
    manifest = replace(manifest, gaps=(Gap(last_commit_at=DAY_S + HOUR_S, next_segment=3),))
    assert [list_codes(manifest, coverage, day * DAY_S) for day in (3.9, 4.1)] == [["archive-gap"], []]


def test_failed_backup_makes_wal_useless_only_if_acknowledged_and_without_base_backup() -> None:
    manifest, coverage = make_archive([], (1, 5))
    failed = replace(manifest, backup_job=JobState(error="failed"))
    assert schedule.find_useless_lsn(manifest, coverage) == 0
    assert schedule.find_useless_lsn(failed, coverage) == 5 * SEGMENT + 500
    assert schedule.find_useless_lsn(replace(failed, is_replicated=True, acknowledged_lsn=SEGMENT), coverage) == SEGMENT
    assert schedule.find_useless_lsn(replace(failed, backups=(make_backup(2),)), coverage) == 0


def test_last_restorable_backup_is_never_spare() -> None:
    manifest, coverage = make_archive([1, 2, 3, 5], (1, 3))
    for changes, count in (
        ({}, 2),
        ({"damaged_backups": ("3",)}, 1),
        ({"is_replicated": True, "acknowledged_lsn": 2 * SEGMENT}, 0),
    ):
        assert schedule.select_spare_backups(replace(manifest, **changes), coverage) == manifest.backups[:count]
    assert schedule.select_spare_backups(manifest, Coverage()) == ()


def test_backup_is_due_early_when_wal_of_only_backup_fills_disk() -> None:
    manifest, coverage = make_archive([1], (1, 1))
    grown = replace(coverage, size_bytes=3 << 30)
    assert [schedule.is_backup_due(manifest, grown, DAY_S, free) for free in (1500 << 20, 9 << 30)] == [True, False]
    assert not schedule.is_backup_due(manifest, coverage, DAY_S, 1500 << 20)


def test_failed_restore_test_is_repeated_once_its_cause_is_gone() -> None:
    manifest, coverage = make_archive([1], (1, 1))
    failed = replace(manifest, test_job=schedule.record_outcome(JobState(attempts=9), DAY_S + 1, "no space", 500))
    assert [schedule.is_test_due(failed, coverage, DAY_S + 9, free) for free in (499, 500)] == [False, True]
    assert schedule.is_test_due(replace(failed, backup_job=JobState(succeeded_at=DAY_S + 5)), coverage, DAY_S + 9, 0)


def test_shortened_history_is_reported_for_one_day() -> None:
    manifest, coverage = make_archive([1], (1, 1))
    manifest = replace(manifest, shortened_at=DAY_S)
    assert [list_codes(manifest, coverage, day * DAY_S) for day in (1.9, 2.1)] == [["archive-shortened"], []]


@pytest.mark.parametrize(("days", "frees_space"), [([3], False), ([1, 3], False), ([1, 2, 3], True)])
def test_shorter_history_is_suggested_only_when_it_frees_space(days: list[int], frees_space: bool) -> None:
    manifest, coverage = make_archive(days, (1, 3))
    state = ArchiverState(name="shop", now=3.1 * DAY_S, free_bytes=0)
    shortened, filling = list_archive_warnings(replace(manifest, shortened_at=state.now), coverage, state)
    assert ["--history 1d" in each.remedy for each in (shortened, filling)] == [False, frees_space]
    assert "remote copy" in shortened.remedy
