"""Tests how much history the archiver deletes on an almost full disk."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from swarmbus.features.databases.core.archive_coverage import WalRun, find_coverage
from swarmbus.features.databases.core.archive_manifest import BaseBackup, Commit, History, Manifest
from swarmbus.features.databases.core.archive_schedule import choose_headroom_bytes
from swarmbus.features.databases.programs.archive.archiver import Archiver


@pytest.mark.parametrize(("released_bytes", "later_count"), [(0, 2), (100, 4)], ids=["delayed", "immediate"])
def test_pruning_deletes_only_backups_that_cover_deficit(tmp_path: Path, released_bytes: int, later_count: int) -> None:
    backups = tuple(
        BaseBackup(id=str(x), start_lsn=x << 24, end_lsn=x << 24, finished_at=x, size_bytes=100) for x in range(6)
    )
    history = History(system_identifier="1", timeline=1, segment_bytes=1 << 24)
    archiver = Archiver(Mock(history_days=7), Mock(), tmp_path, tmp_path)
    archiver._manifest = Manifest(format=3, major_version=18, history=history, backups=backups)
    run = WalRun(first_segment=0, last_segment=9, last_commit=Commit(lsn=9 << 24, at=9))
    archiver._coverage, archiver._survey_if_due = (
        find_coverage(backups, [run], history.segment_bytes, wal_bytes=0),
        Mock(),
    )
    directories = [archiver._archive.base / each.id for each in backups]
    for each in directories:
        (each / "data").mkdir(parents=True)
    archiver._archive.streaming.mkdir()
    segments = [archiver._archive.streaming / history.format_segment(number) for number in range(6)]
    for each in segments:
        each.touch()
    free_bytes = choose_headroom_bytes(archiver._manifest) - 150
    archiver._measure_free_bytes = lambda: free_bytes + released_bytes * sum(not x.exists() for x in directories)
    for now, count in ((10, 4), (12, 4), (100, later_count)):
        archiver._clock = Mock(wall=Mock(return_value=now), monotonic=Mock(return_value=now))
        archiver._prune()
        assert sum(each.exists() for each in directories) == count
        assert [each.exists() for each in segments] == [each.exists() for each in directories]
