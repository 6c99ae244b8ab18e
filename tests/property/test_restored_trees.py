"""Random file trees are the same on disk after a backup and a restore, with each restic, with and without root."""

from __future__ import annotations

import os
import random
import shutil
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path

import pytest

from swarmbus.features.volume_backups.core.snapshot_selection import SnapshotSelector
from swarmbus.features.volume_backups.programs.restoring import restore_snapshot
from swarmbus.kit.errors import FailedPrecondition, NotFound
from swarmbus.kit.model.storage.volume_copies import RESULT
from tests.shell.volume_backups.test_backup_job import Job, Store
from tests.support.oracles import file_trees
from tests.support.oracles.file_trees import change_tree, generate_tree, scratch_directory, seeds, tree_differences
from tests.support.seeds import SEED, limit_examples
from tests.support.third_party.restic_versions import VERSIONS, find_restic

pytestmark = pytest.mark.parametrize("version", VERSIONS)
LINK_WARNING = "the backup has wrong targets for symbolic links"


@contextmanager
def backup_job(version: str, monkeypatch: pytest.MonkeyPatch, *, is_root: bool) -> Iterator[Job]:
    executable = find_restic(version)
    if is_root and os.geteuid() != 0:
        pytest.skip("needs root")
    with scratch_directory() as scratch:
        (scratch / "bin").mkdir()
        shutil.copy(executable, scratch / "bin")  # the original may be in root's home directory
        monkeypatch.setenv("PATH", f"{scratch / 'bin'}{os.pathsep}{os.environ['PATH']}")
        monkeypatch.setenv(RESULT, str(scratch / "saved"))
        with nullcontext() if is_root else file_trees.unprivileged(), Store(scratch / "backups") as store:
            thread = threading.Thread(target=store.serve_forever, args=(0.01,))
            thread.start()
            try:
                yield Job(scratch, store)
            finally:
                store.shutdown()
                thread.join()


