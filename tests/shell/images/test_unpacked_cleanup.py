"""Tests which unpacked applications the process driver frees, and that tasks start from those that it retains."""

from __future__ import annotations

import io
import json
import os
import shutil
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path

import pytest

from swarmbus.addons.images.archive import load_archive
from swarmbus.agent.drivers.api import NoSpace, Retention
from swarmbus.agent.drivers.process.app_cache import AppCache
from swarmbus.kit.model.specs import ContainerSpec
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.supervisor.shell.migration import migrate_state_directory
from tests.support.components.image_nodes import ImageNode, served
from tests.support.components.process_tasks import ProcessDriverHarness, bundle_of
from tests.support.hosts.small_disk import SmallDisk, is_possible
from tests.support.inputs.source_apps import pack_application, write_files
from tests.support.inputs.stored_tasks import store_task
from tests.support.running import run_async

SIZE = 1 << 20
NOTHING = Retention(is_known=True)
URGENT = replace(NOTHING, is_urgent=True)


class Node(ProcessDriverHarness):
    def __init__(self, directory: Path) -> None:
        super().__init__(directory / "state")
        self.source = directory / "app"
        self.registry = ImageNode(directory / "images", 9, SystemClock())
        self.programs = self.state_dir / "worker/programs"

    def upload(self, version: str) -> str:
        write_files(self.source, {"data": version * SIZE, "page": version, "db": "rows", "media/logo": "logo"})
        with pack_application(self.source) as program, program.open_archive() as archive:
            digest = load_archive(self.registry.store, io.BytesIO(archive.read()), SystemClock().wall())
        return f"127.0.0.1:{self.registry.for_engine.server_port}/shop:1@{digest}"

    async def prepare(self, task: str, image: str) -> Path:
        await (await self.controller(bundle_of(task, ContainerSpec(image=image, command=("true",))))).prepare()
        return self.state_dir / "worker/process" / task / "work"

    def list_versions(self) -> str:
        return "".join(sorted(each.read_text() for each in self.programs.glob("trees/*/page")))


def run_on_node(directory: Path, scenario: Callable[[Node], Awaitable[None]]) -> None:
    async def run() -> None:
        node = Node(directory)
        with served(node.registry.for_engine, node.registry.for_nodes):
            await node.load()
            try:
                await scenario(node)
            finally:
                await node.unload(politely=False)

    run_async(run())


def test_cleanup_frees_only_unneeded_versions(tmp_path: Path) -> None:
    async def scenario(node: Node) -> None:
        for version in "abcdef":
            await node.prepare(version, node.upload(version))
        node.finished.update("bcdef")
        (node.state_dir / "worker/tasks/b").mkdir(parents=True)  # taskd has recorded no exit of this task.
        await node.driver.free_storage(Retention(is_urgent=True))
        assert node.list_versions() == "abcdef", "any version may be needed while the list is unknown"
        current, last_copy, stored = (frozenset({node.images[each]}) for each in "cde")
        retention = Retention(is_known=True, current=current, rollback=last_copy | stored, stored=stored)
        await node.driver.free_storage(retention)
        assert node.list_versions() == "abcde"
        await node.driver.free_storage(replace(retention, is_urgent=True))
        assert node.list_versions() == "abcd"
        assert (node.state_dir / "worker/process/a/work/data").exists()
        node.finished.add("a")
        (node.state_dir / "worker/tasks/b").rmdir()
        await node.driver.free_storage(NOTHING)
        assert not list(node.programs.glob("*/*"))

    run_on_node(tmp_path, scenario)


def test_cleanup_retains_files_that_finished_task_wrote(tmp_path: Path) -> None:
    async def scenario(node: Node) -> None:
        work = await node.prepare("a", node.upload("a"))
        write_files(work, {"page": "b", "upload": "photo", "db-wal": "more rows"})
        (work / "media").symlink_to((work / "media").rename(tmp_path / "volume"))
        node.finished.add("a")
        before = await node.driver.measure_storage(NOTHING)
        sizes = {each.kind: (each.used_bytes // SIZE, each.freeable_bytes // SIZE) for each in before}
        assert sizes == {"applications": (1, 1), "runtimes": (0, 0), "task_files": (1, 1)}
        await node.driver.free_storage(NOTHING)
        assert {each.name for each in work.iterdir()} == {"page", "upload", "db", "db-wal", "media"}
        assert (tmp_path / "volume/logo").exists()

    run_on_node(tmp_path, scenario)


def test_cleanup_spares_files_of_starting_task(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def free_before(name: str) -> None:
        original = getattr(AppCache, name)

        def call(cache: AppCache, *arguments: object) -> None:
            cache.free(URGENT)
            original(cache, *arguments)

        monkeypatch.setattr(AppCache, name, call)

    async def scenario(node: Node) -> None:
        image = node.upload("a")
        for task in ("downloads", "reuses"):
            assert (await node.prepare(task, image) / "page").read_text() == "a"
            node.finished.add(task)

    free_before("_write_record")
    free_before("copy_app_to_task_directory")
    run_on_node(tmp_path, scenario)


@pytest.mark.parametrize("is_upgraded", [False, True])
def test_task_starts_without_image_store_after_restart(tmp_path: Path, *, is_upgraded: bool) -> None:
    async def scenario(node: Node) -> None:
        await node.prepare("old", image := node.upload("a"))
        node.finished.add("old")
        await node.unload(politely=False)
        shutil.rmtree(node.registry.store.directory)
        if is_upgraded:
            shutil.rmtree(node.programs / "images")
            prepared = json.loads((node.state_dir / "worker/process/old/prepared.json").read_text())
            store_task(node.state_dir, "old", ContainerSpec(image=image), **prepared | {"has_tasks_group": False})
            migrate_state_directory(node.state_dir)
        else:
            shutil.rmtree(node.state_dir / "worker/process/old")
        await node.load()
        await node.driver.free_storage(replace(URGENT, current=frozenset({image})))
        assert (await node.prepare("new", image) / "page").read_text() == "a"

    run_on_node(tmp_path, scenario)


@pytest.mark.skipif(not is_possible(), reason="mounting a file system requires root")
def test_task_frees_space_before_it_is_rejected(tmp_path: Path) -> None:
    async def scenario(node: Node) -> None:
        for version in "abcde":
            await node.prepare(version, node.upload(version))
            node.finished.add(version)
        for replica in "123":
            await node.prepare(replica, node.images["e"])
        with pytest.raises(NoSpace) as rejected:
            await node.prepare("4", node.images["e"])
        assert 0 < rejected.value.missing_bytes < SIZE
        assert shutil.disk_usage(node.state_dir).free > SIZE / 2, "no partial copy may remain"

    with SmallDisk(tmp_path / "state", 5 * SIZE):
        run_on_node(tmp_path, scenario)


def test_unrecorded_tree_stays_while_it_may_be_last_copy(tmp_path: Path) -> None:
    (tree := tmp_path / "trees/old").mkdir(parents=True)
    lost, later = (frozenset({f"127.0.0.1:4250/shop:1@sha256:{each * 64}"}) for each in "ab")
    cache, retention = AppCache(tmp_path, tuple), replace(URGENT, current=lost)
    assert not cache.plan_removals(retention).directories
    assert cache.plan_removals(replace(retention, stored=lost)).directories == {"old"}
    assert cache.plan_removals(replace(retention, current=later)).directories == {"old"}
    os.utime(tree, (1, 1))
    assert cache.plan_removals(retention).directories == {"old"}
