"""Tests a database's specs, its untrusted labels from version 0.5.0, and the leader's rules for it, in virtual time."""

from __future__ import annotations

from collections.abc import Callable

import msgspec
import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.base.label_permissions import LabeledObjectType
from swarmbus.dispatcher.core.control.backup import objects_to_back_up, plan_backup_restore, split_into_batches
from swarmbus.dispatcher.core.control.quotas import check_write_within_quota
from swarmbus.dispatcher.core.local_volumes.problems import find_volume_problems
from swarmbus.dispatcher.core.local_volumes.requests import list_with_backups
from swarmbus.dispatcher.core.permissions.reserved_labels import get_label_denial_reason, service_label_denial
from swarmbus.features.databases.core import definitions, label_records, specs, stored
from swarmbus.features.databases.core.admission import DatabaseUpdate
from swarmbus.features.databases.messages import UpdateDatabaseRequest
from swarmbus.features.databases.objects import DEFINITION_LABEL
from swarmbus.features.databases.records import (
    ArchiveOrigin,
    Database,
    DatabaseRecord,
    EmptyOrigin,
    Engine,
    Instance,
    Origin,
    RemoteBackup,
    Runtime,
    Status,
)
from swarmbus.features.databases.workflows.management import Settings, parse_engine
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.messages.redaction import redact_for_role
from swarmbus.kit.messages.session import StatusUpdate
from swarmbus.kit.model.ids import NetworkId, NodeId, SecretId, ServiceId
from swarmbus.kit.model.objects import NodeStatus, Secret, Service, Task
from swarmbus.kit.model.ownership import OWNER_LABEL
from swarmbus.kit.model.parsing import port as parse_port
from swarmbus.kit.model.security.users import User, UserRole
from swarmbus.kit.model.spec_edits import add_labels
from swarmbus.kit.model.specs import Annotations, EndpointSpec, SecretSpec, ServiceSpec
from swarmbus.kit.model.states import NodeState, TaskState
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.state.transaction import create
from tests.support.inputs.stored_databases import build_labeled_server, read_origin
from tests.support.simulated.convergence import MemorySwarm, a_node

INSTANCE = definitions.build_instance("shop_db", Engine.POSTGRES, 18, "0a0a")
DATABASE = Database(name="shop_db", engine=Engine.POSTGRES, instance=INSTANCE, port=30500, stack="shop")
SECRET_IDS = {name: SecretId(name) for name in specs.list_secret_files(DATABASE)}
REFERENCES = specs.References(image="", secret_ids=SECRET_IDS)
REMOTE = RemoteBackup(to="s3://storage.example/bucket", secrets={"AWS_ACCESS_KEY_ID": "key"})


def as_service(spec: ServiceSpec) -> Service:
    return Service(id=ServiceId("s"), spec=spec)


def read_database(server: Service) -> Database | None:
    return next((each.database for each in stored.list_saved([server])), None)


def import_origin(spec: ServiceSpec) -> Origin | None:
    return label_records.import_record(spec, None).status.origin


# -- definitions


@pytest.mark.parametrize("database", [DATABASE, replace(DATABASE, is_stopped=True, remote_backup=REMOTE)])
def test_server_spec_has_its_definition(database: Database) -> None:
    assert read_database(as_service(build_labeled_server(database, REFERENCES))) == database


def with_definition(spec: ServiceSpec, text: str) -> ServiceSpec:
    labels = {**spec.annotations.labels, DEFINITION_LABEL: text}
    return replace(spec, annotations=replace(spec.annotations, labels=labels))


CONFINED = replace(DATABASE, is_confined=True)


@pytest.mark.parametrize(
    "changes",
    [
        {"is_confined": False},
        {"name": "billing_db"},
        {"stack": "billing"},
        {"stack": ""},
        {"port": 443},
        {"has_network": True},
        {"instance": definitions.build_instance("billing_db", Engine.POSTGRES, 18, "0b0b")},
        {"instance": replace(INSTANCE, archive_volume="billing_db-0b0b_archive")},
    ],
    ids=str,
)
def test_definition_is_rejected_when_it_differs_from_spec(changes: dict[str, object]) -> None:
    edited = msgspec.json.encode(replace(CONFINED, **changes)).decode()
    spec = with_definition(build_labeled_server(CONFINED, REFERENCES), edited)
    assert read_database(as_service(spec)) is None