@pytest.mark.parametrize("is_root", [True, False], ids=["root", "user"])
@pytest.mark.parametrize("seed", seeds(SEED, limit_examples(2, ci=1)))
def test_restored_tree_matches_backed_up_tree(
    version: str, seed: int, is_root: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    rng = random.Random(seed)
    # restic skips sockets, and a backup rightly fails if its user can't read a file.
    features = file_trees.FEATURES - {"sockets"} - (set() if is_root else {"unreadable"})
    with backup_job(version, monkeypatch, is_root=is_root) as job:
        generate_tree(job.volume, rng, features=features)
        with (job.volume / "disk.img").open("wb") as image:
            image.truncate(16 << 20)
        first = job.save()
        lost_targets = ("rsync: cLc",) if LINK_WARNING in capsys.readouterr().out else ()
        source = job.volume.rename(job.base_dir / "source")
        job.volume.mkdir()
        change_tree(job.volume, rng, features=features)
        job.save()  # a newer backup, which must not be restored
        restored = job.volume.with_name("restored")
        restore_snapshot(job.repository(), restored, SnapshotSelector(until=first.at), verify=is_root)
        # restic restores hard links only between regular files, and holes only at the start of its chunks.
        unlinked = ("rsync: hL", "rsync: hS", "rsync: hD", *lost_targets)
        differences = [
            each for each in tree_differences(source, restored, holes=False) if not each.startswith(unlinked)
        ]
        copies = file_trees.read_link_targets(restored)
        differences += [
            f"the UTF-8 target of {path!r} changed"
            for path, target in file_trees.read_link_targets(source).items()
            if copies.get(path) != target and target.decode(errors="replace").encode() == target
        ]
        assert not differences, "\n".join((f"replay with TEST_SEED={seed}", *differences))
        if version == "newest":
            assert (restored / "disk.img").stat().st_blocks * 512 < 1 << 20


@pytest.mark.parametrize("target", [b"caf\xe9", "café".encode()], ids=["latin1", "utf8"])
def test_backup_warns_exactly_when_it_loses_link_target(
    version: str, target: bytes, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    link = os.fsdecode(b"logs/\xff")
    with backup_job(version, monkeypatch, is_root=False) as job:
        (job.volume / "logs").mkdir()
        os.symlink(target, job.volume / link)
        job.save()
        has_warning = f"{LINK_WARNING} such as {link!r}" in capsys.readouterr().out
        restored = job.volume.with_name("restored")
        restore_snapshot(job.repository(), restored, SnapshotSelector(), verify=False)
        assert has_warning == (os.fsencode(os.readlink(restored / link)) != target)
        assert not (has_warning and version == "newest")


def test_newer_restic_stores_link_target_in_existing_repository(
    version: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    newest = Path(find_restic("newest")).read_bytes()
    with backup_job(version, monkeypatch, is_root=True) as job:
        os.symlink(b"caf\xe9", job.volume / "link")
        job.save()
        capsys.readouterr()
        (job.base_dir / "bin" / "restic").write_bytes(newest)
        job.save()
        assert LINK_WARNING not in capsys.readouterr().out
        restored = job.volume.with_name("restored")
        restore_snapshot(job.repository(), restored, SnapshotSelector(), verify=True)
        assert file_trees.read_link_targets(restored) == {b"/link": b"caf\xe9"}


def test_restore_changes_nothing_unless_it_succeeds(version: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with backup_job(version, monkeypatch, is_root=False) as job:
        (job.volume / "objects").mkdir()
        (job.volume / "objects" / "pack").write_text("pack")
        for directory in (job.volume / "objects", job.volume):
            directory.chmod(0o555)
        job.save()
        volumes = job.volume.parent
        stale = volumes / "stale"
        stale.mkdir()
        (stale / "table").write_text("old rows")
        subprocess.run(["cp", "-a", job.volume, volumes / ".arriving-stale"], check=True)  # left by a killed restore

        with pytest.raises(FailedPrecondition, match="not empty"):
            restore_snapshot(job.repository(), stale, SnapshotSelector(), verify=False)
        with pytest.raises(NotFound, match="snapshot deadbeef"):
            restore_snapshot(
                job.repository(), stale, SnapshotSelector(id="deadbeef", until=0.0), verify=False, aside="old"
            )
        with pytest.raises(FailedPrecondition, match="cannot restore into"):
            restore_snapshot(
                job.repository(), stale, SnapshotSelector(), verify=False, aside="data"
            )  # that name is taken
        assert sorted(os.listdir(volumes)) == ["data", "stale"]
        assert (stale / "table").read_text() == "old rows"

        restore_snapshot(job.repository(), stale, SnapshotSelector(), verify=True, aside="old")
        assert tree_differences(job.volume, stale) == []
        assert (volumes / "old" / "table").read_text() == "old rows"


@pytest.mark.parametrize("acl_position", ["none", "first", "last"])
def test_restore_keeps_attributes_of_read_only_files(
    version: str, acl_position: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with backup_job(version, monkeypatch, is_root=False) as job:
        odd = job.volume / os.fsdecode(b"caf\xc3\xa9 \xff")
        odd.write_text("rows")
        for path in (odd, job.volume / "table", job.volume):
            if acl_position == "first":
                os.setxattr(path, "system.posix_acl_access", file_trees.acl(1234, 4))
            os.setxattr(path, "user.binary", b"\0\xff\n=")
            os.setxattr(path, "user.empty", b"")
            if acl_position == "last":
                os.setxattr(path, "system.posix_acl_access", file_trees.acl(70_000, 3))
            if acl_position != "none" and path.is_dir():
                os.setxattr(path, "system.posix_acl_default", file_trees.acl(0, 6))
            path.chmod(0o555)
        job.save()
        restored = job.volume.with_name("restored")
        restore_snapshot(job.repository(), restored, SnapshotSelector(), verify=False)
        assert tree_differences(job.volume, restored) == []


def test_restore_accepts_tree_that_is_too_large_to_move(version: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmbus.addons.file_trees.ENTRIES_MAX", 1)
    with backup_job(version, monkeypatch, is_root=False) as job:
        job.save()
        restored = job.volume.with_name("restored")
        restore_snapshot(job.repository(), restored, SnapshotSelector(), verify=False)
        assert tree_differences(job.volume, restored) == []


def test_restore_renames_dangling_volume_symlink_only_when_requested(
    version: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with backup_job(version, monkeypatch, is_root=False) as job:
        job.save()
        linked = job.volume.with_name("linked")
        linked.symlink_to(job.base_dir / "failed-disk")
        with pytest.raises(FailedPrecondition, match="it is a symbolic link"):
            restore_snapshot(job.repository(), linked, SnapshotSelector(), verify=False)
        restore_snapshot(job.repository(), linked, SnapshotSelector(), verify=False, aside="old")
        assert tree_differences(job.volume, linked) == []
        assert linked.with_name("old").readlink() == job.base_dir / "failed-disk"
