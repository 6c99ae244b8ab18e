"""Tests what a release changes in addition to its steps, what its outcome reports, and what its author may do."""

from __future__ import annotations

import asyncio
from io import StringIO
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.cli.formatting.output import CommandOutput
from swarmbus.cli.framework.command_context import Context
from swarmbus.client.services import Services
from swarmbus.features.applications.workflows.environment import change_variables
from swarmbus.kit.errors import FailedPrecondition, PermissionDenied, SwarmError, Unavailable
from swarmbus.kit.model.networking.ingress import get_effective_ports
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.records import PlanAction, ReleasePlan, ReleaseState, ReleaseStep
from swarmbus.kit.model.specs import Mount, ServiceSpec
from swarmbus.kit.model.states import Availability, MountType
from swarmbus.operations.context import CallbackReporter, ProgressEvent
from swarmbus.operations.context import Context as WorkflowContext
from swarmbus.releases.workflows.deploying.deployment import Deployment
from swarmbus.releases.workflows.deploying.stack_removal import remove_stack
from swarmbus.releases.workflows.rollout.observer import DeploymentObserver
from swarmbus.releases.workflows.rollout.snapshots import SnapshotReader
from swarmbus.releases.workflows.stack.options import DeployOptions
from tests.shell.releases.test_release_rollback_targets import ALLOW, fail_release, publish
from tests.shell.releases.test_releases import HOST_ACCESS, QUICK, Blog, acting_as, render, run
from tests.support.waiting import eventually, scaled

__all__ = ["run"]


def render_page(page: str, **services: dict[str, Any]) -> str:
    return render(
        {"configs": {"page": {"content": page}}},
        **{name: {**keys, "configs": ["page"]} for name, keys in services.items()},
    )


def list_running_pages(blog: Blog, name: str) -> list[bytes]:
    templates = (blog.state.spec(each.service_id, each.spec_version) for each in blog.swarm.running(f"blog_{name}"))
    return sorted(blog.state.configs[each.task.container.configs[0].config_id].spec.data for each in templates)


@pytest.mark.parametrize("image", ["v1", "v2"])
def test_stable_tasks_keep_config_during_first_canary(run: Any, image: str) -> None:
    keys = {**QUICK, "replicas": 2}
    canary = {**keys, "update_config": {"monitor": "10ms", "x-canary": ["50%:manual"]}}

    async def test(blog: Blog) -> None:
        await blog.deploy(render_page("old", web={"image": "v1", "deploy": keys}))
        stable = {each.id for each in blog.swarm.running("blog_web")}
        await blog.deploy(render_page("new", web={"image": image, "deploy": canary}))
        assert list_running_pages(blog, "web") == [b"new", b"old", b"old"]
        assert stable < {each.id for each in blog.swarm.running("blog_web")}

    run(test)


