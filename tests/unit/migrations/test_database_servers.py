"""The steps for databases restart no task, and attribute no time to an instance that may not have served it."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.versions.specs import build_spec_version
from swarmbus.dispatcher.shell.migration import plan_migration
from swarmbus.features.databases.core import definitions, history, specs
from swarmbus.features.databases.objects import DEFINITION_LABEL
from swarmbus.features.databases.records import Database, Engine, Instance, Term
from swarmbus.kit.messages.backup import BackupItem, StoredObject
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Cluster, ClusterSpec, Meta, Service
from swarmbus.kit.model.specs import Annotations
from swarmbus.kit.model.workloads.spec_equivalence import is_same_work
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.tables import Table, decode_object, encode_object
from swarmbus.kit.state.transaction import Transaction, create
from swarmbus.migrations.steps import upgrade_object, upgrade_objects
from swarmbus.operations.cluster_backup.content import assemble_backup_content
from tests.support.inputs.stored_databases import build_labeled_server, parse_labeled_server


def build_instance(name: str, version: int = 18) -> Instance:
    return definitions.build_instance(name, Engine.POSTGRES, version, "0a0a0a0a")


SHOP = Database(name="shop", engine=Engine.POSTGRES, instance=build_instance("shop"), port=30500)
RETIRED = replace(SHOP, name="shop-old", instance=build_instance("rescued"), port=30501, former_name="shop")


def build_server(database: Database, created_at: float = 100.0) -> Service:
    references = specs.References(image="postgres", secret_ids={x: x for x in specs.list_secret_files(database)})
    spec = build_labeled_server(database, references)
    container = replace(spec.task.container, secrets=())
    spec = replace(spec, task=replace(spec.task, container=container))
    return Service(id=ServiceId(database.name), meta=Meta(created_at=created_at, updated_at=500.0), spec=spec)


def without_configuration(server: Service) -> Service:
    task = server.spec.task
    env = tuple(each for each in task.container.env if not each.startswith("SWARMBUS_DATABASE_CONFIGURATION"))
    spec = replace(server.spec, task=replace(task, container=replace(task.container, env=env)))
    return replace(server, spec=spec, previous_spec=spec)


def read_terms(server: Service) -> tuple[Term, ...]:
    return history.read_terms(parse_labeled_server(server.spec))


def test_server_gets_spec_of_new_database_without_restart() -> None:
    old, new = without_configuration(build_server(SHOP)), build_server(replace(SHOP, is_reloadable=True))
    server, template = upgrade_objects([old, build_spec_version(old)])
    assert server.spec == server.previous_spec == new.spec
    assert is_same_work(template, new.spec)
    assert all(upgrade_object(each) is each for each in (server, template, new))


@pytest.mark.parametrize("text", ["", "[]", '{"instance": 1}', "[" * 100_000], ids=["empty", "list", "type", "deep"])
def test_malformed_definition_is_left_unchanged(text: str) -> None:
    old = without_configuration(build_server(SHOP))
    spec = replace(old.spec, annotations=Annotations(name="shop", labels={DEFINITION_LABEL: text}))
    server = replace(old, spec=spec, previous_spec=None)
    assert upgrade_objects([server]) == [server]


@pytest.mark.parametrize(
    ("database", "others", "since"),
    [
        (SHOP, [], 0),
        (RETIRED, [build_server(SHOP)], 0),
        (replace(SHOP, instance=RETIRED.instance), [], 500),
        (SHOP, [build_server(RETIRED, 200.0)], 500),
        (SHOP, [build_server(RETIRED, 50.0)], 0),
        (SHOP, [build_server(replace(RETIRED, instance=SHOP.instance), 200.0)], 0),
        (
            replace(SHOP, instance=build_instance("shop-v18")),
            [build_server(replace(RETIRED, instance=build_instance("shop", 17)), 200.0)],
            0,
        ),
        (replace(SHOP, terms=(Term(volume=SHOP.instance.archive_volume, since=7),)), [build_server(RETIRED)], 7),
    ],
    ids=["new", "retired", "promoted", "promoted back", "recreated", "unfinished", "upgraded", "recorded"],
)
def test_history_of_replaced_instance_starts_at_last_update(
    database: Database, others: list[Service], since: float
) -> None:
    server, *_ = upgrade_objects([build_server(database), *others])
    assert read_terms(server) == (Term(volume=database.instance.archive_volume, since=since),)
    assert upgrade_objects([server, *others])[0] is server


def test_leader_reads_other_services() -> None:
    cluster = Cluster(id="c", spec=ClusterSpec(annotations=Annotations(name="default")))
    state, ops = StoreState(), tuple(map(create, (cluster, build_server(SHOP), build_server(RETIRED))))
    state.apply(Transaction(client="before", sequence=1, at=300.0, ops=ops))
    (ops,) = plan_migration(state)
    state.apply(Transaction(client="migration", sequence=1, at=900.0, ops=tuple(ops)))
    assert [each.since for each in read_terms(state.services["shop"])] == [300]


def test_restore_reads_services_in_later_part_of_backup() -> None:
    stored = (StoredObject(table=Table.SERVICE, object=encode_object(build_server(x))) for x in (SHOP, RETIRED))
    parts = [BackupItem(version=1, cluster_id="c", at=1.0, total=2, objects=(each,)) for each in stored]
    first, second = assemble_backup_content(parts).parts
    assert [each.since for each in read_terms(decode_object(Table.SERVICE, first.objects[0].object))] == [500]
    assert second == parts[1]
