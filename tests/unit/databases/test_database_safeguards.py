"""Tests what protects a database from concurrent commands, interruptions, and cluster restores, in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.health.context import IssueContext
from swarmbus.dispatcher.core.health.listing import list_object_issues
from swarmbus.dispatcher.core.health.placement import PlacementAnalyzer
from swarmbus.features.databases.cli.output import describe_new_database
from swarmbus.features.databases.core import definitions, specs, stored
from swarmbus.features.databases.core.issues import UNFINISHED_S, suggest_runtime_upload
from swarmbus.features.databases.records import (
    Database,
    EmptyOrigin,
    Engine,
    Operation,
    Origin,
    RemoteBackup,
    Runtime,
    Unfinished,
)
from swarmbus.features.databases.runtimes.catalog import read_lock
from swarmbus.features.databases.task_contract import Period
from swarmbus.features.databases.workflows import downloads, lifecycle, management, remote_backup, runtimes
from swarmbus.features.databases.workflows.expiry import record_expiry
from swarmbus.features.databases.workflows.status import DatabaseState, DatabaseStatus
from swarmbus.kit.errors import Conflict, FailedPrecondition, InvalidArgument
from swarmbus.kit.messages.control import CallerInfo
from swarmbus.kit.model.ids import NodeId, SecretId
from swarmbus.kit.model.objects import Secret
from swarmbus.kit.model.specs import DriverConfig, SecretSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.health_summary import BAD, WARN
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.storage.local_volumes import HeldVolume, get_volume_key
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.state.transaction import build_update_op, create
from swarmbus.operations.context import CallbackReporter, Context
from tests.support.inputs.stored_databases import put_database
from tests.support.running import run_async
from tests.support.simulated.convergence import MemorySwarm, a_node
from tests.support.simulated.simulated_control import client_of


def define(name: str, port: int, engine: Engine = Engine.VALKEY) -> Database:
    instance = definitions.build_instance(name, engine, 9 if engine is Engine.VALKEY else 18, "0a0a0a0a")
    return Database(name=name, engine=engine, instance=instance, port=port, stack="shop")


DATABASE, OTHER = define("shop_db", 30500), define("shop_new", 30501)


class Cluster(MemorySwarm):
    def __init__(self) -> None:
        super().__init__(0)
        description = a_node("n1").description
        self.add_node(
            "n1",
            description=replace(description, engine=replace(description.engine, plugins=(NodeCapability.RUNTIMES,))),
        )

    def add(self, database: Database, origin: Origin | None = None, image: str = "") -> None:
        ids = {name: SecretId(name) for name in specs.list_secret_files(database)}
        for name, secret_id in ids.items():
            spec = SecretSpec(annotations=specs.build_annotations(database, name), data=b"x")
            self.write(create(Secret(id=secret_id, spec=spec)))
        network_id = (
            self.create_network(f"{database.name}-network", driver=DriverConfig(name="overlay")).id
            if database.has_network
            else None
        )
        references = specs.References(image=image, secret_ids=ids, network_id=network_id)
        put_database(self, database, references, origin)
        self.settle()

    def run[ResultT](self, step: Callable[[Context], Awaitable[ResultT]]) -> ResultT:
        async def connect() -> ResultT:
            async with client_of(self, CallerInfo()) as client:
                return await step(Context(client, CallbackReporter(None)))

        return run_async(connect())

    def find_issue(self, name: str) -> Issue | None:
        view, server = self.planning.pending, self.service(DATABASE.name)
        context = IssueContext(state=self.state, view=view, now=self.now, placements=PlacementAnalyzer(view))
        return next((x for x in list_object_issues(context, server.id) if x.id == f"{server.id}:{name}"), None)

    def report_volume(self, name: str, made_at: float) -> None:
        volume = HeldVolume(name=name, made_at=made_at)
        self.held[NodeId("n1")][get_volume_key(volume)] = volume
        self.report_volumes(NodeId("n1"))
        self.settle()


def test_copy_keeps_isolation_in_stack_with_confined_service() -> None:
    cluster = Cluster()
    cluster.add(replace(OTHER, is_confined=True, has_network=True, is_stopped=True))
    copy = cluster.run(lambda context: lifecycle.new_database(context, "shop_copy", stack="shop", source=DATABASE))
    assert not copy.is_confined
    for source in (None, replace(DATABASE, stack=""), replace(DATABASE, is_confined=True)):
        with pytest.raises(FailedPrecondition, match="must be confined"):
            cluster.run(lambda context, x=source: lifecycle.new_database(context, "shop_copy", stack="shop", source=x))


def test_write_keeps_setting_that_another_command_has_changed() -> None:
    cluster = Cluster()
    cluster.add(DATABASE)

    def apply(database: Database) -> None:
        cluster.run(lambda context: lifecycle.apply_database(context, database, base=DATABASE))

    apply(replace(DATABASE, memory_bytes=1 << 30))
    apply(replace(DATABASE, is_public=True))
    with pytest.raises(Conflict):
        apply(replace(DATABASE, memory_bytes=2 << 30))
    assert stored.read_database(cluster.state, cluster.service(DATABASE.name)) == replace(
        DATABASE, memory_bytes=1 << 30, is_public=True
    )


@pytest.mark.parametrize(
    ("older", "is_public", "is_replaced"), [("", True, False), ("", None, True), ("9.0.0", True, True)]
)
def test_changed_setting_replaces_runtime_only_for_newer_engine(
    monkeypatch: pytest.MonkeyPatch, older: str, is_public: bool | None, is_replaced: bool
) -> None:
    cluster, version = Cluster(), older or read_lock(Engine.VALKEY, 9)["x86_64"].version
    old, new = (f"127.0.0.1:4250/swarmbus-runtimes/valkey:{version}@sha256:{digit * 64}" for digit in "01")
    monkeypatch.setattr(lifecycle, "ensure_database_runtime", AsyncMock(return_value=Runtime(image=new)))
    monkeypatch.setattr(runtimes, "_upload_runtimes", AsyncMock(return_value=new))
    monkeypatch.setattr(remote_backup, "apply_backups", AsyncMock())
    cluster.add(DATABASE, image=old)
    cluster.run(lambda context: management.run_update(context, DATABASE.name, management.Settings(is_public=is_public)))
    assert cluster.service(DATABASE.name).spec.task.container.image == (new if is_replaced else old)


@pytest.mark.parametrize(("slot", "outcome"), [(1, FailedPrecondition), (3, TimeoutError)])
def test_wait_for_new_primary_ends_early_only_if_first_member_fails(
    monkeypatch: pytest.MonkeyPatch, slot: int, outcome: type[Exception]
) -> None:
    cluster, single = Cluster(), define("shop_db", 30500, Engine.POSTGRES)
    cluster.lose_node("n1")  # No member starts, so the origin remains.
    members = replace(
        single, instance=replace(single.instance, generation="1b1b"), member_ports=tuple(range(30501, 30507))
    )
    cluster.add(members, EmptyOrigin())
    (task,) = cluster.tasks(single.name, where=lambda each: each.slot == slot)
    cluster.write(build_update_op(replace(task, attempt=3)))
    monkeypatch.setattr(lifecycle, "wait_for_service", AsyncMock(side_effect=FailedPrecondition("a task exited")))
    limit_s = lifecycle.FAILOVER_WAIT_S / 2 if outcome is FailedPrecondition else 0.5
    with pytest.raises(outcome):
        cluster.run(lambda context: asyncio.wait_for(lifecycle.wait_until_ready(context, members), limit_s))


def test_expiring_fork_gets_no_backup_job() -> None:
    cluster = Cluster()
    fork = replace(DATABASE, expires_at=cluster.now + 3600)
    cluster.run(lambda context: record_expiry(context, fork))
    cluster.add(fork)
    cluster.run(lambda context: remote_backup.apply_backups(context, fork))
    assert [each.name for each in cluster.state.services.values()] == [fork.name]
    cluster.advance_time(UNFINISHED_S)
    assert cluster.find_issue("backup-job") is None
    settings = management.Settings(backup_to="s3://storage.example/bucket")
    with pytest.raises(InvalidArgument, match="a fork that expires"):
        cluster.run(lambda context: management.run_update(context, fork.name, settings))


def test_valkey_without_backup_job_is_issue() -> None:
    cluster = Cluster()
    cluster.add(DATABASE)
    assert cluster.find_issue("backup-job") is None
    cluster.advance_time(UNFINISHED_S)
    issue = cluster.find_issue("backup-job")
    assert issue is not None
    assert "swarmctl db backup shop_db" in issue.remedy


@pytest.mark.parametrize("operation", [Operation.PROMOTE, Operation.UPGRADE])
@pytest.mark.parametrize(("is_stopped", "severity"), [(True, BAD), (False, WARN)])
def test_interrupted_replacement_is_issue(operation: Operation, is_stopped: bool, severity: str) -> None:
    cluster = Cluster()
    cluster.add(replace(DATABASE, is_stopped=is_stopped))
    cluster.advance_time(UNFINISHED_S)
    cluster.add(replace(OTHER, is_stopped=True, unfinished=Unfinished(operation=operation, other=DATABASE.name)))
    assert cluster.find_issue("unfinished") is None
    cluster.advance_time(UNFINISHED_S)
    issue = cluster.find_issue("unfinished")
    assert issue is not None
    assert issue.severity == severity
    assert f"swarmctl db {operation} " in issue.text


def test_upgrade_is_no_issue_while_its_copy_is_filled() -> None:
    cluster = Cluster()
    cluster.add(replace(DATABASE, is_stopped=True))
    cluster.behavior = lambda _: TaskState.STARTING
    cluster.add(replace(OTHER, unfinished=Unfinished(operation=Operation.UPGRADE, other=DATABASE.name)), EmptyOrigin())
    cluster.advance_time(2 * UNFINISHED_S)
    assert cluster.find_issue("unfinished") is None


@pytest.mark.parametrize(
    ("prefix", "age_s", "severity"),
    [("shop_db-v18", -10, BAD), ("shop_rescued", -10, WARN), ("shop_db", 10, None), ("billing_db", -10, None)],
)
def test_newer_volume_without_database_is_issue(prefix: str, age_s: float, severity: str | None) -> None:
    cluster, volume = Cluster(), f"{prefix}-0b0b0b0b_data"
    cluster.add(DATABASE)
    cluster.report_volume(volume, cluster.now - age_s)
    issue = cluster.find_issue(volume)
    assert (issue and issue.severity) == severity
    assert issue is None or f"swarmctl db adopt {volume} --as shop_db-found" in issue.remedy


def test_new_database_is_not_called_backed_up_before_first_backup() -> None:
    status = DatabaseStatus(name="db", state=DatabaseState.READY, definition=DATABASE, node="n1", archive_node="n2")
    assert "first backup is still running" in " ".join(describe_new_database(status))
    assert "still running" not in " ".join(describe_new_database(replace(status, restorable=(Period(start=1, end=2),))))


def test_confined_databases_without_stack_share_runtime() -> None:
    stacks = {definitions.get_image_stack(replace(each, stack="", is_confined=True)) for each in (DATABASE, OTHER)}
    assert len(stacks) == 1
    assert "" not in stacks


def test_restore_and_update_upload_runtime_of_existing_backup_job(monkeypatch: pytest.MonkeyPatch) -> None:
    lost, uploaded = (f"127.0.0.1:4250/swarmbus-runtimes/valkey:9@sha256:{digit * 64}" for digit in "01")
    monkeypatch.setattr(remote_backup, "ensure_runtime_image", AsyncMock(side_effect=[lost, uploaded, uploaded]))
    monkeypatch.setattr(downloads, "list_remote_copies", listing := AsyncMock(return_value=[]))
    cluster, database = Cluster(), replace(DATABASE, remote_backup=RemoteBackup(to="s3://storage.example/bucket"))
    cluster.add(database)
    cluster.run(lambda context: remote_backup.apply_backups(context, database))
    cluster.run(lambda context: downloads.find_copies(context, database, "new", only_latest=True))
    assert listing.await_args.args[1].image == uploaded
    cluster.run(lambda context: remote_backup.apply_backups(context, database))
    (job,) = (each for each in cluster.state.services.values() if each.spec.task.copies)
    assert job.spec.task.container.image == uploaded
    assert suggest_runtime_upload(cluster.state, job).text == "run `swarmctl db update shop_db`"
