"""Tests releases that rename a service, or that follow an update whose tasks never ran."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus import DeployFailed, deploy_directory
from swarmbus.client.services import Services
from swarmbus.kit.errors import DeadlineExceeded, FailedPrecondition, SwarmError, Unavailable
from swarmbus.kit.messages.session import StatusUpdate
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.records import ReleaseState
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import TaskState
from tests.shell.releases.test_releases import LONG_S, QUICK, Blog, render, run
from tests.support.waiting import eventually, scaled

__all__ = ["run"]

ALLOW = {"allow": "10.9.0.0/16"}


def publish(image: str, **options: Any) -> dict[str, Any]:
    return {"image": image, "ports": [{"target": 80, "published": 8123, "x-ingress": options}]}


async def fail_release(blog: Blog, content: str, crashed: str, **options: Any) -> ReleaseState:
    deploying = await blog.start_watched_release(content, failure_action="rollback", **options)
    await blog.crash(crashed)
    with pytest.raises(DeployFailed):
        await deploying
    return (await blog.outcomes())[-1]


def test_rename_keeps_access_control_without_option(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await blog.deploy(render(old=publish("v1", **ALLOW)))
        with pytest.raises(FailedPrecondition, match="of blog_old, which moves to blog_new"):
            await blog.deploy(render(new=publish("v2")), prune=True)
        assert blog.images() == {"old": "v1"}
        await blog.deploy(render(new=publish("v2")), prune=True, drop_settings=True)
        assert blog.images() == {"new": "v2"}

    run(test)


def test_rollback_of_rename_keeps_access_control_without_option(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await blog.deploy(render(old=publish("v1")))
        await blog.deploy(render(new=publish("v2", **ALLOW)), prune=True)
        with pytest.raises(FailedPrecondition, match="of blog_new, which moves to blog_old"):
            await blog.roll_back(prune=True)
        await blog.roll_back(prune=True, drops_settings=True)
        assert blog.images() == {"old": "v1"}

    run(test)


def test_automatic_rollback_undoes_rename(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await blog.deploy(render(old=publish("v1")))
        assert await fail_release(blog, render(new=publish("v2")), "new", prune=True) is ReleaseState.ROLLED_BACK
        assert blog.images() == {"old": "v1"}

    run(test)


def test_automatic_rollback_keeps_rename_of_service_with_volume(run: Any) -> None:
    file, data = {"volumes": {"data": {}}}, {"volumes": ["data:/data"]}

    async def test(blog: Blog) -> None:
        await blog.deploy(render(file, old=publish("v1") | data))
        content = render(file, new=publish("v2") | data)
        assert await fail_release(blog, content, "new", prune=True) is ReleaseState.FAILED
        assert blog.images() == {"new": "v2"}

    run(test)


def test_automatic_rollback_skips_update_that_never_ran(run: Any) -> None:
    nowhere = {**QUICK, "placement": {"constraints": ["node.hostname==missing"]}}

    async def test(blog: Blog) -> None:
        await blog.deploy(render(web="v1"))
        with pytest.raises((DeployFailed, DeadlineExceeded)):
            await blog.deploy(render(web={"image": "v2", "deploy": nowhere}), timeout_s=0.1)
        assert await fail_release(blog, render(web="v3"), "web") is ReleaseState.ROLLED_BACK
        assert blog.images() == {"web": "v1"}

    run(test)


def render_with_data(version: str, name: str) -> str:
    file = {"secrets": {"key": {"content": version}}, "configs": {"page": {"content": version}}}
    return render(file, **{name: publish(version) | {"secrets": ["key"], "configs": ["page"]}})


def read_data(blog: Blog, name: str) -> tuple[bytes, bytes]:
    container = blog.spec(name).task.container
    secret, config = container.secrets[0].secret_id, container.configs[0].config_id
    return blog.state.secrets[secret].spec.data, blog.state.configs[config].spec.data


@pytest.mark.parametrize("current", [b"v2", b"rotated during the release"])
def test_automatic_rollback_of_rename_restores_config_and_keeps_current_secret(run: Any, current: bytes) -> None:
    async def test(blog: Blog) -> None:
        await blog.deploy(render_with_data("v1", "old"))
        content = render_with_data("v2", "new")
        deploying = await blog.start_watched_release(content, failure_action="rollback", prune=True)
        if current != b"v2":
            await blog.client.secrets.rotate("blog_key", current)
            await eventually(lambda: blog.count_watches() == 2)
        await blog.crash("new")
        with pytest.raises(DeployFailed):
            await deploying
        assert blog.images() == {"old": "v1"}
        assert read_data(blog, "old") == (current, b"v1")

    run(test)


def test_rollback_creates_removed_service_with_its_config(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await blog.deploy(render_with_data("v1", "old"))
        await blog.deploy(render_with_data("v2", "new"), prune=True)
        await blog.roll_back(prune=True)
        assert read_data(blog, "old") == (b"v2", b"v1")

    run(test)


def test_only_service_is_restored_when_its_replacement_is_rejected(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    create = Services.create

    async def reject_new(services: Services, spec: ServiceSpec, **_: bool) -> Service:
        if spec.annotations.name == "blog_new":
            raise FailedPrecondition("rejected")
        return await create(services, spec)

    async def test(blog: Blog) -> None:
        await blog.deploy(render(old=publish("v1")))
        monkeypatch.setattr(Services, "create", reject_new)
        with pytest.raises(SwarmError, match="rejected"):
            await blog.deploy(render(new=publish("v2")), prune=True, failure_action="rollback")
        assert blog.images() == {"old": "v1"}

    run(test)


def test_interrupted_rollback_of_rename_creates_only_service(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    create, failures = Services.create, [Unavailable("the leader has changed")]

    async def fail_once(services: Services, spec: ServiceSpec, **_: bool) -> Service:
        if spec.annotations.name == "blog_old" and failures:
            raise failures.pop()
        return await create(services, spec)

    async def test(blog: Blog) -> None:
        await blog.deploy(render(old=publish("v1")))
        monkeypatch.setattr(Services, "create", fail_once)
        assert await fail_release(blog, render(new=publish("v2")), "new", prune=True) is ReleaseState.ROLLED_BACK
        assert (blog.images(), failures) == ({"old": "v1"}, [])

    run(test)


def test_aborted_first_canary_restores_config(run: Any) -> None:
    def render_with(version: str, **update: Any) -> str:
        keys = {**QUICK, "replicas": 2, "update_config": {"monitor": "10ms", **update}}
        return render(
            {"configs": {"page": {"content": version}}}, web={"image": version, "deploy": keys, "configs": ["page"]}
        )

    async def test(blog: Blog) -> None:
        await blog.deploy(render_with("v1"))
        await blog.deploy(render_with("v2", **{"x-canary": ["50%:manual"]}), failure_action="rollback")
        await blog.client.services.abort("blog_web")
        assert await blog.wait_for_outcome() is ReleaseState.ROLLED_BACK
        container = blog.spec("web").task.container
        assert (container.image, blog.state.configs[container.configs[0].config_id].spec.data) == ("v1", b"v1")

    run(test)


@pytest.mark.parametrize("has_worked", [False, True])
def test_application_is_rolled_back_only_to_version_that_worked(run: Any, tmp_path: Path, has_worked: bool) -> None:
    update = {"order": "start-first", "failure_action": "rollback", "monitor": "1h"}
    deploy = {**QUICK, "update_config": update, "restart_policy": {"delay": "10ms"}}
    directory = tmp_path / "blog"
    directory.mkdir()

    async def test(blog: Blog) -> None:
        broken = {"v2"} if has_worked else {"v1", "v2"}

        def list_images(*states: TaskState) -> dict[TaskId, str]:
            ids = {x.id for x in blog.state.services.values() if x.name == "blog_web"}
            tasks = (
                x for x in blog.state.tasks.values() if x.service_id in ids and x.desired_state <= TaskState.RUNNING
            )
            own = (x for x in tasks if not states or x.status.state in states)
            return {x.id: blog.state.spec(x.service_id, x.spec_version).task.container.image for x in own}

        for image in "v1", "v2":
            (directory / "stack.yaml").write_text(render(web={"image": image, "deploy": deploy}))
            stable_s = LONG_S if image in broken else 0.01
            deploying = asyncio.create_task(
                deploy_directory(blog.client, directory, resolve_image="never", stable_s=stable_s)
            )
            async with asyncio.timeout(scaled(30)):
                while not deploying.done():
                    for task_id in [x for x, each in list_images(TaskState.RUNNING).items() if each in broken]:
                        status = replace(blog.state.tasks[task_id].status, state=TaskState.FAILED, exit_code=3)
                        await blog.swarm.agents["worker"].report(StatusUpdate(task_id=task_id, status=status))
                    await asyncio.wait([deploying], timeout=0.02)
            assert isinstance(deploying.exception(), DeployFailed) == (image in broken)
        expected = "v1" if has_worked else "v2"
        assert blog.images() == {"web": expected}
        assert set(list_images().values()) == {expected}

    run(test)
