"""Tests that an agent doesn't start a task on a bind source whose disk is missing."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec
import pytest

from swarmbus.agent.core.bind_sources import MISSING, SourceRecord, SourceState, check_source
from swarmbus.agent.shell.bind_sources import inspect_source
from swarmbus.dispatcher.core.health.remedies import suggest_exit_fix
from swarmbus.kit.model.objects import Service, Task, TaskStatus
from swarmbus.kit.model.specs import ContainerSpec, Mount
from swarmbus.kit.model.states import TaskState
from tests.support.fakes.scripted_dispatcher import SERVICE, World, make_spec, make_task, one_world, task_id
from tests.support.running import run_async
from tests.support.simulated.convergence import a_service_spec
from tests.support.waiting import eventually


class Host:
    """An agent whose tasks mount one directory. The fake driver neither creates nor checks it."""

    def __init__(self, world: World, source: Path) -> None:
        self.world, self.source, self._count = world, source, 0
        mount = Mount(source=str(source), target="/data", create_mountpoint=True)
        self._spec = make_spec(container=ContainerSpec(mounts=(mount,)))

    async def run_task(self) -> TaskStatus:
        """Start the agent, replace the previous task, and return the outcome."""
        dispatcher, previous = self.world.dispatcher, task_id(self._count)
        self._count += 1
        async with self.world.agent():
            dispatcher.assign(make_task(self._count), specs=(self._spec,), removed=(previous,))
            await eventually(lambda: dispatcher.state(task_id(self._count)) >= TaskState.RUNNING)
        return dispatcher.status(task_id(self._count))

    async def starts_task(self) -> bool:
        status = await self.run_task()
        assert status.state is TaskState.RUNNING or f"{self.source} is missing or was replaced" in status.error
        return status.state is TaskState.RUNNING


@asynccontextmanager
async def used_host(tmp_path: Path) -> AsyncIterator[Host]:
    source = tmp_path / "disk" / "data"
    source.mkdir(parents=True)
    async with one_world(tmp_path / "state") as world:
        host = Host(world, source)
        assert await host.starts_task()
        (source / "rows").touch()
        yield host


def unmount(source: Path, *, leaves_directory: bool) -> Path:
    moved = source.rename(source.with_name("elsewhere"))
    if leaves_directory:
        source.mkdir()
        os.utime(source, (1, 1))
    return moved


@pytest.mark.parametrize("leaves_directory", [False, True])
@pytest.mark.parametrize("is_upgrade", [False, True])
def test_task_is_rejected_until_its_disk_is_back(tmp_path: Path, leaves_directory: bool, is_upgrade: bool) -> None:
    async def scenario() -> None:
        async with used_host(tmp_path) as host:
            if is_upgrade:
                records = tmp_path / "state/worker/bind-sources.json"
                records.unlink()
                async with host.world.agent():
                    await eventually(lambda: records.exists() and "accepted" in records.read_text())
            moved = unmount(host.source, leaves_directory=leaves_directory)
            assert not await host.starts_task()
            assert not await host.starts_task()
            moved.rename(host.source)
            assert await host.starts_task()

    run_async(scenario())


@pytest.mark.parametrize("leaves_directory", [False, True])
def test_remedy_starts_task_without_data(tmp_path: Path, leaves_directory: bool) -> None:
    async def scenario() -> None:
        async with used_host(tmp_path) as host:
            unmount(host.source, leaves_directory=leaves_directory)
            task = Task(id=task_id(2), service_id=SERVICE, spec_version=1, status=await host.run_task())
            assert task.status.state is TaskState.REJECTED
            remedy = suggest_exit_fix(Service(id=SERVICE, spec=a_service_spec()), task)
            subprocess.run(["sh", "-c", str(remedy).split("`")[1]], check=True)  # noqa: ASYNC221
            assert await host.starts_task()
            assert await host.starts_task()

    run_async(scenario())


def test_record_of_leader_protects_source_that_node_has_not_recorded(tmp_path: Path) -> None:
    source = tmp_path / "data"
    source.mkdir()
    moved = unmount(source, leaves_directory=True)

    async def scenario() -> None:
        async with one_world(tmp_path / "state") as world:
            world.dispatcher.used_directories = ((str(source), time.time() - 60),)
            host = Host(world, source)
            assert not await host.starts_task()
            (moved / "rows").touch()
            moved.rename(source)
            assert await host.starts_task()

    run_async(scenario())


def test_task_does_not_start_without_directory_whose_data_is_on_another_node(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_world(tmp_path / "state") as world:
            world.dispatcher.required_directories = (str(tmp_path / "data"),)
            assert (await Host(world, tmp_path / "data").run_task()).state is TaskState.REJECTED

    run_async(scenario())


def test_unpinned_source_may_be_missing(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with used_host(tmp_path) as host:
            unmount(host.source, leaves_directory=False)
            host.world.dispatcher.unpinned_directories = (str(host.source),)
            assert await host.starts_task()

    run_async(scenario())


def test_source_that_has_always_been_empty_is_accepted(tmp_path: Path) -> None:
    source = tmp_path / "data"
    source.mkdir()
    os.utime(source, (1, 1))

    async def scenario() -> None:
        async with one_world(tmp_path / "state") as world:
            host = Host(world, source)
            assert await host.starts_task()
            world.dispatcher.used_directories = ((str(source), time.time()),)
            assert await host.starts_task()

    run_async(scenario())


@pytest.mark.system
@pytest.mark.parametrize("kind", ["ext4", "xfs", "btrfs"])
def test_source_is_recognized_by_its_disk_and_not_by_device_number(tmp_path: Path, kind: str) -> None:
    if os.geteuid() or not shutil.which(f"mkfs.{kind}"):
        pytest.skip(f"needs root and mkfs.{kind}")
    if kind not in Path("/proc/filesystems").read_text().split():
        pytest.skip("the kernel hasn't loaded this file system")
    if not Path("/dev/loop-control").exists():
        pytest.skip("needs loop devices")
    script = f"""
    mkdir data other
    truncate -s 300M used blank
    mkfs.{kind} -q used >&2; mkfs.{kind} -q blank >&2
    mount -o loop used data; touch -d @1 data; "$@"; touch data/rows; umount data
    mount -o loop blank data; touch -d @1 data; "$@"; umount data
    mount -o loop blank other; mount -o loop used data; rm data/rows; "$@"
    """
    program = (
        "import msgspec; from swarmbus.agent.shell.bind_sources import inspect_source; "
        "print(msgspec.json.encode(inspect_source('data')).decode())"
    )
    command = ("unshare", "--mount", "sh", "-ec", script, "sh", sys.executable, "-c", program)
    lines = subprocess.run(command, cwd=tmp_path, stdout=subprocess.PIPE, check=True).stdout.splitlines()
    first, blank, renumbered = (msgspec.json.decode(each, type=SourceState) for each in lines)
    assert check_source(SourceRecord(accepted=first), blank).rejected
    assert not check_source(SourceRecord(accepted=first), renumbered).rejected


def test_nfs_source_is_identified_by_its_file_handle(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This treats the local file system as NFS. Its handles also differ when an inode number is reused."""
    monkeypatch.setattr("swarmbus.agent.shell.bind_sources.read_mount_points", lambda: {"/": "nfs4"})
    source = tmp_path / "data"
    source.mkdir()
    first = inspect_source(str(source))
    if not (first and first.is_identity_stable):
        pytest.skip("needs a file system with file handles")
    (source / "rows").touch()
    (source / "rows").unlink()
    assert not check_source(SourceRecord(accepted=first), inspect_source(str(source)) or MISSING).rejected
    source.rmdir()
    source.mkdir()
    assert check_source(SourceRecord(accepted=first), inspect_source(str(source)) or MISSING).rejected


def test_missing_source_is_confirmed_only_by_creating_it_on_that_file_system(tmp_path: Path) -> None:
    source = tmp_path / "disk" / "data"
    record = check_source(SourceRecord(used_at=1.0), inspect_source(str(source)) or MISSING)
    source.mkdir(parents=True)
    created = inspect_source(str(source)) or MISSING
    assert not check_source(record, created).rejected
    assert check_source(record, msgspec.structs.replace(created, mount_point=str(source))).rejected
    assert check_source(record, msgspec.structs.replace(created, file_system=created.file_system + 1)).rejected