def test_service_keeps_config_when_its_removal_is_canceled(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await blog.deploy(render_page("old", web={"image": "v1"}, api={"image": "v1"}))
        outcome = await fail_release(blog, render_page("new", web={"image": "v2"}), "web", prune=True)
        assert outcome is ReleaseState.ROLLED_BACK
        assert list_running_pages(blog, "api") == [b"old"]

    run(test)


@pytest.mark.parametrize("method", ["remove", "create"])
def test_stack_rm_during_rollback_of_rename_leaves_no_service(
    run: Any, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    original, failures = getattr(Services, method), [Unavailable("the leader has changed")]

    async def fail_once(*arguments: Any) -> Service:
        if failures:
            raise failures.pop()
        return await original(*arguments)

    async def test(blog: Blog) -> None:
        await blog.deploy(render(old=publish("v1")), check_path="none")
        deploying = await blog.start_watched_release(render(new=publish("v2")), failure_action="rollback", prune=True)
        monkeypatch.setattr(Services, method, fail_once)
        await blog.crash("new")
        await eventually(lambda: not failures)
        assert not await remove_stack(Context(blog.client, CommandOutput(StringIO(), StringIO())), "blog")
        with pytest.raises(SwarmError):
            await deploying
        assert blog.images() == {}

    run(test)


def test_stack_rm_ends_watched_release(run: Any) -> None:
    async def test(blog: Blog) -> None:
        deploying = await blog.start_watched_release(render(web="v1"))
        assert not await remove_stack(Context(blog.client, CommandOutput(StringIO(), StringIO())), "blog")
        with pytest.raises(SwarmError, match="removed"):
            await deploying

    run(test)


def test_rollback_of_rename_removes_only_service_that_has_its_port(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await blog.deploy(render(old=publish("v1")), check_path="none")
        await blog.deploy(render(new=publish("v2"), other="v2"), prune=True, check_path="none")
        await blog.roll_back()
        assert blog.images() == {"old": "v1", "other": "v2"}

    run(test)


@pytest.mark.parametrize("name", ["site", "renamed"])
def test_automatic_rollback_keeps_access_control_of_failed_release(run: Any, name: str) -> None:
    async def test(blog: Blog) -> None:
        await blog.deploy(render(site=publish("v1")), check_path="none")
        await fail_release(blog, render(**{name: publish("v2", **ALLOW)}), name, prune=True)
        assert blog.images() == {"site": "v1"}
        (port,) = get_effective_ports((await blog.client.services.get("blog_site")).spec)
        assert port.ingress.allow == ("10.9.0.0/16",)
        assert ("blog_site keeps allow=10.9.0.0/16 on port" in "".join(blog._output)) == (name == "site")

    run(test)


@pytest.mark.parametrize("name", ["site", "renamed"])
def test_rolled_back_release_is_issue_until_next_update(run: Any, name: str) -> None:
    async def test(blog: Blog) -> None:
        async def has_issue() -> bool:
            return any("in release 2" in each.text for each in (await blog.client.why("blog_site")).issues)

        await blog.deploy(render(site=publish("v1")), check_path="none")
        await fail_release(blog, render(**{name: publish("v2")}), name, prune=True)
        assert await has_issue()
        await blog.client.services.update("blog_site", lambda spec: replace(spec, mode=replace(spec.mode, replicas=2)))
        await blog.client.services.wait("blog_site", rollback=True)
        assert await has_issue()
        await blog.client.services.update("blog_site", restart)
        assert not await has_issue()

    run(test)


def restart(spec: ServiceSpec) -> ServiceSpec:
    return replace(spec, task=replace(spec.task, force_update=spec.task.force_update + 1))


def test_release_is_not_rolled_back_while_its_database_stays_removed(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    file, data = {"volumes": {"data": {}}}, {"volumes": ["data:/data"]}

    async def reject(*_: object, **__: bool) -> Service:
        raise FailedPrecondition("rejected")

    async def test(blog: Blog) -> None:
        await blog.deploy(render(file, api="v1", db=publish("v1") | data), check_path="none")
        monkeypatch.setattr(Services, "create", reject)
        with pytest.raises(SwarmError, match="rejected"):
            await blog.deploy(render(file, api="v2", pg=publish("v2") | data), prune=True, failure_action="rollback")
        assert (blog.images(), await blog.wait_for_outcome()) == ({"api": "v1"}, ReleaseState.FAILED)

    run(test)


@pytest.mark.parametrize("error", [Unavailable("the leader has changed"), PermissionDenied("the user was removed")])
def test_interrupted_rollback_is_not_complete_when_restored_service_cannot_run(
    run: Any, monkeypatch: pytest.MonkeyPatch, error: SwarmError
) -> None:
    read, failures = SnapshotReader.read, [error]

    async def test(blog: Blog) -> None:
        async def fail_once(*arguments: Any) -> Any:
            if failures and "old" in blog.images():
                raise failures.pop()
            return await read(*arguments)

        await blog.deploy(render(old=publish("v1")), check_path="none")
        content = render(new=publish("v2"))
        deploying = await blog.start_watched_release(
            content, failure_action="rollback", prune=True, timeout_s=scaled(1)
        )
        monkeypatch.setattr(SnapshotReader, "read", fail_once)
        await blog.client.nodes.set_availability("worker", Availability.PAUSE)
        await blog.crash("new")
        with pytest.raises(SwarmError):
            await deploying
        release = (await blog.client.releases.list("blog"))[-1]
        assert (release.state, release.failed_services) == (ReleaseState.FAILED, ("blog_new",))

    run(test)


# -- permissions


def with_container(spec: ServiceSpec, **fields: Any) -> ServiceSpec:
    return replace(spec, task=replace(spec.task, container=replace(spec.task.container, **fields)))


def build_step(blog: Blog, name: str, spec: ServiceSpec | None) -> ReleaseStep:
    service = blog.state.find_service_by_name(name)
    verb = PlanAction.REMOVE if spec is None else PlanAction.UPDATE
    return ReleaseStep(verb=verb, name=name, service_id=service.id, old=service.spec, spec=spec)


def list_specs(blog: Blog) -> dict[str, ServiceSpec]:
    return {each.name: each.spec for each in blog.state.services.values()}


def test_release_makes_same_changes_as_direct_calls_of_its_author(run: Any) -> None:
    async def test(blog: Blog) -> None:
        idle = {"image": "v1", "x-driver": "docker", "deploy": {"replicas": 0}}
        await blog.deploy(render(web=idle, tool={"image": "v1", **HOST_ACCESS}))
        web, tool, before = blog.spec("web"), blog.spec("tool"), list_specs(blog)
        forbidden = [
            ("blog_web", with_container(web, capability_add=("CAP_SYS_ADMIN",))),
            ("blog_web", with_container(web, mounts=(Mount(type=MountType.BIND, source="/", target="/host"),))),
            ("blog_web", with_container(web, mounts=(Mount(type=MountType.VOLUME, source="shop_db", target="/db"),))),
            ("blog_tool", with_container(tool, image="v2")),
            ("blog_tool", with_container(tool, capability_add=())),
            ("blog_tool", None),
            ("shop_web", None),
        ]

        async def release(**fields: Any) -> ReleaseState:
            await blog.client.releases.start(ReleasePlan(stack="blog", watch_s=0.0, **fields))
            return await blog.wait_for_outcome()

        with acting_as("ana"):
            for name, spec in forbidden:
                step, services = build_step(blog, name, spec), blog.client.services
                with pytest.raises(SwarmError):
                    await (services.remove(name) if spec is None else services.update(name, lambda _, new=spec: new))
                await release(steps=(step,))
                await release(removals=(step,))
                assert list_specs(blog) == before, step
            # The plan also supplies the specs that a rollback restores.
            rejected = build_step(blog, "blog_tool", with_container(tool, image="v2"))
            allowed = build_step(blog, "blog_web", with_container(web, image="v2"))
            await release(steps=(allowed, rejected), rolls_back=True, rollback_targets={"blog_web": forbidden[0][1]})
            assert list_specs(blog) == before | {"blog_web": allowed.spec}

    run(test)


def test_operator_cannot_restore_host_access_from_release_of_admin(run: Any) -> None:
    async def test(blog: Blog) -> None:
        for tool in {"image": "v1", **HOST_ACCESS}, {"image": "v2", **HOST_ACCESS}:
            await blog.deploy(render(web="v1", tool=tool))
        with acting_as("ana"), pytest.raises(PermissionDenied):
            await blog.roll_back("1")
        await blog.client.services.remove("blog_tool")
        restored = (await blog.client.releases.get("blog", 1)).plan
        with acting_as("ana"):
            with pytest.raises(PermissionDenied):
                await blog.roll_back("1")
            # This skips the checks.
            await blog.client.releases.start(replace(restored, restores=1, is_rollback=True, follows=None))
            assert await blog.wait_for_outcome() is ReleaseState.FAILED
        assert blog.images() == {"web": "v1"}

    run(test)


def test_operator_cannot_supersede_release_of_protected_service(run: Any) -> None:
    async def test(blog: Blog) -> None:
        deploying = await blog.start_watched_release(render(web="v1", tool={"image": "v1", **HOST_ACCESS}))
        with acting_as("ana"), pytest.raises(PermissionDenied, match="blog_tool"):
            await blog.client.releases.start(ReleasePlan(stack="blog", steps=(build_step(blog, "blog_tool", None),)))
        assert await blog.outcomes() == [ReleaseState.DEPLOYING]
        deploying.cancel()
        await asyncio.wait([deploying])

    run(test)


def test_env_set_starts_no_release_when_first_deployment_failed_in_its_job(run: Any) -> None:
    keys = {"labels": {"swarmbus.program": "here"}}

    async def test(blog: Blog) -> None:
        nowhere = {**keys, "mode": "replicated-job", "placement": {"constraints": ["node.hostname==missing"]}}
        with pytest.raises(SwarmError):
            await blog.deploy(
                render(release={"image": "v1", "deploy": nowhere}, web={"image": "v1", "deploy": keys}), timeout_s=0.1
            )
        messages: list[ProgressEvent] = []
        context = WorkflowContext(blog.client, CallbackReporter(messages.append))
        await change_variables(
            Deployment(context, DeployOptions(timeout_s=0.1), DeploymentObserver()), "blog", {"A": "1"}
        )
        assert "run `swarmctl deploy` again" in messages[-1].message
        assert await blog.outcomes() == [ReleaseState.FAILED]

    run(test)


def test_release_removes_access_control_only_if_its_plan_confirms_that(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await blog.deploy(render(site=publish("v1", **ALLOW)), check_path="none")
        with pytest.raises(FailedPrecondition, match="would remove allow="):
            await blog.deploy(render(site=publish("v1")), check_path="none")
        await blog.deploy(render(site=publish("v1")), check_path="none", drop_settings=True)
        (port,) = get_effective_ports((await blog.client.services.get("blog_site")).spec)
        assert not port.ingress.allow

    run(test)
