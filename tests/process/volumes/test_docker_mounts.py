"""Tests mounts on the host's installed Docker Engine.

Each mount either matches the service's spec, or the mismatch is reported.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus.kit.model.specs import ContainerSpec, Mount
from swarmbus.kit.model.states import MountType
from tests.support.components.docker_node import node_on, prepare_and_start
from tests.support.running import run_async
from tests.support.third_party.docker_engine import DockerEngine, docker_engine, missing

pytestmark = [pytest.mark.ci, pytest.mark.docker]

IN_MEMORY = {"type": "tmpfs", "device": "tmpfs", "o": "size=10m"}


@pytest.fixture(scope="module")
def engine() -> Iterator[DockerEngine]:
    reason = missing()
    if reason:
        pytest.skip(f"no Docker engine: {reason}")
    with docker_engine() as running:
        yield running


@pytest.mark.parametrize("driver", ["", "local"])
@pytest.mark.parametrize("source", ["", "scratch"])
def test_volume_gets_options_with_or_without_named_driver(
    engine: DockerEngine, tmp_path: Path, driver: str, source: str
) -> None:
    async def scenario() -> None:
        async with node_on(engine, tmp_path) as node:
            mount = Mount(
                type=MountType.VOLUME,
                source=source,
                target="/data",
                volume_driver=driver,
                volume_driver_options=IN_MEMORY,
            )
            task = await node.task("grep ' /data ' /proc/mounts", ContainerSpec(mounts=(mount,)))
            (line,) = await node.output(task)
            assert line.startswith("tmpfs "), line
            assert "size=10240k" in line
            await task.remove()

    run_async(scenario())


def test_existing_volume_with_other_options_is_reported_and_keeps_data(engine: DockerEngine, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with node_on(engine, tmp_path) as node:
            engine.cli("volume", "create", "earlier")
            mount = Mount(
                type=MountType.VOLUME,
                source="earlier",
                target="/data",
                volume_driver_options={**IN_MEMORY, "o": "key=x"},
            )
            task = await node.task("sleep 1000", ContainerSpec(mounts=(mount,)))
            await prepare_and_start(task)
            note = (await task.inspect()).word
            assert "volume earlier was created with different settings (device, o, type)" in note
            assert "key=x" not in note, "options must not be shown, because they may contain passwords"
            await task.remove()

    run_async(scenario())


def test_short_syntax_bind_mount_uses_existing_source_or_creates_it(engine: DockerEngine, tmp_path: Path) -> None:
    async def scenario() -> None:
        (tmp_path / "file").write_text("from the node")
        async with node_on(engine, tmp_path / "state") as node:
            mounts = (
                Mount(source=str(tmp_path / "file"), target="/file", read_only=True, create_mountpoint=True),
                Mount(source=str(tmp_path / "new" / "folder"), target="/new", create_mountpoint=True),
            )
            task = await node.task("cat /file; echo; echo done > /new/word; touch /file", ContainerSpec(mounts=mounts))
            await prepare_and_start(task)
            assert not (await task.wait()).ok, "a read-only mount must reject writes"
            assert (tmp_path / "new" / "folder" / "word").read_text() == "done\n"
            await task.remove()

    run_async(scenario())
