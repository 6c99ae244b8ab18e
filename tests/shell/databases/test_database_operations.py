"""Kills the runner of each database operation after every write, in virtual time. The tasks run no programs."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count
from math import inf
from typing import Any, NamedTuple
from unittest.mock import AsyncMock, patch

import pytest
from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.client.operations import Operations
from swarmbus.dispatcher.core.local_volumes.affinity import build_former_node
from swarmbus.dispatcher.core.local_volumes.restored_hosts import record_absent_hosts, record_rejoined_hosts
from swarmbus.dispatcher.core.permissions.check import PermissionCheck
from swarmbus.features.databases import handlers
from swarmbus.features.databases.core import definitions, stored
from swarmbus.features.databases.records import MEMBER_LABEL, Database, Origin
from swarmbus.features.databases.task_contract import Program
from swarmbus.features.databases.workflows import (
    adoption,
    availability,
    changes,
    lifecycle,
    management,
    operations,
    previews,
    promote,
    removal,
    restore,
    runtimes,
    upgrade,
)
from swarmbus.features.databases.workflows.management import Settings
from swarmbus.features.databases.workflows.records import update_record
from swarmbus.features.databases.workflows.restore import RestoreRequest
from swarmbus.kit.errors import Conflict, FailedPrecondition, SwarmError
from swarmbus.kit.messages import control
from swarmbus.kit.model.ids import NodeId, ResourceId
from swarmbus.kit.model.objects import LocalVolume, Service, get_stack_name
from swarmbus.kit.model.security.users import User, UserRole
from swarmbus.kit.model.states import Role, TaskState
from swarmbus.kit.model.storage.local_volumes import get_volume_key
from swarmbus.kit.model.stored_operations import OperationScope, StoredOperation
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table, decode_object
from swarmbus.kit.state.transaction import build_update_op
from swarmbus.kit.state.transaction import create as create_op
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.operations.stored import submission
from swarmbus.operations.stored.kinds import Journal
from tests.shell.databases.test_database_conversions import mount_volume
from tests.sim.loop import VirtualClock, VirtualLoop, run_virtual
from tests.support.components.stored_operations import CrashOutcome, run_with_crash
from tests.support.components.user_requests import SITE_OPERATOR
from tests.support.fakes.memory_bus import MemoryBus, MemoryNetwork
from tests.support.inputs.stored_databases import read_origin
from tests.support.simulated import simulated_control
from tests.support.simulated.convergence import MemorySwarm, a_node

Step = Callable[[Context], Awaitable[Any]]
IMAGE = f"127.0.0.1:4250/swarmbus-runtimes/postgres:1@sha256:{'0' * 64}"
POSITION, ADMIN = "0/3000060", control.CallerInfo()


class Cluster(MemorySwarm):
    def __init__(self, original: Cluster | None = None, nodes: int = 1, *, may_return: bool = False) -> None:
        """With ``may_return``, a manager can return to 0.5.0, so labels store the databases."""
        super().__init__(0, seed=nodes if original is None else 9)
        if may_return:
            self.write(build_update_op(replace(self.state.cluster, migrated=0)))
        self.origins: dict[str, Origin] = {}
        self.removed: set[str] = set()
        self.on_events.append(self._record_origins)
        if original is not None:
            self.now = original.now
            objects = original.state.iter_objects_as_creates()
            self.load(decode_object(each.table, each.object) for each in objects if each.table is not Table.CLUSTER)
            self.become_leader()
            return
        for name in (f"n{number + 1}" for number in range(nodes)):
            description = a_node(name).description
            engine = replace(description.engine, plugins=tuple(NodeCapability))
            self.add_node(name, role=Role.MANAGER, description=replace(description, engine=engine))

    @property
    def databases(self) -> dict[str, Database]:
        return {x.name: x for x in stored.list_databases(self.state)}

    @property
    def volumes(self) -> set[str]:
        return {key.name for held in self.held.values() for key in held}

    def _record_origins(self, events: list[ObjectChangeEvent]) -> None:
        services = (each.new for each in events if isinstance(each.new, Service))
        self.origins |= {each.name: origin for each in services if (origin := read_origin(each.spec))}

    def _remove_volume(self, volume: LocalVolume) -> None:
        self.removed.add(volume.name)
        self.report_volumes(volume.node_id, self.held[volume.node_id].pop(get_volume_key(volume.held)))
        self.settle()

    def run(self, *steps: Step, caller: control.CallerInfo = ADMIN, stacks: tuple[str, ...] = ()) -> Any:
        """Return the result of the last step. The leader checks the caller's permissions only for a record."""
        results = [None]

        async def get_version(*_: object) -> control.VersionReply:
            return control.VersionReply(version="", protocol=0, node_id=NodeId(""), at=self.now)

        async def scenario(loop: VirtualLoop) -> None:
            def tick() -> None:
                self.advance_time(5)
                loop.call_later(0.1, tick)

            bus, clock = MemoryBus(MemoryNetwork()), VirtualClock(loop)
            methods = simulated_control.methods_of(self, bus)
            methods.on_call(control.WHOAMI, AsyncMock(return_value=caller))
            methods.on_call(control.VERSION, get_version)
            await bus.listen_local(simulated_control.SOCKET, methods)
            tick()
            async with Client(simulated_control.SOCKET, bus=bus, clock=clock) as client:
                results.extend([await step(Context(client, CallbackReporter(None), clock)) for step in steps])
            await bus.close()

        user = User(name="olga", role=caller.role, public_key=b"", ends_at=inf, stacks=stacks)
        with (
            patch.object(simulated_control._Leader, "request_volume_removal", self._remove_volume, create=True),
            patch.object(handlers, "find_user", return_value=None if caller.role is UserRole.ADMIN else user),
        ):
            run_virtual(scenario, horizon_s=600)
        self.advance_time(30)
        return results[-1]

    def crash(self, command: Step, at_write: int, *, cancels: bool = False) -> CrashOutcome:
        outcomes = []

        async def run_on_leader(context: Context, kind: Any, arguments: Any, _journal: object) -> Any:
            with patch.object(runtimes, "_upload_runtimes", side_effect=AssertionError("the leader lacks a runtime")):
                outcomes.append(await run_with_crash(context, kind, arguments, at_write=at_write, cancels=cancels))
            raise EOFError  # The command has exited.

        with patch.object(submission, "run_locally", run_on_leader), pytest.raises(EOFError):
            self.run(command)
        self.advance_time(30)
        return outcomes[0]

    def describe(self) -> dict[str, str]:
        """Check that every database is complete and that nothing else is left. Return each one's data and state."""
        expected, states = set[str](), {}
        for name, database in self.databases.items():
            instance = database.instance
            assert (database.unfinished, definitions.is_converting(database)) == (None, False)
            members = definitions.list_member_volumes(instance)
            for service, volumes in (name, members), (f"{name}-archiver", (instance.archive_volume,)):
                tasks = self.state.tasks_of_service(self.service(service).id).values()
                running = sum(each.status.state is TaskState.RUNNING for each in tasks)
                assert running == (0 if database.is_stopped else len(volumes)), service
                assert definitions.list_mounted_volumes(self.service(service).spec) == [*volumes]
                expected.update(volumes)
            replicas = 0 if database.is_stopped else len(members)
            states[name] = f"{instance.data_volume.rpartition('-')[0]} x{replicas}"
        assert expected <= self.volumes
        records = set(filter(None, map(stored.RECORDS.get_key, self.state.resources.values())))
        assert records == {self.service(name).id for name in states if self.state.cluster.migrated}
        assert all(each.startswith("lost-") for each in self.volumes - expected)
        for table in (self.state.services, self.state.secrets, self.state.networks):
            assert {each.spec.annotations.labels.get(MEMBER_LABEL) for each in table.values()} <= {None, *states}
        return states