NETWORKED = replace(CONFINED, has_network=True, declared_as="db")
NETWORKED_SPEC = build_labeled_server(NETWORKED, replace(REFERENCES, network_id=NetworkId("n")))


@pytest.mark.parametrize(
    ("changes", "is_valid"),
    [
        ({"extensions": ("from_another-release",), "history_days": 1000}, True),
        ({"extensions": ("x,swarmbus-database-is_confined=false",)}, False),
        ({"extensions": ("{{.Node.ID}}",)}, False),
        ({"constraints": ("node.id==a\nb",)}, False),
        ({"variable_prefix": "A=b"}, False),
        ({"declared_as": "bank_api"}, False),
        ({"has_network": False}, False),
    ],
    ids=str,
)
def test_definition_needs_plain_syntax_and_network_of_spec(changes: dict[str, object], is_valid: bool) -> None:
    edited = replace(NETWORKED, **changes)
    spec = with_definition(NETWORKED_SPEC, msgspec.json.encode(edited).decode())
    assert read_database(as_service(spec)) == (edited if is_valid else None)


@pytest.mark.parametrize("options", ["protocol=udp", "host=shop.example"])
def test_definition_is_rejected_when_spec_has_only_part_of_port(options: str) -> None:
    ports = (parse_port(f"target=5432,published={DATABASE.port},{options}", "--publish"),)
    assert read_database(as_service(replace(NETWORKED_SPEC, endpoint=EndpointSpec(ports=ports)))) is None


def test_mount_with_subpath_does_not_count_as_data() -> None:
    spec = build_labeled_server(CONFINED, REFERENCES, ArchiveOrigin(archive_volume="shop_old-0c0c_archive"))
    mounts = tuple(replace(each, subpath="part") for each in spec.task.container.mounts)
    spec = replace(spec, task=replace(spec.task, container=replace(spec.task.container, mounts=mounts)))
    assert read_database(as_service(spec)) is None


def test_definition_cannot_claim_ordinary_volume_as_archive() -> None:
    database = replace(CONFINED, instance=replace(INSTANCE, data_volume="mail_data", archive_volume="mail_archive"))
    assert read_database(as_service(build_labeled_server(database, REFERENCES))) is None


def test_database_can_keep_extension_that_release_lacks() -> None:
    old = replace(DATABASE, extensions=("dropped",))
    assert not list(specs.find_database_problems(old, old))
    assert list(specs.find_database_problems(old, DATABASE))


@pytest.mark.parametrize("target", [LabeledObjectType.SECRET, LabeledObjectType.NETWORK])
def test_only_admins_can_set_admin_label(target: LabeledObjectType) -> None:
    assert "cannot set" in get_label_denial_reason(target, specs.with_admin_label(Annotations(name="a")), {})


@pytest.mark.parametrize("text", ["", "{}", "[" * 100_000, '{"name": 1}'], ids=len)
def test_malformed_definition_is_not_database(text: str) -> None:
    spec = with_definition(build_labeled_server(DATABASE, REFERENCES), text)
    assert read_database(as_service(spec)) is None


def test_only_admins_can_set_remote_backup() -> None:
    plain = build_labeled_server(CONFINED, REFERENCES, EmptyOrigin())
    copied = build_labeled_server(replace(CONFINED, remote_backup=REMOTE), REFERENCES)
    assert service_label_denial(plain, None) == service_label_denial(copied, copied) == ""
    assert "cannot set" in service_label_denial(copied, plain)
    assert "cannot remove" in service_label_denial(plain, copied)
    edited = with_definition(plain, msgspec.json.encode(replace(CONFINED, remote_backup=REMOTE)).decode())
    assert read_database(as_service(edited)) == CONFINED


def test_viewer_reads_definition_without_backup_destination() -> None:
    server = as_service(build_labeled_server(replace(DATABASE, remote_backup=REMOTE), REFERENCES))
    seen = redact_for_role(UserRole.VIEWER, server)
    assert "storage.example" not in repr(seen)
    assert read_database(seen) == replace(DATABASE, remote_backup=RemoteBackup(to="a remote destination"))


