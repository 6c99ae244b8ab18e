"""Tests the specs and the definition of a highly available database, and the clusters that can run one."""

from __future__ import annotations

from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace

from swarmbus.features.databases.core import definitions, label_records, specs
from swarmbus.features.databases.core.member_config import MemberIdentity, build_patroni_config
from swarmbus.features.databases.core.placement import check_high_availability
from swarmbus.features.databases.objects import DEFINITION_LABEL
from swarmbus.features.databases.records import Database, EmptyOrigin, Engine
from swarmbus.features.databases.task_contract import ARCHIVER_PASSWORD_FILE, ServerSettings
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.data_mounts import list_slot_volume_mounts
from swarmbus.kit.model.ids import NetworkId, NodeId, SecretId, ServiceId
from swarmbus.kit.model.objects import Node, Service
from swarmbus.kit.model.previous_release.database_variables import without_variables
from swarmbus.kit.model.retained_objects import find_retaining_service
from swarmbus.kit.model.security.claims import Claims, MountedVolumes
from swarmbus.kit.model.specs import Replicated, ServiceSpec
from swarmbus.kit.model.states import Availability, FailureAction, Role
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.model.workloads.task_input import SETTINGS
from tests.support.inputs.stored_databases import build_labeled_server, parse_labeled_server
from tests.support.simulated.convergence import a_node

INSTANCE = replace(definitions.build_instance("shop_db", Engine.POSTGRES, 18, "0a0a"), generation="1b1b")
ROOTLESS = Database(
    name="shop_db",
    engine=Engine.POSTGRES,
    instance=INSTANCE,
    port=30500,
    stack="shop",
    is_highly_available=True,
    member_ports=tuple(range(30501, 30507)),
)
CONFINED = replace(ROOTLESS, is_confined=True, has_network=True, member_ports=())
VOLUMES = ("shop_db-0a0a_data", "shop_db-0a0a_data-2", "shop_db-0a0a_data-3")


def build_references(database: Database) -> specs.References:
    secret_ids = {name: SecretId(name) for name in specs.list_secret_files(database)}
    return specs.References(
        image="", secret_ids=secret_ids, network_id=NetworkId("n") if database.has_network else None
    )


def build_spec(database: Database) -> ServiceSpec:
    return build_labeled_server(database, build_references(database), EmptyOrigin())


def read_settings(spec: ServiceSpec) -> ServerSettings:
    return msgspec.json.decode(without_variables(spec.task).driver_options[SETTINGS], type=ServerSettings)


@pytest.mark.parametrize("database", [ROOTLESS, CONFINED, replace(CONFINED, is_stopped=True)])
def test_member_spec_has_its_definition(database: Database) -> None:
    spec = build_spec(database)
    assert parse_labeled_server(spec) == database
    assert spec.mode == Replicated(replicas=0 if database.is_stopped else 3)
    assert (spec.update.parallelism, spec.update.failure_action) == (1, FailureAction.PAUSE)
    assert spec.task.placement.max_replicas == 1


def test_each_slot_mounts_its_member_volume() -> None:
    spec = build_spec(CONFINED)
    mounted = tuple(each.key.name for slot in (1, 2, 3) for each in list_slot_volume_mounts(spec, "s", slot))
    assert mounted == definitions.list_member_volumes(INSTANCE) == VOLUMES


def test_only_member_volumes_are_retained_and_claimed() -> None:
    service = Service(id=ServiceId("s"), spec=build_spec(CONFINED))
    claims = Claims(service.spec)
    assert not claims.host_access
    for name in (*VOLUMES, f"{VOLUMES[0]}-4", f"{VOLUMES[0]}_other"):
        assert (find_retaining_service([service], VolumeKey(engine="", name=name)) is not None) == (name in VOLUMES)
        assert MountedVolumes([claims]).may_include(name) == (name in VOLUMES)


def test_member_addresses_are_ports_of_their_slots() -> None:
    spec = build_spec(ROOTLESS)
    ports = {each.published_port: (each.ingress.slot, each.target_port) for each in spec.endpoint.ports}
    for slot, member in enumerate(read_settings(spec).members, 1):
        assert (ports[member.port], ports[member.api_port]) == ((slot, 5432), (slot, 8008))
    assert [each.host for each in read_settings(build_spec(CONFINED)).members] == [f"shop_db.{x}" for x in (1, 2, 3)]


