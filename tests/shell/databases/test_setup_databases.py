"""Tests the databases that ``deploy --setup`` plans, against the real control API of an in-memory cluster."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.features.databases.core import definitions, specs
from swarmbus.features.databases.workflows import app_setup
from swarmbus.kit.model.apps.app import App, AttachmentRequest
from swarmbus.kit.model.ids import NetworkId, SecretId
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.workloads.confinement import is_confined
from swarmbus.kit.model.workloads.stack_expiry import expires_with_stack
from swarmbus.releases.core.database_needs import DatabaseKind, DatabaseNeed, DatabaseSetup
from swarmbus.releases.workflows.planning.providers import StackState
from swarmbus.spec.stack.file import StackFile
from tests.shell.databases.test_database_permissions import CONFINED, Cluster
from tests.support.inputs.stored_databases import put_database

FILE = StackFile(name="shop", services=())
STACK = StackState("shop", {}, App())
NEED = DatabaseNeed(DatabaseKind.POSTGRES, "app.json", {"DB_HOST": "{host}"})


def test_operators_preview_gets_confined_database_that_expires() -> None:
    preview, wanted = STACK._replace(is_preview=True), [DatabaseSetup("shop_db", NEED)]
    plan = Cluster().run(
        lambda context: app_setup.plan_databases(context, FILE, preview, wanted, ()), UserRole.OPERATOR
    )
    (server,) = (each for each in plan.objects if isinstance(each, ServiceSpec))
    assert expires_with_stack(server.annotations.labels, "shop")
    assert is_confined(server.task)
    assert [each.rpartition("/")[2] for each in plan.volumes] == definitions.list_mounted_volumes(server)
    assert [(each.name, each.prefix, each.templates) for each in plan.requests] == [
        ("shop_db", "DATABASE", {"DB_HOST": "{host}"})
    ]


@pytest.mark.parametrize("by_admin", [False, True])
def test_admin_reuses_retained_database_only_if_admin_created_it(by_admin: bool) -> None:
    instance = definitions.build_instance("shop_db", CONFINED.engine, 18, "0a0a")
    cluster, database = Cluster(), replace(CONFINED, name="shop_db", stack="shop", instance=instance)
    cluster.add_objects(database, by_admin=by_admin)
    secret_ids = {name: SecretId(name) for name in specs.list_secret_files(database)}
    references = specs.References(image="", secret_ids=secret_ids, network_id=NetworkId("shop_db-network"))
    put_database(cluster, database, references)
    (found,) = cluster.run(lambda context: app_setup.list_databases(context, FILE, STACK))
    assert (found.is_own, found.is_trusted) == (True, by_admin)


@pytest.mark.parametrize(
    ("field", "is_temporary", "is_replaced"),
    [("inherited", False, True), ("inherited", True, True), ("variables", False, True), ("variables", True, False)],
)
def test_setup_knows_which_database_preview_replaces(field: str, is_temporary: bool, is_replaced: bool) -> None:
    instance = definitions.build_instance("blog_db", CONFINED.engine, 18, "0a0a", is_preview=is_temporary)
    database = replace(CONFINED, name="blog_db", stack="blog", instance=instance, is_preview=is_temporary)
    cluster = Cluster()
    cluster.add_objects(database, by_admin=True)
    secret_ids = {name: SecretId(name) for name in specs.list_secret_files(database)}
    references = specs.References(image="", secret_ids=secret_ids, network_id=NetworkId("blog_db-network"))
    put_database(cluster, database, references)
    requests, preview = (
        App(attachments=(AttachmentRequest(noun="database", name="blog_db", prefix="DATABASE"),)),
        STACK._replace(is_preview=True),
    )
    preview = preview._replace(inherited=requests) if field == "inherited" else preview._replace(variables=requests)
    (found,) = cluster.run(lambda context: app_setup.list_databases(context, FILE, preview))
    assert (found.prefix, found.is_own, found.is_for_preview) == ("DATABASE", False, is_replaced)


def test_setup_names_unavailable_version_and_extension() -> None:
    need = NEED._replace(variables={"A": "{unknown}"}, major_version=9, extensions=("plsh",))
    assert app_setup.restrict_need(need) == DatabaseNeed(
        DatabaseKind.POSTGRES, "app.json; not available: the extension plsh, version 9", {}
    )
