"""Tests what the database workflows trust and reject, against the real control API of an in-memory cluster."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest
from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.dispatcher.core.permissions.check import PermissionCheck
from swarmbus.features.databases.core import definitions, specs
from swarmbus.features.databases.messages import UpdateDatabaseRequest
from swarmbus.features.databases.records import Database, Engine, Operation, Runtime, Unfinished
from swarmbus.features.databases.workflows import lifecycle, promote, removal, restore
from swarmbus.features.databases.workflows.records import send_update
from swarmbus.features.databases.workflows.restore import RestoreRequest
from swarmbus.features.databases.workflows.restore_sources import RestoreSource
from swarmbus.gateway.core.authorization.stack_scope import _strip_node_details
from swarmbus.kit.errors import AlreadyExists, PermissionDenied
from swarmbus.kit.messages import control
from swarmbus.kit.model.ids import NetworkId, NodeId, SecretId, ServiceId
from swarmbus.kit.model.objects import Network, Secret, Service
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.specs import Annotations, SecretSpec, ServiceSpec
from swarmbus.kit.model.states import Role
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.state.transaction import build_update_op, create
from swarmbus.operations.context import CallbackReporter, Context
from tests.support.components.user_requests import OPERATOR
from tests.support.fakes.memory_bus import MemoryBus, MemoryNetwork
from tests.support.inputs.stored_databases import put_database
from tests.support.running import run_async
from tests.support.simulated.convergence import MemorySwarm, a_node
from tests.support.simulated.simulated_control import SOCKET, methods_of
from tests.unit.dispatcher.test_local_volumes import add_copies

INSTANCE = definitions.build_instance("prod", Engine.POSTGRES, 18, "0a0a")
PROD = Database(name="prod", engine=Engine.POSTGRES, instance=INSTANCE, port=30500, has_network=True, is_stopped=True)
CONFINED = replace(PROD, is_confined=True)
SECRET_IDS = {name: SecretId(name) for name in specs.list_secret_files(PROD)}
REFERENCES = specs.References(image="", secret_ids=SECRET_IDS, network_id=NetworkId("prod-network"))
FORK = Unfinished(operation=Operation.FORK, other="source")


class Cluster(MemorySwarm):
    def __init__(self) -> None:
        super().__init__(0)
        self.add_manager("n1", NodeCapability.CONFINEMENT)

    def add_manager(self, name: str, *plugins: str) -> None:
        description = a_node(name).description
        description = replace(description, engine=replace(description.engine, plugins=plugins))
        self.add_node(name, role=Role.MANAGER, description=description)

    def add_objects(self, database: Database, *, by_admin: bool = False, number: int = 1) -> None:
        """Store a database's secrets and its network."""
        label = specs.with_admin_label if by_admin else lambda annotations: annotations
        for name in specs.list_secret_files(database):
            secret = SecretSpec(annotations=label(specs.build_annotations(database, name)), data=b"known")
            self.write(create(Secret(id=SecretId(name), spec=secret, number=number)))
        network = specs.build_network_spec(database)
        network = replace(network, annotations=label(network.annotations))
        self.write(create(Network(id=NetworkId(network.annotations.name), spec=network)))

    def add_service(self, spec: ServiceSpec) -> None:
        self.write(create(Service(id=ServiceId(spec.annotations.name), spec=spec)))

    def run[T](self, workflow: Callable[[Context], Awaitable[T]], role: UserRole = UserRole.ADMIN) -> T:
        """Run a workflow for a user with a role. The leader doesn't check that user's permissions."""

        async def get_caller(*_: object) -> control.CallerInfo:
            return control.CallerInfo(role=role)

        async def run() -> T:
            bus = MemoryBus(MemoryNetwork())
            methods = methods_of(self, bus)
            methods.on_call(control.WHOAMI, get_caller)
            await bus.listen_local(SOCKET, methods)
            try:
                async with Client(SOCKET, bus=bus) as client:
                    return await workflow(Context(client, CallbackReporter(None)))
            finally:
                await bus.close()

        return run_async(run())


def test_0_5_0_client_of_one_stack_sees_that_manager_supports_databases() -> None:
    assert (
        "Isolation/secret-variables"
        in _strip_node_details(Cluster().state.nodes[NodeId("n1")]).description.engine.plugins
    )


