"""The task of a backup job, with each supported restic and a real backup store."""

from __future__ import annotations

import errno
import hashlib
import os
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from swarmbus.features.volume_backups.core.branches import Lineage
from swarmbus.features.volume_backups.core.snapshot_selection import SELECTION, SnapshotSelector
from swarmbus.features.volume_backups.programs import change_detection, restic, uploading
from swarmbus.features.volume_backups.programs.restic_rest_server import RepositoryServer
from swarmbus.features.volume_backups.programs.restoring import restore_snapshot
from swarmbus.features.volume_backups.records import BACKUP_SERVER_SECRET, FILL, KEY
from swarmbus.features.volume_backups.system_tasks import TESTED_VOLUME
from swarmbus.kit.errors import DataLoss, FailedPrecondition, Unavailable
from swarmbus.kit.model.objects import SavedVolume
from swarmbus.kit.model.storage.volume_copies import CACHE, MESSAGE_FILE, READ_FILE, RESULT, VOLUME_PATH_VARIABLE
from tests.support.inputs.task_input import change_job_input
from tests.support.third_party.restic_repository import create_repository
from tests.support.third_party.restic_versions import restic_version  # noqa: F401
from tests.support.waiting import wait_until

pytestmark = pytest.mark.usefixtures("restic_version")
SHORT_STALL_S = 0.5
WEEK_S = 7 * 86400


class Store(RepositoryServer):
    """A backup store that can stop responding, and that calls ``on_request`` with each request's first line."""

    on_request: Callable[[str], None] = staticmethod(lambda _: None)

    def __init__(self, directory: Path) -> None:
        super().__init__(0, directory, b"word")
        store = self

        class Handler(self.RequestHandlerClass):
            def parse_request(self) -> bool:
                store.on_request(self.raw_requestline.decode())
                return super().parse_request()

        self.RequestHandlerClass = Handler


class Job:
    """A volume, its repository, and the files that an agent provides."""

    def __init__(self, base_dir: Path, store: Store) -> None:
        self.base_dir, self.store = base_dir, store
        self.volume, self.stored = base_dir / "volumes" / "data", store.directory / "data"
        self.volume.mkdir(parents=True)
        (self.volume / "table").write_text("rows")
        (base_dir / "secrets").mkdir()
        (base_dir / "secrets" / KEY).write_text("key")
        (base_dir / "secrets" / BACKUP_SERVER_SECRET).write_text("word")
        create_repository(self.stored, "key")

    def repository(self, node: str = "n1", stall_s: float = restic.STALL_S) -> restic.ResticRepository:
        environment = {
            **os.environ,
            "SWARMBUS_SECRETS_DIR": str(self.base_dir / "secrets"),
            CACHE: str(self.base_dir / f"cache-{node}"),
        }
        return restic.ResticRepository("data", "n2:/backups", self.store.server_port, environment, stall_s)

    def save(self, *keep: str, node: str = "n1", weeks_later: int = 0, **options: object) -> SavedVolume:
        (self.base_dir / MESSAGE_FILE).unlink(missing_ok=True)
        now = time.time() + weeks_later * WEEK_S
        return uploading.back_up_volume(self.repository(node), self.volume, keep, now, is_quiesced=True, **options)

    def command(self, *arguments: str) -> list[str]:
        """Return a restic command that opens the repository's directory, as an administrator would."""
        key = str(self.base_dir / "secrets" / KEY)
        return ["restic", "--no-cache", "-q", "-r", str(self.stored), "-p", key, *arguments]

    def run_restic(self, *arguments: str) -> str:
        return subprocess.run(
            self.command(*arguments), cwd=self.volume.parent, check=True, capture_output=True, text=True
        ).stdout

    def stored_ids(self) -> set[str]:
        return {path.name[:8] for path in (self.stored / "snapshots").iterdir()}

    def counted_ids(self) -> list[str]:
        return [each.id[:8] for each in self.repository("elsewhere").list_complete_snapshots()]

    def reported_ids(self) -> list[str]:
        return [each.id for each in msgspec.json.decode((self.base_dir / "saved").read_bytes(), type=list[SavedVolume])]

    def message(self) -> str:
        path = self.base_dir / MESSAGE_FILE
        return path.read_text() if path.exists() else ""


