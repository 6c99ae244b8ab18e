"""Tests that no other user on the host can prevent a node from writing its tasks' secret files."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from swarmbus.agent.core.task_bundle import Payload, PayloadKind
from swarmbus.agent.drivers.task_files import TaskFile, TaskFileStore
from swarmbus.kit.model.specs import FileTarget

SECRET = TaskFile(
    "secrets/key",
    Payload(kind=PayloadKind.SECRET, target=FileTarget(name="key"), data=b"hush", sensitive=True),
    b"hush",
)


@pytest.mark.system
@pytest.mark.parametrize("occupant", ["a directory of another user", "a file", "a link"])
def test_secret_files_go_to_another_directory_when_usual_path_belongs_to_another_user(
    tmp_path: Path, occupant: str
) -> None:
    (tmp_path / "worker").mkdir()
    store = TaskFileStore.of(tmp_path)
    if not store.in_memory:
        pytest.skip("needs /dev/shm")
    taken = store.base_directory
    if occupant == "a file":
        taken.touch()
    elif occupant == "a link":
        taken.symlink_to(tmp_path)
    elif os.geteuid() == 0:
        taken.mkdir()
        (taken / "full").touch()
        os.chown(taken, 65534, 65534)
    else:
        pytest.skip("needs root")
    try:
        store.write("t1", (SECRET,), None)
        assert store.base_directory != taken
        assert (store.get_task_directory("t1") / "secrets/key").read_bytes() == b"hush"
        assert TaskFileStore.of(tmp_path).base_directory == store.base_directory, (
            "the next agent must find the same directory"
        )
        store.remove("t1")
        assert not store.base_directory.exists()
    finally:
        if taken.is_dir() and not taken.is_symlink():
            shutil.rmtree(taken)
        else:
            taken.unlink()
