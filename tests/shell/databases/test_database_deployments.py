"""Tests which databases a deployment, a rollback, and an attachment give to services, in virtual time."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.features.databases.records import EmptyOrigin, Engine
from swarmbus.features.databases.workflows import attachments
from swarmbus.features.databases.workflows.lifecycle import apply_database, new_database
from swarmbus.features.databases.workflows.stack_plan import plan_deployment, plan_rollback
from swarmbus.kit.errors import FailedPrecondition, SwarmError
from swarmbus.kit.model.apps.app import App, AttachmentRequest, Trust
from swarmbus.kit.model.ownership import get_owner_id
from swarmbus.kit.model.releases.records import ReleaseStatus, SettingsReport
from swarmbus.kit.model.spec_edits import replace_task
from swarmbus.kit.model.specs import Annotations, DriverConfig, NetworkAttachmentConfig, ServiceSpec
from swarmbus.kit.model.workloads.confinement import is_confined
from swarmbus.kit.model.workloads.stack_expiry import expires_with_stack
from swarmbus.releases.workflows.deploy import deploy_stack
from swarmbus.releases.workflows.planning.providers import StackState
from tests.shell.databases.test_database_guards import (
    ADMIN,
    COPY,
    OPERATOR,
    PROD,
    PROMOTE,
    REMOTE,
    SHOP,
    build_cluster,
    define,
    to_step,
)
from tests.shell.databases.test_database_operations import Step
from tests.shell.databases.test_database_operations import replace_programs as replace_programs
from tests.support.simulated.backup_policies import record_migration, reopen_migration
from tests.unit.databases.test_database_stack_keys import parse

NATIVE = "x-driver: process, command: a"
WEB = f"web: {{{NATIVE}}}"
FILE = f"web: {{{NATIVE}, depends_on: [db]}}, db: {{x-database: {{engine: postgres, public: true}}}}"
STACK = StackState("shop", {}, App())
REQUEST = AttachmentRequest(noun="database", name="prod", prefix="MAIN")
APPROVED = App(attachments=(REQUEST,))
UNAPPROVED = App(attachments=(REQUEST.with_trust(Trust.OPERATOR),))


def plan(text: str = FILE, **state: Any) -> Step:
    return lambda context: plan_deployment(context, parse(text), STACK._replace(**state))


def roll_back(**state: Any) -> Step:
    return lambda context: plan_rollback(context, parse(WEB).services, STACK._replace(**state))


def list_passwords(spec: ServiceSpec) -> set[str]:
    return {each.secret_name.removesuffix("-password") for each in spec.task.container.secrets}


REJECTIONS = {
    "does not belong to stack shop": (replace(SHOP, stack=""), plan(), ADMIN),
    "never gets the permanent": (SHOP, plan(is_preview=True), ADMIN),
    "engine cannot change": (define("shop_db", Engine.VALKEY, remote_backup=REMOTE), plan(), ADMIN),
    "has the database shop_old": (define("shop_old"), plan(), ADMIN),
    "would replace the service": (PROD, plan(specs={"shop_pg": parse("pg: {image: postgres}").services[0]}), ADMIN),
    "only an admin can change": (SHOP, plan(), OPERATOR),
    "prod can be attached only if an admin": (PROD, plan(WEB, variables=UNAPPROVED), ADMIN),
    "shop_prod can be attached only if an admin": (PROD, plan(WEB, is_preview=True, inherited=UNAPPROVED), ADMIN),
    "only if an admin requested": (PROD, roll_back(variables=UNAPPROVED), ADMIN),
}


@pytest.mark.parametrize("reason", REJECTIONS)
def test_plan_is_rejected_when_it_would_hide_data_or_give_access(reason: str) -> None:
    database, step, caller = REJECTIONS[reason]
    with pytest.raises(SwarmError, match=reason):
        build_cluster(database).run(step, caller=caller)


@pytest.mark.parametrize("field", ["inherited", "variables"])
def test_preview_gets_only_private_databases_that_expire_with_it(field: str) -> None:
    text = f"{FILE}, job: {{{NATIVE}, isolation: confined, networks: [default]}}"
    planned = build_cluster(PROD).run(plan(text, is_preview=True, **{field: APPROVED}))
    assert {x.annotations.name: list_passwords(x) for x in planned.services} == {
        "shop_web": {"shop_db", "shop_prod"},
        "shop_job": {"shop_prod"},
    }
    servers = [each for each in planned.objects if isinstance(each, ServiceSpec)]
    assert [expires_with_stack(each.annotations.labels, "shop") and not is_confined(each.task) for each in servers] == [
        True
    ] * 2
    assert {port.ingress.addresses for each in servers for port in each.endpoint.ports} == {("127.0.0.1",)}
    assert planned.volumes == tuple(f"node/{each.task.container.mounts[0].source}" for each in servers)


@pytest.mark.parametrize("has_confined_database", [False, True])
def test_admins_database_is_confined_only_next_to_confined_database(has_confined_database: bool) -> None:
    cluster = build_cluster(define("shop_other", stack="shop", is_confined=has_confined_database))
    (job,) = parse(f"job: {{{NATIVE}, isolation: confined}}").services
    network = NetworkAttachmentConfig(
        target=cluster.create_network("shop_default", driver=DriverConfig(name="overlay")).id
    )
    cluster.create_service(replace_task(job, networks=(network,)))
    created = cluster.run(lambda context: new_database(context, "shop_new", stack="shop"))
    assert created.is_confined is has_confined_database


@pytest.mark.parametrize("is_migrated", [False, True])
@pytest.mark.parametrize("caller", [ADMIN, OPERATOR])
def test_leader_admits_deployment_that_changes_database(caller: Any, is_migrated: bool) -> None:
    cluster = build_cluster()
    cluster.write((record_migration if is_migrated else reopen_migration)(cluster.state))
    database = define("shop_db", is_confined=caller is OPERATOR)
    cluster.run(lambda context: apply_database(context, database, EmptyOrigin()))
    assert bool(get_owner_id(cluster.state.find_service_by_name("shop_db").spec)) is is_migrated
    content = "services: {db: {x-database: postgres, mem_limit: 512M}}"
    result = cluster.run(
        lambda context: deploy_stack(context.client, content=content, name="shop", dry_run=True), caller=caller
    )
    assert [(each.action, each.name) for each in result.changes] == [("update", "shop_db")]


def test_rollback_keeps_database_that_earlier_release_lacked() -> None:
    cluster = build_cluster(SHOP)
    (current,) = cluster.run(plan()).services
    assert list_passwords(*cluster.run(roll_back(specs={"shop_web": current}))) == {"shop_db"}


def test_attach_fails_when_settings_ignore_database(monkeypatch: pytest.MonkeyPatch) -> None:
    async def release(deployment: Any, *_: object) -> bool:
        deployment.status = ReleaseStatus(settings=(SettingsReport(service="shop_web", ignores_database=True),))
        return True

    monkeypatch.setattr(attachments, "release_changes", release)
    cluster = build_cluster(PROD, COPY)
    cluster.create_service(parse(WEB).services[0])
    with pytest.raises(FailedPrecondition, match="settings ignore it"):
        cluster.run(lambda context: attachments.attach_database(context, "prod", "shop"))
    cluster.run(lambda context: attachments.attach_database(context, "copy", "shop", prefix="REPORTS"))


def test_password_reaches_only_named_service_until_it_is_detached() -> None:
    def list_clients() -> list[set[str]]:
        return [list_passwords(cluster.service(name).spec) for name in ("shop_web", "shop_job", "plain")]

    cluster, specs = build_cluster(PROD, COPY), parse(f"{WEB}, job: {{{NATIVE}}}").services
    for each in (*specs, replace(specs[0], annotations=Annotations(name="plain"))):
        cluster.create_service(each)
    cluster.run(*(to_step(f"attach {x} {app}") for x in ("prod", "copy") for app in ("shop_web", "plain")))
    assert list_clients() == [{"prod", "copy"}, set(), {"prod", "copy"}]
    for command, reason in ((PROMOTE, "stop working for"), ("rm copy --confirm copy", "attached to")):
        with pytest.raises(FailedPrecondition, match=f"{reason} .*plain"):
            cluster.run(to_step(command))
    cluster.run(to_step("detach prod shop"), to_step("detach copy plain"))
    assert list_clients() == [{"copy"}, set(), {"prod"}]
