"""Tests which images the docker driver removes from real engines, with both image stores."""

from __future__ import annotations

import asyncio
import os
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from swarmbus.agent.core.cleanup import Retention
from swarmbus.agent.drivers.api import NoSpace, Temporary
from swarmbus.agent.drivers.docker import owned_images
from swarmbus.kit.model.specs import ContainerSpec
from swarmbus.operations.images.docker_command import build_image
from tests.support.components.docker_node import Node, node_on
from tests.support.fakes.registry import Registry, credentials, one_registry
from tests.support.running import run_async
from tests.support.third_party.docker_engine import (
    IMAGE,
    CurrentEngine,
    DockerEngine,
    docker_engine,
    missing,
    missing_current,
)

pytestmark = pytest.mark.docker

NOTHING = Retention(is_known=True)
ENGINES = [
    pytest.param(DockerEngine, id="installed", marks=pytest.mark.skipif(bool(missing()), reason=missing())),
    pytest.param(
        CurrentEngine, id="current", marks=pytest.mark.skipif(bool(missing_current()), reason=missing_current())
    ),
]


@pytest.fixture(scope="module", params=ENGINES)
def engine(request: pytest.FixtureRequest) -> Iterator[DockerEngine]:
    with docker_engine(request.param) as running:
        yield running


@pytest.fixture
def registry() -> Iterator[Registry]:
    with one_registry(uses_tokens=True) as running:
        running.is_public = True
        yield running


def list_ids(engine: DockerEngine) -> set[str]:
    return set(engine.cli("images", "-aq", "--no-trunc").split())


async def pin(node: Node, image: str) -> str:
    return f"{image}@{(await node.driver.resolve_image(image)).digest}"


async def use(node: Node, image: str) -> str:
    """Prepare and remove a task, and return the ID of its image."""
    task = await node.task("", ContainerSpec(image=image, registry_auth=credentials()))
    await task.prepare()
    await task.remove()
    return (await node.driver._engine.find_image(image)).id


def test_cleanup_removes_pulled_images_unless_needed(engine: DockerEngine, registry: Registry, tmp_path: Path) -> None:
    async def scenario() -> None:
        before = list_ids(engine)
        async with node_on(engine, tmp_path) as node:
            moved = await use(node, registry.push_server("a/web:1", "moved"))
            current = await use(node, tag := registry.push_server("a/web:1", "current"))
            previous = await use(node, pinned := await pin(node, registry.push_server("a/web:2", "previous")))
            for name in ("a/one:1", "a/one:2", "a/two:1"):
                old = await use(node, registry.push_server(name, "old"))
            await use(node, await pin(node, registry.push_server("a/three:1", "old")))
            with one_registry() as lost:
                lost.is_public = True
                last_copy = await use(node, gone := await pin(node, lost.push_server("a/web:1", "last copy")))
        needed = replace(NOTHING, current=frozenset({tag}), rollback=frozenset({pinned, gone}))
        async with node_on(engine, tmp_path) as node:
            await node.driver.free_storage(Retention(is_urgent=True))
            assert list_ids(engine) - before - {moved} == {current, previous, old, last_copy}
            (usage,) = await node.driver.measure_storage(needed)
            assert 500_000 < usage.freeable_bytes < usage.used_bytes
            await node.driver.free_storage(needed)
            assert list_ids(engine) - before == {current, previous, last_copy}
            await node.driver.free_storage(replace(needed, is_urgent=True))
            assert list_ids(engine) - before == {current, last_copy}
            assert await use(node, gone) == last_copy, "a task must start without the registry"
            await node.driver.free_storage(NOTHING)
            assert list_ids(engine) == before

    run_async(scenario())


