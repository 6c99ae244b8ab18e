"""Tests that a recovery neither deletes nor abandons data that a volume may have."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import pytest

from swarmbus.dispatcher.core.allocator.volume_driver_steps import Delete
from swarmbus.dispatcher.shell.volumes import VolumeOperationRunner
from swarmbus.features.recovery.workflows.volume_recovery import list_volume_items
from swarmbus.features.volume_backups.core.data_items import ProblemKind, RecoverySource
from swarmbus.features.volume_backups.core.listings import Listing, ListingFailure
from swarmbus.features.volume_backups.workflows import cluster_copies
from swarmbus.kit.model.objects import Meta, Service, Volume
from swarmbus.kit.model.paused_activities import Activity
from swarmbus.kit.model.specs import Annotations, DriverConfig, ServiceSpec
from swarmbus.kit.model.storage.volumes import VolumeInfo, VolumeSpec
from swarmbus.releases.core.adapted_services import is_recovered
from tests.unit.recovery.test_recovery_plan import Recovered, a_cluster, a_task, a_volume, save
from tests.unit.volume_backups.test_cluster_jobs import DESTINATION, list_snapshots


async def deletes_storage(state, volume):
    driver = AsyncMock()
    runner = VolumeOperationRunner(state, Mock(), Mock(), Mock(find=lambda _: driver), on_lost=Mock())
    runner._propose = AsyncMock()
    await runner._run_step(volume, Delete())
    runner._propose.assert_awaited_once()
    return driver.run_operation.called


@pytest.mark.parametrize("is_rehearsal", [False, True])
def test_cluster_volume_removal_deletes_storage_unless_rehearsed(is_rehearsal):
    spec = VolumeSpec(annotations=Annotations(name="csi"), driver=DriverConfig(name="csi"))
    volume = Volume(id="csi", spec=spec, info=VolumeInfo(volume_id="disk"))
    new = Recovered().recover([volume, *save(a_cluster())], is_rehearsal=is_rehearsal)
    assert is_recovered(new.state.cluster)
    assert asyncio.run(deletes_storage(new.state, volume)) != is_rehearsal
    for activity in Activity:
        new.resume(activity)
    assert asyncio.run(deletes_storage(new.state, new.state.volumes["csi"])) != is_rehearsal


@pytest.mark.parametrize(
    ("listing", "problems"),
    [
        (Listing(failure=ListingFailure.OTHER), [ProblemKind.UNREADABLE]),
        (Listing(snapshots=list_snapshots(10), is_partial=True), [ProblemKind.UNREADABLE]),
        (Listing(snapshots=list_snapshots(10)), []),
        (Listing(failure=ListingFailure.NO_REPOSITORY), []),
    ],
)
def test_unrecorded_volume_fails_when_repository_is_unreadable(monkeypatch, listing, problems):
    monkeypatch.setattr(cluster_copies, "open_listings", lambda *_: nullcontext(AsyncMock(return_value=listing)))
    spec = ServiceSpec(annotations=Annotations(name="web"), task=a_task({"mounts": (a_volume("data"),)}))
    saved = [Service(id="web", meta=Meta(created_at=20.0), spec=spec)]
    items = asyncio.run(list_volume_items(AsyncMock(), saved, [RecoverySource(destination=DESTINATION)], None))
    assert [each.problem.kind for each in items] == problems
