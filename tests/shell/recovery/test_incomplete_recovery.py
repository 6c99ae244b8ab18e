"""Tests that an item that a recovery fails to restore is still reported after a second loss."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

from swarmbus.dispatcher.core.control.backup import objects_to_back_up
from swarmbus.features.databases.workflows import recovery
from swarmbus.features.recovery.core.catalog import SavedCluster
from swarmbus.features.recovery.core.progress import RecoveryRequest, Verification
from swarmbus.features.recovery.core.settings import find_settings
from swarmbus.features.recovery.core.status import UNRESTORED_KIND, build_report, find_issues
from swarmbus.features.recovery.records import Mode, Settings
from swarmbus.features.recovery.workflows import recover, settings
from swarmbus.features.recovery.workflows.enable import disable_backups
from swarmbus.features.recovery.workflows.state_store import SavedState
from swarmbus.features.volume_backups.core.job_overrides import JobOverrides
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.operations.context import Context
from tests.shell.databases.test_data_recovery import FIRST, Bucket, build_cluster
from tests.shell.databases.test_data_recovery import bucket as bucket
from tests.shell.databases.test_database_operations import Cluster, create
from tests.shell.databases.test_database_operations import replace_programs as replace_programs
from tests.support.components.stored_operations import run_with_crash


def build_settings(cluster: Cluster, mode: Mode, **fields: object) -> Settings:
    return Settings(mode=mode, to="s3://host", cluster_id=cluster.state.cluster.id, key_id="", **fields)


def run_recovery(lost: Cluster, lost_id: str, new: Cluster) -> str:
    """Return the error of the recovery, or an empty string."""
    objects = tuple(x for group in objects_to_back_up(lost.state, lost.state.take_snapshot()) for x in group)
    results = {
        "get_destination": FIRST.destination,
        "list_clusters": [],
        "load_state": SavedState(cluster_id=lost_id, at=lost.now, objects=objects),
        "verify_services": Verification(at=new.now),
    }
    errors = []

    async def run(context: Context) -> None:
        if await settings.fetch_settings(context) is None:
            await settings.write_settings(context, build_settings(new, Mode.RECOVERING))
        try:
            assert not (await run_with_crash(context, recover.RECOVERY, RecoveryRequest(), at_write=0)).error
        except FailedPrecondition as error:
            errors.append(str(error))

    with pytest.MonkeyPatch.context() as patch:
        for name, result in results.items():
            patch.setattr(recover, name, AsyncMock(return_value=result))
        patch.setattr(recover, "select_cluster", Mock(return_value=SavedCluster(id=lost_id, started_at=0.0)))
        patch.setattr(recover, "USAGE_WAIT_S", 0)
        patch.setattr(settings, "call_method", AsyncMock(return_value=Mock(values={})))
        # Virtual time would pass while a thread runs.
        patch.setattr("asyncio.to_thread", AsyncMock(side_effect=lambda work, *args, **named: work(*args, **named)))
        new.run(run)
    return "".join(errors)


def list_unrestored(cluster: Cluster) -> list[str]:
    gaps = [each for each in build_report(cluster.state, cluster.now).gaps if each.kind == UNRESTORED_KIND]
    assert {each.problem for each in gaps} <= {each.text for each in find_issues(cluster.state, cluster.now)}
    return [each.name for each in gaps]


def test_failed_database_is_reported_and_recovered_after_second_loss(bucket: Bucket) -> None:
    first, second, third = build_cluster(create("prod")), Cluster(), Cluster()
    bucket.upload(first)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(recovery, "recover_database", AsyncMock(side_effect=FailedPrecondition("no runtime")))
        assert "no runtime" in run_recovery(first, "first", second)
    assert list_unrestored(second) == ["database prod"]
    for lost, lost_id, new in ((second, "second", third), (first, "first", second)):
        assert not run_recovery(lost, lost_id, new)
        assert (new.describe(), list_unrestored(new)) == ({"prod": "prod x1"}, [])


def test_job_settings_survive_second_loss_before_their_job_exists() -> None:
    second, third, overrides = Cluster(), Cluster(), {"data.node": JobOverrides(keep=())}
    saved = build_settings(second, Mode.ENABLED, job_overrides=overrides)
    second.run(lambda context: settings.write_settings(context, saved))
    assert not run_recovery(second, "second", third)
    assert find_settings(third.state).job_overrides == overrides


def test_second_recovery_fails_until_item_without_objects_is_abandoned() -> None:
    second, third = Cluster(), Cluster()
    saved = build_settings(second, Mode.ENABLED, unrestored={"volume old": "first"})
    second.run(lambda context: settings.write_settings(context, saved))
    for _ in range(2):
        assert "volume old was not recovered from cluster first" in run_recovery(second, "second", third)
        assert list_unrestored(third) == ["volume old"]
    third.run(disable_backups)
    assert not run_recovery(second, "second", third)
