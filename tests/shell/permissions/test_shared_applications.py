"""Tests what ``swarmctl app share`` gives to operators, and what it rejects."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.client.images import with_image
from swarmbus.dispatcher.core.permissions.exposed_volumes import VolumeExposure
from swarmbus.features.applications.core.sharing import select_database_objects
from swarmbus.features.applications.workflows import sharing
from swarmbus.features.applications.workflows.promotion import promote_app
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, NotFound, PermissionDenied
from swarmbus.kit.model.apps.app import AppChange
from swarmbus.kit.model.attachments import ATTACHMENTS, Attachment
from swarmbus.kit.model.objects import HeldVolume, LocalVolume, Network, Secret, Service
from swarmbus.kit.model.releases.records import PlanAction, ReleasePlan, ReleaseState, ReleaseStep, Sharing
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    FileTarget,
    NetworkSpec,
    SecretReference,
    SecretSpec,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.stacks import SHARED_LABEL, STACK_LABEL
from swarmbus.kit.model.workloads.app_variables import PROGRAM
from swarmbus.kit.model.workloads.confinement import is_confined
from swarmbus.kit.state.transaction import create
from swarmbus.operations.apps import fetch_app, store_app_change
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.operations.images.push import build_image_store_spec
from swarmbus.releases.workflows.deploying.deployment import Deployment
from swarmbus.releases.workflows.rollout.observer import DeploymentObserver
from swarmbus.releases.workflows.stack.options import DeployOptions, load_stack
from tests.shell.applications.test_app_releases import deploy as deploy_processes
from tests.shell.applications.test_app_releases import process
from tests.shell.releases.test_releases import LONG_S, QUICK, Blog, acting_as, render, run
from tests.shell.releases.test_rollback_permissions import with_label
from tests.shell.releases.test_stack_rollback import crash_until_release_ends, deploy, roll_back
from tests.support.components.user_requests import build_state
from tests.support.waiting import eventually

__all__ = ["run"]


@pytest.fixture
def capable_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    async def copy_image(_: Context, image: str, stack: str) -> str:
        return image.replace(":4250/", f":4252/{stack}/")

    monkeypatch.setattr(sharing, "copy_image_to_stack", copy_image)
    monkeypatch.setattr("swarmbus.operations.confinement._describe_missing_support", lambda _: "")
    monkeypatch.setattr("swarmbus.kit.model.networking.network_drivers._supports_overlay", lambda _: True)


def name_image(version: int) -> str:
    return f"127.0.0.1:4250/blog-web:{version}@sha256:{str(version) * 64}"


def create_deployment(blog: Blog, **options: Any) -> Deployment:
    settings = DeployOptions(name="blog", watch_s=0, resolve_image="never", **options)
    return Deployment(Context(blog.client, CallbackReporter(None)), settings, DeploymentObserver())


async def deploy_app(blog: Blog, version: int = 1, file: dict[str, Any] | None = None, **keys: Any) -> None:
    """Deploy a native process as if its directory had been uploaded. By default, it isn't confined."""
    settings, deployment = {**QUICK, "replicas": 0, "labels": {PROGRAM: "here"}}, create_deployment(blog)
    text = render(
        file, web={"x-driver": "process", "command": "./run", "isolation": "process", "deploy": settings, **keys}
    )
    stack = await load_stack(deployment.context, [("stack.yaml", text)], deployment.options)
    await deployment.run(replace(stack, services=(with_image(stack.services[0], name_image(version), ()),)))


async def share(blog: Blog, **options: Any) -> bool:
    return await sharing.share_app(create_deployment(blog, **options), "blog")


async def change_as_operator(blog: Blog) -> None:
    with acting_as("ana"):
        await blog.client.services.update("blog_web", lambda spec: with_label(spec, "by", "ana"))


