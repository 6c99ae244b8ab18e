"""Tests what a recovery restores, and that a missing item is still reported after a second loss."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.control.backup import objects_to_back_up
from swarmbus.dispatcher.core.sessions.needed_images import NeededImageIndex
from swarmbus.features.databases.workflows import promote, recovery
from swarmbus.features.recovery.core.catalog import SavedCluster
from swarmbus.features.recovery.core.progress import RecoveryRequest, Verification
from swarmbus.features.recovery.core.settings import find_settings
from swarmbus.features.recovery.core.status import UNRESTORED_KIND, build_report, find_issues
from swarmbus.features.recovery.records import Mode, Settings
from swarmbus.features.recovery.workflows import recover, settings
from swarmbus.features.recovery.workflows.enable import disable_backups
from swarmbus.features.recovery.workflows.state_store import SavedImage, SavedState
from swarmbus.features.volume_backups.policies import JobOverrides
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.objects import Extension
from swarmbus.kit.model.paused_activities import with_all_paused
from swarmbus.kit.model.security.users import KIND_SPEC, is_user_resource
from swarmbus.kit.state.transaction import create as create_op
from swarmbus.operations.context import Context
from tests.shell.databases.test_data_recovery import FIRST, Bucket, build_cluster
from tests.shell.databases.test_data_recovery import bucket as bucket
from tests.shell.databases.test_database_operations import Cluster, create
from tests.shell.databases.test_database_operations import replace_programs as replace_programs
from tests.support.components.stored_operations import run_with_crash
from tests.support.components.user_requests import OPERATOR, build_account

LATEST = RecoveryRequest()


def build_settings(cluster: Cluster, mode: Mode, **fields: object) -> Settings:
    return Settings(mode=mode, to="s3://host", cluster_id=cluster.state.cluster.id, key_id="", **fields)


def save_state(lost: Cluster) -> SavedState:
    objects = tuple(x for group in objects_to_back_up(lost.state, lost.state.take_snapshot()) for x in group)
    return SavedState(at=lost.now, objects=objects)


def run_recovery(lost: Cluster, lost_id: str, new: Cluster, request: RecoveryRequest = LATEST, **fakes: Mock) -> str:
    """Return the error of the recovery, or an empty string. ``fakes`` replace functions of the workflow."""
    results = {
        "get_destination": FIRST.destination,
        "list_clusters": [],
        "load_state": save_state(lost),
        "verify_services": Verification(at=new.now),
    }
    errors = []

    async def run(context: Context) -> None:
        if await settings.fetch_settings(context) is None:
            await settings.write_settings(context, build_settings(new, Mode.RECOVERING))
        try:
            if failure := (await run_with_crash(context, recover.RECOVERY, request, at_write=0)).error:
                raise failure
        except FailedPrecondition as error:
            errors.append(str(error))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(recover, "select_cluster", Mock(return_value=SavedCluster(id=lost_id, started_at=0.0)))
        for name, fake in ({name: AsyncMock(return_value=x) for name, x in results.items()} | fakes).items():
            patch.setattr(recover, name, fake)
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


def test_recovery_finishes_after_database_without_copy_is_replaced(bucket: Bucket) -> None:
    lost, new = Cluster(nodes=0), Cluster()
    lost.add_node("old", description=new.state.nodes["n1"].description)
    lost.run(create("prod"))
    assert "database prod has no copy" in run_recovery(lost, "lost", new)
    new.run(create("fresh"), lambda context: promote.promote_database(context, "fresh", "prod", force=True))
    assert not run_recovery(lost, "lost", new)
    bucket.upload(new)
    assert not run_recovery(new, "new", Cluster())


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


def test_recovery_of_earlier_time_has_newest_users() -> None:
    lost, new = Cluster(), Cluster()
    lost.write(create_op(Extension(id="users", spec=KIND_SPEC)))
    state = save_state(lost)
    earlier, newest = (
        replace(state, at=at, objects=(*state.objects, build_account(replace(OPERATOR, name=name))))
        for at, name in ((1.0, "revoked"), (2.0, "current"))
    )
    load_state = AsyncMock(side_effect=lambda *_, at=None: newest if at is None else earlier)
    assert not run_recovery(lost, "lost", new, RecoveryRequest(at=1.0), load_state=load_state)
    assert [each.id for each in new.state.resources.values() if is_user_resource(each)] == ["user-current"]


def test_rehearsal_pauses_cluster_and_does_not_continue_backups() -> None:
    new = Cluster()
    assert not run_recovery(Cluster(), "lost", new, RecoveryRequest(is_rehearsal=True))
    assert find_settings(new.state).mode is Mode.REHEARSAL
    assert new.state.cluster.spec == with_all_paused(new.state.cluster.spec)


def test_restored_images_are_needed_until_recovery_ends() -> None:
    lost, new, needed = Cluster(), Cluster(), []
    image = SavedImage(name="shop", size_bytes=0, is_current=True, cluster_id="lost")
    load_state = AsyncMock(return_value=replace(save_state(lost), images=(image,)))

    def record_needed(*_: object) -> dict[str, str]:
        needed.append("shop" in NeededImageIndex(new.state).get_list().current)
        return {}

    assert not run_recovery(lost, "lost", new, load_state=load_state, restore_images=AsyncMock(wraps=record_needed))
    record_needed()
    assert needed == [True, False]
