"""Backups and restores of volumes whose histories diverge, with each supported restic."""

from __future__ import annotations

import errno
import os
import re
import shutil
import time
from unittest.mock import Mock

import msgspec
import pytest

from swarmbus.features.volume_backups.core.snapshot_selection import SELECTION, build_snapshot_selector
from swarmbus.features.volume_backups.programs import restoring
from swarmbus.features.volume_backups.programs.upload_plans import UploadPlan
from swarmbus.features.volume_backups.records import RESTORED_PATHS
from swarmbus.features.volume_backups.task_messages import parse_conflicting_snapshot, reports_branch_choices
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.storage.volume_copies import VOLUME_PATH_VARIABLE
from tests.shell.volume_backups import test_backup_job
from tests.shell.volume_backups.test_backup_job import Job
from tests.support.inputs.task_input import change_job_input
from tests.support.third_party.restic_versions import restic_version  # noqa: F401

pytestmark = pytest.mark.usefixtures("restic_version")
job = test_backup_job.job


def restore(job: Job, monkeypatch: pytest.MonkeyPatch, at: str = "") -> None:
    shutil.rmtree(job.volume, ignore_errors=True)
    monkeypatch.setenv(VOLUME_PATH_VARIABLE, str(job.volume))
    selection = build_snapshot_selector(at or None, "data", (), time.time())
    monkeypatch.setenv(SELECTION, msgspec.json.encode(selection).decode())
    restoring.run_restore_task(job.repository(), time.time(), verify=True, read_all=False, has_dump=False)


def test_rolled_back_volume_starts_branch_and_restore_resolves_it(job: Job, monkeypatch: pytest.MonkeyPatch) -> None:
    job.save()
    disk = shutil.copytree(job.volume, job.base_dir / "disk")
    (job.volume / "table").write_text("more rows")
    good = job.save()
    shutil.rmtree(job.volume)
    disk.rename(job.volume)
    stale = job.save("--keep-last=1")
    other = parse_conflicting_snapshot(job.message())
    assert other[:8] == good.id
    with pytest.raises(FailedPrecondition):
        restore(job, monkeypatch)
    assert reports_branch_choices(job.message())
    assert re.findall(r"--at (\w{8})", job.message()) == [good.id, stale.id]
    restore(job, monkeypatch, other)
    assert (job.volume / "table").read_text() == "more rows"
    last = job.save("--keep-last=1", node="n2")
    assert not job.message()
    assert job.stored_ids() == {stale.id, last.id}


def test_emptied_volume_starts_branch_and_keep_current_applies_once(job: Job, monkeypatch: pytest.MonkeyPatch) -> None:
    job.run_restic("backup", "--host", "data", "data")  # as earlier releases did
    [good] = job.stored_ids()
    (job.volume / "table").unlink()
    job.save("--keep-last=1")
    assert parse_conflicting_snapshot(job.message())[:8] == good
    change_job_input(monkeypatch, job.base_dir, keep_current=str(time.time()))
    (job.volume / "table").write_text("new rows")
    chosen = job.save("--keep-last=1")
    assert not job.message()
    assert job.stored_ids() == {good, chosen.id}
    shutil.rmtree(job.volume)
    job.volume.mkdir()
    job.save()
    assert parse_conflicting_snapshot(job.message())[:8] == chosen.id


def test_always_empty_volume_keeps_its_branch_without_extended_attributes(
    job: Job, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "setxattr", Mock(side_effect=OSError(errno.ENOTSUP, "not supported")))
    (job.volume / "table").unlink()
    job.run_restic("backup", "--host", "data", "data")
    job.save()
    requests: list[str] = []
    job.store.on_request = requests.append
    job.save("--keep-within=1d")
    assert not job.message()
    assert sum(each.startswith("POST /data/locks/") for each in requests) == 2, "a routine run only uploads and tags"


def test_upload_plan_and_partial_restore(job: Job, monkeypatch: pytest.MonkeyPatch) -> None:
    plans = UploadPlan(skip_reason="no base backup"), UploadPlan(tags=("covers=1-2",))
    plan_upload = Mock(side_effect=plans)
    for name in ("wal/1A", "wal/1C", "base/1/table", "base/2/table"):
        (job.volume / name).parent.mkdir(parents=True, exist_ok=True)
        (job.volume / name).write_text(name)
    assert job.save(plan_upload=plan_upload) is None
    assert not job.stored_ids()
    saved = job.save(plan_upload=plan_upload)
    assert saved.id in job.run_restic("snapshots", "--json", "--tag", "covers=1-2")
    assert restoring.read_snapshot_file(job.repository(), saved.id, "wal/1C") == "wal/1C"
    monkeypatch.setenv(RESTORED_PATHS, "table\nwal/?[AB]*\nbase/2\nmissing")
    restore(job, monkeypatch)
    files = {str(each.relative_to(job.volume)) for each in job.volume.rglob("*") if each.is_file()}
    assert files == {"table", "wal/1A", "base/2/table"}
