"""Backups with the recovery key, with a real restic and a backup store that records its requests."""

from __future__ import annotations

import hmac
import mmap
import os
import shutil
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

from swarmbus.agent.shell.unchanged_volumes import fingerprint_tree
from swarmbus.features.databases.core.archive_manifest import MANIFEST_FILE
from swarmbus.features.databases.core.archive_progress import PROGRESS_FILE, ArchiveProgress
from swarmbus.features.databases.programs.archive import uploads
from swarmbus.features.databases.task_contract import Period
from swarmbus.features.recovery.core.store_service import Verify
from swarmbus.features.recovery.programs import inspection
from swarmbus.features.volume_backups.core.branches import Snapshot
from swarmbus.features.volume_backups.core.retention import list_expired_snapshots
from swarmbus.features.volume_backups.core.snapshot_selection import SELECTION
from swarmbus.features.volume_backups.programs import restic, restoring, uploading
from swarmbus.features.volume_backups.programs.change_detection import settle_timestamps
from swarmbus.features.volume_backups.programs.upload_plans import PlanUpload, UploadPlan
from swarmbus.features.volume_backups.records import (
    CLUSTER_RETENTION,
    CONSISTENT,
    RECOVERY_KEY,
)
from swarmbus.features.volume_backups.task_messages import parse_conflicting_snapshot
from swarmbus.kit.errors import FailedPrecondition, Unavailable
from swarmbus.kit.model.objects import SavedVolume
from swarmbus.kit.model.storage.volume_copies import MESSAGE_FILE, VOLUME_PATH_VARIABLE
from swarmbus.kit.model.workloads.task_input import INPUT_VARIABLE
from tests.shell.databases.test_cluster_copies import FULL, TAGS
from tests.shell.volume_backups import test_backup_job
from tests.shell.volume_backups.test_backup_branches import restore
from tests.shell.volume_backups.test_backup_job import Job
from tests.support.inputs.task_input import change_job_input
from tests.support.third_party.restic_repository import create_repository
from tests.support.third_party.restic_versions import find_restic
from tests.support.waiting import scaled

pytestmark = pytest.mark.system
user_job = test_backup_job.job
DAY_S = 86400


@pytest.fixture
def job(user_job: Job, monkeypatch: pytest.MonkeyPatch) -> Job:
    monkeypatch.setenv("PATH", f"{find_restic('newest').parent}:{os.environ['PATH']}")
    change_job_input(monkeypatch, user_job.base_dir, upload="1")
    (user_job.base_dir / "secrets" / RECOVERY_KEY).write_text("key\n")
    # Existing kits depend on this derivation.
    user_job.stored = user_job.stored.with_name(hmac.digest(b"key", b"repository:data", "sha256").hex()[:32])
    create_repository(user_job.stored, "key")
    return user_job


@contextmanager
def use_user_job(job: Job) -> Iterator[None]:
    key = (job.base_dir / "secrets" / RECOVERY_KEY).rename(job.base_dir / RECOVERY_KEY)
    with pytest.MonkeyPatch.context() as patch:
        change_job_input(patch, Path(os.environ[INPUT_VARIABLE]).parent, upload="")
        yield
    key.rename(job.base_dir / "secrets" / RECOVERY_KEY)


def save(job: Job, later_s: float = 0.0, plan_upload: PlanUpload = uploads.plan_upload) -> list[str]:
    """Run the job on a volume that is in use, and return its requests."""
    requests: list[str] = []
    job.store.on_request = requests.append
    for name in (MESSAGE_FILE, "saved"):
        (job.base_dir / name).unlink(missing_ok=True)
    uploading.back_up_volume(
        job.repository(),
        job.volume,
        CLUSTER_RETENTION,
        time.time() + later_s,
        is_quiesced=False,
        plan_upload=plan_upload,
    )
    return requests