@pytest.fixture
def job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Job]:
    monkeypatch.setenv(RESULT, str(tmp_path / "saved"))
    monkeypatch.setattr(change_detection, "sync_file_system", lambda _: None)  # It would flush the other tests' files.
    with Store(tmp_path / "backups") as store:
        thread = threading.Thread(target=store.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield Job(tmp_path, store)
        finally:
            store.shutdown()
            thread.join()


def add_unreadable_snapshot(directory: Path) -> Path:
    path = directory / hashlib.sha256(b"damaged" * 9).hexdigest()
    path.write_bytes(b"damaged" * 9)
    return path


def enforce_file_modes(job: Job, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run restic without root's permission to read every file."""
    if os.geteuid() == 0:
        wrapper = job.base_dir / "bin" / "restic"
        wrapper.parent.mkdir()
        drop = "setpriv --bounding-set=-dac_override,-dac_read_search"
        wrapper.write_text(f'#!/bin/sh\nexec {drop} {shutil.which("restic")} "$@"\n')
        wrapper.chmod(0o755)
        monkeypatch.setenv("PATH", f"{wrapper.parent}:{os.environ['PATH']}")


def test_incomplete_backup_snapshots_are_not_listed_or_retained(job: Job, monkeypatch: pytest.MonkeyPatch) -> None:
    job.run_restic("backup", "--host", "data", "--time", "2020-01-01 01:00:00", "data")  # as earlier releases did
    [old] = job.stored_ids()
    killed = ("--tag", restic.PENDING, "--time", "2020-01-01 02:00:00")
    job.run_restic("backup", "--host", "data", *killed, "data")
    enforce_file_modes(job, monkeypatch)
    (job.volume / "table").chmod(0)
    with pytest.raises(FailedPrecondition, match=r"cannot read all files: .*/data/table: .*[Pp]ermission denied"):
        job.save("--keep-daily=2")
    assert "data/table" in job.message()
    assert (job.base_dir / READ_FILE).exists(), "a stopped service starts again before the cleanup"
    assert len(job.stored_ids()) == 2, "the rejected snapshot is deleted"
    assert job.counted_ids() == [old]
    (job.volume / "table").chmod(0o600)
    made = job.save("--keep-daily=2")
    assert job.reported_ids() == [old, made.id]
    assert job.stored_ids() == {old, made.id}
    assert made.at == job.repository().list_complete_snapshots()[-1].created_at, (
        "restoring the listed time selects this snapshot"
    )
    assert not job.message()


def test_backup_retention_does_not_delete_snapshots_of_other_backup_jobs(
    job: Job, monkeypatch: pytest.MonkeyPatch
) -> None:
    job.run_restic("backup", "--host", "data", "--time", "2020-01-01 01:00:00", "data")
    [old] = job.stored_ids()
    job.run_restic("backup", "--host", "other", "--tag", "this-job", "data")
    uploading_tags = ",".join((restic.PENDING, *Lineage(token="a" * 12, branch="a" * 12, number=1).format_tags()))
    job.run_restic("backup", "--host", "data", "--tag", uploading_tags, "data")
    others = job.stored_ids()
    change_job_input(monkeypatch, job.base_dir, retention_tag="this-job")
    job.save("--keep-last=1")
    made = job.save("--keep-last=1")
    assert job.reported_ids() == [old, made.id]
    assert job.stored_ids() == {*others, made.id}

    add_unreadable_snapshot(job.stored / "snapshots")
    job.save("--keep-last=1")
    assert "restic cannot load every snapshot" in job.message()
    assert made.id in job.stored_ids()


def test_backup_succeeds_when_files_are_deleted_while_it_runs(job: Job) -> None:
    churn = """
import itertools, os
for n in itertools.count():
    os.mkdir(f"d{n}"); os.symlink("x", f"d{n}/link"); open(f"f{n}", "w").close()
    open("journal", "w").close(); os.unlink("journal")
    if n >= 100:
        os.unlink(f"d{n - 100}/link"); os.rmdir(f"d{n - 100}"); os.unlink(f"f{n - 100}")
"""
    with subprocess.Popen([sys.executable, "-c", churn], cwd=job.volume) as writer:
        try:
            wait_until(lambda: len(list(job.volume.iterdir())) > 200, "the writer has created enough files")
            made = job.save()
        finally:
            writer.kill()
    assert job.run_restic("dump", made.id, "/data/table") == "rows"


def test_locked_restic_repository_causes_warning_instead_of_corruption_error(job: Job) -> None:
    first = job.save()
    holder = job.command("backup", "--stdin", "--host", "other")
    with subprocess.Popen(holder, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        try:
            wait_until(
                lambda: [each for each in (job.stored / "locks").iterdir() if len(each.name) == 64],
                "the repository has a lock file",
            )
            second = job.save("--keep-last=1")
            assert "old snapshots were not deleted: another restic process" in job.message()
            assert "the integrity check did not finish" in job.message()
            assert job.reported_ids() == job.counted_ids() == [first.id, second.id]
            assert job.run_restic("dump", "latest", "/data/table") == "rows"
            with pytest.raises(FailedPrecondition, match="another restic process"):
                job.repository().verify_all_data(time.time())
        finally:
            process.kill()
    third = job.save("--keep-last=2")
    assert job.reported_ids() == [second.id, third.id]
    assert not job.message()
    last = job.save("--keep-last=1")
    assert job.reported_ids() == [last.id]
    newest = job.save("--keep-last=1")
    assert job.stored_ids() == {newest.id}, "no marker outlives its snapshot"


def test_corrupt_repository_fails_every_backup_until_full_check_passes(
    job: Job, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(3):  # a sample of 5% reads one of these packs
        (job.volume / "table").write_bytes(os.urandom(50_000))
        job.run_restic("backup", "--host", "data", "--time", f"2020-01-0{number + 1} 01:00:00", "data")
    old = job.stored_ids()
    pack = max((job.stored / "data").glob("*/*"), key=lambda path: path.stat().st_size)
    intact = pack.read_bytes()
    pack.chmod(0o600)
    pack.write_bytes(intact[:1000] + bytes(100) + intact[1100:])
    with pytest.raises(DataLoss, match="the backup repository is damaged"):
        job.repository("n3").verify_all_data(time.time())
    with pytest.raises(DataLoss, match="the backup repository is damaged"):
        job.save("--keep-last=1")
    assert "the backup repository is damaged" in job.message()
    assert old <= job.stored_ids()
    monkeypatch.setenv("SWARMBUS_SECRETS_DIR", str(job.base_dir / "secrets"))
    monkeypatch.setenv(CACHE, str(job.base_dir / "cache-n4"))
    monkeypatch.setenv(VOLUME_PATH_VARIABLE, str(job.base_dir / "tested"))
    monkeypatch.setenv(TESTED_VOLUME, "data")
    monkeypatch.setenv(SELECTION, "{}")
    fill = (Path(sys.executable).with_name("swarmctl"), *FILL[1:], "data", "n2:/backups", str(job.store.server_port))
    restore_test = subprocess.run(fill, capture_output=True, text=True, check=False)
    assert (restore_test.returncode, "the backup repository is damaged" in restore_test.stderr) == (1, True)
    pack.write_bytes(intact)
    made = job.save("--keep-last=1")
    assert job.stored_ids() == {made.id}


def test_failed_weekly_repository_check_is_repeated_on_next_backup(job: Job) -> None:
    (job.volume / "table").write_bytes(os.urandom(50_000))
    job.save()
    job.repository().verify_all_data(time.time())
    pack = max((job.stored / "data").glob("*/*"), key=lambda path: path.stat().st_size)
    pack.write_bytes(pack.read_bytes() + b"extra")  # every check notices a wrong size
    for _ in range(2):
        with pytest.raises(DataLoss, match="the backup repository is damaged"):
            job.save(weeks_later=1)


def test_backup_store_errors_include_cause_and_path(job: Job, monkeypatch: pytest.MonkeyPatch) -> None:
    job.save()
    real_open, real_fsync = Path.open, os.fsync

    def fail_large_files(descriptor: int) -> None:
        if threading.current_thread() is not threading.main_thread() and os.fstat(descriptor).st_size > 10_000:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        real_fsync(descriptor)

    def deny_keys(path: Path, *arguments: Any, **options: Any) -> Any:
        if path.parent.name == "keys":
            raise OSError(errno.EACCES, os.strerror(errno.EACCES), str(path))
        return real_open(path, *arguments, **options)

    (job.volume / "table").write_bytes(os.urandom(50_000))
    monkeypatch.setattr(os, "fsync", fail_large_files)
    with pytest.raises(FailedPrecondition, match=f"No space left on device: {job.stored}"):
        job.save()
    monkeypatch.setattr(Path, "open", deny_keys)
    with pytest.raises(Unavailable, match=f"Permission denied: {job.stored}/keys/.*chown -R"):
        uploading.check_repository_usable(job.repository())
    assert "word" not in job.message().replace("password", "")


def test_deleted_backup_repository_is_reported_instead_of_recreated(job: Job) -> None:
    job.repository().open()
    shutil.rmtree(job.stored)
    with pytest.raises(Unavailable, match="is missing from n2:/backups"):
        uploading.check_repository_usable(job.repository())
    assert not job.stored.exists()


def test_connection_error_is_not_reported_as_missing_repository(job: Job) -> None:
    job.repository().open()
    job.store.shutdown()
    job.store.server_close()
    with pytest.raises(Unavailable, match="cannot open the repository at n2:/backups") as raised:
        uploading.check_repository_usable(job.repository(stall_s=SHORT_STALL_S))
    assert job.message() == str(raised.value)
    assert "swarm:word" not in job.message()


def test_backup_of_stopped_service_fails_when_destination_stops_responding(job: Job) -> None:
    is_silent, is_over = threading.Event(), threading.Event()

    def hang_from_first_upload(request: str) -> None:
        if request.startswith("POST /data/data/"):
            is_silent.set()
        if is_silent.is_set():
            is_over.wait()

    job.store.on_request = hang_from_first_upload
    try:
        with pytest.raises(Unavailable, match="cannot reach n2:/backups"):
            job.repository(stall_s=SHORT_STALL_S).back_up(job.volume, is_quiesced=True)
    finally:
        is_over.set()
    assert not job.stored_ids()


@pytest.mark.parametrize("damaged", ["data", "snapshots"])
def test_restore_names_newest_intact_snapshot_instead_of_using_it(job: Job, damaged: str) -> None:
    intact, target = job.save(), job.base_dir / "restored"
    before = set((job.stored / damaged).rglob("*"))
    for content in ("second", "third"):
        (job.volume / "table").write_text(content)
        job.save()
    for path in (each for each in (job.stored / damaged).rglob("*") if each.is_file() and each not in before):
        path.chmod(0o600)
        path.write_bytes(bytes(path.stat().st_size))
    with pytest.raises(FailedPrecondition, match=f"newest intact backup is snapshot {intact.id}"):
        restore_snapshot(job.repository("new"), target, SnapshotSelector(), verify=False)
    assert not target.exists()
    restore_snapshot(job.repository("new"), target, SnapshotSelector(id=intact.id, until=0.0), verify=False)
    assert (target / "table").read_text() == "rows"