@pytest.mark.parametrize("is_public", [False, True])
def test_only_port_of_public_database_is_open_to_other_hosts(is_public: bool) -> None:
    ports = build_spec(replace(ROOTLESS, is_public=is_public)).endpoint.ports
    assert [x.published_port for x in ports if x.ingress.addresses != ("127.0.0.1",)] == [ROOTLESS.port] * is_public


def test_patroni_needs_passwords_and_listens_on_loopback_without_network() -> None:
    identity = MemberIdentity(slot=1, port=1, api_port=2, password="secret", verifier="hash")
    config = build_patroni_config(read_settings(build_spec(ROOTLESS)), identity, Mock(), {"min_wal_size": "80MB"})
    api, postgres = config["restapi"], config["postgresql"]
    assert (postgres["listen"], api["listen"], api["authentication"]["password"]) == (
        "127.0.0.1:1",
        "127.0.0.1:2",
        "secret",
    )
    assert {each.split()[-1] for each in postgres["pg_hba"] if each.startswith("host")} == {"scram-sha-256"}
    assert "archiver" in config["swarmbus"]["dynamic"]["slots"]


def test_archiver_has_own_password_and_settings_of_database_and_waits_for_no_member() -> None:
    spec = specs.build_archiver_spec(replace(CONFINED, history_days=30), build_references(CONFINED))
    assert [each.target.name for each in spec.task.container.secrets] == [ARCHIVER_PASSWORD_FILE]
    assert (spec.task.container.isolation, '"history_days":30' in spec.task.driver_options[SETTINGS]) == (
        "confined",
        True,
    )
    assert not spec.depends_on


def test_archiver_of_single_server_waits_only_while_volume_is_filled() -> None:
    single = replace(CONFINED, is_highly_available=False, instance=replace(CONFINED.instance, generation=""))
    assert not specs.build_archiver_spec(single, build_references(single)).depends_on
    assert specs.build_archiver_spec(single, build_references(single), is_filling=True).depends_on


@pytest.mark.parametrize(
    "changes",
    [
        {"member_ports": (443, *ROOTLESS.member_ports[1:])},
        {"member_ports": ROOTLESS.member_ports[:5]},
        {"member_ports": (30501,) * 6},
        {"instance": replace(INSTANCE, generation="2c2c")},
        {"instance": replace(INSTANCE, generation=""), "member_ports": ()},
        {"instance": replace(INSTANCE, former_generation="{{.Node.ID}}")},
        {"engine": Engine.VALKEY},
    ],
    ids=str,
)
def test_member_definition_is_rejected_when_it_differs_from_spec(changes: dict[str, object]) -> None:
    spec = build_spec(ROOTLESS)
    labels = {**spec.annotations.labels, DEFINITION_LABEL: msgspec.json.encode(replace(ROOTLESS, **changes)).decode()}
    with pytest.raises(label_records.InvalidDefinition):
        parse_labeled_server(replace(spec, annotations=replace(spec.annotations, labels=labels)))


def build_node(name: str, role: Role = Role.MANAGER) -> Node:
    node = a_node(name)
    description = replace(
        node.description,
        drivers=("process",),
        platform=replace(node.description.platform, architecture="x86_64"),
        engine=replace(node.description.engine, plugins=(NodeCapability.RUNTIMES,)),
    )
    return replace(node, id=NodeId(name), role=role, description=description)


N1, N2, N3 = map(build_node, ("n1", "n2", "n3"))


@pytest.mark.parametrize(
    ("nodes", "constraints", "hint"),
    [
        ([N1], (), "add 2 more with `swarmctl node add --role manager USER@HOST`"),
        ([N1, N2, build_node("w", Role.WORKER)], (), "run `swarmctl node promote w`"),
        ([N1, N2, replace(N3, spec=replace(N3.spec, availability=Availability.DRAIN))], (), "check n3"),
        ([N1, N2, N3], ("node.id==n1",), "no --node"),
    ],
)
def test_high_availability_is_rejected_with_remedy(nodes: list[Node], constraints: tuple[str, ...], hint: str) -> None:
    check_high_availability([N1, N2, N3], ROOTLESS, architectures=())
    with pytest.raises(FailedPrecondition) as raised:
        check_high_availability(nodes, replace(ROOTLESS, constraints=constraints), architectures=())
    assert hint in raised.value.__notes__[0]
