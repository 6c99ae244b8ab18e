"""Tests the move of an archiver whose node is lost, against an in-memory cluster in virtual time."""

from __future__ import annotations

import itertools
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any
from unittest.mock import AsyncMock, patch

import msgspec
import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.local_volumes.requests import volume_to_remove
from swarmbus.dispatcher.core.permissions.protection import Protection
from swarmbus.features.databases.core import stored
from swarmbus.features.databases.core.archive_schedule import DAY_S
from swarmbus.features.databases.core.archiver_moves import (
    EXPIRY_KIND,
    MOVE_AFTER_S,
    MOVE_KIND,
    ArchiveRequest,
    list_due_operations,
)
from swarmbus.features.databases.core.placement import select_download_nodes
from swarmbus.features.databases.records import Database
from swarmbus.features.databases.task_contract import ARCHIVE_FACT, ArchiveSummary, Period
from swarmbus.features.databases.workflows import lifecycle, remote_backup, removal
from swarmbus.features.databases.workflows.archiver_moves import EXPIRE_ARCHIVE, MOVE_ARCHIVER
from swarmbus.features.databases.workflows.records import update_record
from swarmbus.kit.errors import FailedPrecondition, NotFound, Unavailable
from swarmbus.kit.messages.control import CallerInfo
from swarmbus.kit.messages.host_usage import DiskUsage, HostUsage, NodeUsage
from swarmbus.kit.messages.task_reports import StatusResult
from swarmbus.kit.messages.volumes import RemoveLocalVolumeRequest
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.workloads.task_reports import StatusReport
from swarmbus.kit.state.transaction import build_update_op
from swarmbus.operations.context import CallbackReporter, Context
from tests.support.components.stored_operations import CrashOutcome, run_with_crash
from tests.support.running import run_async
from tests.support.simulated.simulated_control import SwarmTime, client_of
from tests.unit.databases import test_database_members as members
from tests.unit.databases.test_database_members import CONFINED, DATABASE, INSTANCE, NAME

ARCHIVER = f"{NAME}-archiver"
SINGLE = replace(members.SINGLE, is_highly_available=False)
REQUEST = ArchiveRequest(name=NAME, volume=INSTANCE.archive_volume)


class Cluster(members.Cluster):
    def __init__(self, database: Database = SINGLE) -> None:
        super().__init__(database)
        self.archive_node = self.running(ARCHIVER)[0].node_id
        self.exec = AsyncMock(return_value=(0, b"", b""))
        """Replaces the programs, which these tasks don't run."""
        serving = next(each for each in self.running(NAME) if each.node_id != self.archive_node)
        self.server_node = serving.node_id
        if database.instance.generation:
            self.elect(serving.slot)

    @property
    def archive(self) -> str:
        return stored.read_database(self.state, self.server).instance.archive_volume

    def list_due(self, after_s: float = 0.0) -> list[tuple[str, ArchiveRequest]]:
        return list(list_due_operations(self.state, self.now + after_s))

    def run(self, workflow: Callable[[Context], Awaitable[Any]]) -> Any:
        async def run() -> Any:
            async with client_of(self, CallerInfo()) as client:
                with patch.object(client.exec, "run", self.exec):
                    return await workflow(Context(client, CallbackReporter(None), SwarmTime(self)))

        return run_async(run())

    def move(self, at_write: int = 0) -> CrashOutcome:
        outcome = self.run(lambda context: run_with_crash(context, MOVE_ARCHIVER, REQUEST, at_write=at_write))
        self.advance_time(60)
        return outcome


def lose_archive(database: Database = SINGLE) -> Cluster:
    cluster = Cluster(database)
    cluster.lose_node(cluster.archive_node)
    return cluster