@pytest.fixture(autouse=True)
def replace_programs(monkeypatch: pytest.MonkeyPatch) -> None:
    def run_program(_context: Context, _task: object, argv: tuple[str, ...], _data: bytes = b"") -> bytes:
        return POSITION.encode() if Program.POSITION in argv else b""

    monkeypatch.setattr(restore, "read_restored_time", AsyncMock(return_value=1.0))
    monkeypatch.setattr(runtimes, "_upload_runtimes", AsyncMock(return_value=IMAGE))
    monkeypatch.setattr(availability, "_has_every_commit", AsyncMock(return_value=True))
    monkeypatch.setattr(lifecycle, "run_in_task", AsyncMock(side_effect=run_program))
    for name in ("wait_for_archiver", "_wait_for_primary", "find_server_task"):
        monkeypatch.setattr(lifecycle, name, AsyncMock())


def create(name: str, *, ha: bool | None = None) -> Step:
    return lambda context: management.run_creation(context, name, "postgres:17", None, Settings(is_highly_available=ha))


def convert(*, ha: bool) -> Step:
    return lambda context: management.run_update(context, "prod", Settings(is_highly_available=ha))


def fork(name: str, stack: str | None = None) -> Step:
    return lambda context: restore.fork_database(context, RestoreRequest(source="prod", name=name, stack=stack))


