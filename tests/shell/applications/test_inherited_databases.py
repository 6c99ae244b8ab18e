"""Tests which of a node's tasks start with the database of an earlier one, or move it to their volume."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Collection
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace

from swarmbus.agent.core.cleanup import Retention
from swarmbus.agent.drivers.api import OwnFiles, Temporary
from swarmbus.agent.drivers.file_trees import copy_to_task
from swarmbus.agent.shell.managed_task import ManagedTask
from swarmbus.agent.shell.written_files.keeper import FileKeeper
from swarmbus.kit.model.specs import Annotations, ConfigReference, ContainerSpec, FileTarget, SecretReference, TaskSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.app_variables import PROGRAM
from swarmbus.kit.model.workloads.persistent_paths import build_mount
from swarmbus.kit.model.workloads.written_files import MOVE_LABEL, FileMove
from swarmbus.kit.runtime.clock import SystemClock
from tests.shell.applications.test_retained_files import create_database

VOLUME = build_mount("shop")
SECRETS = {"secrets": (SecretReference(secret_id="k", secret_name="key", target=FileTarget(name="key")),)}


def request_move(source: str, path: str) -> dict[str, str]:
    return {MOVE_LABEL: msgspec.json.encode(FileMove(id="m", sources=(source,), paths={path: path})).decode()}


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

    def __init__(self, top: Path, **container: Any) -> None:
        self._top, self.entries, self.get_driver = top, dict[Any, Any](), Mock(return_value=None)
        self.keeper = FileKeeper(top / "worker", SystemClock(), self)
        self.start("old", 1, **container)
        self.rows = (create_database(top / "old", 1) / "a.db").read_bytes()

    async def controller(self, task_id: str) -> Any:
        return self.entries[task_id].controller

    def restart(self, entry: Any, reason: str) -> None:
        entry.machine.status.state = TaskState.FAILED

    def start(self, name: str, version: int, slot: int = 1, service: str = "s", **container: Any) -> list[bytes]:
        """Return the contents of the files that a new task starts with."""
        now = SystemClock().wall()
        task = Mock(id=name, service_id=service, slot=slot, desired_state=TaskState.RUNNING, meta=Mock(created_at=now))
        spec = Mock(version=version, task=TaskSpec(driver="docker", container=ContainerSpec(**container)))
        spec.annotations = Annotations(name="shop_web", labels={PROGRAM: "here", STACK_LABEL: "shop"})
        machine = Mock(handle=None, status=Mock(state=TaskState.RUNNING, timestamp=now))
        targets = frozenset(each.source for each in spec.task.container.mounts)
        self.entries[name] = ManagedTask(task, spec, machine, Mock(), write_targets=targets)
        self.entries[name].controller = Controller(self._top / name)
        asyncio.run(self.keeper.move_before_start(self.entries[name]))
        machine.handle = Mock()
        return [each.read_bytes() for each in sorted((self._top / name).iterdir())]


def test_database_follows_update_and_crash(tmp_path: Path) -> None:
    node = Node(tmp_path)
    assert node.start("updated", 2) == [node.rows]
    with pytest.raises(Temporary, match="has the database"):
        node.start("outdated", 1)
    (tmp_path / "updated/a.db").write_bytes(changed := node.rows[:-8])
    (tmp_path / "updated/a.db-wal").write_bytes(b"newest rows")
    node.restart(node.entries["updated"], "")
    assert node.start("restarted", 2) == [changed, b"newest rows"]


@pytest.mark.parametrize(
    "change",
    [
        {"slot": 2},
        {"service": "other"},
        {"image": "b"},
        {"env": ("DISABLE_DATABASE_COPY=1",)},
        {"user": "0"},
        {"privileged": True},
        {"mounts": (VOLUME,)},
        SECRETS,
        {"configs": (ConfigReference(config_id="c", config_name="c"),)},
    ],
)
def test_other_task_neither_gets_database_nor_stops_its_owner(tmp_path: Path, change: dict[str, Any]) -> None:
    node = Node(tmp_path)
    assert (node.start("new", 2, **change), node.entries["old"].machine.status.state) == ([], TaskState.RUNNING)
    node.restart(node.entries["old"], "")
    asyncio.run(node.keeper.free_storage(Retention()))
    assert node.start("later", 2, **change) == []


@pytest.mark.parametrize(
    ("source", "mount", "is_moved"),
    [
        ({}, VOLUME, True),
        (SECRETS, VOLUME, False),
        ({"privileged": True}, VOLUME, False),
        ({}, replace(VOLUME, read_only=True), False),
        ({}, build_mount("blog"), False),
    ],
)
def test_files_move_only_to_own_volume_of_service_with_same_access(tmp_path: Path, source, mount, is_moved) -> None:
    (volume := tmp_path / "worker/volumes" / mount.source).mkdir(parents=True)
    node = Node(tmp_path, **source)
    node.start("writer", 1, service="writer", mounts=(VOLUME,))
    node.restart(node.entries["old"], "")
    asyncio.run(node.keeper.free_storage(Retention()))
    node.start("new", 1, service="other", mounts=(mount,), labels=request_move("old", "a.db"))
    (found,) = tmp_path.glob("worker/**/a.db")
    assert (found.read_bytes(), found.parent == volume) == (node.rows, is_moved)
    assert node.entries["writer"].machine.status.state.terminal or not is_moved


def test_task_waits_for_database_when_disk_is_full(tmp_path: Path) -> None:
    node = Node(tmp_path)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("os.fstatvfs", lambda _: Mock(f_bavail=0, f_frsize=1))
        with pytest.raises(Temporary, match=f"Errno {errno.ENOSPC}"):
            node.start("new", 1)
    assert node.start("later", 1) == [node.rows]