def test_origin_is_ignored_when_server_does_not_mount_its_volume() -> None:
    origin = ArchiveOrigin(archive_volume="shop_old-0c0c_archive")
    spec = build_labeled_server(CONFINED, REFERENCES, origin)
    assert import_origin(spec) == origin
    assert [each.read_only for each in spec.task.container.mounts] == [False, True]
    assert import_origin(replace(spec, task=build_labeled_server(CONFINED, REFERENCES).task)) is None


def test_volumes_lack_prefix_of_stack_with_name_of_database() -> None:
    volumes = definitions.list_instance_volumes(definitions.build_instance("shop", Engine.POSTGRES, 18, "0a0a"))
    assert volumes == ("shop-0a0a_data", "shop-0a0a_archive")


# -- settings


@pytest.mark.parametrize(
    ("changes", "path"),
    [
        ({"name": "shop_a b"}, "name"),
        ({"name": "shop_" + "a" * 60}, "name"),
        ({"name": "shop_db-archiver"}, "name"),
        ({"name": "db"}, "name"),
        ({"memory_bytes": 1 << 20}, "memory"),
        ({"history_days": 0}, "history"),
        ({"extensions": ("dblink",)}, "extensions"),
        ({"extensions": ("vector",), "engine": Engine.VALKEY}, "extensions"),
        ({"constraints": ("ssd",)}, "constraints"),
        ({"constraints": ("disk==ssd",)}, "constraints"),
        ({"instance": Instance(major_version=18, data_volume="data")}, "instance"),
    ],
    ids=str,
)
def test_invalid_setting_is_reported(changes: dict[str, object], path: str) -> None:
    assert [each.path for each in specs.find_database_problems(replace(DATABASE, **changes), old=None)] == [path]


@pytest.mark.parametrize("text", ["", "mysql", "redis", "postgres:", "postgres:18.6", "postgres:²"])
def test_invalid_engine_is_rejected(text: str) -> None:
    with pytest.raises(InvalidArgument):
        parse_engine(text)


def test_settings_change_only_given_values() -> None:
    database = replace(DATABASE, extensions=("citext",), memory_bytes=1 << 30, remote_backup=REMOTE)
    assert Settings().apply(database) == Settings(backup_to=REMOTE.to).apply(database) == database
    assert Settings(extensions=("vector",)).apply(database).extensions == ("citext", "vector")
    assert Settings(memory_bytes=0, backup_to="").apply(database) == replace(DATABASE, extensions=("citext",))
    other = RemoteBackup(to="s3://other.example/bucket")
    assert Settings(backup_to=other.to).apply(database).remote_backup == other, "credentials don't follow"


# -- the leader


class Cluster(MemorySwarm):
    def __init__(self) -> None:
        super().__init__(0)
        for name in ("n1", "n2"):
            description = a_node(name).description
            engine = replace(description.engine, plugins=(NodeCapability.RUNTIMES, NodeCapability.LOOPBACK_PORTS))
            self.add_node(name, description=replace(description, engine=engine))
        for name, secret_id in SECRET_IDS.items():
            annotations = specs.with_admin_label(specs.build_annotations(DATABASE, name))
            self.write(create(Secret(id=secret_id, spec=SecretSpec(annotations=annotations, data=b"x"))))

    @property
    def server(self) -> Service:
        found = self.state.find_service_by_name(DATABASE.name)
        assert found is not None
        return found

    @property
    def record(self) -> DatabaseRecord:
        return stored.read_record(self.state, self.server)

    def request(self, database: Database, user: User | None = None, **fields: object) -> None:
        base = stored.read_database(self.state, self.state.find_service_by_name(database.name))
        request = UpdateDatabaseRequest(**{"database": database, "base": base, **fields})
        result = DatabaseUpdate(self.state, request, user, self.now).plan(self.ids.new("a"), self.ids.new("b"), None)
        check_write_within_quota(self.state, result, user)
        if result.ops:
            assert self.write(*result.ops).conflict is None
        self.settle()

    def store_server(self, origin: Origin | None, database: Database = DATABASE) -> None:
        self.request(database, runtime=Runtime(image=""), origin=origin, server_node_id=NodeId("n1"))

    def list_tasks(self, is_wanted: Callable[[Task], bool]) -> list[Task]:
        return [each for each in self.state.tasks_of_service(self.server.id).values() if is_wanted(each)]

    def has_origin(self, task: Task) -> bool:
        template = self.state.spec(task.service_id, task.spec_version)
        assert template is not None
        return read_origin(template) is not None


