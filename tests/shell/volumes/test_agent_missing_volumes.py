"""Tests that a task doesn't start on an empty volume that has taken the place of its pinned volume."""

from __future__ import annotations

import asyncio
import shutil
import threading
import time
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from swarmbus.agent.core.volume_inventory import LocalVolumeInventory, ScannedVolume, VolumeScanResult
from swarmbus.agent.drivers.api import EngineVolume, EngineVolumes, Rejected
from swarmbus.agent.drivers.local_volumes import make_volumes
from swarmbus.agent.shell import local_volumes
from swarmbus.agent.shell.local_volumes import LocalVolumeTracker
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.runtime.tasks import TaskOwner
from tests.shell.volumes.test_agent_foreign_writers import SPEC
from tests.support.fakes.scripted_dispatcher import make_task, one_world, task_id
from tests.support.running import run_async
from tests.support.waiting import eventually

DATA = VolumeKey(engine="docker", name="data")


@pytest.mark.parametrize("is_recreated", [False, True])
@pytest.mark.parametrize(("required", "state"), [(("data",), TaskState.REJECTED), ((), TaskState.RUNNING)])
def test_task_is_rejected_when_required_volume_is_gone(tmp_path: Path, required, state, is_recreated) -> None:
    volume = tmp_path / "worker" / "volumes" / "data"
    volume.mkdir(parents=True)
    (volume / "rows").touch()

    async def scenario() -> None:
        async with one_world(tmp_path) as world, world.agent():
            volume.rename(tmp_path / "detached")
            if is_recreated:
                volume.mkdir()
            world.dispatcher.required_volumes = required
            world.dispatcher.assign(make_task(), specs=(SPEC,))
            await world.dispatcher.saw(task_id(1), state)

    run_async(scenario())


@pytest.mark.parametrize("read_only", [False, True])
@pytest.mark.parametrize(
    ("state", "restarts"), [(TaskState.READY, False), (TaskState.READY, True), (TaskState.PREPARING, True)]
)
def test_task_does_not_start_when_volume_is_replaced_after_first_check(tmp_path: Path, state, restarts, read_only):
    volume = tmp_path / "worker" / "volumes" / "data"
    volume.mkdir(parents=True)
    (volume / "rows").touch()
    container = replace(SPEC.task.container, mounts=(replace(SPEC.task.container.mounts[0], read_only=read_only),))
    options = {"prepare_delay": "1"} if state is TaskState.PREPARING else {}
    spec = replace(SPEC, task=replace(SPEC.task, container=container, driver_options=options))

    async def scenario() -> None:
        async with one_world(tmp_path) as world, AsyncExitStack() as agent:
            dispatcher = world.dispatcher
            dispatcher.required_volumes = dispatcher.pinned_volumes = ("data",)
            await agent.enter_async_context(world.agent())
            await eventually((tmp_path / "worker" / "volumes.json").exists)
            dispatcher.assign(replace(make_task(), desired_state=TaskState.READY), specs=(spec,))
            await eventually(lambda: (dispatcher.state(task_id(1)) or TaskState.NEW) >= state)
            if restarts:
                await agent.aclose()
            volume.rename(tmp_path / "detached")
            volume.mkdir()
            dispatcher.assign(make_task(), specs=(spec,))
            if restarts:
                await agent.enter_async_context(world.agent())
            await eventually(lambda: dispatcher.state(task_id(1)) >= TaskState.RUNNING)
            assert "its volume data is missing" in dispatcher.status(task_id(1)).error

    run_async(scenario())


@asynccontextmanager
async def track(worker_dir: Path, **location):
    """Yield a tracker for a Docker engine that has the volume data."""
    listing = EngineVolumes(run="1", volumes=(EngineVolume(name="data", made_at=1.0, **location),))
    remove = AsyncMock(side_effect=lambda _: shutil.rmtree(location["path"]))
    engine = Mock(volumes=AsyncMock(return_value=listing), remove_volume=remove)
    async with TaskOwner("test") as owner:
        yield LocalVolumeTracker(
            cancel_copies=AsyncMock(),
            clock=Mock(wall=time.time),
            owner=owner,
            worker_dir=worker_dir,
            engines=lambda: {"docker": engine},
            mounted=tuple,
        )


@pytest.mark.parametrize("is_bound", [False, True])
def test_engine_volume_is_absent_but_not_removed_while_its_disk_is_unmounted(tmp_path: Path, is_bound) -> None:
    data = tmp_path / "data"
    location = {"is_mounted_on_demand": True, "device": str(data)} if is_bound else {"path": str(data)}

    async def scenario() -> None:
        async with track(tmp_path, **location) as tracker:
            assert not await tracker.is_absent(DATA)
            data.mkdir()
            assert not await tracker.is_absent(DATA), "a directory that didn't exist had no data"
            (data / "rows").touch()
            assert not await tracker.is_absent(DATA)
            data.rename(tmp_path / "disk")
            data.mkdir()
            assert await tracker.is_absent(DATA)
            assert (await tracker.wait_for_next_report(is_first=True)).removed == ()
            (tmp_path / "disk").rename(data)
            assert not await tracker.is_absent(DATA)

    run_async(scenario())


@pytest.mark.parametrize("has_data", [False, True])
def test_failed_restore_removes_only_empty_volume(tmp_path: Path, has_data: bool) -> None:
    (tmp_path / "data" / ("rows" * has_data)).mkdir(parents=True)

    async def scenario() -> None:
        async with track(tmp_path, path=str(tmp_path / "data")) as tracker:
            await tracker.remove_if_empty(DATA)

    run_async(scenario())
    assert (tmp_path / "data").exists() is has_data


def test_directory_that_hangs_blocks_one_thread_and_no_scan(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    responds = threading.Event()
    is_empty = Mock(side_effect=lambda _: responds.wait())
    monkeypatch.setattr(local_volumes, "_is_empty", is_empty)
    monkeypatch.setattr(local_volumes, "INSPECT_TIMEOUT_S", 0.01)

    async def scenario() -> None:
        async with track(tmp_path, path=str(tmp_path)) as tracker:
            try:
                assert await asyncio.gather(*(tracker.is_absent(DATA) for _ in range(5))) == [False] * 5
            finally:
                responds.set()

    run_async(scenario())
    assert is_empty.call_count == 1


def test_volume_that_is_a_dangling_link_is_rejected_with_remedy(tmp_path: Path) -> None:
    (tmp_path / "data").symlink_to(tmp_path / "disk")
    with pytest.raises(Rejected, match="reattach that disk, or remove the link"):
        make_volumes(SPEC.task.container.mounts, named=tmp_path, own=tmp_path)


def test_volume_that_moved_back_has_another_creation_time_than_its_old_copy() -> None:
    inventory, times = LocalVolumeInventory(), []
    for mark in ("old", "old", "moved back", "moved back again"):
        found = ScannedVolume(name="data", mark=mark, made_at=5.0, is_empty=False)
        inventory.apply(VolumeScanResult(location_id="disk", found=(found,)))
        times.append(inventory.volumes[0].made_at)
    assert times[0] == times[1] < times[2] < times[3]
