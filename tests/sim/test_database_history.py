"""Checks in virtual time that a restore returns the rows that a name had at that time, or is rejected.

The terms, tags, branches, retention, coverage, and selection are those of production. Servers and disks are a model. The
oracle is the list of rows that a client of the name saw, which no rollback changes.
"""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import UTC, datetime
from math import inf
from random import Random
from typing import NamedTuple

import pytest

from swarmbus.features.databases.core import history
from swarmbus.features.databases.core.archive_coverage import Coverage, WalRun, find_coverage, plan_restore
from swarmbus.features.databases.core.archive_manifest import FORMAT, BaseBackup, Commit, Manifest
from swarmbus.features.databases.core.history_selection import (
    Backup,
    Unrestorable,
    describe_copy,
    list_choices,
    select_backup,
)
from swarmbus.features.databases.core.remote_copies import CopyTags, format_periods_tag, format_terms
from swarmbus.features.databases.records import ArchiveOrigin, Engine, Term
from swarmbus.features.databases.task_contract import Period
from swarmbus.features.databases.workflows.downloads import parse_snapshots
from swarmbus.features.volume_backups.core.branches import Bookmark, Snapshot, group_branches, plan_backup
from swarmbus.features.volume_backups.core.retention import list_expired_snapshots
from tests.support.seeds import SEED

NAME, TICK_S, SEEDS = "shop", 600.0, 40
Rows = frozenset[float]


class Archive(NamedTuple):
    """A WAL position is an index of ``commits``."""

    instance: str
    commits: tuple[tuple[float, Rows], ...] = ()
    bases: tuple[int, ...] = ()
    bookmarks: tuple[Bookmark, ...] = ()

    def __deepcopy__(self, _: object) -> Archive:
        return self

    def survey(self) -> Coverage:
        if not self.bases:
            return Coverage()
        last = Commit(lsn=len(self.commits) - 1, at=self.commits[-1][0])
        backups = [
            BaseBackup(id="", start_lsn=x, end_lsn=x, finished_at=self.commits[x][0], size_bytes=1) for x in self.bases
        ]
        return find_coverage(
            backups, [WalRun(first_segment=0, last_segment=last.lsn, last_commit=last)], 1, wal_bytes=0
        )

    def list_periods(self) -> tuple[Period, ...]:
        return tuple(each.period for each in self.survey().spans)

    def restore(self, at: float | None) -> Rows:
        origin = ArchiveOrigin(archive_volume="", at=at)
        stop_at = plan_restore(Manifest(format=FORMAT, major_version=18), self.survey(), origin).stop_at
        return next(rows for time, rows in reversed(self.commits) if time <= (stop_at or inf))

    def has(self, seen: Observation) -> bool:
        """Return whether the files can produce an observation, without using production code."""
        is_in_range = bool(self.bases) and self.commits[self.bases[0]][0] <= seen.at <= self.commits[-1][0]
        earlier = (rows for time, rows in reversed(self.commits) if time <= seen.at)
        return is_in_range and self.instance == seen.instance and next(earlier) == seen.rows


class Observation(NamedTuple):
    at: float
    instance: str
    rows: Rows


@dataclass
class Disk:
    """The state that a rollback reverts."""

    serving: str = ""
    first_volume: str = ""
    terms: tuple[Term, ...] = ()
    rows: dict[str, Rows] = field(default_factory=dict)
    volumes: dict[str, str] = field(default_factory=dict)
    """The current archive of each instance."""
    archives: dict[str, Archive] = field(default_factory=dict)
    running: set[str] = field(default_factory=set)