@pytest.mark.parametrize("database", [PROD, CONFINED], ids=["unconfined", "confined"])
@pytest.mark.parametrize("noun", ["secret", "network"])
def test_admin_does_not_adopt_object_of_operator(database: Database, noun: str) -> None:
    cluster = Cluster()
    cluster.add_objects(database, by_admin=noun == "network")
    if noun == "network":
        network = cluster.state.networks[REFERENCES.network_id]
        cluster.write(build_update_op(replace(network, spec=specs.build_network_spec(database))))
    request = UpdateDatabaseRequest(database=database, runtime=Runtime(image=""))
    with pytest.raises(AlreadyExists, match=f"{noun} prod-.* an operator may have"):
        cluster.run(lambda context: send_update(context.client, request))


def test_admin_labels_new_objects_and_keeps_those_of_server() -> None:
    cluster, preview = Cluster(), replace(PROD, instance=replace(INSTANCE, archive_volume=""))
    cluster.add_objects(preview)
    put_database(cluster, preview, REFERENCES)
    cluster.run(lambda context: lifecycle.ensure_secrets_and_network(context, PROD))
    request = UpdateDatabaseRequest(database=PROD, base=preview, runtime=Runtime(image=""))
    cluster.run(lambda context: send_update(context.client, request))
    used = cluster.service("prod").spec.task.container.secrets
    assert [definitions.is_from_admin(cluster.state.secrets[each.secret_id]) for each in used] == [False, True]


@pytest.mark.parametrize(
    ("by_admin", "number", "role", "expected"),
    [
        (False, 1, UserRole.ADMIN, "prod-v18-2"),
        (True, 2, UserRole.ADMIN, "prod-v18-2"),
        (True, 1, UserRole.ADMIN, "prod-v18"),
        (False, 1, UserRole.OPERATOR, "prod-v18"),
    ],
)
def test_derived_name_reuses_only_trusted_objects(by_admin: bool, number: int, role: UserRole, expected: str) -> None:
    cluster = Cluster()
    cluster.add_objects(replace(PROD, name="prod-v18"), by_admin=by_admin, number=number)
    assert cluster.run(lambda context: promote.choose_unused_name(context, PROD, "-v18"), role) == expected


def test_admin_does_not_continue_fork_that_operator_marked() -> None:
    cluster = Cluster()
    cluster.add_objects(CONFINED)
    put_database(cluster, replace(CONFINED, unfinished=FORK), REFERENCES)
    with pytest.raises(AlreadyExists, match="database prod already exists"):
        cluster.run(lambda context: restore.fork_database(context, RestoreRequest(source="source", name="prod")))


@pytest.mark.parametrize("source", [CONFINED, PROD, None], ids=["confined", "unconfined", "removed"])
def test_copy_is_confined_when_source_or_tags_are(source: Database | None) -> None:
    copy = RestoreSource(engine=Engine.POSTGRES, major_version=18, is_confined=source is not CONFINED)
    request = RestoreRequest(source="prod", name="copy")
    assert Cluster().run(lambda context: restore._plan(context, request, FORK, source, copy)).is_confined


def test_ttl_of_operator_is_rejected_outside_stack() -> None:
    cluster, request = Cluster(), RestoreRequest(source="prod", name="copy", ttl_s=60.0)
    cluster.add_objects(CONFINED)
    put_database(cluster, replace(CONFINED, engine=Engine.VALKEY), REFERENCES)
    with pytest.raises(PermissionDenied, match="--ttl outside a stack"):
        cluster.run(lambda context: restore.fork_database(context, request), UserRole.OPERATOR)


def test_removal_by_operator_changes_nothing_when_privileged_service_mounts_archive() -> None:
    cluster = Cluster()
    cluster.add_objects(CONFINED)
    put_database(cluster, CONFINED, REFERENCES)
    cluster.run(lambda context: removal.check_removal(context, CONFINED), UserRole.OPERATOR)
    reader = specs.build_archiver_spec(PROD, REFERENCES)
    cluster.add_service(replace(reader, annotations=Annotations(name="reader")))
    version = cluster.state.version
    with pytest.raises(PermissionDenied, match="service reader mounts its volume"):
        cluster.run(lambda context: removal.remove_database(context, "prod"), UserRole.OPERATOR)
    assert cluster.state.version == version


def test_operator_may_remove_every_object_of_confined_database_outside_stack() -> None:
    cluster = Cluster()
    cluster.add_objects(CONFINED, by_admin=True)
    put_database(cluster, CONFINED, REFERENCES, has_archiver=True)
    for name in definitions.list_instance_volumes(INSTANCE):
        add_copies(cluster, "n1", key=VolumeKey(engine="", name=name))
    state = cluster.state
    assert len(state.local_volumes) == 2
    for table in (state.services, state.secrets, state.networks, state.local_volumes):
        for each in (x for x in table.values() if x.name.startswith("prod")):
            PermissionCheck(OPERATOR, state).check_change(each, None)
