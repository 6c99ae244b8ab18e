"""Tests that a volume's staged copy is exact, is one instant, and leaves the volume and its disk alone."""

from __future__ import annotations

import mmap
import os
import random
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack, nullcontext
from pathlib import Path

import pytest

from swarmbus.agent.shell.staged_copies import LIFETIME_S, remove_unused_copies
from swarmbus.features.volume_backups.programs import staging
from swarmbus.features.volume_backups.programs.staging import locate_staging, open_staged_copy
from swarmbus.features.volume_backups.programs.staging_rounds import StagingRounds
from swarmbus.features.volume_backups.programs.volume_scans import find_entry
from tests.support.hosts import small_disk
from tests.support.oracles import file_trees
from tests.support.oracles.invariant_writers import UNPAUSED_KINDS, check_copy, run_writer
from tests.support.seeds import SEED
from tests.support.waiting import wait_until


def stage(volume: Path) -> Path:
    """Return the updated copy of a volume, which must need no pause."""
    with open_staged_copy(volume, locate_staging(volume, volume.parent)) as staged:
        rounds = StagingRounds(staged)
        staged.finish_update(rounds.run_unpaused(), "")
        assert staged.has_instant(), rounds.conflicts
        return staged.directory


@pytest.mark.parametrize("kind", UNPAUSED_KINDS)
def test_busy_writer_is_copied_at_one_instant_without_pause(tmp_path: Path, kind: str) -> None:
    with run_writer(kind, tmp_path / "data") as writer:
        for _ in range(3):
            check_copy(kind, stage(tmp_path / "data"))
        assert writer.poll() is None


def test_record_that_is_rewritten_after_it_was_appended_is_noticed(tmp_path: Path) -> None:
    (volume := tmp_path / "data").mkdir()
    script = """import itertools, os, time
queue, log = (os.open(each, os.O_WRONLY | os.O_CREAT) for each in ("queue", "log"))
for at in itertools.count():
    os.pwrite(queue, b"P", at); time.sleep(0.001)  # sleep: the record is pending
    os.write(log, b"x"); os.pwrite(queue, b"D", at)"""
    with subprocess.Popen((sys.executable, "-c", script), cwd=volume) as writer, ExitStack() as stack:
        stack.callback(writer.kill)
        wait_until((volume / "log").exists, "the writer has started")
        for _ in range(8):
            with open_staged_copy(volume, locate_staging(volume, tmp_path)) as staged:
                if StagingRounds(staged).run_unpaused():
                    queue, log = ((staged.directory / each).read_bytes() for each in ("queue", "log"))
                    assert queue.count(b"D") <= len(log)


@pytest.mark.parametrize("is_linked", [False, True])
def test_write_just_before_file_is_read_is_noticed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_linked) -> None:
    (volume := tmp_path / "data").mkdir()
    (volume / "queue").write_bytes(b"P")
    os.utime(volume / "queue", (0, 0))

    def write_and_decide(_, entry) -> bool:
        (volume / "queue").write_bytes(b"D")
        return is_linked

    with open_staged_copy(volume, locate_staging(volume, tmp_path)) as staged:
        StagingRounds(staged)
        staged.copy("queue", None, staging.Limits(0))
        entry = find_entry(volume, "queue")
        monkeypatch.setattr(staging.StagedCopy, "_is_cold", write_and_decide)
        assert not staged.copy("queue", entry, staging.Limits(time.time_ns()))


def test_copy_stops_when_others_have_used_the_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (volume := tmp_path / "data").mkdir()
    (volume / "video").write_bytes(b"x" * (4 << 20))
    disk = shutil.disk_usage(tmp_path)
    monkeypatch.setattr(staging, "_clone", lambda *_: False)
    monkeypatch.setattr(
        shutil,
        "disk_usage",
        lambda _: disk._replace(free=0) if any(tmp_path.glob("staging/**/tree/data/video")) else disk,
    )
    with (
        pytest.raises(OSError, match="more free space"),
        open_staged_copy(volume, locate_staging(volume, tmp_path)) as x,
    ):
        StagingRounds(x)


@pytest.mark.parametrize("user", [nullcontext, file_trees.unprivileged])
def test_staged_copy_equals_volume_after_any_changes(user) -> None:
    rng, features = random.Random(SEED), file_trees.FEATURES - {"unreadable"}
    with file_trees.scratch_directory() as scratch, user():
        file_trees.generate_tree(volume := scratch / "data", rng, features=features)
        for step in range(3):
            assert file_trees.tree_differences(volume, stage(volume), holes=not step) == []
            file_trees.change_tree(volume, rng, features=features)
        remove_unused_copies(scratch, time.time())
        assert list(scratch.glob("staging/*/copy"))
        remove_unused_copies(scratch, time.time() + LIFETIME_S + 1)
        assert not list(scratch.glob("staging/*/copy"))


def test_staged_copy_follows_no_link_that_replaces_directory(tmp_path: Path) -> None:
    for each in ("data", "host"):
        (tmp_path / each / "files").mkdir(parents=True)
        (tmp_path / each / "files/name").write_text(each)
    copy = stage(volume := tmp_path / "data")
    shutil.rmtree(volume / "files")
    (volume / "files").symlink_to(tmp_path / "host/files")
    assert (stage(volume) / "files").is_symlink()
    (volume / "files").unlink()
    (volume / "files").mkdir()
    (volume / "files/name").write_text("new")
    assert [(each / "files/name").read_text() for each in (stage(volume), tmp_path / "host")] == ["new", "host"]
    shutil.rmtree(volume)
    remove_unused_copies(tmp_path, time.time())
    assert not copy.exists()


def test_write_to_dirty_mapped_page_reaches_staged_copy(tmp_path: Path) -> None:
    (volume := tmp_path / "data").mkdir()
    (volume / "table").write_bytes(b"0")
    with (volume / "table").open("r+b") as file, mmap.mmap(file.fileno(), 1) as page:
        page[:] = b"1"
        time.sleep(1.1)  # sleep: a newer file is compared again anyway
        stage(volume)
        page[:] = b"2"
        assert (stage(volume) / "table").read_bytes() == b"2"


@pytest.mark.skipif(not small_disk.is_possible(), reason="needs root")
def test_small_disk_gets_links_to_cold_files_and_keeps_its_reserve(tmp_path: Path) -> None:
    with small_disk.loop_disk(tmp_path / "disk", 600 << 20) as disk:
        (volume := disk / "data").mkdir()
        with (video := volume / "video").open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, 270 << 20)
        with pytest.raises(OSError, match="more free space"):
            stage(volume)
        assert not list(disk.glob("staging/*/copy"))
        (notes := volume / "notes").write_text("old")
        for each in (video, notes):
            os.utime(each, (1, 1))
        with run_writer("sqlite-wal", volume):
            check_copy("sqlite-wal", copy := stage(volume))
        assert (copy / "video").samefile(video)
        notes.write_text("new")
        with open_staged_copy(volume, locate_staging(volume, disk)) as staged:
            assert not staged.has_instant()
        assert ((stage(volume) / "notes").read_text(), notes.read_text(), notes.stat().st_nlink) == ("new", "new", 1)
