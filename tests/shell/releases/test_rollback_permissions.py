"""Tests who may undo a change, the limits of a release's plan, and what its record reveals."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.client.images import with_image
from swarmbus.dispatcher.core.permissions.dropped_grants import DROPPED_GRANTS
from swarmbus.dispatcher.core.permissions.logins import find_lookup_login
from swarmbus.dispatcher.core.releases.plan_validation import BACKUPS_BYTES_MAX, OPERATOR_SPECS_MAX, STEPS_MAX
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, PermissionDenied, SwarmError
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.extensions import RELEASE_KIND
from swarmbus.kit.model.releases.records import (
    PlanAction,
    ReleasePlan,
    ReleaseStep,
    decode_releases,
    encode_release,
    pack_plan,
)
from swarmbus.kit.model.security.registry_logins import get_login, get_login_host, with_login
from swarmbus.kit.model.security.users import KIND, decode_user
from swarmbus.kit.model.specs import (
    Annotations,
    ConfigReference,
    ConfigSpec,
    EndpointSpec,
    PortConfig,
    Replicated,
    SecretSpec,
    ServiceSpec,
)
from swarmbus.kit.model.stacks import SHARED_LABEL
from swarmbus.kit.state.transaction import build_remove_op, build_update_op
from tests.shell.releases.test_releases import HOST_ACCESS, QUICK, Blog, acting_as, render, run
from tests.shell.releases.test_stack_rollback import JOB, crash_until_release_ends, deploy, end_task, roll_back
from tests.support.waiting import eventually

__all__ = ["run"]

ROUTE = "traefik.http.routers.old.rule"
ROUTED = {"image": "v1", "deploy": {**QUICK, "labels": {ROUTE: "x"}}}
LOGIN = "c2VzYW1l"
PRIVATE = "registry.test/shop/web"


def with_label(spec: ServiceSpec, key: str, value: str) -> ServiceSpec:
    return replace(spec, annotations=replace(spec.annotations, labels={**spec.annotations.labels, key: value}))


@pytest.mark.parametrize("undo", ["automatic", "stack", "service", "stack, twice", "stack, pruned"])
def test_operator_can_undo_drop_of_admin_setting(run: Any, undo: str) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, render(web=ROUTED, side="v1"))
        with acting_as("ana"):
            if undo == "automatic":
                deploying = await blog.start_watched_release(render(web="v2"), failure_action="rollback")
                deploying.cancel()
                await crash_until_release_ends(blog, "v2")
            elif undo == "stack, pruned":
                await deploy(blog, render(side="v1"), prune=True)
            else:
                await deploy(blog, render(web="v2"))
            if undo == "stack, twice":
                await deploy(blog, render(web="v3"))
                await roll_back(blog)
            if undo == "service":
                await blog.client.services.rollback("blog_web")
            elif undo != "automatic":
                await roll_back(blog)
        assert (blog.images()["web"], blog.spec("web").annotations.labels[ROUTE]) == ("v1", "x")

    run(test)


@pytest.mark.parametrize("revocation", ["admin drops", "admin deploys", "admin updates", "other value", "other name"])
def test_operator_cannot_regain_revoked_or_different_setting(run: Any, revocation: str) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, render(web=ROUTED, side="v1"))
        if revocation != "admin drops":
            with acting_as("ana"):
                await deploy(blog, render(web="v2"))
        if revocation in {"admin drops", "admin deploys"}:
            await deploy(blog, render(web="v2"))
        elif revocation == "admin updates":
            await blog.client.services.update("blog_web", lambda spec: with_label(spec, "reviewed", "yes"))
        name = "blog_side" if revocation == "other name" else "blog_web"
        value = "y" if revocation == "other value" else "x"
        with acting_as("ana"), pytest.raises(InvalidArgument, match="external proxy"):
            await blog.client.services.update(name, lambda spec: with_label(spec, ROUTE, value))

    run(test)


def test_history_retains_why_automatic_rollback_was_denied(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, render(web=ROUTED))
        with acting_as("ana"):
            deploying = await blog.start_watched_release(render(web="v2"), failure_action="rollback")
        deploying.cancel()
        blog.swarm.write(build_remove_op(DROPPED_GRANTS.find(blog.state, "blog_web")))
        await crash_until_release_ends(blog, "v2")
        assert "external proxy" in (await blog.client.releases.get("blog", 2)).warnings[0]

    run(test)


def test_dropped_grant_does_not_restore_object_that_is_no_longer_shared(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await blog.client.secrets.create(
            SecretSpec(annotations=Annotations(name="common", labels={SHARED_LABEL: "blog"}), data=b"x")
        )
        await deploy(blog, render({"secrets": {"common": {"external": True}}}, web={**ROUTED, "secrets": ["common"]}))
        with acting_as("ana"):
            await deploy(blog, render(web="v2"))
        secret = next(each for each in blog.state.secrets.values() if each.name == "common")
        private = replace(secret.spec, annotations=Annotations(name="common"))
        blog.swarm.write(build_update_op(replace(secret, spec=private)))
        with acting_as("ana"), pytest.raises(InvalidArgument, match="secret not found"):
            await blog.client.services.rollback("blog_web")

    run(test)


def test_dropped_grant_is_removed_with_its_service(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, render(web=ROUTED))
        with acting_as("ana"):
            await deploy(blog, render(web="v2"))
        assert DROPPED_GRANTS.find(blog.state, "blog_web")
        await blog.client.services.remove("blog_web")
        await eventually(lambda: not DROPPED_GRANTS.find(blog.state, "blog_web"))

    run(test)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({"image": "v1", **HOST_ACCESS}, {"image": "v2", **HOST_ACCESS}),
        (ROUTED, {"image": "v2"}),
        ({"image": "v1", "x-driver": "docker", "deploy": {"replicas": 0}}, {"image": "v2", **HOST_ACCESS}),
    ],
    ids=["host access", "dropped label", "gained host access"],
)
def test_admin_can_undo_own_change_after_release_of_operator(run: Any, before: Any, after: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, render(web="v1", proxy=before))
        with acting_as("ana"):
            for version in "v2", "v3":
                await deploy(blog, render(web=version, proxy=before))
        await deploy(blog, render(web="v3", proxy=after))
        await roll_back(blog)
        assert blog.images() == {"web": "v3", "proxy": "v1"}

    run(test)


def test_admin_can_undo_change_to_service_that_operator_wrote(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, render(web=ROUTED))
        with acting_as("ana"):
            await deploy(blog, render(web={**ROUTED, "image": "v2"}))
        await deploy(blog, render(web={"image": "v3", **HOST_ACCESS}, tool={"image": "v3", **HOST_ACCESS}))
        await roll_back(blog, prune=True)
        assert (blog.images(), blog.spec("web").annotations.labels[ROUTE]) == ({"web": "v2"}, "x")

    run(test)


@pytest.mark.parametrize("keeps_access", [True, False])
def test_rollback_does_not_trust_forged_unchanged_spec(run: Any, keeps_access: bool) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, render(proxy={"image": "v1", **HOST_ACCESS}))
        service = blog.state.find_service_by_name("blog_proxy")
        forged = with_image(service.spec, "evil:1", ())
        if not keeps_access:
            container = replace(forged.task.container, capability_add=())
            forged = replace(forged, task=replace(forged.task, container=container))
        step = ReleaseStep(verb=PlanAction.LEAVE, name=service.name, service_id=service.id, old=forged, spec=forged)
        with acting_as("ana"):
            await blog.client.releases.start(ReleasePlan(stack="blog", steps=(step,), watch_s=0))
            await blog.wait_for_outcome()
        with pytest.raises(SwarmError, match=r"its author|not completely deployed"):
            await roll_back(blog, "2")
        assert blog.images() == {"proxy": "v1"}

    run(test)


def test_plan_has_limits_of_its_specs(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, render(web="v1"))
        spec = blog.spec("web")
        step = ReleaseStep(verb=PlanAction.UPDATE, name="blog_web", old=spec, spec=spec)
        container = replace(spec.task.container, env=tuple(f"A{each}=" for each in range(5001)))
        long = replace(spec, task=replace(spec.task, container=container))
        labels = {**spec.annotations.labels, **dict.fromkeys(map(str, range(300)), "")}
        ports = EndpointSpec(ports=tuple(PortConfig(target_port=each + 1) for each in range(300)))
        costly = replace(spec, annotations=replace(spec.annotations, labels=labels), endpoint=ports)

        def repeat(old: ServiceSpec, count: int) -> tuple[ReleaseStep, ...]:
            return tuple(
                ReleaseStep(verb=PlanAction.REMOVE, name=str(each), service_id="a", old=old) for each in range(count)
            )

        for changes in (
            {"steps": (replace(step, spec=long),), "restores": 1},
            {"steps": (replace(step, old=long),)},
            {"steps": (step,), "rollback_targets": {"blog_web": long}},
            {"removals": repeat(long, 1)},
            {"steps": repeat(costly, 10)},
            {"steps": repeat(spec, OPERATOR_SPECS_MAX + 1)},
            {"backups": bytes(BACKUPS_BYTES_MAX + 1)},
            {"pruned": (("secret", "a"),) * (STEPS_MAX + 1)},
        ):
            with acting_as("ana"), pytest.raises(InvalidArgument, match="must have at most"):
                await blog.client.releases.start(ReleasePlan(stack="blog", **changes))

    run(test)


def test_release_retains_only_configs_that_its_stack_uses(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, render(web="v1"))
        service = blog.state.find_service_by_name("blog_web")
        await blog.client.configs.create(ConfigSpec(annotations=Annotations(name="blog_page"), data=b"0"))
        for number in range(1, 4):
            versions = (each for each in blog.state.configs.values() if each.name == "blog_page")
            uses = tuple(ConfigReference(config_id=each.id, config_name=each.name) for each in versions)
            task = replace(service.spec.task, container=replace(service.spec.task.container, configs=uses))
            step = ReleaseStep(verb=PlanAction.LEAVE, name=service.name, service_id=service.id, spec=service.spec)
            targets = {service.name: replace(service.spec, task=task)}
            plan = ReleasePlan(stack="blog", steps=(step,), rollback_targets=targets, restores=number, watch_s=0)
            with acting_as("ana"):
                await blog.client.releases.start(plan)
                await blog.wait_for_outcome()
            await blog.client.configs.rotate("blog_page", b"%d" % number)
        await eventually(lambda: sum(each.name == "blog_page" for each in blog.state.configs.values()) == 1)

    run(test)


async def deploy_with_login(blog: Blog, **others: Any) -> None:
    await deploy(blog, render(web=f"{PRIVATE}:1", **others))
    await blog.client.services.update("blog_web", lambda spec: with_login(spec, LOGIN))
    await blog.client.services.wait("blog_web")
    await deploy(blog, render(web=f"{PRIVATE}:2", **others))


def test_only_admins_can_read_registry_login(run: Any) -> None:
    async def read_everything(blog: Blog) -> bytes:
        service = blog.state.find_service_by_name("blog_web")
        replies = (
            await blog.client.services.list(),
            await blog.client.services.get(service.id),
            await blog.client.tasks.list_with_specs(),
            await blog.client.history(service.id),
        )
        return repr(replies).encode()

    async def test(blog: Blog) -> None:
        await deploy_with_login(blog)
        record = decode_releases(blog.state.resources.values())[-1]
        assert LOGIN not in repr(record.unpack_plan())
        # Version 0.3.0 retained the login.
        steps = tuple(replace(each, spec=blog.spec("web"), old=blog.spec("web")) for each in record.unpack_plan().steps)
        earlier = replace(record, packed_plan=pack_plan(ReleasePlan(stack="blog", steps=steps, backups=b"key")))
        blog.swarm.write(
            build_update_op(replace(blog.state.resources[record.release.id], spec=encode_release(earlier).spec))
        )
        assert LOGIN.encode() in await read_everything(blog)
        plan = (await blog.client.releases.get("blog", 2)).plan
        assert (LOGIN in repr(plan), plan.backups) == (False, b"key")
        with acting_as("ana"):
            assert LOGIN.encode() not in await read_everything(blog)
            plan = (await blog.client.releases.get("blog", 2)).plan
            assert (LOGIN in repr(plan), plan.backups) == (False, b"")

    run(test)


def test_operator_keeps_registry_login_only_for_its_registry(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy_with_login(blog)
        ana = decode_user(blog.state.resources["ana"])
        images = (f"{PRIVATE}:9", "registry.test/other", "evil.test/shop/web", "nginx")
        assert [find_lookup_login(blog.state, ana, each) for each in images] == [LOGIN, LOGIN, "", ""]
        assert find_lookup_login(blog.state, replace(ana, stacks=("shop",)), images[0]) == ""
        with acting_as("ana"):
            await blog.client.services.update("blog_web", lambda spec: replace(spec, mode=Replicated(replicas=2)))
            assert get_login(blog.spec("web")) == LOGIN
            for image, login in (f"{PRIVATE}:3", LOGIN), ("evil.test/web:1", ""):
                await deploy(blog, render(web=image))
                assert get_login(blog.spec("web")) == login
            await roll_back(blog)
        assert (blog.images()["web"], get_login(blog.spec("web"))) == (f"{PRIVATE}:3", LOGIN)
        await roll_back(blog, "4")
        assert (blog.images()["web"], get_login(blog.spec("web"))) == ("evil.test/web:1", "")

    run(test)


def test_operator_can_scale_protected_service_with_registry_login(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, render(tool={"image": PRIVATE, **HOST_ACCESS}))
        await blog.client.services.update("blog_tool", lambda spec: with_login(spec, LOGIN))
        with acting_as("ana"):
            await deploy(blog, render(tool={"image": PRIVATE, **HOST_ACCESS}, web=PRIVATE))
            await blog.client.services.update("blog_tool", lambda spec: replace(spec, mode=Replicated(replicas=1)))
            with pytest.raises(PermissionDenied):
                await blog.client.services.update("blog_tool", lambda spec: with_login(spec, "other"))
        assert (get_login(blog.spec("tool")), get_login(blog.spec("web"))) == (LOGIN, "")

    run(test)


def test_automatic_rollback_of_operator_creates_service_with_its_login(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, render(old={"image": PRIVATE, "ports": ["8123:80"]}), check_path=None)
        await blog.client.services.update("blog_old", lambda spec: with_login(spec, LOGIN))
        content = render(web={"image": "v2", "ports": ["8123:80"]})
        with acting_as("ana"):
            deploying = await blog.start_watched_release(
                content, failure_action="rollback", prune=True, check_path=None
            )
        deploying.cancel()
        await crash_until_release_ends(blog, "v2")
        assert get_login(blog.spec("old")) == LOGIN
        assert LOGIN not in repr(
            [(each, each.unpack_plan()) for each in decode_releases(blog.state.resources.values())]
        )

    run(test)


def test_operator_who_sends_stored_login_again_does_not_rerun_job(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmbus.spec.registry.load_registry_auth", lambda _: LOGIN)
    content = render(migrate={"image": PRIVATE, "deploy": JOB})

    async def test(blog: Blog) -> None:
        with acting_as("ana"):
            deploying = asyncio.create_task(deploy(blog, content, with_registry_auth=True))
            await end_task(blog, "migrate", PRIVATE)
            await deploying
            await deploy(blog, content, with_registry_auth=True)
        job = blog.state.find_service_by_name("blog_migrate")
        assert (job.job_status.iteration, get_login(job.spec)) == (0, LOGIN)

    run(test)


@pytest.mark.parametrize(
    ("image", "host"),
    [("nginx", ""), ("docker.io/a/b", ""), ("a/b", ""), ("EVIL/b", "EVIL"), ("a.test:5000/b", "a.test:5000")],
)
def test_login_host_is_the_host_that_engines_use(image: str, host: str) -> None:
    assert get_login_host(image) == host


def test_lists_and_watches_omit_records_of_leader(run: Any) -> None:
    async def test(blog: Blog) -> None:
        version = blog.state.version
        await deploy(blog, render(web=ROUTED))
        with acting_as("ana"):
            await deploy(blog, render(web="v2"))
        assert {each.spec.kind for each in await blog.client.resources.list()} == {KIND}
        assert [each.name for each in await blog.client.extensions.list()] == [KIND]
        assert len(await blog.client.resources.list(Filters(kinds=(RELEASE_KIND,)))) == 2
        changes = blog.client.watch(tables=("resource", "extension"), version=version, follow=False)
        assert {each.object.spec.kind async for each in changes} <= {KIND}

    run(test)


@pytest.mark.parametrize(
    "image", ["registry.test/../evil.test/web", f"{PRIVATE}@/../../../evil.test/web", "/evil.test/a"]
)
def test_lookup_rejects_name_that_engine_would_redirect_to_other_registry(run: Any, image: str) -> None:
    async def test(blog: Blog) -> None:
        with acting_as("ana"), pytest.raises(FailedPrecondition, match="is not an image reference"):
            await blog.client.images.resolve(image)

    run(test)


@pytest.mark.parametrize("is_shared", [True, False])
def test_rollback_checks_existing_services_that_operator_could_have_written(run: Any, is_shared: bool) -> None:
    async def test(blog: Blog) -> None:
        shared = SecretSpec(annotations=Annotations(name="common", labels={SHARED_LABEL: "blog"}), data=b"x")
        await blog.client.secrets.create(shared)
        file = {"secrets": {"common": {"external": True}}}
        await deploy(blog, render(file, web={**ROUTED, "secrets": ["common"]}, tool={"image": "v1", **HOST_ACCESS}))
        with acting_as("ana"):
            await blog.client.services.update("blog_web", lambda spec: with_image(spec, "hotfix", ()))
        await blog.client.services.wait("blog_web")
        await deploy(blog, render(web="v2", tool={"image": "v2", **HOST_ACCESS}))
        if is_shared:
            await roll_back(blog)
            assert blog.images() == {"web": "hotfix", "tool": "v1"}
            return
        secret = next(each for each in blog.state.secrets.values() if each.name == "common")
        blog.swarm.write(build_update_op(replace(secret, spec=replace(shared, annotations=Annotations(name="common")))))
        with pytest.raises(PermissionDenied, match="an operator could have written"):
            await roll_back(blog)
        assert blog.images() == {"web": "v2", "tool": "v2"}

    run(test)