@pytest.mark.parametrize("database", [SINGLE, DATABASE, CONFINED], ids=["single", "members", "confined"])
def test_archiver_moves_without_server_restart_when_leader_dies_at_any_write(database: Database) -> None:
    for at_write in itertools.count(1):
        cluster = lose_archive(database)
        assert not cluster.list_due(MOVE_AFTER_S - 1)
        cluster.advance_time(MOVE_AFTER_S)
        assert cluster.list_due() == [(MOVE_KIND, REQUEST)]
        servers, before = {each.id for each in cluster.running(NAME)}, cluster.service(ARCHIVER).spec
        outcome = cluster.move(at_write)
        assert outcome.error is None
        (task,) = (each for each in cluster.running(ARCHIVER) if each.node_id != cluster.archive_node)
        assert task.node_id != cluster.server_node
        assert {each.id for each in cluster.running(NAME)} == servers
        suffix = cluster.archive.removeprefix(REQUEST.volume)
        assert repr(cluster.service(ARCHIVER).spec) == repr(before).replace("0a_archive", f"0a_archive{suffix}")
        assert not cluster.list_due(MOVE_AFTER_S)
        if not outcome.has_crashed:
            break


@pytest.mark.parametrize("database", [SINGLE, DATABASE], ids=["single", "members"])
def test_archiver_stays_when_server_is_lost_too(database: Database) -> None:
    cluster = lose_archive(database)
    cluster.exec.side_effect = Unavailable("the host has just failed")
    assert cluster.move().error is not None
    cluster.lose_node(cluster.server_node)
    assert (cluster.list_due(DAY_S), cluster.archive) == ([], REQUEST.volume)


def test_move_finishes_when_backup_destination_is_lost_too() -> None:
    cluster = lose_archive()
    with patch.object(remote_backup, "move_job", side_effect=NotFound("node n2 not found")):
        assert cluster.move().error is None
    assert cluster.archive != REQUEST.volume


def test_archiver_stays_when_its_node_returns_during_move() -> None:
    cluster = lose_archive()
    cluster.return_node(cluster.archive_node)
    assert (cluster.move().error, cluster.archive, cluster.list_due(DAY_S)) == (None, REQUEST.volume, [])


@pytest.mark.parametrize("change", [{"subpath": "part"}, {"read_only": True}, {"source": "shop_other"}])
def test_archiver_gets_no_copy_of_archive_that_it_could_not_write(change: dict[str, object]) -> None:
    cluster = lose_archive(CONFINED)
    archiver = cluster.service(ARCHIVER)
    task = archiver.spec.task
    task = replace(task, container=replace(task.container, mounts=(replace(task.container.mounts[0], **change),)))
    cluster.write(build_update_op(replace(archiver, spec=replace(archiver.spec, task=task))))
    assert not cluster.list_due(DAY_S)
    assert "no longer archives" in str(cluster.move().error)


@pytest.mark.parametrize("is_down", [False, True])
@pytest.mark.parametrize("database", [SINGLE, DATABASE], ids=["single", "members"])
def test_archiver_does_not_start_empty_when_its_node_is_removed(database: Database, is_down: bool) -> None:
    cluster = lose_archive(database) if is_down else Cluster(database)
    cluster.advance_time(60)
    cluster.responsive_nodes.discard(cluster.archive_node)
    cluster.force_removal(cluster.archive_node)
    cluster.become_leader()
    assert not cluster.running(ARCHIVER)
    assert "was removed" in cluster.list_issues()["archiver"].text
    assert cluster.list_due() == [(MOVE_KIND, REQUEST)]
    cluster.move()
    assert cluster.running(ARCHIVER)
    assert "archiver" not in cluster.list_issues()


def test_waiting_archiver_task_does_not_start_empty_when_node_is_removed() -> None:
    cluster = Cluster()
    cluster.run(lambda context: update_record(context.client, NAME, partial(replace, is_stopped=True)))
    cluster.advance_time(60)
    cluster.lose_node(cluster.archive_node)
    cluster.run(lambda context: update_record(context.client, NAME, partial(replace, is_stopped=False)))
    cluster.advance_time(1)
    cluster.force_removal(cluster.archive_node)
    assert (cluster.running(ARCHIVER), cluster.list_due()) == ([], [(MOVE_KIND, REQUEST)])
    cluster.move()
    assert cluster.running(ARCHIVER)


