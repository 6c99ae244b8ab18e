"""Tests the decisions of the workflows for highly available databases, against an in-memory cluster."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.local_volumes.affinity import iter_pinned_volume_slots
from swarmbus.dispatcher.core.local_volumes.requests import describe_volumes_lost_with_node
from swarmbus.dispatcher.core.permissions.check import PermissionCheck
from swarmbus.features.databases.core import definitions, specs
from swarmbus.features.databases.core.declarations import DeclaredDatabase, apply_declaration, describe_changes
from swarmbus.features.databases.core.stored import read_database
from swarmbus.features.databases.core.unfinished import describe_unfinished
from swarmbus.features.databases.records import Database, Engine, Operation, Unfinished
from swarmbus.features.databases.workflows import (
    adoption,
    availability,
    lifecycle,
    management,
    promote,
    removal,
    runtimes,
)
from swarmbus.kit.errors import Conflict, FailedPrecondition, SwarmError
from swarmbus.kit.model.ids import SecretId, ServiceId
from swarmbus.kit.model.objects import Secret, Service, Task
from swarmbus.kit.model.specs import Mount, SecretSpec
from swarmbus.kit.model.states import MountType, Role, TaskState
from swarmbus.kit.model.storage.local_volumes import SLOT_SUFFIX, VolumeKey
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.state.transaction import build_update_op, create
from swarmbus.operations.context import Context
from tests.shell.databases import test_database_permissions as permissions
from tests.support.components.user_requests import OPERATOR, SITE_OPERATOR, build_spec, build_state
from tests.support.inputs.stored_databases import put_database
from tests.support.inputs.stored_leases import build_lease_objects
from tests.support.simulated.convergence import MemorySwarm, a_node
from tests.unit.dispatcher.test_local_volumes import add_copies

INSTANCE = definitions.build_instance("prod", Engine.POSTGRES, 18, "0a0a0a0a")
SINGLE = Database(name="prod", engine=Engine.POSTGRES, instance=INSTANCE, port=30500)
MEMBERS = replace(
    SINGLE,
    instance=replace(INSTANCE, generation="1b1b"),
    is_highly_available=True,
    member_ports=tuple(range(30501, 30507)),
)
VOLUMES = definitions.list_member_volumes(MEMBERS.instance)
REFERENCES = specs.References(image="", secret_ids={name: SecretId(name) for name in specs.list_secret_files(MEMBERS)})


class Cluster(permissions.Cluster):
    def __init__(self, nodes: int = 3) -> None:
        MemorySwarm.__init__(self, 0)
        for name in (f"n{number + 1}" for number in range(nodes)):
            description = a_node(name).description
            engine = replace(description.engine, plugins=(NodeCapability.RUNTIMES,))
            self.add_node(name, role=Role.MANAGER, description=replace(description, engine=engine))
        for name, secret_id in REFERENCES.secret_ids.items():
            secret = SecretSpec(annotations=specs.build_annotations(MEMBERS, name), data=b"x")
            self.write(create(Secret(id=secret_id, spec=secret)))

    @property
    def server(self) -> Service:
        return self.service("prod")

    @property
    def database(self) -> Database | None:
        return read_database(self.state, self.server)

    def store(self, database: Database) -> None:
        put_database(self, database, REFERENCES)
        self.settle()
        self.advance_time(30)

    def list_running(self) -> dict[int, Task]:
        tasks = self.state.tasks_of_service(self.server.id).values()
        return {each.slot: each for each in tasks if each.status.state is TaskState.RUNNING}

    def give_lease(self, slot: int) -> None:
        for each in build_lease_objects(self.state, self.server, self.list_running()[slot]):
            self.write(build_update_op(each) if each.meta.version else create(each))
        self.settle()


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("is_stopped", [False, True])
def test_first_member_keeps_node_of_single_server(nodes: int, is_stopped: bool) -> None:
    cluster = Cluster(nodes)
    cluster.store(SINGLE)
    node_id = cluster.list_running()[1].node_id
    cluster.store(replace(SINGLE, is_stopped=is_stopped))
    cluster.store(MEMBERS)
    running = cluster.list_running()
    assert (running[1].node_id, running[1].spec_version) == (node_id, cluster.server.spec_version)
    assert len({each.node_id for each in running.values()}) == nodes
    pinned = {slot: volume.name for volume, _, slot in iter_pinned_volume_slots(cluster.state)}
    assert pinned == dict(enumerate(VOLUMES[:nodes], 1))


def test_programs_run_in_holder_of_lease() -> None:
    cluster = Cluster()
    cluster.store(MEMBERS)
    for slot in (2, 3, 1):
        cluster.give_lease(slot)
        assert cluster.run(lambda context: lifecycle.find_server_task(context, MEMBERS)).slot == slot


def test_listed_primary_that_cannot_commit_is_neither_ready_nor_confirmed() -> None:
    cluster = Cluster()  # Its tasks run no programs, like those of a host that has just failed.
    cluster.store(MEMBERS)
    cluster.give_lease(2)
    with pytest.raises(SwarmError):
        cluster.run(lambda context: availability.switch_over(context, "prod", cluster.list_running()[2].node_id))
    with pytest.raises(TimeoutError):
        cluster.run(lambda context: asyncio.wait_for(lifecycle.wait_until_ready(context, MEMBERS), 0.5))


def test_volume_of_member_is_last_copy_only_without_another_primary() -> None:
    cluster = Cluster()
    cluster.store(MEMBERS)
    node_id = cluster.list_running()[2].node_id
    for slot, is_last_copy in ((1, False), (2, True)):
        cluster.give_lease(slot)
        assert (
            VOLUMES[1] in describe_volumes_lost_with_node(cluster.state, node_id, omits_replicated=True)
        ) == is_last_copy


@pytest.mark.parametrize(("holders", "expected"), [((2, 1), True), ((1, 2), False)])
def test_first_volume_starts_alone_only_when_its_member_was_last_primary(
    holders: tuple[int, ...], expected: bool
) -> None:
    cluster, stopped = Cluster(), replace(MEMBERS, is_stopped=True)
    cluster.store(MEMBERS)
    for slot in holders:
        cluster.give_lease(slot)
    cluster.store(stopped)
    assert cluster.run(lambda context: availability._has_every_commit(context, stopped)) is expected
    later = replace(stopped, instance=replace(INSTANCE, generation="2c2c"))
    assert not cluster.run(lambda context: availability._has_every_commit(context, later))


@pytest.mark.parametrize(("stored", "stale"), [(MEMBERS, SINGLE), (SINGLE, MEMBERS)])
def test_definition_from_before_conversion_is_rejected(stored: Database, stale: Database) -> None:
    cluster = Cluster()
    cluster.store(stored)
    with pytest.raises(Conflict):
        cluster.run(lambda context: lifecycle.apply_database(context, stale, base=stale))


def test_write_with_version_is_rejected_when_members_have_started_since() -> None:
    cluster = Cluster()
    cluster.store(replace(MEMBERS, is_stopped=True))
    version = cluster.server.meta.version
    cluster.store(MEMBERS)
    with pytest.raises(Conflict):
        cluster.run(lambda x: lifecycle.apply_database(x, SINGLE, replaces=MEMBERS.instance, version=version))
    assert cluster.database == MEMBERS


@pytest.mark.parametrize(
    ("nodes", "stored", "message"),
    [
        (2, SINGLE, "needs 3 managers"),
        (3, replace(SINGLE, is_stopped=True), "db start"),
        (3, replace(MEMBERS, is_stopped=True), "db start"),
    ],
)
def test_rejected_conversion_changes_nothing(nodes: int, stored: Database, message: str) -> None:
    cluster, settings = Cluster(nodes), management.Settings(is_highly_available=not stored.is_highly_available)
    cluster.store(stored)
    version = cluster.state.version
    with pytest.raises(FailedPrecondition, match=message):
        cluster.run(lambda context: management.run_update(context, "prod", settings))
    assert cluster.state.version == version


def test_volumes_of_members_count_as_former_only_after_conversion() -> None:
    cluster, converted = Cluster(), replace(INSTANCE, former_generation="1b1b")
    add_copies(cluster, "n2", key=VolumeKey(engine="", name=VOLUMES[1]))
    for instance, expected in ((INSTANCE, []), (MEMBERS.instance, []), (converted, [VOLUMES[1]])):
        assert cluster.run(lambda x, each=instance: removal.list_former_member_volumes(x, each)) == expected


@pytest.mark.parametrize("volume", VOLUMES[:2])
def test_volume_of_member_is_not_adopted(volume: str) -> None:
    cluster = Cluster()
    add_copies(cluster, "n2", key=VolumeKey(engine="", name=VOLUMES[1]))
    with pytest.raises(FailedPrecondition, match="highly available"):
        cluster.run(lambda context: adoption._check_not_member(context, volume, "found"))


@pytest.mark.parametrize(("marked", "expected"), [("1b1b", "1b1b"), ("", None), ("0c0c", None), ("{{.Node.ID}}", None)])
def test_members_resume_only_generation_that_single_server_rejects(marked: str, expected: str | None) -> None:
    resumed = definitions.find_resumed_instance(replace(INSTANCE, former_generation="0c0c"), marked)
    assert (resumed and resumed.generation) == expected


def test_members_resume_only_with_second_volume_or_proof_of_seed() -> None:
    cluster = Cluster()
    add_copies(cluster, "n1", key=VolumeKey(engine="", name=VOLUMES[0]))
    with pytest.raises(SwarmError):  # No task can show that the first volume is the seed.
        cluster.run(lambda context: availability._pin_earlier_members(context, MEMBERS))
    add_copies(cluster, "n3", key=VolumeKey(engine="", name=VOLUMES[2]))
    cluster.run(lambda context: availability._pin_earlier_members(context, MEMBERS))
    assert cluster.run(lambda context: lifecycle.find_volume_node(context, VOLUMES[2])) == "n3"


def test_resumed_member_gets_node_that_has_its_volume() -> None:
    cluster = Cluster(4)
    add_copies(cluster, "n4", key=VolumeKey(engine="", name=VOLUMES[1]))
    assert cluster.run(lambda context: lifecycle.pin_existing_copy(context, VOLUMES[1]))
    assert not cluster.run(lambda context: lifecycle.pin_existing_copy(context, VOLUMES[2]))
    assert cluster.run(lambda context: lifecycle.find_volume_node(context, VOLUMES[1])) == "n4"


def test_upgrade_cannot_be_discarded_after_its_data_has_gained_standbys() -> None:
    copy = replace(SINGLE, name="prod-v18", unfinished=Unfinished(operation=Operation.UPGRADE, other="prod"))
    assert "db rm" not in describe_unfinished(copy, [MEMBERS])


@pytest.mark.parametrize(
    ("engine", "remedy"), [(Engine.VALKEY, "run it again"), (Engine.POSTGRES, "run `swarmctl db restore old --as new`")]
)
def test_unfinished_restore_suggests_command_only_if_it_needs_no_other_flags(engine: Engine, remedy: str) -> None:
    new = replace(SINGLE, name="new", engine=engine, unfinished=Unfinished(operation=Operation.RESTORE, other="old"))
    assert describe_unfinished(new, []).endswith(remedy)


def test_stack_file_removes_standbys_only_with_explicit_false() -> None:
    declared, database = DeclaredDatabase(engine=Engine.POSTGRES), replace(MEMBERS, declared_as="db")
    assert apply_declaration(database, declared, "db") == database
    single = apply_declaration(database, replace(declared, is_highly_available=False), "db")
    assert [*describe_changes(database, single)] == ["becomes single, and deletes its standbys"]
    assert single.instance == database.instance


def mount_volume(name: str, source: str, **container: bool) -> Service:
    mount = Mount(type=MountType.VOLUME, source=source, target="/data")
    return Service(id=ServiceId(name), spec=build_spec(name, mounts=(mount,), **container))


@pytest.mark.parametrize("taken", ["site_data", "site_data-2", "site_data-3"])
@pytest.mark.parametrize("is_privileged", [False, True])
def test_slot_suffix_gives_operator_no_volume_of_other_service(taken: str, is_privileged: bool) -> None:
    user, other = OPERATOR if is_privileged else SITE_OPERATOR, mount_volume("bank_db", taken, privileged=is_privileged)
    check = PermissionCheck(user, build_state(other))
    check.check_change(None, mount_volume("site_db", f"site_own{SLOT_SUFFIX}"))
    with pytest.raises(SwarmError, match=taken):
        check.check_change(None, mount_volume("site_db", f"site_data{SLOT_SUFFIX}"))


@pytest.mark.parametrize("source", [SLOT_SUFFIX, f"site_{{{{.Node.ID}}}}{SLOT_SUFFIX}", f"site_a{SLOT_SUFFIX}b"])
def test_operator_cannot_use_other_template(source: str) -> None:
    with pytest.raises(SwarmError):
        PermissionCheck(OPERATOR, build_state()).check_change(None, mount_volume("site_db", source))


def test_repeated_promotion_keeps_members_that_name_has_gained_since(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runtimes, "_upload_runtimes", AsyncMock(return_value=""))
    cluster, pending = Cluster(), Unfinished(operation=Operation.PROMOTE, other="prod", retired="prod-old")
    cluster.store(MEMBERS)
    cluster.give_lease(1)
    candidate = replace(SINGLE, name="copy", port=30600, is_stopped=True, unfinished=pending)
    secret_ids = {name: SecretId(name) for name in specs.list_secret_files(candidate)}
    cluster.add_objects(candidate)
    put_database(cluster, candidate, replace(REFERENCES, secret_ids=secret_ids))
    running = cluster.list_running()

    async def promote_until_candidate_is_removed(context: Context) -> None:
        async with asyncio.TaskGroup() as group:
            promotion = group.create_task(promote.promote_database(context, "copy", "prod", force=True))
            is_removed = asyncio.Event()
            cluster.on_events.append(lambda _: None if cluster.state.find_service_by_name("copy") else is_removed.set())
            await is_removed.wait()
            promotion.cancel()  # The remaining steps run programs in the members.

    cluster.run(promote_until_candidate_is_removed)
    assert (cluster.database, cluster.list_running()) == (MEMBERS, running)