class World:
    def __init__(self, seed: int) -> None:
        self.random, self.now = Random(seed), 1_800_000_000.0
        self.seen: list[Observation] = []
        self.snapshots: list[Snapshot] = []
        self.uploaded: dict[str, Archive] = {}
        self.images: list[tuple[float, Disk]] = []
        self.doubts: list[tuple[float, float]] = []
        """The times between the last upload before a disk image and the first upload after its restore."""
        self.behind: set[str] = set()
        """The archives that a rollback has reverted, and that haven't been uploaded since."""
        self.instance_doubts: list[tuple[str, float, float]] = []
        """Like ``doubts``, for an instance whose first upload after the rollback follows its promotion."""
        self.losses = 0
        self.recreate()

    @property
    def volume(self) -> str:
        return self.disk.volumes[self.disk.serving]

    def new_token(self) -> str:
        return f"{self.random.getrandbits(48):012x}"

    def write(self) -> None:
        disk = self.disk
        self.now += TICK_S
        for instance in sorted(disk.running):
            disk.rows[instance] |= {self.random.random()}
            archive = disk.archives[disk.volumes[instance]]
            is_due = self.random.random() < (0.1 if archive.bases else 0.7)
            bases = (*archive.bases, len(archive.commits))[-3:] if is_due else archive.bases
            commits = (*archive.commits, (self.now, disk.rows[instance]))
            disk.archives[disk.volumes[instance]] = archive._replace(commits=commits, bases=bases)
        self.observe()

    def observe(self) -> None:
        self.seen.append(Observation(self.now + 1, self.disk.serving, self.disk.rows[self.disk.serving]))
        self.now += 2

    def upload(self) -> bool:
        disk, archive, token = self.disk, self.disk.archives[self.volume], self.new_token()
        if not (periods := archive.list_periods()):
            return False
        self.now += 1
        if self.volume in self.behind:
            self.behind.remove(self.volume)
            self.instance_doubts.append((disk.serving, min((x.at for x in archive.bookmarks), default=0.0), self.now))
        series = [each for each in self.snapshots if each.series == self.volume]
        lineage, bookmarks = plan_backup(
            group_branches(series),
            archive.bookmarks,
            token,
            self.now,
            destination="",
            is_empty=False,
            was_empty=False,
            may_adopt=True,
            supersedes_all=False,
        )
        disk.archives[self.volume] = archive._replace(bookmarks=bookmarks)
        tags = CopyTags(
            engine=Engine.POSTGRES,
            major_version=18,
            volume=self.volume,
            since=disk.terms[-1].since,
            is_confined=False,
            first_volume=disk.first_volume,
            terms=format_terms(disk.terms),
        )
        time = datetime.fromtimestamp(self.now, UTC).isoformat()
        new = Snapshot(
            self.new_token(), time, tags=(*tags.format(), format_periods_tag(periods), *lineage.format_tags())
        )
        expired = list_expired_snapshots([*series, new], new, ("--keep-last=2", "--keep-hourly=4"))
        self.snapshots = [each for each in (*self.snapshots, new) if each not in expired]
        self.uploaded[new.id] = archive
        return True

    def add_instance(self, name: str, rows: Rows) -> str:
        disk, instance = self.disk, f"{name}-{self.new_token()[:8]}"
        disk.rows[instance], disk.volumes[instance] = rows, f"{instance}_archive"
        disk.archives[f"{instance}_archive"] = Archive(instance)
        disk.running.add(instance)
        return instance

    def switch(self, instance: str) -> None:
        disk = self.disk
        self.now += 1
        disk.running = disk.running - {disk.serving} | {instance}
        disk.serving = instance
        disk.terms = history.continue_terms(disk.terms, self.volume, self.now)
        self.observe()

    def choose_other(self) -> str:
        others = sorted(self.disk.rows.keys() - {self.disk.serving})
        return self.random.choice(others) if others else self.fork()

    # -- events

    def recreate(self) -> None:
        self.disk = Disk()
        self.switch(self.add_instance(NAME, Rows()))
        self.disk.first_volume = self.volume

    def fork(self) -> str:
        return self.add_instance("copy", self.random.choice(self.seen).rows)

    def promote(self) -> None:
        self.upload()
        self.switch(self.choose_other())

    def upgrade(self) -> None:
        self.upload()
        self.switch(self.add_instance(f"{NAME}-v19", self.disk.rows[self.disk.serving]))

    def start_other(self) -> None:
        self.disk.running.add(self.choose_other())

    def remove_other(self) -> None:
        disk, instance = self.disk, self.choose_other()
        del disk.rows[instance]
        disk.running.discard(instance)
        disk.archives = {name: each for name, each in disk.archives.items() if each.instance != instance}

    def fail_over(self) -> None:
        """No member commits for a while. If the archiver's node is the one that failed, the archiver moves."""
        self.now += TICK_S
        self.observe()
        if self.random.random() < 0.5:
            disk, lost = self.disk, self.disk.archives[self.volume]
            if self.random.random() < 0.5:  # Otherwise, the node returns with the former archive.
                del disk.archives[self.volume]
            copies = (self.uploaded[each.id] for each in reversed(self.snapshots) if each.series == self.volume)
            copy = next(copies, None)
            continues = copy is not None and copy.commits == lost.commits[: len(copy.commits)]
            disk.volumes[disk.serving] = f"{disk.serving}_archive-{self.new_token()[:8]}"
            disk.archives[self.volume] = Archive(disk.serving, *((lost.commits, copy.bases) if continues else ()))
            self.switch(disk.serving)

    def lose_archive(self) -> None:
        self.losses += 1
        self.disk.archives[self.volume] = Archive(self.disk.serving)

    def take_image(self) -> None:
        """Without an upload after the image, a rollback would leave no trace, and would look like a power failure."""
        if self.upload():
            # If retention deletes the last snapshot, a branch is dated from the one before it.
            since = min(each.at for each in self.disk.archives[self.volume].bookmarks)
            self.write()
            self.images.append((since, deepcopy(self.disk)))
            self.write()
            self.upload()

    def roll_back(self) -> None:
        if self.images:
            since, image = self.random.choice(self.images)
            self.disk = deepcopy(image)
            self.behind = {each.series for each in self.snapshots if each.created_at > since} - {self.volume}
            self.write()
            if not self.doubts:
                check_restores_before_branch(self)
            self.upload()
            self.doubts.append((since, self.now))


