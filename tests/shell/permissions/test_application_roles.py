"""Tests what operators can do to an application's scale and settings, directly or through an admin's command."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.permissions.reserved_hostnames import RESERVATIONS, Reservation
from swarmbus.features.applications.workflows.domains import add_domains, remove_domains, remove_unserved_domains
from swarmbus.features.applications.workflows.one_off import open_one_off_command
from swarmbus.features.applications.workflows.promotion import promote_app
from swarmbus.features.applications.workflows.settings import restart_app, scale_app
from swarmbus.kit.errors import FailedPrecondition, NotFound, PermissionDenied
from swarmbus.kit.messages.exec import RunCommand
from swarmbus.kit.model.apps.app import AppChange, AppEntry, Domain, Maintenance, Variable
from swarmbus.kit.model.releases.records import PlanAction, ReleasePlan, ReleaseState, ReleaseStep
from swarmbus.kit.model.specs import Annotations, Replicated, SecretSpec
from swarmbus.kit.model.workloads.app_domains import DOMAINS_LABEL
from swarmbus.kit.state.transaction import create
from swarmbus.operations.apps import fetch_app, store_app_change
from tests.shell.applications.test_app_releases import command, deploy, process, read_web, set_mode
from tests.shell.releases.test_releases import HOST_ACCESS, Blog, acting_as, render
from tests.shell.releases.test_releases import run as run

SYSTEM_SECRET = {"secrets": {"backup-key": {"external": True}}}


async def deploy_admin_only(blog: Blog, *images: str) -> None:
    await blog.client.secrets.create(SecretSpec(annotations=Annotations(name="backup-key"), data=b"x"))
    for image in images:
        web = process(image, secrets=["backup-key"])
        await blog.deploy(render(SYSTEM_SECRET, web=web), check_path=None)


def build_site(image: str) -> dict[str, Any]:
    return process(image, 0, ports=[{"target": 80, "published": 8090, "x-ingress": {"http": True}}])


async def deploy_neighbor(blog: Blog, host: str) -> None:
    await deploy(blog, process("v1", 0, ports=[{"target": 80, "published": 8443, "x-ingress": {"host": host}}]), "wiki")


def build_addition(host: str) -> AppChange:
    return AppChange(put=(Domain(host=host),))


@pytest.mark.parametrize("is_undone_by_admin", [False, True])
def test_operator_scales_and_restarts_admin_only_application(run: Any, is_undone_by_admin: bool) -> None:
    async def test(blog: Blog) -> None:
        await deploy_admin_only(blog, "v1", "v2")
        with acting_as("ana"):
            with pytest.raises(PermissionDenied):
                await set_mode(blog, "a")
            await restart_app(command(blog), "blog")
            await scale_app(command(blog), "blog", {"web": 2})
            assert (len(blog.swarm.running("blog_web")), blog.spec("web").task.force_update) == (2, 1)
            if not is_undone_by_admin:
                await blog.roll_back()
        if is_undone_by_admin:
            await blog.roll_back()
        assert await read_web(blog) == ("v2", None, 1)
        assert await blog.outcomes() == [ReleaseState.SUCCEEDED] * 5

    run(test)


def test_no_command_gives_unapproved_variable_to_process_with_system_secret(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy_admin_only(blog, "v1", "v2")
        await deploy(blog, process("v3", secrets=["backup-key"]), "staging", file=SYSTEM_SECRET)
        await store_app_change(blog.client, "blog", AppChange.of_variables({"HOOK": "1"}).made_by(is_admin=False))
        for action in (
            blog.roll_back,
            lambda: set_mode(blog, "a"),
            lambda: promote_app(command(blog), "staging", "blog"),
            open_one_off_command(command(blog).context, "blog", RunCommand(argv=("true",)), process="").__aenter__,
        ):
            with pytest.raises(PermissionDenied, match="unlike HOOK"):
                await action()

    run(test)


def test_admins_rollback_does_not_approve_restored_value_of_operator(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, process("v1"))
        with acting_as("ana"):
            await set_mode(blog, "a")
        await set_mode(blog, "b")
        await blog.roll_back()
        stored = await fetch_app(blog.client, "blog")
        assert (stored.environment, stored.unapproved) == ({"MODE": "a"}, {"MODE"})

    run(test)


@pytest.mark.parametrize("influence", ["process", "image", "release"])
def test_promotion_gives_admin_only_process_no_build_that_operator_influenced(run: Any, influence: str) -> None:
    async def test(blog: Blog) -> None:
        await blog.client.secrets.create(SecretSpec(annotations=Annotations(name="backup-key"), data=b"x"))
        keys = {"x-driver": "docker", "secrets": ["backup-key"]}
        await deploy(blog, process("v1", 0, **keys), "live", file=SYSTEM_SECRET, worker=process("v1", 0, **keys))
        web = process(
            f"127.0.0.1:4252/blog/web:2@sha256:{'2' * 64}" if influence == "image" else "v2", 0, **HOST_ACCESS
        )
        worker = process("v2", 0, **{"x-driver": "docker"}) if influence == "process" else web
        for user in "admin", "ana" if influence == "release" else "admin":
            with acting_as(user):
                await deploy(blog, web, worker=worker)
        with pytest.raises(PermissionDenied, match="operators can change its build"):
            await promote_app(command(blog), "blog", "live")

    run(test)


@pytest.mark.parametrize("entry", [Variable(name="MODE"), Maintenance()])
def test_operators_plan_stores_no_entry_of_admin_only_application(run: Any, entry: AppEntry) -> None:
    async def test(blog: Blog) -> None:
        await deploy_admin_only(blog, "v1")
        web, changes = blog.state.find_service_by_name("blog_web"), AppChange(put=(entry,))
        spec = replace(web.spec, mode=Replicated(replicas=2))
        step = ReleaseStep(verb=PlanAction.UPDATE, name=web.name, service_id=web.id, old=web.spec, spec=spec)
        plan = ReleasePlan(stack="blog", steps=(step,), is_partial=True, change=changes)
        with acting_as("ana"), pytest.raises(PermissionDenied, match="cannot change the variables of blog"):
            await blog.client.releases.start(plan)
        assert not (await fetch_app(blog.client, "blog")).entries

    run(test)


@pytest.mark.parametrize("owner", ["wiki.example.org", "*.example.org", "dashboard"])
@pytest.mark.parametrize("is_deployed", [False, True])
def test_admins_deployment_rejects_operators_domain_when_taken(run: Any, owner: str, is_deployed: bool) -> None:
    async def test(blog: Blog) -> None:
        if owner == "dashboard":
            blog.swarm.write(*map(create, RESERVATIONS.build(blog.state, "wiki.example.org", Reservation())))
        else:
            await deploy_neighbor(blog, owner)
        if is_deployed:
            await deploy(blog, build_site("v1"))
        with acting_as("ana"):
            await store_app_change(blog.client, "blog", build_addition("wiki.example.org"))
        with pytest.raises(PermissionDenied, match=r"wiki\.example\.org"):
            await deploy(blog, build_site("v2"))
        assert await remove_unserved_domains(command(blog).context, "blog", ["wiki.example.org"]) is not is_deployed
        if is_deployed:
            await remove_domains(command(blog), "blog", ["wiki.example.org"])
        await deploy(blog, build_site("v2"))
        assert DOMAINS_LABEL not in blog.spec("web").annotations.labels

    run(test)


def test_admins_rollback_restores_operators_domain_only_when_free(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, build_site("v1"))
        with acting_as("ana"):
            await add_domains(command(blog), "blog", ["a.example.org", "b.example.net"])
            for host in "a.example.org", "b.example.net":
                await remove_domains(command(blog), "blog", [host])
        await deploy_neighbor(blog, "*.example.org")
        await blog.roll_back()
        with pytest.raises(PermissionDenied, match=r"wiki_web already serves a\.example\.org"):
            await blog.roll_back()
        await add_domains(command(blog), "blog", ["a.example.org"])
        with acting_as("ana"):
            domains = (await fetch_app(blog.client, "blog")).domains
            await store_app_change(blog.client, "blog", AppChange(put=domains))
        await deploy(blog, build_site("v2"))
        assert blog.spec("web").annotations.labels[DOMAINS_LABEL] == "b.example.net a.example.org"

    run(test)


def test_scoped_operator_cannot_read_or_promote_other_application(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, build_site("v1"))
        await deploy_neighbor(blog, "wiki.example.org")
        other = await blog.client.services.get("wiki_web")
        with acting_as("ana"):
            with pytest.raises(NotFound):
                await anext(blog.client.log_batches(services=[other.id], requests=True))
            with pytest.raises(NotFound):
                await promote_app(command(blog), "wiki", "blog")
            with pytest.raises(FailedPrecondition, match="no access"):
                await promote_app(command(blog), "blog", "wiki")

    run(test)
