"""Tests which services count as the users of a volume that is backed up or restored."""

from __future__ import annotations

import pytest

from swarmbus.features.volume_backups.workflows.jobs import find_volume_consumers
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import ContainerSpec, Mount, TaskSpec
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.storage.local_volumes import SLOT_SUFFIX, VolumeKey
from tests.support.simulated.convergence import a_service_spec


@pytest.mark.parametrize(("name", "count"), [("data", 1), ("data-2", 1), ("data-3", 1), ("data-4", 0)])
def test_service_with_slot_suffix_uses_volume_of_each_slot(name: str, count: int) -> None:
    mount = Mount(type=MountType.VOLUME, source=f"data{SLOT_SUFFIX}", target="/data")
    task = TaskSpec(driver="process", container=ContainerSpec(mounts=(mount,)))
    service = Service(id=ServiceId("web"), spec=a_service_spec(task=task))
    assert len(find_volume_consumers([service], VolumeKey(engine="", name=name))) == count
