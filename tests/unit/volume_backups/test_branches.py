"""Branches of snapshots, and their retention."""

from __future__ import annotations

import random
from datetime import UTC, datetime
from typing import Any

import pytest

from swarmbus.features.volume_backups.core.branches import (
    Bookmark,
    Snapshot,
    bookmark_restore,
    group_branches,
    list_open_branches,
    plan_backup,
)
from swarmbus.features.volume_backups.core.retention import list_expired_snapshots
from swarmbus.features.volume_backups.records import INCONSISTENT
from swarmbus.kit.errors import FailedPrecondition

DAY_S = 86400


class Repository:
    def __init__(self) -> None:
        self.snapshots: list[Snapshot] = []
        self.now, self.count = datetime(2026, 1, 1, tzinfo=UTC).timestamp(), 0

    def build(self, *tags: str) -> Snapshot:
        self.now, self.count = self.now + 1, self.count + 1
        return Snapshot(f"a{self.count:011x}", datetime.fromtimestamp(self.now, UTC).isoformat(), tags=tags)

    def start(self, volume: list[Bookmark], *tags: str, **options: Any) -> Snapshot:
        base = {"destination": "", "is_empty": False, "was_empty": False, "may_adopt": True, "supersedes_all": False}
        branches = group_branches(self.snapshots)
        lineage, volume[:] = plan_backup(branches, volume, f"b{self.count:011x}", self.now, **base | options)
        return self.build(*lineage.format_tags(), *tags)

    def finish(self, snapshot: Snapshot, *keep: str) -> Snapshot:
        self.snapshots.append(snapshot)
        for each in list_expired_snapshots(self.snapshots, snapshot, keep):
            self.snapshots.remove(each)
        return snapshot

    def save(self, volume: list[Bookmark], *keep: str, **options: Any) -> Snapshot:
        return self.finish(self.start(volume, **options), *keep)

    def heads(self) -> set[Snapshot]:
        return {each.head for each in list_open_branches(self.snapshots)}


@pytest.mark.parametrize("seed", range(40))
def test_open_branches_are_exactly_snapshots_without_descendants(seed: int) -> None:
    """Mix clones, new volumes, concurrent and killed uploads, clock changes, and retention."""
    rng, repository = random.Random(seed), Repository()
    volumes: dict[int, list[Bookmark]] = {0: []}
    ancestors: dict[int, frozenset[Snapshot]] = {0: frozenset()}
    uploads: dict[int, Snapshot] = {}
    expected: set[Snapshot] = set()
    for _ in range(60):
        index, dice = rng.choice(list(volumes)), rng.random()
        repository.now += rng.uniform(-50, 100)
        if index in uploads:
            snapshot = uploads.pop(index)
            if dice < 0.8:
                # restic deletes nothing while an upload holds a lock.
                repository.finish(snapshot, *(() if uploads else ("--keep-last=1",)))
                expected = (expected - ancestors[index]) | {snapshot}
                ancestors[index] |= {snapshot}
        elif dice < 0.15:
            new = len(volumes)
            volumes[new], ancestors[new] = ([], frozenset()) if dice < 0.03 else ([*volumes[index]], ancestors[index])
        else:
            uploads[index] = repository.start(volumes[index])
        assert repository.heads() == expected


def test_restore_closes_branch_until_its_writer_returns() -> None:
    repository, volume = Repository(), []
    first, second = repository.save(volume), repository.save(volume)
    restored = [bookmark_restore(group_branches(repository.snapshots), first, destination="")]
    repository.start(restored)  # killed
    third, fourth = (repository.save(restored, "--keep-last=1") for _ in range(2))
    assert repository.snapshots == [first, second, fourth]
    [branch] = list_open_branches(repository.snapshots)
    assert (branch.head, branch.forked_at, branch.started_at) == (fourth, first.created_at, third.created_at)
    assert [each.head for each in list_open_branches(repository.snapshots, second.created_at)] == [second]
    returned = repository.save(volume)
    assert repository.heads() == {fourth, returned}


def test_snapshots_of_earlier_release_are_continued_but_later_ones_conflict() -> None:
    repository, volume = Repository(), []
    repository.finish(repository.build())
    repository.save(volume)
    own = repository.save(volume, "--keep-last=1")
    assert repository.snapshots == [own]
    late = repository.finish(repository.build())
    own = repository.save(volume, "--keep-last=1")
    assert repository.heads() == {late, own}


def test_branch_continues_when_volume_returns_to_earlier_destination() -> None:
    one, other, volume = Repository(), Repository(), []
    other.count = 100
    one.save(volume, destination="one")
    for _ in range(10):
        other.save(volume, destination="other")
    assert {one.save(volume, destination="one")} == one.heads()


def test_branch_continues_when_its_newest_snapshots_were_deleted() -> None:
    repository, volume = Repository(), []
    for _ in range(4):
        repository.save(volume)
    del repository.snapshots[1:]
    assert {repository.save(volume)} == repository.heads()


def test_retention_keeps_newest_snapshot_of_each_period() -> None:
    repository, volume = Repository(), []
    for _ in range(70):
        repository.save(volume, "--keep-within=1d", "--keep-daily=2", "--keep-weekly=3", "--keep-monthly=2")
        repository.now += DAY_S / 2
    expected = ["01-25T12", "01-31T12", "02-01T12", "02-03T12", "02-04T00", "02-04T12"]
    assert [each.time[5:13] for each in repository.snapshots] == expected


@pytest.mark.parametrize(
    ("kind", "days"), [("hourly", 1), ("daily", 365), ("weekly", 364), ("monthly", 365), ("yearly", 365)]
)
def test_retention_distinguishes_same_period_of_another_day_or_year(kind: str, days: int) -> None:
    repository, volume = Repository(), []
    for _ in range(3):
        repository.save(volume, f"--keep-{kind}=2")
        repository.now += days * DAY_S
    assert len(repository.snapshots) == 2


def test_retention_keeps_last_consistent_snapshot() -> None:
    repository, volume = Repository(), []
    good = repository.save(volume)
    *_, last = (repository.finish(repository.start(volume, INCONSISTENT), "--keep-last=1") for _ in range(3))
    assert repository.snapshots == [good, last]


@pytest.mark.parametrize("flag", ["--keep-last=0", "--keep-daily=-1", "--keep-within=x"])
def test_retention_rejects_invalid_rule(flag: str) -> None:
    with pytest.raises(FailedPrecondition, match="not a valid retention rule"):
        Repository().save([], flag)


def test_regularly_emptied_volume_starts_only_one_branch() -> None:
    repository, volume = Repository(), []
    first, *_, full, empty = (repository.save(volume, "--keep-last=1", is_empty=x) for x in (False, True) * 3)
    assert (repository.heads(), repository.snapshots) == ({first, empty}, [first, full, empty])
    repository.save(volume, supersedes_all=True)
    assert {repository.save(volume, is_empty=True)} == repository.heads()
