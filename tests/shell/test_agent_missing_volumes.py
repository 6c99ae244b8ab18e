"""Tests that a task doesn't start on an empty volume that has taken the place of its pinned volume."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmbus.agent.core.volume_inventory import LocalVolumeInventory, VolumeScanResult
from swarmbus.agent.drivers.api import EngineVolume, Rejected
from swarmbus.agent.drivers.local_volumes import make_volumes
from swarmbus.agent.shell.local_volumes import _inspect_engine_volume
from swarmbus.kit.model.states import TaskState
from tests.shell.test_agent_foreign_writers import SPEC
from tests.support.agents import make_task, one_world, task_id
from tests.support.running import run_async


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


@pytest.mark.parametrize("is_bound", [False, True])
def test_engine_volume_is_absent_while_its_disk_is_unmounted(tmp_path: Path, is_bound) -> None:
    data, inventory = tmp_path / "data", LocalVolumeInventory()
    data.mkdir()
    (data / "rows").touch()
    location = (
        {"path": "/unused", "is_mounted_on_demand": True, "device": str(data)} if is_bound else {"path": str(data)}
    )

    def scan():
        found = _inspect_engine_volume(EngineVolume(name="data", made_at=1.0, **location), 2.0)
        inventory.apply(VolumeScanResult(engine="docker", location_id="run", found=(found,)))
        return len(inventory.volumes)

    assert scan() == 1
    data.rename(tmp_path / "disk")
    data.mkdir()
    assert scan() == 0
    (tmp_path / "disk").rename(data)
    assert scan() == 1


def test_volume_that_is_a_dangling_link_is_rejected_with_remedy(tmp_path: Path) -> None:
    (tmp_path / "data").symlink_to(tmp_path / "disk")
    with pytest.raises(Rejected, match="reattach that disk, or remove the link"):
        make_volumes(SPEC.task.container.mounts, named=tmp_path, own=tmp_path)
