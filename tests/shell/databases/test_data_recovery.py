"""Recovers the databases of a lost cluster in an in-memory one. The repositories are fakes, and tasks run no programs."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from itertools import count
from typing import Any
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.control.backup import split_into_batches
from swarmbus.features.databases.core import history, stored
from swarmbus.features.databases.core.remote_copies import build_copy_tags, format_periods_tag
from swarmbus.features.databases.data_recovery import list_database_items, recover_database_item
from swarmbus.features.databases.records import Database, EmptyOrigin, Operation, Unfinished
from swarmbus.features.databases.task_contract import UNRECOVERABLE_EXIT_CODE, Period
from swarmbus.features.databases.workflows import (
    downloads,
    lifecycle,
    management,
    operations,
    promote,
    recovery,
    removal,
    runtimes,
)
from swarmbus.features.volume_backups.core.branches import Snapshot, SnapshotSummary
from swarmbus.features.volume_backups.core.cluster_location import ClusterDestination
from swarmbus.features.volume_backups.core.data_items import DataItem, ProblemKind, RecoveredItem, RecoverySource
from swarmbus.features.volume_backups.core.listings import Listing, ListingFailure
from swarmbus.features.volume_backups.workflows import cluster_copies
from swarmbus.kit.errors import FailedPrecondition, Unavailable
from swarmbus.kit.messages.exec import TaskCall
from swarmbus.kit.model.objects import LocalVolume, Object, Resource, Service
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.stored_operations import OperationScope
from swarmbus.operations.context import Context
from swarmbus.operations.stored.kinds import OperationKind
from tests.shell.databases.test_database_operations import IMAGE, Cluster, Step, create
from tests.shell.databases.test_database_operations import replace_programs as replace_programs
from tests.shell.databases.test_restore_sources import FULL
from tests.support.components.stored_operations import run_with_crash

FIRST, SECOND = (
    RecoverySource(destination=ClusterDestination(to=f"s3://host/{each}", secrets=(), image=IMAGE)) for each in "ab"
)


class Bucket:
    def __init__(self) -> None:
        self.snapshots: dict[tuple[str, str], list[Snapshot]] = {}
        self.damaged: set[str] = set()
        self.failures: dict[str, ListingFailure] = {}
        self._numbers = count(1)

    def upload(self, cluster: Cluster, name: str = "prod", **changes: Any) -> str:
        """Copy a database as its job does, and let two minutes pass."""
        database, server = cluster.databases[name], cluster.service(name)
        tags = build_copy_tags(database, history.read_terms(database), since=0.0, history=server.id)
        periods = format_periods_tag((Period(start=100.0, end=cluster.now - 2),))
        snapshot = Snapshot(
            id=f"{next(self._numbers):0<64}",
            time=datetime.fromtimestamp(cluster.now, UTC).isoformat(),
            tags=(*replace(tags, **changes).format(), periods),
        )
        self.snapshots.setdefault((f"{name}.database", FIRST.destination.to), []).append(snapshot)
        cluster.advance_time(120)
        return snapshot.id

    async def call(self, call: TaskCall[None, Any]) -> Listing | bytes:
        *arguments, repository, to = call.command
        if call.event is Listing:
            return Listing(snapshots=tuple(self.snapshots.get((repository, to), ())), failure=self.failures.get(to))
        if self.damaged.intersection(arguments):
            raise FailedPrecondition("a pack is missing")
        return msgspec.json.encode(FULL)


@pytest.fixture
def bucket(monkeypatch: pytest.MonkeyPatch) -> Bucket:
    @asynccontextmanager
    async def open_task(*_: object) -> AsyncIterator[Any]:
        yield created

    created = Bucket()
    monkeypatch.setattr(cluster_copies, "open_reader", open_task)
    monkeypatch.setattr(downloads, "download_copy", AsyncMock())
    monkeypatch.setattr(recovery, "resolve_fork", AsyncMock())
    monkeypatch.setattr(recovery, "read_restored_time", AsyncMock(return_value=None))
    monkeypatch.setattr(recovery, "inspect_copy", AsyncMock(return_value=""))
    return created


def build_cluster(*steps: Step, nodes: int = 1) -> Cluster:
    cluster = Cluster(nodes=nodes)
    cluster.run(*steps)
    return cluster


def save(cluster: Cluster) -> list[Object]:
    state = cluster.state
    return [
        *state.secrets.values(),
        *state.networks.values(),
        *state.extensions.values(),
        *state.resources.values(),
        *state.services.values(),
    ]


def list_items(
    objects: Sequence[Object], *sources: RecoverySource, at: float | None = None, cluster: Cluster | None = None
) -> dict[str, DataItem]:
    items: list[DataItem] = []

    async def collect(context: Context) -> None:
        items.extend(await list_database_items(context, objects, sources or (FIRST,), at))

    (cluster or Cluster()).run(collect)
    return {each.name: each for each in items}


def recover(cluster: Cluster, objects: Sequence[Object], item: DataItem, *, at_write: int = 0) -> Any:
    outcomes = []
    kind = OperationKind(
        name="recover",
        arguments=DataItem,
        checkpoint=type(None),
        result=RecoveredItem,
        describe=lambda _: OperationScope(title="", subjects=(), timeout_s=1.0),
        run=lambda context, x, _: recover_database_item(context, x, objects, "n1", is_rehearsal=False),
    )

    async def run(context: Context) -> None:
        foundation = split_into_batches((each,) for each in objects if not isinstance(each, Service | Resource))
        await context.client.backups.recover(foundation, at=1.0)
        outcomes.append(await run_with_crash(context, kind, item, at_write=at_write))

    cluster.run(run)
    assert outcomes[0].error is None
    return outcomes[0]


def redefine(objects: Sequence[Object], database: Database) -> list[Object]:
    def change(obj: Object) -> Object:
        record = stored.RECORDS.decode(obj) if stored.RECORDS.get_key(obj) else None
        if record is None or record.spec.name != database.name:
            return obj
        return replace(obj, spec=replace(obj.spec, payload=msgspec.json.encode(replace(record, spec=database))))

    return [*map(change, objects)]


async def stop(context: Context) -> None:
    await management.set_stopped(context, "prod", is_stopped=True)


async def promote_copy(context: Context) -> None:
    await promote.promote_database(context, "copy", "prod", force=True)


@pytest.mark.parametrize(
    ("steps", "nodes", "servers"),
    [((create("prod"),), 1, 1), ((create("prod"), stop), 1, 0), ((create("prod", ha=True),), 3, 3)],
    ids=["single", "stopped", "highly available"],
)
def test_database_is_recovered_in_place_when_runner_dies_at_any_write(
    bucket: Bucket, monkeypatch: pytest.MonkeyPatch, steps: tuple[Step, ...], nodes: int, servers: int
) -> None:
    lost = build_cluster(*steps, nodes=nodes)
    bucket.upload(lost)
    item, old = list_items(save(lost))["prod"], lost.databases["prod"]
    monkeypatch.setattr(runtimes, "_upload_runtimes", Mock(side_effect=AssertionError("the image is restored")))
    for at_write in count(1):
        new = Cluster(nodes=nodes)
        outcome = recover(new, save(lost), item, at_write=at_write)
        assert outcome.result == RecoveredItem(as_of=item.as_of)
        assert new.describe() == {"prod": f"prod x{servers}"}
        assert {each.id for each in save(new) if "started-versions" not in each.id} == {each.id for each in save(lost)}
        assert new.databases["prod"].instance.data_volume != old.instance.data_volume
        assert replace(new.databases["prod"], instance=old.instance, terms=old.terms) == old
        if not outcome.has_crashed:
            break
    assert at_write > 4


def test_highly_available_database_becomes_single_on_one_node(bucket: Bucket) -> None:
    lost, new = build_cluster(create("prod", ha=True), nodes=3), Cluster()
    bucket.upload(lost)
    objects = redefine(save(lost), replace(lost.databases["prod"], next_password_hash="0" * 64))
    [warning] = recover(new, objects, list_items(objects)["prod"]).result.warnings
    assert "`swarmctl db update prod --ha`" in warning
    assert (new.service("prod").spec.mode.replicas, new.databases["prod"].next_password_hash) == (1, "")
    new.advance_time(600)
    issues = []

    async def list_issues(context: Context) -> None:
        issues.extend(await context.client.issues.list())

    new.run(list_issues)
    assert "conversion" not in repr(issues)


@pytest.mark.parametrize("age_s", [None, 10.0])
def test_second_recovery_selects_same_point_when_lost_cluster_has_returned(bucket: Bucket, age_s: float | None) -> None:
    lost, new = build_cluster(create("prod")), Cluster()
    at = None if age_s is None else lost.now - age_s
    bucket.upload(lost)
    first = list_items(save(lost), at=at)["prod"]
    recover(new, save(lost), first)
    bucket.upload(lost)
    second = list_items(save(new), SECOND, replace(FIRST, until=lost.now))["prod"]
    assert msgspec.json.decode(second.details)["point"] == msgspec.json.decode(first.details)["point"]
    bucket.failures[SECOND.destination.to] = ListingFailure.UNREACHABLE
    with pytest.raises(Unavailable):
        list_items(save(new), SECOND, FIRST)


@pytest.mark.parametrize(("offset_s", "restored_s", "is_whole"), [(-10, -10, False), (-1, -2, False), (900, -2, True)])
def test_recovery_restores_no_commit_after_requested_time(
    bucket: Bucket, offset_s: float, restored_s: float, is_whole: bool
) -> None:
    lost = build_cluster(create("prod"))
    uploaded_at = lost.now
    bucket.upload(lost)
    item = list_items(save(lost), at=uploaded_at + offset_s)["prod"]
    assert item.as_of - uploaded_at == pytest.approx(restored_s)
    assert msgspec.json.decode(item.details)["point"]["is_whole"] is is_whole
    recover(new := Cluster(), save(lost), item)
    assert new.origins["prod"].at == (None if is_whole else item.as_of)


def test_recovery_follows_promotion_that_only_state_or_only_copy_has(bucket: Bucket) -> None:
    lost = build_cluster(create("prod"), create("copy"))
    before, replaced, promoted = save(lost), bucket.upload(lost), bucket.upload(lost, "copy")
    lost.run(promote_copy)
    assert lost.databases["prod"].terms[0].since == 0
    assert {name: x.snapshot_id for name, x in list_items(save(lost)).items()} == {
        "prod": promoted,
        "prod-old": replaced,
    }
    del bucket.snapshots["copy.database", FIRST.destination.to]
    item = list_items(save(lost))["prod"]
    assert item.snapshot_id == replaced
    assert "before its last promotion" in item.details
    newest = bucket.upload(lost)
    assert list_items(before)["prod"].snapshot_id == newest


def test_recovery_stops_at_time_during_slow_upload(bucket: Bucket) -> None:
    lost = build_cluster(create("prod"))
    bucket.upload(lost)
    [snapshots] = bucket.snapshots.values()
    end = datetime.fromtimestamp(lost.now + 600, UTC).isoformat()
    snapshots[0] = replace(snapshots[0], summary=SnapshotSummary(backup_end=end))
    assert not msgspec.json.decode(list_items(save(lost), at=lost.now)["prod"].details)["point"]["is_whole"]


def test_recovery_reaches_time_just_before_upgrade_and_warns_without_new_runtime(bucket: Bucket) -> None:
    lost = build_cluster(create("prod"), create("copy"))
    replaced, before, at = bucket.upload(lost), save(lost), lost.now - 1
    lost.run(promote_copy)
    retired = bucket.upload(lost, "prod-old")
    bucket.upload(lost, major_version=99)
    item = list_items(before, at=at)["prod"]
    assert (item.snapshot_id, item.as_of, "database prod" in item.details) == (retired, at, False)
    item = list_items(before)["prod"]
    assert (item.snapshot_id, "before its last promotion" in item.details) == (replaced, True)


def test_second_recovery_starts_database_whose_download_failed(bucket: Bucket) -> None:
    lost, second, third = build_cluster(create("prod")), Cluster(), Cluster()
    bucket.upload(lost)
    downloads.download_copy.side_effect = [FailedPrecondition("the disk is full"), None]
    with pytest.raises(AssertionError, match="the disk is full"):
        recover(second, save(lost), list_items(save(lost))["prod"])
    recover(third, save(second), list_items(save(second), SECOND, FIRST)["prod"])
    assert third.describe() == {"prod": "prod x1"}


def test_recovery_uses_neither_copy_of_namesake_nor_confined_copy(bucket: Bucket) -> None:
    lost = build_cluster(create("prod"))
    bucket.upload(lost)
    terms = history.read_terms(lost.databases["prod"])
    lost.run(lambda context: removal.remove_database(context, "prod"), create("prod"))
    bucket.upload(lost, is_confined=True)
    database = lost.databases["prod"]
    forged = replace(database, terms=history.continue_terms(terms, database.instance.archive_volume, lost.now))
    item = list_items(redefine(save(lost), forged))["prod"]
    assert (item.problem.kind, item.service_ids) == (ProblemKind.NO_COPY, ())


def test_recovery_uses_older_copy_only_when_chosen(bucket: Bucket) -> None:
    lost = build_cluster(create("prod"))
    older = bucket.upload(lost)
    bucket.damaged.add(bucket.upload(lost))
    item = list_items(save(lost))["prod"]
    assert (item.snapshot_id, item.problem.fallback_id) == ("", older)
    assert list_items(save(lost), replace(FIRST, chosen=(older[:12],)))["prod"].snapshot_id == older
    bucket.damaged.add(older)
    assert list_items(save(lost))["prod"].problem.kind is ProblemKind.UNREADABLE


def test_recovery_undoes_unfinished_upgrade(bucket: Bucket) -> None:
    lost, new = build_cluster(create("prod"), create("copy"), stop), Cluster()
    bucket.upload(lost)
    pending = Unfinished(operation=Operation.UPGRADE, other="prod")
    objects = redefine(save(lost), replace(lost.databases["copy"], unfinished=pending))
    items = list_items(objects)
    recover(new, objects, items["prod"])
    assert "unfinished upgrade" in recover(new, objects, items["copy"]).result.warnings[0]
    assert new.describe() == {"prod": "prod x1"}


def test_recovery_keeps_data_that_user_has_promoted_since(bucket: Bucket) -> None:
    lost, new = build_cluster(create("prod")), Cluster()
    bucket.upload(lost)
    item = list_items(save(lost))["prod"]
    recover(new, save(lost), item)
    new.run(create("copy"), promote_copy)
    assert not list_items(save(lost), cluster=new)
    assert recover(new, save(lost), item).result.as_of == 0
    assert new.describe() == {"prod": "copy x1", "prod-old": "prod x0"}


@pytest.mark.usefixtures("bucket")
def test_database_of_preview_is_recreated_empty_with_warning() -> None:
    async def create_preview(context: Context) -> None:
        preview = await lifecycle.new_database(context, "site_db", stack="site", is_preview=True)
        await lifecycle.apply_database(context, preview, EmptyOrigin())

    lost, new = build_cluster(create_preview), Cluster()
    result = recover(new, save(lost), list_items(save(lost))["site_db"]).result
    assert (result.as_of, "is empty" in result.warnings[0]) == (0, True)
    assert (new.databases, new.volumes) == (lost.databases, lost.volumes)


def test_waiting_database_is_recovered_or_replaced_after_failed_attempt(bucket: Bucket) -> None:
    async def restore_without_data(context: Context) -> None:
        objects = (*lost.state.local_volumes.values(), *save(lost))
        lost_volumes = (
            replace(x, id=f"lost//{x.name}", node_id="lost") if isinstance(x, LocalVolume) else x for x in objects
        )
        await context.client.backups.recover(split_into_batches((each,) for each in lost_volumes), at=1.0)

    lost = build_cluster(create("prod"))
    waiting = build_cluster(restore_without_data)
    assert "`swarmctl db promote prod-new" in str(list_items(save(lost), cluster=waiting)["prod"].problem.remedy)
    replaced = Cluster(waiting)
    replaced.run(create("copy"), promote_copy)
    assert not list_items(save(lost), cluster=replaced)
    bucket.upload(lost)
    recover(waiting, save(lost), list_items(save(lost), cluster=waiting)["prod"])
    assert waiting.describe() == {"prod": "prod x1"}
    assert {each.name for each in waiting.state.local_volumes.values()} == waiting.volumes


def test_recovery_downloads_whole_archive_when_first_restore_fails(
    bucket: Bucket, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail_once(_context: Context, _database: Database) -> None:
        monkeypatch.setattr(operations, "wait_until_filled", wait_until_filled)
        [task] = new.state.tasks_of_service(new.service("prod").id).values()
        new.end_task(task, TaskState.FAILED, exit_code=UNRECOVERABLE_EXIT_CODE)
        new.advance_time(1)
        raise FailedPrecondition("the base backup is damaged")

    lost, new, wait_until_filled = build_cluster(create("prod")), Cluster(), operations.wait_until_filled
    bucket.upload(lost)
    monkeypatch.setattr(operations, "wait_until_filled", fail_once)
    assert "whole archive" in recover(new, save(lost), list_items(save(lost))["prod"]).result.warnings[0]
    assert [bool(each.args[1].patterns) for each in downloads.download_copy.call_args_list] == [True, False]
    assert new.describe() == {"prod": "prod x1"}
