"""Takes tasks with fake controllers through a node's steps for an application's directory."""

from __future__ import annotations

import asyncio
import errno
import io
import json
import os
import tarfile
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest
from msgspec.structs import replace

from swarmbus.agent.core.app_files import PathRules
from swarmbus.agent.core.task import TaskStateMachine
from swarmbus.agent.drivers.docker import app_files as container_files
from swarmbus.agent.drivers.file_trees import read_roots
from swarmbus.agent.shell.app_directories import checkout, transfers
from swarmbus.agent.shell.app_directories.keeper import AppDirectoryKeeper
from swarmbus.agent.shell.managed_task import ManagedTask
from swarmbus.kit.model.objects import Meta, SpecVersion, Task
from swarmbus.kit.model.specs import Annotations, ContainerSpec, TaskSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.storage.app_directories import DIRECTORY_LABEL, AppRole, ReleaseCheck
from tests.property.test_app_directory import read_tree, write_file
from tests.support.fakes.app_files import WithoutAppFiles


class Controller(WithoutAppFiles):
    """Its image is a JSON object with files. For a container, that also has a working directory and volumes."""

    def __init__(self, uid: int | None) -> None:
        self.uid = uid

    async def export_app(self, image, target, roots) -> None:
        files = json.loads(bytes.fromhex(image))
        if "WORKDIR" in files:
            roots = container_files.choose_roots(files.pop("WORKDIR"), files.pop("VOLUME", ()), roots)
            (target / "roots.json").write_text(json.dumps(roots))
        for root in roots or ["app"]:
            (target / root).mkdir()
        for path, text in files.items():
            write_file(target / "app", path, text)
        if self.uid:
            os.chown(target / "app", self.uid, self.uid)

    def get_file_owner(self):
        return self.uid and (self.uid, self.uid)


def encode_image(files: dict) -> str:
    return json.dumps(files).encode().hex()


class Node:
    def __init__(self, directory: Path) -> None:
        self.entries, self._roles, self._numbers = {}, {}, count(1)
        self.volumes = MagicMock(wait_until_reported=AsyncMock())
        self.keeper = AppDirectoryKeeper(directory, SimpleNamespace(wall=lambda: 1000.0), self, self.volumes)
        self.run = asyncio.Runner().run

    async def get_controller(self, entry):
        return entry.controller

    def get_driver(self, name):
        return None

    def get_assignment(self, task_id):
        return SimpleNamespace(app_role=self._roles[task_id])

    def start(self, service: str, files: dict, *env: str, uid=None, role=AppRole.SERVICE) -> ManagedTask:
        number = next(self._numbers)
        task = Task(id=f"t{number}", service_id=service, spec_version=number, slot=1, meta=Meta(created_at=number))
        container = ContainerSpec(image=encode_image(files), env=env, labels={DIRECTORY_LABEL: "shop_persistent-files"})
        template = TaskSpec(driver="docker" if "WORKDIR" in files else "process", container=container)
        spec = SpecVersion(id="s", service_id=service, version=number, annotations=Annotations(), task=template)
        machine = TaskStateMachine(
            task.id, desired=task.desired_state, status=task.status, handle=None, writes=True, prepares_late=False
        )
        entry = self.entries[task.id] = ManagedTask(task, spec, machine, task.status, controller=Controller(uid))
        self._roles[task.id] = role
        self.keeper.on_task_change(entry)
        self.run(self.keeper.before_prepare(entry))
        self.run(self.keeper.before_start(entry))
        return entry

    def locate(self, entry: ManagedTask, path: str = "") -> Path:
        top = Path(self.keeper.describe_for_bundle(entry)[0]).readlink()
        return top / ({x: root for root, x in read_roots(top).items()}[path] if path else "app")

    def write(self, entry: ManagedTask, path: str, text: str = "mine") -> None:
        write_file(self.locate(entry), path, text)
        self.run(self.keeper.search())

    def stop(self, *entries: ManagedTask) -> None:
        for entry in entries:
            self.run(self.keeper.after_exit(entry))
            entry.machine.status = replace(entry.machine.status, state=TaskState.FAILED)

    @property
    def has_data(self) -> bool:
        call = self.volumes.report_app_directories.call_args
        return bool(call and call.args[0])


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    for module in checkout, transfers:
        monkeypatch.setattr(module, "sync_file_system", lambda _: None)
    yield (node := Node(tmp_path))
    node.run.__self__.close()


@pytest.mark.parametrize(
    ("disposable", "persistent", "path"),
    [("*", "uploads", "uploads/a/b"), ("public", "public/uploads", "public/uploads/a"), ("x", "**/*.db", "cache/a.db")],
)
def test_persistent_path_inside_disposable_one_survives_release(node: Node, disposable, persistent, path) -> None:
    env, shipped = (
        (f"DISPOSABLE_PATHS={disposable}", f"PERSISTENT_PATHS={persistent}"),
        str(Path(path).with_name("logo")),
    )
    node.write(old := node.start("web", {shipped: "1"}, *env), path)
    node.stop(old)
    assert read_tree(node.locate(node.start("web", {shipped: "2"}, *env))) == {shipped: "2", path: "mine"}


