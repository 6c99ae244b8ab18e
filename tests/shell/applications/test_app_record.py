"""The leader's record of an application: its validation, permissions, and conversion from 0.5.0."""

from __future__ import annotations

import json
import random
from collections import deque
from typing import Any
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from swarmbus.client.client import send_order
from swarmbus.dispatcher.core.control.apps import plan_imports, read_app
from swarmbus.dispatcher.core.control.quotas import set_quota
from swarmbus.kit.errors import Conflict, FailedPrecondition, InvalidArgument, Unimplemented
from swarmbus.kit.messages.apps import LIST_APPS, UPDATE_APP, AppList
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.messages.redaction import redact_for_role
from swarmbus.kit.messages.releases import START_RELEASE, StartReleaseRequest
from swarmbus.kit.model.apps.app import (
    App,
    AppChange,
    AppEntry,
    AttachmentRequest,
    Domain,
    Maintenance,
    Trust,
    Variable,
)
from swarmbus.kit.model.apps.derivations import Derivation
from swarmbus.kit.model.apps.stored import decode_app, get_app_name
from swarmbus.kit.model.extensions import APPS_KIND
from swarmbus.kit.model.objects import Config, Meta
from swarmbus.kit.model.previous_release.nodes import build_outdated_manager_error
from swarmbus.kit.model.quotas import Quota, QuotaLimits
from swarmbus.kit.model.releases.records import (
    ReleasePlan,
    ReleaseState,
    decode_releases,
    encode_release,
    get_release_stack,
    pack_plan,
)
from swarmbus.kit.model.security.secret_fingerprints import REDACTED_VALUE
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.spec_edits import replace_container
from swarmbus.kit.model.specs import Annotations, ConfigSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.workloads.app_variables import get_app_variables
from swarmbus.kit.state.tables import with_meta
from swarmbus.kit.state.transaction import build_remove_op, build_update_op, create
from swarmbus.migrations.app_records import import_app
from swarmbus.migrations.steps import upgrade_objects
from swarmbus.operations.apps import fetch_app, fetch_apps, store_app_change
from swarmbus.releases.workflows.rollout import rollout, undo
from tests.shell.applications.test_app_releases import deploy, process, set_mode
from tests.shell.applications.test_app_variables import server as server
from tests.shell.applications.test_app_variables import with_client
from tests.shell.releases.test_releases import Blog, acting_as, render
from tests.shell.releases.test_releases import run as run
from tests.support.fakes.control_server import ControlServer

DERIVATION = Derivation(url="http://192.0.2.1:8000")
REQUEST = AttachmentRequest(noun="database", name="db", prefix="MAIN", templates={"DB_KEY": "sesame"})
OLD_ENTRIES = {
    "A": "1",
    "HOSTS": "192.0.2.1",
    "@app:derived:HOSTS": json.dumps({"url": DERIVATION.url}),
    "@app:domain:10:a.example": "",
    "@app:domain:2:b.example": "",
    "@app:domain:3:c.example,d.example": "",
    "@app:maintenance": "",
    "@database/db/MAIN/": "",
    "@database/db/MAIN//DB_KEY": "sesame",
    "@database/gone/MAIN//LEFT": "x",
}
ADMIN_LABEL = {"swarmbus.env.admin": "true"}


def build_config(revision: int, labels: dict[str, str] = ADMIN_LABEL, **data: Any) -> Config:
    labels = {STACK_LABEL: "blog", "swarmbus.env": " ".join(data["values"]), **labels}
    annotations = Annotations(name=f"blog_swarmbus.env.{revision}", labels=labels)
    return Config(id=f"c{revision}", spec=ConfigSpec(annotations=annotations, data=json.dumps(data).encode()))


def count_configs(blog: Blog) -> int:
    return sum(config.name.startswith("blog_") for config in blog.state.configs.values())


def migrate(blog: Blog, *, is_final: bool = False) -> App:
    for ops in plan_imports(blog.state, is_final=is_final):
        blog.swarm.write(*ops)
    assert not plan_imports(blog.state, is_final=is_final)
    return read_app(blog.state, "blog")


def test_change_is_stored_in_transaction_of_its_release(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, process("v1"))
        plan = ReleasePlan(stack="blog", is_partial=True, change=AppChange.of_variables({"MODE": "a"}))
        with pytest.raises(Conflict):
            await blog.client.releases.start(replace(plan, follows=0))
        assert not read_app(blog.state, "blog").entries
        release = await blog.client.releases.start(plan)
        (record,) = filter(get_app_name, blog.state.resources.values())
        assert record.meta.created_at == blog.state.resources[release.id].meta.created_at

    run(test)


@pytest.mark.parametrize(
    "entry", [Variable(name="A B"), Variable(name="A", value="\0"), Domain(host="a.example,b.example")]
)
def test_leader_rejects_invalid_entry_with_its_release(run: Any, entry: AppEntry) -> None:
    async def test(blog: Blog) -> None:
        with pytest.raises(InvalidArgument):
            await blog.client.releases.start(ReleasePlan(stack="blog", is_partial=True, change=AppChange(put=(entry,))))
        assert not await blog.client.releases.list("blog")

    run(test)