def test_cleanup_keeps_images_of_others(engine: DockerEngine, registry: Registry, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with node_on(engine, tmp_path / "a") as node, node_on(engine, tmp_path / "b") as other:
            engine.cli("pull", earlier := registry.push_server("b/web:1", "earlier"))
            await use(node, earlier)
            engine.cli("pull", untagged := await pin(node, registry.push_server("b/web:2", "untagged")))
            await use(node, untagged.partition("@")[0])
            tag = registry.push_server("b/web:3", "tagged")
            engine.cli("tag", await use(node, await pin(node, tag)), tag)
            await use(node, tag)
            container = engine.cli("create", await use(node, registry.push_server("b/web:4", "base")))
            engine.cli("commit", container, "derived")
            engine.cli("rm", container)
            for name in ("b/one:1", "b/two:1"):
                await use(node, shared := registry.push_server(name, "shared"))
            await (await other.task("", ContainerSpec(image=shared))).prepare()
            await use(other, registry.push_server("b/web:5", "other node"))
            listing = ("images", "-a", "--digests", "--format", "{{.ID}},{{.Repository}},{{.Tag}},{{.Digest}}")
            before = sorted(engine.cli(*listing).split())
            await node.driver.free_storage(replace(NOTHING, is_urgent=True))
            assert sorted(engine.cli(*listing).split()) == before

    run_async(scenario())


@pytest.mark.parametrize("is_builtin", [True, False])
def test_interrupted_pull_is_owned_only_when_from_builtin_store(
    engine: DockerEngine, registry: Registry, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_builtin: bool
) -> None:
    async def crash(*_: object) -> None:
        raise asyncio.CancelledError

    async def scenario() -> None:
        before = list_ids(engine)
        async with node_on(engine, tmp_path) as node:
            with pytest.raises(asyncio.CancelledError):
                await use(node, await pin(node, registry.push_server("c/web:1", f"crash {is_builtin}")))
        async with node_on(engine, tmp_path) as node:
            await node.driver.free_storage(NOTHING)
        assert len(list_ids(engine) - before) == (0 if is_builtin else 1)

    monkeypatch.setattr(owned_images, "STORE_HOSTS", {registry.address} if is_builtin else set())
    monkeypatch.setattr(owned_images.OwnedImages, "_record_pull_result", crash)
    run_async(scenario())


def test_image_is_pulled_again_when_cleanup_races_with_task(
    engine: DockerEngine, registry: Registry, tmp_path: Path
) -> None:
    async def scenario() -> None:
        async with node_on(engine, tmp_path) as node:
            task = await node.task("", ContainerSpec(image=registry.push_server("d/web:1", "race")))
            task._volume_mismatch_note = lambda: node.driver.free_storage(NOTHING)
            with pytest.raises(Temporary, match="image was removed"):
                await task.prepare()
            del task._volume_mismatch_note
            await task.prepare()

    run_async(scenario())


def test_cleanup_removes_replaced_builds_of_deployments(
    engine: DockerEngine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DOCKER_HOST", f"unix://{engine.socket}")
    (source := tmp_path / "source").mkdir()
    (source / "data").touch()

    async def scenario() -> None:
        retained = list_ids(engine)
        async with node_on(engine, tmp_path / "state") as node:
            for version in "12":
                before, start = list_ids(engine), f"FROM {IMAGE}\nCOPY data /mine{version}\n"
                (source / "Dockerfile").write_text(start)
                engine.cli("build", str(source))  # The legacy builder reuses this untagged image as a step.
                retained |= list_ids(engine) - before
                (source / "Dockerfile").write_text(f"{start}COPY data /web\n")
                await build_image("shop-web", "--tag", "shop-web", str(source))
                latest = list_ids(engine) - before
                await node.driver.free_storage(NOTHING)
        assert list_ids(engine) == retained | latest

    run_async(scenario())


@pytest.mark.parametrize("kind", ENGINES)
def test_pull_frees_images_when_disk_is_full(kind: type[DockerEngine], registry: Registry, tmp_path: Path) -> None:
    class SmallEngine(kind):
        def start(self) -> None:
            subprocess.run(["mount", "-t", "tmpfs", "-o", "size=40m", "tmpfs", self.directory], check=True)
            super().start()

    async def scenario(engine: DockerEngine) -> None:
        retention = Retention()
        async with node_on(engine, tmp_path, free_space=lambda: node.driver.free_storage(retention)) as node:
            old = {await use(node, registry.push_server(f"e/web:{each}", each)) for each in "123"}
            disk = os.statvfs(engine.directory)
            (engine.directory / "filler").write_bytes(bytes(disk.f_bavail * disk.f_frsize - 500_000))
            image = registry.push_server("e/web:4", "4")
            with pytest.raises(NoSpace):
                await use(node, image)
            retention = replace(NOTHING, current=frozenset({image}))
            await use(node, image)
            assert not old & list_ids(engine)

    with docker_engine(SmallEngine) as small:
        run_async(scenario(small))