@pytest.mark.usefixtures("capable_nodes")
def test_operator_change_keeps_admin_variables_in_builds(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await store_app_change(blog.client, "blog", AppChange.of_variables({"VITE_API": "1"}))
        await deploy_app(blog)
        await share(blog)
        with acting_as("ana"):
            await store_app_change(blog.client, "blog", AppChange.of_variables({"A": "1"}).made_by(is_admin=False))
            await store_app_change(blog.client, "blog", AppChange.of_variables({"BASH_ENV": "1"}))
        await store_app_change(blog.client, "blog", AppChange.of_variables({"B": "1"}))
        stored = await fetch_app(blog.client, "blog")
        assert (stored.by_operators, stored.unapproved) == ({"A", "BASH_ENV"}, {"A", "BASH_ENV", "VITE_API"})

    run(test)


@pytest.mark.usefixtures("capable_nodes")
def test_leader_finishes_sharing_without_client(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy_app(blog)
        with pytest.raises(PermissionDenied, match="swarmctl app share blog"):
            await change_as_operator(blog)
        with acting_as("ana"), pytest.raises(PermissionDenied, match="only admins"):
            await share(blog)
        assert await share(blog, wait=False)
        assert await blog.wait_for_outcome() is ReleaseState.SUCCEEDED
        assert SHARED_LABEL not in repr((*blog.state.secrets.values(), *blog.state.networks.values()))
        await change_as_operator(blog)
        assert not await share(blog)

    run(test)


@pytest.mark.usefixtures("capable_nodes")
def test_rollback_after_sharing_restores_earlier_code_confined(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await blog.client.services.create(build_image_store_spec())
        for version in range(1, 6):
            await deploy_app(blog, version)
        await share(blog)
        await roll_back(blog)
        assert (blog.images()["web"], is_confined(blog.spec("web").task)) == (name_image(4), True)
        with acting_as("ana"):
            await roll_back(blog, "1")
            assert (blog.images()["web"], is_confined(blog.spec("web").task)) == (name_image(1), True)
            service, forged = (
                await blog.client.services.get("blog_web"),
                with_image(blog.spec("web"), name_image(9), ()),
            )
            step = ReleaseStep(verb=PlanAction.LEAVE, name="blog_web", service_id=service.id, old=forged, spec=forged)
            await blog.client.releases.start(ReleasePlan(stack="blog", steps=(step,), watch_s=0))
            await blog.wait_for_outcome()
            with pytest.raises(InvalidArgument, match="not an image of your stacks"):
                await blog.client.services.update("blog_web", lambda spec: with_image(spec, name_image(9), ()))

    run(test)


@pytest.mark.usefixtures("capable_nodes")
@pytest.mark.parametrize(
    ("keys", "reason"),
    [
        ({"volumes": ["/srv:/srv"]}, "bind mount"),
        ({"user": "root"}, "user"),
        ({"isolation": "none"}, "isolation: none"),
        ({"secrets": ["shop_key"]}, "shop_key"),
        ({"secrets": ["backup-key"]}, "system secret backup-key"),
        ({"volumes": ["shop_data:/data"]}, "shop_data"),
        ({"environment": {"QUEUE": "amqp://a:b@localhost/"}}, "loopback address in QUEUE"),
        ({"x-driver": "docker", "isolation": "default", "image": "web", "cap_add": ["SYS_ADMIN"]}, "host access"),
    ],
)
def test_sharing_changes_nothing_when_operators_cannot_have_setting(
    run: Any, keys: dict[str, Any], reason: str
) -> None:
    async def test(blog: Blog) -> None:
        await blog.client.secrets.create(SecretSpec(annotations=Annotations(name="backup-key"), data=b"x"))
        external = {"external": True}
        file = {"secrets": dict.fromkeys(keys.get("secrets", ()), external), "volumes": {"shop_data": external}}
        await deploy_app(blog, 1, file, **keys)
        before = blog.spec("web"), set(blog.state.networks), await blog.outcomes()
        with pytest.raises(FailedPrecondition, match=f"cannot share blog: .*{reason}"):
            await share(blog)
        assert (blog.spec("web"), set(blog.state.networks), await blog.outcomes()) == before

    run(test)


@pytest.mark.usefixtures("capable_nodes")
def test_rollback_after_sharing_skips_releases_of_same_build(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await blog.client.services.create(build_image_store_spec())
        for version in 1, 1, 2, 2:
            await deploy_app(blog, version)
        await share(blog)
        await roll_back(blog)
        assert blog.images()["web"] == name_image(1)
        with pytest.raises(NotFound):
            await roll_back(blog)

    run(test)


def test_operator_deployment_is_denied_before_build_when_unshared(
    run: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = render(web={"x-driver": "process", "command": "./run", "build": "."})

    async def test(blog: Blog) -> None:
        await deploy_app(blog)
        file = await load_stack(
            create_deployment(blog).context, [(str(tmp_path / "stack.yaml"), text)], DeployOptions(name="blog")
        )
        monkeypatch.delattr("swarmbus.features.applications.stack_builds.package_apps")
        with acting_as("ana"), pytest.raises(PermissionDenied, match="swarmctl app share blog"):
            await create_deployment(blog).run(file)

    run(test)


@pytest.mark.usefixtures("capable_nodes")
@pytest.mark.parametrize("is_shared", [True, False])
def test_removed_application_with_volume_is_confined_only_when_it_was_shared(run: Any, is_shared: bool) -> None:
    async def test(blog: Blog) -> None:
        await deploy_app(blog, 1, {"volumes": {"data": {}}}, volumes=["data:/data"])
        blog.swarm.write(create(LocalVolume(id="v", node_id=min(blog.state.nodes), held=HeldVolume(name="blog_data"))))
        if is_shared:
            await share(blog)
            await eventually(lambda: VolumeExposure(blog.state).recorded)
        await blog.client.services.remove("blog_web")
        await deploy_app(blog, 2, {"volumes": {"data": {}}}, volumes=["data:/data"], isolation="default")
        assert is_confined(blog.spec("web").task) is is_shared

    run(test)


def test_stopped_process_hint_names_app_scale(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy_app(blog)
        assert "`swarmctl app scale -a blog web=1`" in await create_deployment(blog).describe_result(
            "blog", as_lines=False
        )

    run(test)


def test_promotion_rejects_stored_image_of_fake_driver(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy_processes(blog, process("v1"))
        await deploy_processes(blog, process(name_image(1).replace(":4250/", ":4252/shop/"), 0), "staging")
        with pytest.raises(FailedPrecondition, match="fake driver"):
            await promote_app(create_deployment(blog), "staging", "blog")

    run(test)


def test_sharing_is_rejected_when_no_node_can_confine(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy_app(blog)
        with pytest.raises(FailedPrecondition, match="no node can do that"):
            await share(blog)
        assert len(await blog.outcomes()) == 1

    run(test)


def test_leader_ignores_sharing_in_operators_release(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, render(web="v1"))
        web, secret = blog.state.find_service_by_name("blog_web"), blog.state.secrets["Secret"]
        step = ReleaseStep(verb=PlanAction.LEAVE, name=web.name, service_id=web.id, old=web.spec, spec=web.spec)
        with acting_as("ana"):
            await blog.client.releases.start(
                ReleasePlan(stack="blog", steps=(step,), watch_s=0, sharing=Sharing(objects=(secret.id,)))
            )
        assert await blog.wait_for_outcome() is ReleaseState.SUCCEEDED
        assert blog.state.secrets[secret.id] == secret
        assert (await blog.client.releases.list("blog"))[-1].origin == 0

    run(test)


def test_failed_sharing_shares_nothing(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, render(web="v1"))
        web, secret = blog.state.find_service_by_name("blog_web"), blog.state.secrets["Secret"]
        spec = with_image(web.spec, "v2", ())
        step = ReleaseStep(verb=PlanAction.UPDATE, name=web.name, service_id=web.id, old=web.spec, spec=spec)
        plan = ReleasePlan(stack="blog", steps=(step,), watch_s=LONG_S, sharing=Sharing(objects=(secret.id,)))
        await blog.client.releases.start(plan)
        await crash_until_release_ends(blog, "v2")
        assert blog.state.secrets[secret.id] == secret

    run(test)


def test_sharing_includes_only_mounted_databases_that_no_other_stack_has() -> None:
    def build_user(stack: str, *databases: str, mounted: tuple[str, ...] = ()) -> ServiceSpec:
        uses = tuple(SecretReference(secret_id=x, secret_name=x, target=FileTarget(name=x)) for x in mounted)
        annotations = Annotations(name=f"{stack}_web", labels={STACK_LABEL: stack})
        spec = ServiceSpec(annotations=annotations, task=TaskSpec(container=ContainerSpec(secrets=uses)))
        return ATTACHMENTS.write(spec, tuple(Attachment(noun="database", name=x, prefix=x) for x in databases))

    state, names = [Service(id="shop", spec=build_user("shop", "common"))], ("own", "common", "foreign", "claimed")
    for name in names:
        labels = {"swarmbus.database.name": name} | ({STACK_LABEL: "shop"} if name == "foreign" else {})
        annotations = Annotations(name=name, labels=labels)
        state += (
            Secret(id=name, spec=SecretSpec(annotations=annotations)),
            Network(id=f"{name} network", spec=NetworkSpec(annotations=annotations)),
        )
    found = select_database_objects(build_state(*state), "blog", [build_user("blog", *names, mounted=names[:-1])])
    assert [each.id for each in found] == ["own", "own network"]