@pytest.mark.parametrize("written", [("db", "db-wal"), ("db/inner/file",)])
def test_replaced_data_is_saved_with_its_journal(node: Node, written: tuple[str, ...]) -> None:
    old = node.start("web", {})
    for each in written:
        node.write(old, each)
    node.stop(old)
    files = read_tree(node.locate(node.start("web", {"db": "2"}, "REPLACEABLE_PATHS=db")))
    assert files.pop("db") == "2"
    assert {path.split("/", 2)[2]: text for path, text in files.items()} == dict.fromkeys(written, "mine")


def test_one_service_cannot_declare_data_of_another_disposable(node: Node) -> None:
    node.write(node.start("web", {}), "upload")
    node.start("worker", {}, "DISPOSABLE_PATHS=*")
    node.run(node.keeper.search())
    assert node.has_data


@pytest.mark.parametrize(
    ("image", "root", "path"),
    [
        ({"WORKDIR": "/app", "VOLUME": ["/app/data"]}, "/app/data", "db"),
        ({"WORKDIR": "/srv", "VOLUME": ["/app"]}, "/app", "data/db"),
        ({"WORKDIR": "/srv"}, "/srv", "data/db"),
    ],
)
def test_container_sees_its_data_after_its_image_changes_layout(node: Node, image: dict, root: str, path: str) -> None:
    node.write(old := node.start("web", {"WORKDIR": "/app"}), "data/db")
    node.stop(old)
    top = node.locate(node.start("web", image), root)
    assert read_tree(top) == {path: "mine"}
    assert top.parent.stat().st_mode & 0o077 == 0


def test_inherited_file_of_container_counts_as_written(tmp_path: Path) -> None:
    write_file(tmp_path, "a", "mine")
    with tarfile.open(fileobj=io.BytesIO(b"".join(container_files.create_archive(tmp_path, 2e9)))) as archive:
        assert archive.getmember("a").mtime == 2e9


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_data_passes_to_new_user_with_new_version(node: Node) -> None:
    node.write(old := node.start("web", {"code": "1"}), "db")
    node.stop(old)
    assert (node.locate(node.start("web", {"code": "2"}, uid=61234)) / "db").stat().st_uid == 61234


def test_overlapping_version_never_replaces_file_of_running_one(node: Node) -> None:
    old, new = (node.start("web", {"db": "seed", "code": each}) for each in "12")
    node.write(new, "db-wal")
    node.write(old, "db", "checkpointed")
    node.stop(old)
    found = read_tree(node.locate(new))
    assert (found["db"], "checkpointed" in found.values()) == ("seed", True)


def test_data_is_reported_although_other_files_of_container_cannot_be_copied(node: Node) -> None:
    old = node.start("web", {"WORKDIR": "/app"})
    write_file(node.locate(old), "db", "mine")
    old.controller.export_own_files = AsyncMock(side_effect=OSError(errno.ENOSPC, "full"))
    node.stop(old)
    assert node.has_data
    with pytest.raises(Exception, match="cannot keep the files"):
        node.run(node.keeper.before_removal(old, old.controller))


def test_previous_version_returns_after_failed_job_wrote_first_data(node: Node) -> None:
    web, job = node.start("web", {"db": "1"}), node.start("release", {"db": "2"}, role=AppRole.JOB)
    node.write(job, "db")
    node.stop(job, web)
    assert read_tree(node.locate(node.start("web", {"db": "1"}))) == {"db": "mine"}


def test_conflict_is_found_while_no_task_runs(node: Node) -> None:
    node.write(old := node.start("web", {"a": "1"}), "a")
    node.stop(old)
    release = ReleaseCheck(image=encode_image({"a": "2"}), env=(), mount_targets=())
    assert node.run(node.keeper.check_release(old, release)).conflicts == ("a",)


def test_interrupted_release_restores_all_of_replaced_directory(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = ({"node_modules/a": each, "node_modules/b": "same", f"lib{each}/x": each} for each in "12")
    node.write(old := node.start("web", first), "db")
    node.stop(old)
    with monkeypatch.context() as patch, pytest.raises(OSError, match="full"):  # noqa: PT012
        patch.setattr(checkout, "_write_directory", MagicMock(side_effect=OSError(errno.ENOSPC, "full")))
        node.start("web", second)
    assert read_tree(node.locate(node.start("web", second))) == {**second, "db": "mine"}


def test_deeper_disposable_path_wins() -> None:
    assert PathRules(["media/thumbnails"], ["media"]).is_disposable("media/thumbnails/a")
