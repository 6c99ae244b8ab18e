"""Tests what a backup reports about the files of databases, and what a restore does with them, using real restic."""

from __future__ import annotations

import os
import re
import shutil
import signal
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
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.status.backup_messages import parse_dump_path, reports_inconsistency
from swarmbus.kit.model.storage.volume_copies import HOOK_STARTED_FILE, MESSAGE_FILE, UNUSED_FILE
from tests.shell.volume_backups import test_backup_job
from tests.shell.volume_backups.test_backup_job import Job
from tests.support.paths import ROOT
from tests.support.third_party.restic_versions import SYSTEM_VERSION_IN_CI, restic_version  # noqa: F401
from tests.support.waiting import wait_until
from tests.unit.cli.test_database_files import BASE_BACKUP, DUMP, POSTGRESQL, SQLITE, write_files

pytestmark = [
    pytest.mark.usefixtures("restic_version"),
    pytest.mark.parametrize("restic_version", SYSTEM_VERSION_IN_CI, indirect=True),
]
job = test_backup_job.job
TRANSFER = """begin immediate;
update accounts set balance = balance - 1 where id = 1; update accounts set balance = balance + 1 where id = 2000;
commit; pragma wal_checkpoint(restart);"""


def back_up(job: Job, hook: str = "", *, is_quiesced: bool = False) -> str:
    """Run a hook and a backup as the agent does, and return the backup's warning."""
    (job.base_dir / MESSAGE_FILE).unlink(missing_ok=True)
    (job.base_dir / HOOK_STARTED_FILE).unlink(missing_ok=True)
    if hook:
        (job.base_dir / HOOK_STARTED_FILE).touch()
        subprocess.run(["sh", "-c", hook], cwd=job.volume, check=True)
    uploading.back_up_volume(job.repository(), job.volume, (), time.time(), is_quiesced=is_quiesced)
    return job.message()


def restore(job: Job, *, has_dump: bool = False) -> Path:
    """Restore the newest snapshot, and return its directory."""
    target = job.volume.with_name("restored")
    shutil.rmtree(target, ignore_errors=True)
    (job.base_dir / MESSAGE_FILE).unlink(missing_ok=True)
    restore_snapshot(job.repository(), target, SnapshotSelector(), verify=False, has_dump=has_dump)
    return target


@pytest.mark.skipif(shutil.which("sqlite3") is None, reason="sqlite3 is not installed")
@pytest.mark.parametrize("mode", ["wal", "delete"])
def test_sqlite_recipe_restores_consistent_database_under_load(job: Job, mode: str) -> None:
    [recipe] = re.findall(r"\| SQLite, container \| `(.+)` \|", (ROOT / "docs/guides/backup-restore.md").read_text())
    path = job.volume / "app.db"
    with closing(sqlite3.connect(path)) as database, database:
        database.execute(f"pragma journal_mode = {mode}")
        database.execute("create table accounts (id integer primary key, balance, filler)")
        database.executemany("insert into accounts values (?, 0, zeroblob(1000))", [(each,) for each in range(1, 2001)])
    created_at = path.stat().st_mtime
    load = 'while :; do echo "$1"; sleep 0.05; done | sqlite3 -cmd ".timeout 60000" app.db'
    command = ["sh", "-c", load, "sh", TRANSFER]
    with subprocess.Popen(command, cwd=job.volume, stdout=subprocess.DEVNULL, start_new_session=True) as writer:
        try:
            wait_until(lambda: path.stat().st_mtime > created_at, "the writer has committed")
            assert "a running SQLite database ('app.db')" in back_up(job)
            restore(job)
            assert reports_inconsistency(job.message())
            assert not back_up(job, recipe.replace("/data", str(job.volume)))
        finally:
            os.killpg(writer.pid, signal.SIGKILL)
    restored = restore(job)
    assert (sorted(os.listdir(restored)), job.message()) == (["app.db", "table"], "")
    with closing(sqlite3.connect(restored / "app.db")) as database:
        assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
        assert database.execute("pragma journal_mode").fetchall() == [(mode,)]
        assert database.execute("select sum(balance), max(balance) > 0 from accounts").fetchall() == [(0, 1)]


def test_restore_ignores_consistent_copy_that_earlier_backup_left(job: Job) -> None:
    write_files(job.volume, POSTGRESQL | BASE_BACKUP)
    os.utime(job.volume / "pgsql_tmp.consistent/backup_label", (time.time() - 60,) * 2)
    assert reports_inconsistency(back_up(job, "true"))
    assert (restore(job) / "base/1/table").read_text() == "live"
    assert reports_inconsistency(job.message())
    assert not back_up(job, "touch pgsql_tmp.consistent/backup_label")
    assert ((restore(job) / "base/1/table").read_text(), job.message()) == ("copied", "")


@pytest.mark.parametrize("is_quiesced", [True, False])
def test_files_of_killed_database_cause_no_warning(job: Job, is_quiesced: bool) -> None:
    write_files(job.volume, POSTGRESQL | BASE_BACKUP)
    if not is_quiesced:
        (job.base_dir / UNUSED_FILE).touch()
    assert not back_up(job, is_quiesced=is_quiesced)
    assert ((restore(job) / "base/1/table").read_text(), job.message()) == ("live", "")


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
    assert (parse_dump_path(job.message()), os.listdir(job.volume.parent)) == ("dump", ["data"])
    monkeypatch.setenv(PREFERS_DUMP, "")
    assert ((restore(job) / "dump").read_text(), parse_dump_path(job.message())) == (DUMP, "dump")
    monkeypatch.setenv(TESTED_VOLUME, "data")
    with pytest.raises(FailedPrecondition, match="not consistent"):
        restore(job)
