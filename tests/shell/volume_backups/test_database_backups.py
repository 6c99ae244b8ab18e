"""Tests the copies and dumps that hooks write, and what a restore does with them, using real restic."""

from __future__ import annotations

import os
import shutil
import sqlite3
import subprocess
import time
from contextlib import closing
from pathlib import Path

import pytest

from swarmbus.features.volume_backups.core.snapshot_selection import SnapshotSelector
from swarmbus.features.volume_backups.programs import uploading
from swarmbus.features.volume_backups.programs.restoring import restore_snapshot
from swarmbus.features.volume_backups.records import PREFERS_DUMP
from swarmbus.features.volume_backups.system_tasks import TESTED_VOLUME
from swarmbus.features.volume_backups.task_messages import reports_inconsistency
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.storage.volume_copies import HOOK_STARTED_FILE, MESSAGE_FILE
from tests.shell.volume_backups import test_backup_job
from tests.shell.volume_backups.test_backup_job import Job
from tests.support.third_party.restic_versions import SYSTEM_VERSION_IN_CI, restic_version  # noqa: F401
from tests.unit.cli.test_database_files import BASE_BACKUP, DUMP, POSTGRESQL, SQLITE, write_files

pytestmark = [
    pytest.mark.usefixtures("restic_version"),
    pytest.mark.parametrize("restic_version", SYSTEM_VERSION_IN_CI, indirect=True),
]
job = test_backup_job.job


def back_up(job: Job, hook: str = "") -> str:
    """Run a hook and a backup as the agent does, and return the backup's warning."""
    (job.base_dir / MESSAGE_FILE).unlink(missing_ok=True)
    (job.base_dir / HOOK_STARTED_FILE).unlink(missing_ok=True)
    if hook:
        (job.base_dir / HOOK_STARTED_FILE).write_text(hook)
        subprocess.run(["sh", "-c", hook], cwd=job.volume, check=True)
    uploading.back_up_volume(job.repository(), job.volume, (), time.time(), is_quiesced=False)
    return job.message()


def restore(job: Job, *, has_dump: bool = False) -> Path:
    """Restore the newest snapshot, and return its directory."""
    target = job.volume.with_name("restored")
    shutil.rmtree(target, ignore_errors=True)
    (job.base_dir / MESSAGE_FILE).unlink(missing_ok=True)
    restore_snapshot(job.repository(), target, SnapshotSelector(), verify=False, has_dump=has_dump)
    return target


@pytest.mark.skipif(shutil.which("sqlite3") is None, reason="sqlite3 is not installed")
def test_database_that_hook_has_copied_is_not_staged_and_restores_from_that_copy(job: Job) -> None:
    hook = 'sqlite3 bank.db ".timeout 60000" "begin; pragma schema_version" ".backup bank.db.consistent"'
    with closing(sqlite3.connect(job.volume / "bank.db", check_same_thread=False, autocommit=True)) as database:
        database.executescript("pragma journal_mode = wal; create table orders (id)")
        job.store.on_request = lambda line: (
            "POST /data/index/" in line and database.execute("insert into orders values (1)")
        )
        assert not back_up(job, hook)
    assert not list(job.base_dir.glob("staging"))
    restored = restore(job)
    assert (sorted(os.listdir(restored)), job.message()) == (["bank.db", "table"], "")
    with closing(sqlite3.connect(restored / "bank.db")) as database:
        assert database.execute("select * from orders").fetchall() == []


def test_restore_ignores_consistent_copy_that_earlier_backup_left(job: Job) -> None:
    write_files(job.volume, POSTGRESQL | BASE_BACKUP)
    os.utime(job.volume / "pgsql_tmp.consistent/backup_label", (time.time() - 60,) * 2)
    assert not back_up(job, "true")
    assert ((restore(job) / "base/1/table").read_text(), job.message()) == ("live", "")
    assert not back_up(job, "touch pgsql_tmp.consistent/backup_label")
    assert ((restore(job) / "base/1/table").read_text(), job.message()) == ("copied", "")


@pytest.mark.parametrize(("age_s", "restored"), [(30, "copied"), (3600, "live")])
def test_sqlite_copy_in_snapshot_of_earlier_release_is_used_or_reported(job: Job, age_s: int, restored: str) -> None:
    write_files(job.volume, {"app.db": f"{SQLITE}live", "app.db.consistent": f"{SQLITE}copied"})
    os.utime(job.volume / "app.db", (time.time() - 20,) * 2)
    os.utime(job.volume / "app.db.consistent", (time.time() - age_s,) * 2)
    job.run_restic("backup", "--host", "data", "data")
    assert (restore(job) / "app.db").read_text() == SQLITE + restored
    assert ("'app.db.consistent' was not used" in job.message()) == (restored == "live")


def test_live_files_are_rejected_if_hook_writes_dump_in_unknown_format(
    job: Job, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_files(job.volume, {"ibdata1": "x", "ibtmp1": "x", "all.age": "encrypted"})
    job.run_restic("backup", "--host", "data", "data")
    monkeypatch.setenv(PREFERS_DUMP, "yes")
    with pytest.raises(FailedPrecondition, match="not consistent"):
        restore(job, has_dump=True)


def test_snapshot_of_earlier_release_with_dump_is_restored_only_on_request(
    job: Job, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_files(job.volume, POSTGRESQL | {"dump": DUMP})
    job.run_restic("backup", "--host", "data", "data")
    monkeypatch.setenv(PREFERS_DUMP, "yes")
    with pytest.raises(FailedPrecondition, match="not consistent"):
        restore(job)
    assert ("a dump in the file 'dump'" in job.message(), os.listdir(job.volume.parent)) == (True, ["data"])
    monkeypatch.setenv(PREFERS_DUMP, "")
    assert ((restore(job) / "dump").read_text(), reports_inconsistency(job.message())) == (DUMP, True)
    monkeypatch.setenv(TESTED_VOLUME, "data")
    with pytest.raises(FailedPrecondition, match="not consistent"):
        restore(job)