def build_settled_spec(server: Service) -> ServiceSpec:
    return add_labels(specs.build_server_spec(DATABASE, REFERENCES), {OWNER_LABEL: stored.get_record_id(server.id)})


def is_running(task: Task) -> bool:
    return task.status.state is TaskState.RUNNING


def test_replacement_task_has_no_origin_after_server_has_run() -> None:
    cluster = Cluster()
    cluster.store_server(EmptyOrigin())
    (first,) = cluster.list_tasks(lambda _: True)
    assert (is_running(first), first.node_id, cluster.has_origin(first)) == (True, "n1", True)
    assert cluster.server.spec == build_settled_spec(cluster.server)
    failure = StatusUpdate(task_id=first.id, status=replace(first.status, state=TaskState.FAILED))
    cluster.report_task_statuses(NodeId("n1"), [failure])
    cluster.settle()
    cluster.advance_time(60)
    (second,) = cluster.list_tasks(is_running)
    assert (second.node_id, cluster.has_origin(second)) == ("n1", False)


def test_origin_remains_while_server_fails_to_start() -> None:
    cluster = Cluster()
    cluster.behavior = lambda _: TaskState.FAILED
    cluster.store_server(EmptyOrigin())
    cluster.advance_time(10)
    assert read_origin(cluster.server.spec) == EmptyOrigin()
    cluster.behavior = lambda _: None
    cluster.become_leader()
    cluster.advance_time(60)
    assert cluster.list_tasks(is_running)
    assert read_origin(cluster.server.spec) is None


def test_previous_spec_loses_origin_too() -> None:
    cluster = Cluster()
    cluster.responsive_nodes.clear()
    cluster.store_server(EmptyOrigin())
    cluster.store_server(EmptyOrigin(), replace(DATABASE, memory_bytes=1 << 30))
    cluster.responsive_nodes |= {NodeId("n1"), NodeId("n2")}
    cluster.advance_time(120)
    server = cluster.server
    assert server.previous_spec is not None
    assert read_origin(server.spec) is read_origin(server.previous_spec) is None


def test_task_of_replaced_instance_does_not_remove_origin() -> None:
    cluster = Cluster()
    cluster.store_server(EmptyOrigin())
    cluster.responsive_nodes.clear()
    cluster.request(replace(DATABASE, is_stopped=True))
    other = replace(DATABASE, instance=definitions.build_instance("shop_db", Engine.POSTGRES, 18, "0b0b"))
    cluster.store_server(EmptyOrigin(), other)
    assert cluster.list_tasks(is_running)
    assert cluster.record.status.origin == read_origin(cluster.server.spec) == EmptyOrigin()


def test_cluster_restore_drops_origin_and_first_node() -> None:
    cluster, fresh = Cluster(), MemorySwarm(1)
    cluster.responsive_nodes.clear()
    cluster.store_server(EmptyOrigin())
    assert read_origin(cluster.server.spec) is not None
    for part in split_into_batches(objects_to_back_up(cluster.state, cluster.state.take_snapshot())):
        fresh.write(*plan_backup_restore(fresh.state, part, at=cluster.now, has_local_volumes=True)[0].ops)
    assert fresh.state.services[cluster.server.id].spec == build_settled_spec(cluster.server)
    fresh.settle()
    assert stored.read_record(fresh.state, fresh.service(DATABASE.name)).status == Status()


@pytest.mark.parametrize(
    ("node", "remedy"), [("n1", "swarmctl db restore shop_db --as"), ("n2", "wait for the archiver to move")]
)
def test_lost_node_has_database_remedy(node: str, remedy: str) -> None:
    cluster = Cluster()
    cluster.store_server(EmptyOrigin())
    listed = {x.volume.name: (x.volume.node_id, x.backed_up_by) for x in list_with_backups(cluster.state, Filters())}
    assert listed == {INSTANCE.data_volume: ("n1", "shop_db-archiver"), INSTANCE.archive_volume: ("n2", "")}
    assert not any(each.spec.task.placement.constraints for each in cluster.state.services.values())
    cluster.responsive_nodes.remove(NodeId(node))
    cluster.change_node(node, status=NodeStatus(state=NodeState.DOWN, since=cluster.now))
    cluster.settle()
    (problem,) = find_volume_problems(cluster.state)
    assert remedy in problem.remedy
    assert "volume restore" not in problem.remedy