def test_move_leaves_database_to_its_users_when_server_fails_during_download() -> None:
    assert NAME not in MOVE_ARCHIVER.describe(REQUEST).subjects
    cluster = lose_archive()
    cluster.exec.side_effect = [(0, b"", b""), Unavailable("the host has just failed")]
    cluster.move()
    assert (cluster.exec.call_count, cluster.archive) == (2, REQUEST.volume)


def test_missing_archiver_has_clear_error() -> None:
    with pytest.raises(FailedPrecondition, match=r"no running archiver, because the volume \S+ is unavailable"):
        lose_archive().run(lambda context: lifecycle.find_archiver_task(context, SINGLE))


def test_removal_of_lost_archive_does_not_suggest_empty_volume() -> None:
    cluster = lose_archive()
    with pytest.raises(FailedPrecondition, match="wait for the archiver to move"):
        volume_to_remove(cluster.state, RemoveLocalVolumeRequest(name=REQUEST.volume, node=cluster.archive_node))


def test_outdated_definition_keeps_moved_archive() -> None:
    cluster = lose_archive()
    cluster.move()
    moved, servers = cluster.archive, cluster.running(NAME)
    cluster.run(lambda context: lifecycle.apply_database(context, SINGLE, base=SINGLE))
    assert (cluster.archive, cluster.running(NAME)) == (moved, servers)


@pytest.mark.parametrize(("age_s", "has_gap"), [(1, True), (500, False)])
def test_gap_is_reported_unless_new_archive_has_earlier_history(age_s: float, has_gap: bool) -> None:
    cluster = lose_archive()
    cluster.advance_time(600)
    cluster.move()
    task = next(each for each in cluster.running(ARCHIVER) if each.node_id != cluster.archive_node)
    summary = ArchiveSummary(major_version=18, periods=(Period(start=cluster.now - age_s, end=cluster.now),))
    report = StatusReport(facts={ARCHIVE_FACT: msgspec.json.encode(summary).decode()})
    cluster.reports.record_results(task.node_id, [StatusResult(task_id=task.id, report=report)], cluster.now)
    assert ("archive-gap" in cluster.list_issues()) == has_gap


def test_former_archive_is_protected_until_its_history_expires() -> None:
    cluster = lose_archive()
    cluster.move()
    assert not cluster.list_due(8 * DAY_S)
    cluster.return_node(cluster.archive_node)
    assert [each.node_id == cluster.archive_node for each in cluster.running(ARCHIVER)] == [False]
    assert Protection(cluster.state).volumes.may_include(REQUEST.volume)
    instance = replace(INSTANCE, archive_volume=cluster.archive)
    assert cluster.run(lambda context: removal.list_former_archives(context, instance)) == [REQUEST.volume]
    assert not cluster.list_due(6.9 * DAY_S)
    assert cluster.list_due(7 * DAY_S) == [(EXPIRY_KIND, REQUEST)]

    async def expire(context: Context, *periods: Period) -> list[str]:
        cluster.exec.return_value = (0, msgspec.json.encode(ArchiveSummary(major_version=18, periods=periods)), b"")
        with patch.object(context.client.volumes, "remove_local") as remove:
            await run_with_crash(context, EXPIRE_ARCHIVE, REQUEST, at_write=0)
        return [each.args[0] for each in remove.call_args_list]

    assert cluster.run(expire) == cluster.run(lambda x: expire(x, Period(start=0, end=cluster.now - DAY_S))) == []
    assert cluster.run(lambda context: expire(context, Period(start=0, end=cluster.now))) == [f"node/{REQUEST.volume}"]


def test_download_avoids_disk_that_it_could_fill() -> None:
    host = HostUsage(cpus=1, busy_millicpus=0, memory_bytes=0, used_memory_bytes=0)
    usage = NodeUsage(node_id=NodeId("a"), host=host, disks=(DiskUsage(path="/", size_bytes=99, free_bytes=10),))
    assert [select_download_nodes(("a", "b"), [usage], size) for size in (5, 9)] == [{"a", "b"}, {"b"}]