def test_unchanged_volume_is_uploaded_daily_or_with_new_settings(job: Job, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(uploading, "settle_timestamps", Mock())
    assert save(job)
    with use_user_job(job):
        save(job)
    assert not save(job)
    assert {*job.reported_ids()} == job.stored_ids()
    change_job_input(monkeypatch, job.base_dir, upload="2")
    assert save(job)
    (job.base_dir / "secrets" / "AWS_ACCESS_KEY_ID").write_text("rotated")
    assert sum("/keys/ " in each for each in save(job)) == 3, "restic starts to upload, to tag, and to verify"
    assert save(job, DAY_S)
    assert not save(job, DAY_S)
    assert uploading.settle_timestamps.call_count == 4, "each upload must make later writes detectable"
    summaries = [each["summary"] for each in msgspec.json.decode(job.run_restic("snapshots", "--json"))]
    assert [each["files_unmodified"] for each in summaries] == [0, 1, 1, 0], "the daily upload reads every file"


def test_change_during_upload_causes_another_upload(job: Job) -> None:
    job.store.on_request = lambda line: "POST" in line and "/index/" in line and (job.volume / "late").touch()
    assert job.save().id != job.save().id


def test_requested_upload_replaces_deleted_repository(job: Job, monkeypatch: pytest.MonkeyPatch) -> None:
    first = job.save()
    job.stored.rename(job.base_dir / "away")
    change_job_input(monkeypatch, job.base_dir, upload="2")
    assert job.save().id != first.id
    assert (job.stored / "config").exists()


@pytest.mark.parametrize("damage", ["snapshot", "tree", "bytes"])
def test_lost_snapshot_is_found_and_replaced(job: Job, monkeypatch: pytest.MonkeyPatch, damage: str) -> None:
    def verify(saved: SavedVolume) -> dict[str, str]:
        checker = inspection.Inspection(lambda _, cache: job.repository(cache), lambda _: nullcontext())
        return checker.verify(Verify(to="", snapshots={"data": saved.id}))[0]

    monkeypatch.chdir(job.base_dir)
    (job.volume / "large").write_bytes(content := os.urandom(5000))
    lost = job.save()
    tree, pack = sorted(job.stored.glob("data/*/*"), key=lambda each: each.stat().st_size)
    if damage == "bytes":
        pack.write_bytes(bytes(100) + pack.read_bytes()[100:])
    else:
        (tree if damage == "tree" else next(job.stored.glob("snapshots/*"))).unlink()
    assert ("missing" if damage == "snapshot" else "damaged") in verify(lost)["data"]
    change_job_input(monkeypatch, job.base_dir, lost_snapshot=lost.id)
    saved = job.save()
    assert not verify(saved)
    restore(job, monkeypatch, saved.id)
    assert (job.volume / "large").read_bytes() == content


def test_unchanged_volume_hides_no_failure_or_warning(job: Job, monkeypatch: pytest.MonkeyPatch) -> None:
    save(job)
    assert not save(job)
    away = job.stored.rename(job.base_dir / "away")
    for tags in (("other",), ()):
        change_job_input(monkeypatch, job.base_dir, tags=tags)
        with pytest.raises(Unavailable, match="is missing from DESTINATION:"):
            save(job)
        assert "is missing from DESTINATION:" in job.message()
    away.rename(job.stored)
    with monkeypatch.context() as patch:
        patch.setattr(uploading, "list_expired_snapshots", Mock(side_effect=FailedPrecondition("denied")))
        save(job)
    assert "denied" in job.message()
    assert save(job)
    assert not job.message()


def test_upload_plan_replaces_fingerprint_and_time(job: Job) -> None:
    for as_of, (fingerprint, is_uploaded) in enumerate((("a", True), ("a", False), ("", True), ("", True))):
        plan = UploadPlan(fingerprint=fingerprint, as_of=as_of)
        (job.volume / "heartbeat").write_text(str(as_of))
        assert bool(save(job, plan_upload=Mock(return_value=plan))) == is_uploaded
        assert msgspec.json.decode((job.base_dir / "saved").read_bytes(), type=list[SavedVolume])[-1].at == as_of


def test_archive_of_stopped_database_is_not_uploaded_again(job: Job, monkeypatch: pytest.MonkeyPatch) -> None:
    change_job_input(monkeypatch, job.base_dir, tags=TAGS.format(), is_archive=True)
    progress = ArchiveProgress(periods=(Period(start=100, end=500),), fingerprint="idle", as_of=499)
    for name, content in ((MANIFEST_FILE, FULL), (PROGRESS_FILE, progress)):
        (job.volume / name).write_bytes(msgspec.json.encode(content))
    assert save(job)
    os.utime(job.volume / PROGRESS_FILE, (500, 500))
    assert [bool(save(job, each)) for each in (60, 120, 3600)] == [True, False, False]


def test_reads_write_nothing_and_ignore_exclusive_lock(job: Job, monkeypatch: pytest.MonkeyPatch) -> None:
    saved, locks = job.save(), {}
    job.store.on_request = lambda line: (
        line.startswith("DELETE") and locks.update({x: x.read_bytes() for x in (job.stored / "locks").iterdir()})
    )
    job.repository().run("check")
    [(path, content)] = locks.items()
    path.write_bytes(content)
    methods = set()
    job.store.on_request = lambda line: methods.add(line.split()[0])
    repository = job.repository("n2")
    [snapshot] = repository.read_listing().snapshots
    assert snapshot.size_bytes == len("rows")
    assert not repository.is_snapshot_empty(snapshot)
    assert restoring.read_snapshot_file(repository, saved.id, "table") == "rows"
    shutil.rmtree(job.volume)
    monkeypatch.setenv(VOLUME_PATH_VARIABLE, str(job.volume))
    monkeypatch.setenv(SELECTION, "{}")
    restoring.run_restore_task(repository, time.time(), verify=True, read_all=True, has_dump=False)
    assert (job.volume / "table").read_text() == "rows"
    assert methods == {"GET", "HEAD"}
    repository.probe()
    assert "POST" in methods, "a probe verifies write access"


@pytest.mark.parametrize("command", ["backup", "check", "prune"])
def test_lock_of_unreachable_job_blocks_upload_only_during_prune(
    job: Job, command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_locked, may_finish, other = threading.Event(), threading.Event(), job.repository("n2")
    run = other.run

    def hold_lock(line: str) -> None:
        if line.startswith("DELETE") and "/locks/" in line and not is_locked.is_set():
            is_locked.set()
            may_finish.wait()

    def run_and_hold_lock(*arguments: str, directory: Path | None = None) -> str:
        if arguments[0] == command:
            job.store.on_request = hold_lock
        return run(*arguments, directory=directory)

    monkeypatch.setattr(other, "run", run_and_hold_lock)
    with ThreadPoolExecutor() as pool:
        arguments = (command, str(job.volume)) if command == "backup" else (command,)
        pool.submit(other.prune if command == "prune" else lambda: other.run(*arguments))
        try:
            assert is_locked.wait(scaled(30))
            if command == "check":  # This can be any command of an admin, who adds no marker.
                with pytest.raises(FailedPrecondition, match="another restic process"):
                    save(job)
                time.sleep(1)  # sleep: restic measures the lock's age, which counts from one second
            monkeypatch.setattr(restic, "ABANDONED_LOCK_S", 1.0 if command == "check" else 0.0)
            if command == "prune":
                with pytest.raises(FailedPrecondition, match="another restic process"):
                    save(job)
            else:
                save(job)
                assert CONSISTENT in job.repository().list_complete_snapshots()[-1].tags
        finally:
            may_finish.set()
    assert not other.list_all_snapshots().prune_markers


def test_restore_causes_no_branch_conflict_in_other_job(job: Job, monkeypatch: pytest.MonkeyPatch) -> None:
    first = job.save()
    with use_user_job(job):
        job.save()
    restore(job, monkeypatch, first.id)
    with use_user_job(job):
        job.save()
        assert not job.message()
    job.save()
    with use_user_job(job):
        restore(job, monkeypatch)
    good = job.save()
    assert not job.message()
    (job.volume / "table").unlink()
    job.save()
    assert parse_conflicting_snapshot(job.message())[:8] == good.id, "the restore applies only once"


def test_cluster_job_prunes_and_reports_only_remaining_snapshots(job: Job, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(uploading, "_CLUSTER_PRUNE_INTERVAL", 3)
    for number in range(3):
        (job.volume / "table").write_text(str(number))
        last = job.save("--keep-last=1")
    assert len([*(job.stored / "index").iterdir()]) == 1
    assert job.save("--keep-last=1") == last
    assert job.reported_ids() == [*job.stored_ids()] == [last.id]


def rewrite_with_same_size_and_time(path: Path) -> None:
    status = path.stat()
    path.write_text("ROWS")
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


def test_fingerprint_detects_each_kind_of_change(tmp_path: Path) -> None:
    file = tmp_path / "directory" / os.fsdecode(b"\xff")
    file.parent.mkdir()
    file.write_text("rows")
    (tmp_path / "loop").symlink_to(tmp_path)
    with file.open("r+b") as opened, mmap.mmap(opened.fileno(), 0) as mapped:
        changes: list[Callable[[], object]] = [
            lambda: rewrite_with_same_size_and_time(file),
            lambda: tmp_path.chmod(0o750),
        ]
        if subprocess.check_output(("stat", "-f", "-c%T", tmp_path), text=True).startswith(("ext", "xfs", "btrfs")):
            changes += [lambda: mapped.write(b"x")] * 2
        for change in (*changes, (tmp_path / "loop").unlink):
            before = fingerprint_tree(tmp_path)
            settle_timestamps(tmp_path)
            assert fingerprint_tree(tmp_path) == before
            change()
            assert fingerprint_tree(tmp_path) != before
    assert not fingerprint_tree(tmp_path / "missing")


def test_cluster_retention_covers_week_with_few_snapshots() -> None:
    times = (datetime.fromtimestamp(each, UTC).isoformat() for each in range(0, 12 * DAY_S, 300))
    snapshots = [Snapshot(id=f"{number:012}", time=each) for number, each in enumerate(times)]
    retained = {*snapshots} - {*list_expired_snapshots(snapshots, snapshots[-1], CLUSTER_RETENTION)}
    assert len(retained) <= 90
    assert min(each.created_at for each in retained) < snapshots[-1].created_at - 7 * DAY_S
