"""Tests that an agent reports its host volumes, and rejects a task whose mounts aren't what the leader expects."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from swarmbus.agent.drivers.api import Temporary
from swarmbus.agent.drivers.docker.driver import select_host_volumes
from swarmbus.agent.drivers.docker.state import LocalVolume
from swarmbus.agent.drivers.host_volumes import select_redirected
from swarmbus.agent.shell.host_volumes import HostVolumeTracker
from swarmbus.agent.shell.mount_gate import CreatedDirectories
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from tests.shell.volumes.test_agent_foreign_writers import SPEC
from tests.support.fakes.scripted_dispatcher import make_task, one_world, task_id
from tests.support.running import run_async
from tests.support.waiting import eventually


@pytest.mark.parametrize(("isolated", "state"), [(("data",), TaskState.FAILED), ((), TaskState.RUNNING)])
def test_volume_that_becomes_link_is_reported_and_denied_to_operator(tmp_path: Path, isolated, state) -> None:
    volume = tmp_path / "worker" / "volumes" / "data"
    (tmp_path / "host").mkdir()

    async def scenario() -> None:
        async with one_world(tmp_path) as world, world.agent():
            dispatcher = world.dispatcher
            dispatcher.isolated_volumes = isolated
            dispatcher.assign(make_task(desired=TaskState.READY), specs=(SPEC,))
            await dispatcher.saw(task_id(1), TaskState.READY)
            volume.rmdir()
            volume.symlink_to(tmp_path / "host")
            dispatcher.assign(make_task(), specs=(SPEC,))
            await dispatcher.saw(task_id(1), state)
            assert ("gives access to the host" in dispatcher.status(task_id(1)).error) == bool(isolated)
            await eventually(lambda: "HostVolume//data" in dispatcher.descriptions[-1].engine.plugins)

    run_async(scenario())


def test_mount_point_is_redirected() -> None:
    assert select_redirected([Path("/proc"), Path("/proc/1")]) == {Path("/proc")}


def test_docker_volume_is_host_volume_unless_engine_created_its_directory(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("/etc")
    volumes = [
        LocalVolume(name="plain", driver="local", path=f"{tmp_path}/plain/_data", options={"size": "1G"}),
        LocalVolume(name="bind", driver="local", options={"type": "tmpfs", "o": "bind", "device": "/etc"}),
        LocalVolume(name="nfs", driver="local", options={"type": "nfs", "device": ":/export"}),
        LocalVolume(name="plugin", driver="local-persist"),
        LocalVolume(name="link", driver="local", path=f"{tmp_path}/link/_data"),
    ]
    assert select_host_volumes(volumes) == ("bind", "nfs", "plugin", "link")


def test_host_volumes_are_retained_while_engine_is_down_after_restart(tmp_path: Path) -> None:
    class Engine:
        is_up = True

        async def list_host_volumes(self) -> tuple[str, ...]:
            if not self.is_up:
                raise Temporary("the engine is down")
            return ("data",)

    engine = Engine()
    run_async(HostVolumeTracker(tmp_path).scan_engine("docker", engine))
    engine.is_up, restarted = False, HostVolumeTracker(tmp_path)
    restarted.load()
    run_async(restarted.scan_engine("docker", engine))
    assert restarted.volumes == {VolumeKey(engine="docker", name="data")}


@pytest.mark.parametrize("crashes", [False, True])
def test_created_directory_counts_only_after_user_has_touched_it(tmp_path: Path, crashes: bool) -> None:
    file, directory = tmp_path / "created.json", tmp_path / "data"

    async def scenario() -> None:
        async with CreatedDirectories(file).watch([str(directory)]):
            directory.mkdir()
            stored_during_operation = file.read_bytes()
        if crashes:
            file.write_bytes(stored_during_operation)
        restarted = CreatedDirectories(file)
        assert await restarted.is_unchanged(str(directory))
        os.utime(directory, (1, 1))
        assert not await restarted.is_unchanged(str(directory))

    run_async(scenario())


def test_directory_that_was_created_for_other_mounts_has_no_data(tmp_path: Path) -> None:
    created, parent = CreatedDirectories(tmp_path / "created.json"), tmp_path / "data"

    async def scenario() -> None:
        for directory in (parent / "logs", parent / "cache"):
            async with created.watch([str(directory)]):
                directory.mkdir(parents=True)
            (directory / "file").touch()
            assert await created.is_unchanged(str(parent))
        (parent / "copied").touch()
        assert not await created.is_unchanged(str(parent))

    run_async(scenario())