EVENTS = {
    World.write: 6,
    World.upload: 8,
    World.fork: 2,
    World.promote: 3,
    World.upgrade: 1,
    World.start_other: 1,
    World.remove_other: 1,
    World.fail_over: 2,
    World.lose_archive: 1,
    World.take_image: 2,
    World.roll_back: 1,
    World.recreate: 0.3,
}


def check_restores_before_branch(world: World) -> None:
    """Check the times that a snapshot has, while a rolled-back disk hasn't finished an upload."""
    archives = {describe_copy(each): world.uploaded[each.snapshot_id] for each in parse_snapshots(world.snapshots)}
    uploaded = [seen for seen in world.seen if any(each.has(seen) for each in archives.values())]
    local = world.disk.archives[world.volume]
    archives[Backup(volume=world.volume, periods=local.list_periods(), is_unchecked=True)] = local
    for seen in uploaded:
        with suppress(Unrestorable):
            selected = select_backup(NAME, world.disk.terms, list(archives), seen.at)
            assert archives[selected].restore(seen.at) == seen.rows, f"wrong rows at {seen.at}"


def check_restores(world: World, outcomes: Counter[str], *, has_cluster: bool) -> None:
    disk = world.disk
    terms = disk.terms if has_cluster else ()
    archives = {describe_copy(each): world.uploaded[each.snapshot_id] for each in parse_snapshots(world.snapshots)}
    for volume in sorted({each.volume for each in terms} & disk.archives.keys()):
        archives[Backup(volume=volume, periods=disk.archives[volume].list_periods())] = disk.archives[volume]
    backups = list(archives)

    def restore(at: float | None, chosen: str = "") -> Rows:
        return archives[select_backup(NAME, terms, backups, at, chosen)].restore(at)

    for seen in world.seen:
        try:
            rows = restore(seen.at)
        except Unrestorable as error:
            reason = str(error)
        else:
            assert rows == seen.rows, f"wrong rows at {seen.at}"
            outcomes["restored"] += 1
            continue
        offered = [restore(each.at, each.instance) for each in list_choices(backups, seen.at)]
        if any(each.has(seen) for each in archives.values()):
            is_recorded = has_cluster and not world.doubts and world.seen[0].instance in disk.first_volume
            is_recorded |= any(x.copy and x.copy.at > seen.at and archives[x].has(seen) for x in backups)
            is_doubtful = any(start <= seen.at <= end for start, end in world.doubts)
            is_doubtful |= any(
                x == seen.instance and start <= seen.at <= end for x, start, end in world.instance_doubts
            )
            # A second fault can make it impossible to date a rollback, so a correct choice is enough then.
            is_doubtful |= bool(world.doubts) and len(world.doubts) + world.losses > 1
            assert is_doubtful or not is_recorded, f"{seen.at} is covered, but {reason}"
            assert seen.rows in offered, f"no choice has the rows of {seen.at}"
            outcomes["chosen"] += 1
        else:
            outcomes["rejected"] += 1
    if has_cluster and disk.archives[world.volume].bases:
        assert restore(None) == world.seen[-1].rows
    with suppress(Unrestorable):
        former = [each for each in backups if each.copy is None and each.volume != world.volume]
        stale = select_backup(NAME, terms, former, None)
        raise AssertionError(f"{stale.volume} was selected for the newest data")


def run_history(seed: int, outcomes: Counter[str]) -> None:
    world = World(seed)
    events = world.random.choices(list(EVENTS), list(EVENTS.values()), k=world.random.randint(5, 35))
    try:
        for event in events:
            event(world)
            world.write()
        check_restores(world, outcomes, has_cluster=False)
        world.upload()  # A restore in the cluster runs the job first.
        check_restores(world, outcomes, has_cluster=True)
    except AssertionError as error:
        error.add_note(f"history {seed}: {' '.join(each.__name__ for each in events)}")
        raise


@pytest.mark.parametrize("batch", range(2))
def test_restore_returns_rows_that_name_had_or_is_rejected(batch: int) -> None:
    outcomes, first = Counter[str](), (2 * SEED + batch) * SEEDS
    for seed in range(first, first + SEEDS):
        run_history(seed, outcomes)
    assert outcomes["restored"] > max(outcomes["rejected"], outcomes["chosen"])
    assert min(outcomes["rejected"], outcomes["chosen"]) > 0


def test_snapshot_is_preferred_to_former_archive_that_ran_again_after_rollback() -> None:
    world = World(1)
    while not world.upload():
        world.write()
    instance, volume, image = world.disk.serving, world.volume, deepcopy(world.disk)
    world.write()
    seen = world.seen[-1]
    world.write()
    world.promote()

    def select() -> Backup:
        local = Backup(volume=volume, periods=world.disk.archives[volume].list_periods())
        assert local.covers(seen.at)
        copies = map(describe_copy, parse_snapshots(world.snapshots))
        return select_backup(NAME, world.disk.terms, [local, *copies], seen.at)

    assert select().copy is None
    world.disk.rows[instance], world.disk.archives[volume] = image.rows[instance], image.archives[volume]
    world.start_other()
    world.write()
    assert (copy := select().copy) is not None
    assert world.uploaded[copy.snapshot_id].restore(seen.at) == seen.rows
