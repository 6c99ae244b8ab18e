"""Tests the steps that change a state directory, and their runner."""

from __future__ import annotations

import errno
import os
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from swarmbus.agent.shell.database import TaskDatabase
from swarmbus.kit.model.specs import ContainerSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.runtime.files import make_directory
from swarmbus.migrations import image_records, image_stores, steps, task_access
from swarmbus.supervisor.shell.migration import migrate_state_directory
from tests.support.inputs.stored_tasks import store_task

STORE = ContainerSpec(command=("swarmctl", "image"), args=("serve-stacks", "4251"))
APPLICATION = ContainerSpec(image=f"127.0.0.1:4250/shop:1@sha256:{'a' * 64}")
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


def record_exit(state_dir: Path, task_id: str) -> None:
    (state_dir / "worker/tasks" / task_id).mkdir(parents=True)
    (state_dir / "worker/tasks" / task_id / "exit.json").touch()


def read_files(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def test_only_running_store_that_evicts_is_shut_down(tmp_path: Path) -> None:
    store_task(tmp_path, "old", STORE)
    store_task(tmp_path, "exited", STORE)
    record_exit(tmp_path, "exited")
    store_task(tmp_path, "new", STORE, has_tasks_group=True)
    store_task(tmp_path, "user", ContainerSpec(command=("true",)))
    migrate_state_directory(tmp_path)
    with closing(TaskDatabase(tmp_path / "worker")) as database:
        assert [each.task.id for each in database.load() if each.task.desired_state is TaskState.SHUTDOWN] == ["old"]


def test_upload_marker_is_removed_without_blobs(tmp_path: Path) -> None:
    (stack := tmp_path / "worker/stack-images/shop").mkdir(parents=True)
    for name in (".uploaded", "sha256:a"):
        (stack / name).touch()
    migrate_state_directory(tmp_path)
    assert os.listdir(stack) == ["sha256:a"]


def test_image_record_is_written_once_and_only_for_existing_tree(tmp_path: Path) -> None:
    store_task(tmp_path, "old", APPLICATION, program="tree")
    image_records.upgrade(tmp_path)
    assert not (tmp_path / "worker/programs").exists()
    (tmp_path / "worker/programs/trees/tree").mkdir(parents=True)
    image_records.upgrade(tmp_path)
    (record,) = (tmp_path / "worker/programs/images").iterdir()
    record.write_text("newer")
    image_records.upgrade(tmp_path)
    assert record.read_text() == "newer"


@pytest.mark.parametrize("name", ["tasks.db", "process/old/prepared.json"])
def test_damaged_records_are_left_alone(tmp_path: Path, name: str) -> None:
    store_task(tmp_path, "old", STORE, program="tree")
    (tmp_path / "worker/programs/trees/tree").mkdir(parents=True)
    (tmp_path / "worker" / name).write_bytes(b"\xff" * 4096)
    before = read_files(tmp_path)
    for step in (task_access, image_records, image_stores):
        step.upgrade(tmp_path)
    assert read_files(tmp_path) == before


@needs_root
def test_task_without_group_keeps_access_without_acls_until_it_exits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "setxattr", Mock(side_effect=OSError(errno.EOPNOTSUPP, "no ACLs")))
    os.chown(work_dir := store_task(tmp_path, "old", ContainerSpec()), 7, 7)
    parents = work_dir.parents[:4]
    migrate_state_directory(tmp_path)
    for each in parents:
        make_directory(each)  # The agent does this when it starts.
    assert [each.stat().st_mode & 0o777 for each in parents] == [0o711] * 4
    record_exit(tmp_path, "old")
    migrate_state_directory(tmp_path)
    assert [each.stat().st_mode & 0o777 for each in parents[2:]] == [0o710] * 2


def test_failed_step_does_not_stop_later_ones(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    failing, store, later = Mock(side_effect=OSError(errno.ENOSPC, "full")), Mock(), Mock()
    monkeypatch.setattr(steps, "STEPS", (steps.DiskStep(failing), steps.StoreStep(store), steps.DiskStep(later)))
    migrate_state_directory(tmp_path)
    later.assert_called_once_with(tmp_path)
    store.assert_not_called()