async def upgrade_prod(context: Context) -> None:
    await upgrade.upgrade_database(context, "prod", 18)


async def lose_definition(context: Context) -> None:
    await removal.discard_database(context, await lifecycle.get_database(context, "lost"), keep_volumes=True)


async def adopt(context: Context) -> None:
    volume = next(x.volume.name for x in await context.client.volumes.list_local() if x.volume.name.endswith("_data"))
    await adoption.adopt_volume(context, volume, "prod", "postgres:17", "", confine=False)


class Case(NamedTuple):
    setup: tuple[Step, ...]
    command: Step
    finished: dict[str, str]
    """For each database, the name under which its data was created, and the number of its servers."""
    nodes: int = 1


PROD, MEMBERS = (create("prod"),), (create("prod", ha=True),)
CASES = {
    "create": Case((), create("prod"), {"prod": "prod x1"}),
    "stop": Case(PROD, lambda x: management.set_stopped(x, "prod", is_stopped=True), {"prod": "prod x0"}),
    "rm": Case(PROD, lambda x: removal.remove_database(x, "prod"), {}),
    "add standbys": Case(PROD, convert(ha=True), {"prod": "prod x3"}, 3),
    "remove standbys": Case(MEMBERS, convert(ha=False), {"prod": "prod x1"}, 3),
    "adopt": Case((create("lost"), lose_definition), adopt, {"prod": "lost x1"}),
    "fork": Case(PROD, fork("copy"), {"prod": "prod x1", "copy": "copy x1"}),
    "fork into stack": Case(PROD, fork("site_db", "site"), {"prod": "prod x1", "site_db": "site_db x1"}),
    "promote": Case(
        (*PROD, create("copy")),
        lambda x: promote.promote_database(x, "copy", "prod", force=True),
        {"prod": "copy x1", "prod-old": "prod x0"},
    ),
    "upgrade": Case(MEMBERS, upgrade_prod, {"prod": "prod-v18 x3", "prod-old": "prod x0"}, 3),
}


@pytest.mark.timeout(600)
@pytest.mark.parametrize("cancels", [False, True], ids=["resumed", "canceled"])
@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_operation_is_finished_or_undone_when_runner_dies_at_any_write(case: Case, cancels: bool) -> None:
    original = Cluster(nodes=case.nodes)
    original.run(*case.setup)
    before, data = original.describe(), {each for each in original.volumes if each.endswith(("_data", "_archive"))}
    for at_write in count(1):
        cluster = Cluster(original)
        outcome = cluster.crash(case.command, at_write, cancels=cancels)
        assert outcome.error is None or (cancels and "canceled" in str(outcome.error)), at_write
        assert cluster.describe() in ((case.finished, before) if outcome.error else (case.finished,)), at_write
        assert data <= cluster.volumes or not case.finished, at_write
        assert case is not CASES["create"] or not cluster.removed, "a server that has run may have accepted writes"
        # A cancellation is rejected from here on, which the other run covers.
        if not outcome.has_crashed or (cancels and outcome.error is None):
            break


def test_receiving_stack_never_controls_task_that_mounts_archive() -> None:
    cluster, readers = Cluster(), set[str]()

    async def create_confined(context: Context) -> None:
        await changes.store_new_database(context, await lifecycle.new_database(context, "prod", confine=True))

    def check_readers(_events: object) -> None:
        for service in cluster.state.services.values():
            if any(definitions.find_source_mount(each) for each in (service.spec, service.previous_spec) if each):
                readers.add(get_stack_name(service))
                intruder = mount_volume("site_web", definitions.list_mounted_volumes(service.spec)[0])
                with pytest.raises(SwarmError, match="volume not found"):
                    PermissionCheck(SITE_OPERATOR, cluster.state).check_change(None, intruder)

    cluster.run(create_confined)
    cluster.on_events.append(check_readers)
    cluster.run(fork("site_db", "site"))
    assert (readers, cluster.databases["site_db"].is_confined) == ({""}, True)


