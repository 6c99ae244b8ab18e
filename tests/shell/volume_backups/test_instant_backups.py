"""Backs up real writers with restic and the agent's pauses, and checks what a restore returns."""

from __future__ import annotations

import os
import shutil
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from swarmbus.agent.drivers.api import UsageSource
from swarmbus.agent.shell.volume_copy_pauses import pause_tasks
from swarmbus.features.volume_backups.programs import uploading
from swarmbus.features.volume_backups.records import CONSISTENT, INCONSISTENT, PAUSE_SUFFIX
from swarmbus.features.volume_backups.task_messages import EARLIER_INSTANT, reports_inconsistency, reports_used_pause
from swarmbus.kit.model.storage.volume_copies import MESSAGE_FILE, PAUSE_FILE, PAUSE_MAX_S, PAUSE_REQUEST_FILE
from tests.shell.volume_backups import test_backup_job
from tests.shell.volume_backups.test_backup_job import Job
from tests.shell.volume_backups.test_database_backups import restore
from tests.support.inputs.task_input import change_job_input
from tests.support.oracles.file_trees import scratch_directory
from tests.support.oracles.invariant_writers import POSTGRESQL, check_copy, run_writer

pytestmark = pytest.mark.skipif(shutil.which("restic") is None, reason="restic is not installed")
job = test_backup_job.job


@contextmanager
def serve_pauses(job: Job, pid: int) -> Iterator[list[float]]:
    """Pause a process's session on request, as the agent does, and yield the duration of each pause."""
    pauses: list[float] = []
    is_over, request = threading.Event(), job.base_dir / PAUSE_REQUEST_FILE

    def serve() -> None:
        while not is_over.wait(0.01):
            if request.exists():
                request.unlink()
                sources = {"writer": UsageSource(pid=pid)}
                pauses.append(pause_tasks(sources, PAUSE_MAX_S, job.base_dir / "resume", job.base_dir / PAUSE_FILE))

    thread = threading.Thread(target=serve)
    thread.start()
    try:
        yield pauses
    finally:
        is_over.set()
        thread.join()


def save(job: Job, later_s: float = 0.0) -> float:
    """Run the job, and return the time that it reports."""
    (job.base_dir / MESSAGE_FILE).unlink(missing_ok=True)
    saved = uploading.back_up_volume(job.repository(), job.volume, (), time.time() + later_s, is_quiesced=False)
    assert saved is not None
    return saved.at


@pytest.mark.parametrize(
    ("kind", "pause_count"),
    [
        ("sqlite-delete", 0),
        ("sqlite-wal", 0),
        pytest.param(
            POSTGRESQL, 1, marks=pytest.mark.skipif(not Path("/usr/lib/postgresql").exists(), reason="needs PostgreSQL")
        ),
    ],
)
def test_busy_database_is_restored_at_one_instant_without_hook(job: Job, kind: str, pause_count: int) -> None:
    with scratch_directory() as scratch:
        job.volume = scratch / "data"
        with run_writer(kind, job.volume) as writer, serve_pauses(job, writer.pid) as pauses:
            at = save(job)
        assert (job.message(), len(pauses), len(job.stored_ids())) == ("", pause_count, 1)
        assert check_copy(kind, restore(job)) <= at
        assert not job.message()


def test_change_during_upload_in_place_causes_staged_upload(job: Job) -> None:
    job.store.on_request = lambda line: "POST /data/index/" in line and (job.volume / "late").touch()
    save(job)
    assert (sorted(os.listdir(restore(job))), len(job.stored_ids())) == (["late", "table"], 1)


def test_writers_pause_once_an_hour_unless_user_requests_it(job: Job, monkeypatch: pytest.MonkeyPatch) -> None:
    change_job_input(monkeypatch, job.base_dir, upload="1")
    with run_writer("pages", job.volume, interval_s=0.0) as writer, serve_pauses(job, writer.pid) as pauses:
        at = save(job)
        assert (save(job, 300), job.message(), len(job.stored_ids())) == (at, EARLIER_INSTANT, 1)

        job.run_restic("forget", *job.stored_ids())  # As for the volume's other job, which has its own repository.
        assert (save(job, 600), job.message()) == (at, EARLIER_INSTANT)
        assert check_copy("pages", restore(job)) <= at

        change_job_input(monkeypatch, job.base_dir, request="1")
        assert save(job, 900) > at
        assert (reports_inconsistency(job.message()), reports_used_pause(job.message()), len(pauses)) == (True, True, 1)

        change_job_input(monkeypatch, job.base_dir, request=f"2{PAUSE_SUFFIX}")
        at = save(job)
        assert (job.message(), save(job, 1800)) == ("", at)
        assert (save(job, 3600) > at, job.message()) == (True, "")
    assert (len(pauses), max(pauses) < PAUSE_MAX_S) == (3, True)
    tags = [{CONSISTENT, INCONSISTENT} & {*each.tags} for each in job.repository().list_complete_snapshots()]
    assert tags == [{CONSISTENT}, {INCONSISTENT}, {CONSISTENT}, {CONSISTENT}]
    check_copy("pages", restore(job))


def test_snapshot_is_marked_when_pause_misses_writer(job: Job) -> None:
    with run_writer("pages", job.volume, interval_s=0.0), serve_pauses(job, 0):
        save(job)
    assert "changed even during a pause" in job.message()
    assert (restore(job) / "table").read_text() == "rows"
    assert reports_inconsistency(job.message())