def test_operator_can_keep_admins_values_but_approve_nothing(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await store_app_change(blog.client, "blog", AppChange.of_variables(dict.fromkeys("ABC", "1")))
        claimed = Variable(name="D", trust=Trust.UNCHANGED)
        with acting_as("ana"):
            change = AppChange.of_variables({"B": "1", "C": "2"})
            await store_app_change(blog.client, "blog", replace(change, put=(*change.put, claimed)))
        app = await fetch_app(blog.client, "blog")
        assert (app.unapproved, app.by_operators) == ({*"ABCD"}, {*"CD"})

    run(test)


def test_operator_neither_reads_nor_changes_application_of_other_stack(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await store_app_change(blog.client, "wiki", AppChange(put=(REQUEST,)))
        with acting_as("ana"):
            assert await fetch_apps(blog.client) == await fetch_apps(blog.client, "wiki") == {}
            with pytest.raises(InvalidArgument, match="is not in the stack blog"):
                await store_app_change(blog.client, "wiki", AppChange(remove=(REQUEST,)))

    run(test)


def test_viewer_sees_names_but_no_values() -> None:
    variable = Variable(name="KEY", value="sesame", derivation=Derivation(url="http://sesame"))
    reply = AppList(apps={"blog": App(variables=(variable,), attachments=(REQUEST,))})
    assert redact_for_role(UserRole.OPERATOR, reply) == reply
    seen = redact_for_role(UserRole.VIEWER, reply)
    assert "sesame" not in repr(seen)
    assert (seen.apps["blog"].environment, [*seen.apps["blog"].attachments[0].templates]) == (
        {"KEY": REDACTED_VALUE},
        ["DB_KEY"],
    )


def test_record_is_neither_readable_nor_writable_as_resource(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await store_app_change(blog.client, "blog", AppChange.of_variables({"KEY": "sesame"}))
        (record,) = await blog.client.resources.list(Filters(kinds=(APPS_KIND,)))
        assert b"sesame" not in record.spec.payload
        with pytest.raises(FailedPrecondition, match="only the leader"):
            await blog.client.resources.remove(record.id)

    run(test)


def test_record_counts_toward_quota(run: Any) -> None:
    async def test(blog: Blog) -> None:
        quota = Quota(stack="blog*", limits=QuotaLimits(configs=1))
        blog.swarm.write(*set_quota(blog.state, quota).ops)
        for value in "1", "2":
            await store_app_change(blog.client, "blog", AppChange.of_variables({"A": value}))
        with pytest.raises(FailedPrecondition, match="quota"):
            await store_app_change(blog.client, "blog-2", AppChange.of_variables({"A": "1"}))

    run(test)


def test_migration_converts_each_entry_and_keeps_config_until_it_is_final(run: Any) -> None:
    async def test(blog: Blog) -> None:
        unapproved = ["A", "@database/db/MAIN//DB_KEY"]
        blog.swarm.write(
            create(
                build_config(
                    10,
                    {**ADMIN_LABEL, "swarmctl.data": "/ db-"},
                    values=OLD_ENTRIES,
                    unapproved=unapproved,
                    unchanged=["A"],
                )
            )
        )
        blog.swarm.write(create(build_config(9, values={"OLD": "1"})))
        expected = App(
            variables=(
                Variable(name="A", value="1", trust=Trust.UNCHANGED),
                Variable(name="HOSTS", value="192.0.2.1", derivation=DERIVATION),
            ),
            domains=(Domain(host="b.example", position=2), Domain(host="a.example", position=10)),
            maintenance=Maintenance(),
            attachments=(replace(REQUEST, unapproved_templates=("DB_KEY",)),),
            retained_data=("/", "db-"),
        )
        assert await fetch_app(blog.client, "blog") == migrate(blog) == expected
        assert count_configs(blog) == 2
        assert (migrate(blog, is_final=True), count_configs(blog)) == (replace(expected, revision=1), 0)

    run(test)


@pytest.mark.parametrize(
    ("labels", "number", "trust"),
    [
        (ADMIN_LABEL, 1, Trust.APPROVED),
        (ADMIN_LABEL, 2, Trust.OPERATOR),
        ({"swarmbus.env.unchanged": "true"}, 1, Trust.UNCHANGED),
        ({}, 1, Trust.OPERATOR),
    ],
)
def test_migration_trusts_config_only_as_far_as_its_labels(labels: dict[str, str], number: int, trust: Trust) -> None:
    config = replace(build_config(1, labels, values={"A": "1"}, unchanged=["A"]), number=number)
    assert decode_app(import_app("blog", [config], None)).variables[0].trust is trust


@pytest.mark.parametrize("was_changed", [False, True])
def test_changes_under_returned_old_leader_are_imported_without_loss(run: Any, was_changed: bool) -> None:
    async def test(blog: Blog) -> None:
        blog.swarm.write(create(build_config(1, values={"A": "1"})))
        migrate(blog)
        if was_changed:
            await store_app_change(blog.client, "blog", AppChange.of_variables({"B": "1"}))
            assert not count_configs(blog)
        blog.swarm.write(create(build_config(2, values={"C": "1"})))
        assert migrate(blog).environment.keys() == ({*"ABC"} if was_changed else {"C"})

    run(test)


def test_old_client_cannot_change_config_and_deployment_keeps_it(run: Any) -> None:
    async def test(blog: Blog) -> None:
        blog.swarm.write(create(build_config(1, values={"MODE": "a"})))
        with pytest.raises(FailedPrecondition, match="upgrade swarmctl"):
            await blog.client.configs.create(build_config(2, values={"MODE": "b"}).spec)
        await blog.deploy(render(web=process("v1")), prune=True, check_path=None)
        assert (get_app_variables(blog.spec("web")), count_configs(blog)) == ({"MODE": "a"}, 1)

    run(test)


def test_old_leader_is_read_but_not_changed(server: ControlServer) -> None:
    server.commit(create(build_config(1, values={"A": "1"})))
    server.fail_before = {method.name: deque([Unimplemented("unknown")]) for method in (LIST_APPS, UPDATE_APP)}
    assert with_client(lambda client: fetch_app(client, "blog")).environment == {"A": "1"}
    with pytest.raises(FailedPrecondition, match="while a manager runs version"):
        with_client(lambda client: store_app_change(client, "blog", AppChange.of_variables({"A": "2"})))


def test_application_removed_under_returned_old_leader_stays_removed(run: Any) -> None:
    async def test(blog: Blog) -> None:
        blog.swarm.write(create(build_config(1, values={"A": "1"})))
        migrate(blog)
        backup = [blog.state.configs["c1"], *filter(get_app_name, blog.state.resources.values())]
        blog.swarm.write(build_remove_op(blog.state.configs["c1"]))
        assert not migrate(blog).entries
        (restored,) = {each.id: each for each in upgrade_objects(backup)}.values()
        blog.swarm.write(create(with_meta(restored, Meta())))
        assert migrate(blog).environment == {"A": "1"}

    run(test)


def test_first_change_ends_period_in_which_old_manager_can_return(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, process("v1"))
        assert not blog.state.cluster.migrated
        await set_mode(blog, "a")
        assert blog.state.cluster.migrated

    run(test)


def test_release_of_old_client_is_rejected_because_it_lacks_entries(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await store_app_change(blog.client, "blog", AppChange(put=(REQUEST,)))
        with pytest.raises(FailedPrecondition, match="upgrade swarmctl"):
            await send_order(blog.client, START_RELEASE, StartReleaseRequest(plan=ReleasePlan(stack="blog")))

    run(test)


def test_failed_change_restores_services_even_if_record_cannot_change(
    run: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(undo, "store_app_change", AsyncMock(side_effect=build_outdated_manager_error("blog")))

    async def test(blog: Blog) -> None:
        await deploy(blog, process("v1"))
        monkeypatch.setattr(rollout, "apply_service_step", reject_second_step(rollout.apply_service_step))
        await blog.deploy(render(web=process("v1"), worker=process("v1")), check_path=None)
        with pytest.raises(InvalidArgument):
            await set_mode(blog, "a")
        assert not get_app_variables(blog.spec("web"))
        assert (await blog.outcomes())[-1] is ReleaseState.FAILED

    run(test)


def reject_second_step(apply: Any) -> Any:
    async def reject(context: Any, step: Any, *arguments: Any, **options: Any) -> Any:
        if step.name == "blog_worker" and get_app_variables(step.spec):
            raise InvalidArgument("rejected")
        return await apply(context, step, *arguments, **options)

    return reject


def test_small_change_is_released_alongside_large_variables(run: Any) -> None:
    async def test(blog: Blog) -> None:
        values = {f"V{number}": random.Random(number).randbytes(87_000).hex()[:116_000] for number in range(5)}
        await store_app_change(blog.client, "blog", AppChange.of_variables(values))
        plan = ReleasePlan(stack="blog", is_partial=True, change=AppChange.of_variables({"V0": "1"}))
        release = await blog.client.releases.start(plan)
        recorded = (await blog.client.releases.get("blog", release.number)).plan
        assert recorded.previous_app.environment.keys() == {"V0"}

    run(test)


def test_directory_from_migration_is_no_new_version(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, process("v1", 0))
        (resource,) = filter(get_release_stack, blog.state.resources.values())
        (record,) = decode_releases([resource])
        plan = record.unpack_plan()
        steps = tuple(replace(step, spec=replace_container(step.spec, labels={})) for step in plan.steps)
        old = encode_release(replace(record, packed_plan=pack_plan(replace(plan, steps=steps))))
        blog.swarm.write(build_update_op(replace(resource, spec=old.spec)))
        await deploy(blog, process("v2", 0))
        assert len(await blog.outcomes()) == 2

    run(test)
