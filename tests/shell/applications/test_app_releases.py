"""Variables, settings, scale, restarts, and promotions as releases, and the rollbacks that undo them."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from swarmbus import deploy_stack
from swarmbus.dispatcher.core.releases.control import list_records
from swarmbus.features.applications.workflows.environment import change_variables
from swarmbus.features.applications.workflows.promotion import promote_app
from swarmbus.features.applications.workflows.settings import change_settings, restart_app, scale_app
from swarmbus.kit.errors import NotFound
from swarmbus.kit.model.apps.app import App, AppChange, AttachmentRequest, Maintenance, Variable
from swarmbus.kit.model.releases.partial_releases import list_setting_targets
from swarmbus.kit.model.releases.records import RELEASES_MAX, ReleasePlan, ReleaseState
from swarmbus.kit.model.workloads.app_domains import is_in_maintenance
from swarmbus.kit.model.workloads.app_variables import PROGRAM, get_app_variables
from swarmbus.operations.apps import fetch_app, store_app_change
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.releases.workflows.deploying.deployment import Deployment
from swarmbus.releases.workflows.rollback.rollback import roll_back_stack
from swarmbus.releases.workflows.rollout.observer import DeploymentObserver
from swarmbus.releases.workflows.stack.options import DeployOptions
from tests.shell.releases.test_releases import HOST_ACCESS, LONG_S, QUICK, Blog, acting_as, render
from tests.shell.releases.test_releases import run as run
from tests.support.waiting import eventually


def process(image: str, replicas: int = 1, **keys: Any) -> dict[str, Any]:
    return {"image": image, **keys, "deploy": {**QUICK, "replicas": replicas, "labels": {PROGRAM: "here"}}}


def command(blog: Blog, output: list[str] | None = None, **options: Any) -> Deployment:
    reporter = CallbackReporter(None if output is None else lambda event: output.append(event.message))
    return Deployment(Context(blog.client, reporter), DeployOptions(check_path="", **options), DeploymentObserver())


async def deploy(blog: Blog, web: dict[str, Any], name: str = "blog", **others: Any) -> Any:
    volumes = {each["source"]: {} for each in web.get("volumes", ()) if isinstance(each, dict)}
    content = render({"volumes": volumes, **others.pop("file", {})}, web=web, **others)
    return await deploy_stack(blog.client, content=content, name=name, resolve_image="never", check_path=None)


async def set_mode(blog: Blog, value: str, app: str = "blog") -> None:
    await change_variables(command(blog), app, {"MODE": value})


async def read_web(blog: Blog) -> tuple[str, str | None, int]:
    """Return the image, the variable, and the replicas, and check that the record agrees with the service."""
    spec = blog.spec("web")
    assert (await fetch_app(blog.client, "blog")).environment == get_app_variables(spec)
    return spec.task.container.image, get_app_variables(spec).get("MODE"), spec.mode.replicas


def get_ports(blog: Blog) -> list[int]:
    return [each.published_port for each in blog.state.find_service_by_name("blog_web").endpoint.ports]


def test_repeated_rollbacks_undo_each_change_in_reverse_order(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, process("v1"))
        await set_mode(blog, "a")
        await deploy(blog, process("v2"))
        await set_mode(blog, "b")
        await set_mode(blog, "b")
        await scale_app(command(blog), "blog", {"web": 2})
        tasks = {each.id for each in blog.swarm.running("blog_web")}
        await restart_app(command(blog), "blog")
        assert tasks.isdisjoint(each.id for each in blog.swarm.running("blog_web"))
        for expected in ("v2", "b", 1), ("v2", "a", 1), ("v1", "a", 1), ("v1", None, 1):
            await blog.roll_back()
            assert await read_web(blog) == expected
        with pytest.raises(NotFound):
            await blog.roll_back()

    run(test)


def test_rollback_to_number_restores_settings_only_if_code_is_unchanged(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, process("v1"))
        await deploy(blog, process("v2"))
        for index in range(RELEASES_MAX):
            await set_mode(blog, f"secret{index + 3}")
        assert list_setting_targets(await blog.client.releases.list("blog")) == set(range(2, 12))
        for to, mode in ("4", "secret4"), ("2", None), ("7", "secret7"):
            await blog.roll_back(to)
            assert await read_web(blog) == ("v2", mode, 1)
        await scale_app(command(blog), "blog", {"web": 2})
        await roll_back_stack(command(blog, output := []), "blog", "1")
        assert await read_web(blog) == ("v1", "secret7", 2)
        assert "keep their current values: MODE" in str(output)
        assert "secret" not in str(output)

    run(test)


@pytest.mark.parametrize("change", ["scale", "rollback"])
def test_leader_undoes_failed_change_without_client(run: Any, change: str) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, process("v1"))
        await deploy(blog, process("v2"))
        await set_mode(blog, "a")
        watched = command(blog, output := [], watch_s=LONG_S)
        client = asyncio.create_task(
            scale_app(watched, "blog", {"web": 2}) if change == "scale" else roll_back_stack(watched, "blog", to="")
        )
        await eventually(lambda: any(each.status.watched_at for each in list_records(blog.state, "blog")[3:]))
        client.cancel()
        assert await read_web(blog) == (("v2", "a", 2) if change == "scale" else ("v2", None, 1))
        await blog.crash("web")
        assert await blog.wait_for_outcome() is ReleaseState.ROLLED_BACK, output
        assert await read_web(blog) == ("v2", "a", 1)

    run(test)


def test_scale_survives_deployments_until_stack_file_changes_it(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, process("v1"))
        await blog.client.services.scale("blog_web", 2)
        await deploy(blog, process("v2"))
        assert await read_web(blog) == ("v2", None, 2)
        with acting_as("ana"):
            await scale_app(command(blog), "blog", {"web": 0})
        assert (await deploy(blog, process("v2"))).changes == ()
        await blog.client.services.scale("blog_web", 3)
        for declared, expected in (1, 3), (2, 2), (1, 1):
            await deploy(blog, process("v3", declared))
            assert await read_web(blog) == ("v3", None, expected)

    run(test)


def test_maintenance_applies_to_broken_site_and_survives_changes_of_code(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, process("v1", ports=["80"]))
        await blog.crash("web")
        await change_settings(started := command(blog), "blog", "maintenance on", AppChange(put=(Maintenance(),)))
        assert started.is_complete
        await deploy(blog, process("v2", ports=["80"]))
        await blog.roll_back()
        assert (blog.images(), is_in_maintenance(blog.spec("web"))) == ({"web": "v1"}, True)
        assert (await fetch_app(blog.client, "blog")).maintenance

    run(test)


@pytest.mark.parametrize("ports", ["8443:80", "81", "{}:80"])
def test_rollback_restores_allocated_port(run: Any, ports: str) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, process("v1", ports=["80"]))
        allocated = get_ports(blog)
        for roll_back in blog.roll_back, lambda: blog.client.services.rollback("blog_web"):
            await deploy(blog, process("v1", ports=[ports.format(*allocated)]))
            await roll_back()
            await eventually(
                lambda: (web := blog.state.find_service_by_name("blog_web")).endpoint.spec == web.spec.endpoint
            )
            assert get_ports(blog) == allocated

    run(test)


@pytest.mark.parametrize("is_protected", [False, True])
def test_rollback_never_approves_values_from_operator_plan(run: Any, is_protected: bool) -> None:
    async def test(blog: Blog) -> None:
        for image in "v1", "v2":
            await deploy(blog, process(image, 0, **(HOST_ACCESS if is_protected else {})))
        forged = App(variables=(Variable(name="MODE", value="x"),))
        with acting_as("ana"):
            change = None if is_protected else AppChange(remove=forged.variables)
            await blog.client.releases.start(
                ReleasePlan(stack="blog", is_partial=True, change=change, previous_app=forged)
            )
        await blog.wait_for_outcome()
        await blog.roll_back()
        assert await read_web(blog) == ("v1", None, 0)
        assert not (await fetch_app(blog.client, "blog")).entries

    run(test)


def test_rollback_undoes_variable_that_waits_for_deployment(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, process("v1"))
        await change_variables(command(blog), "blog", {"RELEASE_COMMAND": "false"})
        await blog.roll_back()
        assert await read_web(blog) == ("v1", None, 1)

    run(test)


def test_rollback_keeps_detachment(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, process("v1"))
        await set_mode(blog, "a")
        requests = (AttachmentRequest(noun="database", name="db", prefix="DATABASE"),)
        await store_app_change(blog.client, "blog", AppChange(put=requests))
        await command(blog).release(ReleasePlan(stack="blog", is_partial=True, change=AppChange(remove=requests)))
        await blog.roll_back("1")
        assert not (await fetch_app(blog.client, "blog")).entries

    run(test)


def test_promotion_copies_only_build_and_rollback_undoes_it(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, process("v1", 2, environment=["SITE=live"]), old=process("v1"), cache="c1")
        staged = process("v2", environment=["SITE=test"], command=["serve"])
        await deploy(blog, staged, "staging", worker=staged, cache="c2")
        await set_mode(blog, "live")
        await set_mode(blog, "test", "staging")
        await promote_app(command(blog), "staging", "blog")
        assert blog.images() == {"web": "v2", "worker": "v2", "cache": "c1"}
        assert await read_web(blog) == ("v2", "live", 2)
        for container in (blog.spec(name).task.container for name in ("web", "worker")):
            assert (container.env, container.args) == (("SITE=live", "MODE=live"), ("serve",))
        await blog.roll_back()
        assert blog.images() == {"web": "v1", "old": "v1", "cache": "c1"}

    run(test)