def test_upgrade_is_undone_when_original_is_started_meanwhile(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster()
    cluster.run(*PROD)
    start = partial(replace, is_stopped=False)
    monkeypatch.setattr(
        operations, "wait_until_filled", lambda context, _: update_record(context.client, "prod", start)
    )
    assert "started or changed prod" in str(cluster.crash(upgrade_prod, 0).error)
    assert cluster.describe() == {"prod": "prod x1"}


@pytest.mark.parametrize(("command", "case"), [(upgrade_prod, "upgrade"), (fork("copy"), "fork")])
def test_command_finishes_marked_database_that_has_no_operation(command: Step, case: str) -> None:
    cluster = Cluster()
    cluster.run(*PROD)
    with patch.object(operations, "wait_until_filled", side_effect=InterruptedError), pytest.raises(InterruptedError):
        cluster.crash(command, 0)
    assert any(each.unfinished for each in cluster.databases.values())
    if case == "fork":  # Its server may have accepted writes since.
        assert (cluster.crash(command, 1, cancels=True).has_crashed, cluster.removed) == (True, set())
    cluster.run(command)
    assert cluster.describe().keys() == CASES[case].finished.keys()


def test_promotion_ends_when_new_server_cannot_start(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, journal = Cluster(), Journal[Any]()
    cluster.run(*CASES["promote"].setup)
    monkeypatch.setattr(submission, "Journal", lambda: journal)
    with (
        patch.object(lifecycle, "wait_until_ready", side_effect=FailedPrecondition("it exits")),
        pytest.raises(FailedPrecondition, match="db promote prod-old --replace prod"),
    ):
        cluster.run(CASES["promote"].command)
    assert (journal.is_abandoned, cluster.describe()) == (True, CASES["promote"].finished)


@pytest.mark.parametrize("case", ["create", "stop", "add standbys"])
def test_command_is_rejected_during_operation(case: str, monkeypatch: pytest.MonkeyPatch) -> None:
    scope = OperationScope(title="upgrade of database prod", subjects=("prod",))
    active = StoredOperation(id=ResourceId("a1"), kind=upgrade.UPGRADE.name, scope=scope)
    monkeypatch.setattr(Operations, "list", AsyncMock(return_value=(active,)))
    with pytest.raises(FailedPrecondition, match=r"upgrade of database prod is in progress\n.*operation wait a1"):
        Cluster().run(CASES[case].command)


def test_dashboard_promotes_only_data_that_user_has_seen() -> None:
    async def promote_twice(context: Context) -> None:
        for name in ("prod", "copy"):
            await (await previews.preview_creation(context, name, engine="postgres", is_ha=False, app="")).run(context)
        volumes = {name: each.instance.data_volume for name, each in cluster.databases.items()}
        seen = previews.SeenDatabase("prod", volumes["prod"])
        preview = await previews.preview_promotion(context, "copy", volume=volumes["copy"], replaced=seen)
        assert "prod-old" in await preview.run(context)
        await create("copy")(context)
        with pytest.raises(Conflict):
            await preview.run(context)

    cluster = Cluster()
    cluster.run(promote_twice)
    assert cluster.describe() == {"prod": "copy x1", "prod-old": "prod x0", "copy": "copy x1"}


@pytest.mark.parametrize("remedy", ["rejoin", "remove", "pin"])
def test_adoption_waits_for_host_that_may_have_archive_or_newer_data(remedy: str) -> None:
    cluster = Cluster()
    cluster.run(*CASES["adopt"].setup)
    copies = {each.name.rpartition("_")[2]: each for each in cluster.state.local_volumes.values()}
    cluster._remove_volume(copies["archive"])
    data, former = replace(copies["data"], kept=False), build_former_node(NodeId("old"), cluster.now)
    records = record_absent_hosts(cluster.state, {former.id}, ())
    cluster.write(build_update_op(data), *map(create_op, (former, *records)))
    with pytest.raises(FailedPrecondition, match=f"(?s)old.*swarmctl volume pin {data.name} n1"):
        cluster.run(adopt)
    assert (cluster.databases, cluster.volumes) == ({}, {data.name})
    if remedy == "rejoin":
        cluster.write(*map(build_update_op, record_rejoined_hosts(cluster.state, {former.id})))
    elif remedy == "remove":
        cluster.run(lambda context: context.client.nodes.remove("old"))
    else:
        cluster.run(lambda context: context.client.volumes.pin(data.name, "n1"))
    cluster.run(adopt)
    assert cluster.describe() == {"prod": "lost x1"}


def test_adoption_rejects_copy_that_was_left_behind_by_move() -> None:
    cluster = Cluster()
    cluster.run(*CASES["adopt"].setup)
    data = next(each for each in cluster.state.local_volumes.values() if each.name.endswith("_data"))
    cluster.write(build_update_op(replace(data, kept=False, moved_to=NodeId("lost"))))
    with pytest.raises(FailedPrecondition, match=f"(?s)old copy.*swarmctl volume pin {data.name} n1"):
        cluster.run(adopt)
    cluster.run(lambda context: context.client.volumes.pin(data.name, "n1"), adopt)
    assert cluster.describe() == {"prod": "lost x1"}
