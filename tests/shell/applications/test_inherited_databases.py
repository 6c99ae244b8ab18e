"""Tests which of a node's tasks start with the database of an earlier one."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Collection
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from swarmbus.agent.drivers.api import OwnFiles, Temporary
from swarmbus.agent.drivers.file_trees import copy_to_task
from swarmbus.agent.shell.managed_task import ManagedTask
from swarmbus.agent.shell.written_files.keeper import FileKeeper
from swarmbus.kit.model.specs import Annotations, ContainerSpec, TaskSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.app_variables import PROGRAM
from swarmbus.kit.runtime.clock import SystemClock
from tests.shell.applications.test_retained_files import create_database


class Controller:
    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self._files = OwnFiles(directory=str(directory), since=2)

    async def locate_own_files(self) -> OwnFiles:
        return self._files

    async def import_files(self, directory: Path, paths: Collection[str]) -> bool:
        copy_to_task(directory, paths, self._files)
        return True


class Node:
    """A node whose first task, ``old``, runs with a database."""

    def __init__(self, top: Path) -> None:
        self._top, self.entries, self.get_driver = top, dict[Any, Any](), Mock()
        self._keeper = FileKeeper(top / "worker", SystemClock(), self)
        self.start("old", 1)
        self.rows = (create_database(top / "old", 1) / "a.db").read_bytes()

    async def controller(self, task_id: str) -> Any:
        return self.entries[task_id].controller

    def restart(self, entry: Any, reason: str) -> None:
        entry.machine.status.state = TaskState.FAILED

    def start(self, name: str, version: int, slot: int = 1, **container: Any) -> list[bytes]:
        """Return the contents of the files that a new task starts with."""
        now = SystemClock().wall()
        task = Mock(id=name, service_id="s", slot=slot, desired_state=TaskState.RUNNING, meta=Mock(created_at=now))
        spec = Mock(version=version, task=TaskSpec(container=ContainerSpec(**container)))
        spec.annotations = Annotations(name="shop_web", labels={PROGRAM: "here"})
        machine = Mock(handle=None, status=Mock(state=TaskState.RUNNING, timestamp=now))
        self.entries[name] = ManagedTask(task, spec, machine, Mock())
        self.entries[name].controller = Controller(self._top / name)
        asyncio.run(self._keeper.move_before_start(self.entries[name]))
        machine.handle = Mock()
        return [each.read_bytes() for each in (self._top / name).iterdir()]


def test_database_follows_update_and_crash(tmp_path: Path) -> None:
    node = Node(tmp_path)
    assert node.start("updated", 2) == [node.rows]
    with pytest.raises(Temporary, match="has the database"):
        node.start("outdated", 1)
    (tmp_path / "updated/a.db").write_bytes(changed := node.rows[:-8])
    node.restart(node.entries["updated"], "")
    assert node.start("restarted", 2) == [changed]


@pytest.mark.parametrize("change", [{"slot": 2}, {"image": "b"}, {"user": "0"}, {"env": ("DISABLE_DATABASE_COPY=1",)}])
def test_other_task_neither_gets_database_nor_stops_its_owner(tmp_path: Path, change: dict[str, Any]) -> None:
    node = Node(tmp_path)
    assert (node.start("new", 2, **change), node.entries["old"].machine.status.state) == ([], TaskState.RUNNING)


def test_task_waits_for_database_when_disk_is_full(tmp_path: Path) -> None:
    node = Node(tmp_path)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("os.fstatvfs", lambda _: Mock(f_bavail=0, f_frsize=1))
        with pytest.raises(Temporary, match=f"Errno {errno.ENOSPC}"):
            node.start("new", 1)
    assert node.start("later", 1) == [node.rows]
