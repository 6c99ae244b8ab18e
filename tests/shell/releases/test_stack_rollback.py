"""Tests which version ``stack rollback`` restores, and the issue that a failed release leaves until then."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus import DeployFailed, deploy_directory, deploy_stack
from swarmbus.cli.subcommands.why import format_diagnosis
from swarmbus.client.images import with_image
from swarmbus.kit.errors import Conflict, InvalidArgument, NotFound, SwarmError
from swarmbus.kit.messages import session
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.releases.records import (
    BASELINE_SOURCE,
    REJECTION_S,
    ReleaseState,
    decode_releases,
    encode_release,
)
from swarmbus.kit.model.states import TaskState, UpdateState
from swarmbus.kit.state.transaction import build_remove_op, build_update_op
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.releases.workflows.deploying.deployment import Deployment
from swarmbus.releases.workflows.rollback.rollback import roll_back_stack
from swarmbus.releases.workflows.rollout.observer import DeploymentObserver
from swarmbus.releases.workflows.stack.options import DeployOptions
from tests.shell.releases.test_releases import QUICK, Blog, acting_as, out_of_turn, render, run
from tests.support.waiting import eventually

__all__ = ["out_of_turn", "run"]

JOB = {"mode": "replicated-job", "restart_policy": {"condition": "none"}}
AFTER_JOB = {"depends_on": {"migrate": {"condition": "service_completed_successfully"}}}


async def roll_back(blog: Blog, to: str = "", **options: Any) -> str:
    """Roll the stack back successfully, and return the output."""
    lines: list[str] = []
    context = Context(blog.client, CallbackReporter(lambda event: lines.append(event.message)))
    deployment = Deployment(context, DeployOptions(watch_s=0, **options), DeploymentObserver())
    await roll_back_stack(deployment, "blog", to)
    assert deployment.is_complete, lines
    return "\n".join(lines)


async def deploy(blog: Blog, content: str, **options: Any) -> int:
    return await blog.deploy(content, stable_s=0, **options)


async def wait_for_task(blog: Blog, name: str, image: str) -> Task:
    def list_running() -> list[Task]:
        tasks = (each for each in blog.state.tasks.values() if each.status.state is TaskState.RUNNING)
        specs = ((each, blog.state.spec(each.service_id, each.spec_version)) for each in tasks)
        return [x for x, spec in specs if (spec.annotations.name, spec.task.container.image) == (f"blog_{name}", image)]

    await eventually(list_running)
    return list_running()[0]


async def end_task(blog: Blog, name: str, image: str, code: int = 0) -> None:
    task = await wait_for_task(blog, name, image)
    state, error = (TaskState.FAILED, f"exit status {code}") if code else (TaskState.COMPLETE, "")
    status = replace(task.status, state=state, exit_code=code, error=error)
    await blog.swarm.agents["worker"].report(session.StatusUpdate(task_id=task.id, status=status))
    await eventually(lambda: blog.state.tasks[task.id].status.state is state)


def render_migration(version: str, **others: Any) -> str:
    return render(**others, migrate={"image": version, "deploy": JOB}, web={"image": version, **AFTER_JOB})


async def migrate(blog: Blog, version: str, code: int = 0, **others: Any) -> None:
    deploying = asyncio.create_task(deploy(blog, render_migration(version, **others)))
    await end_task(blog, "migrate", version, code)
    (result,) = await asyncio.gather(deploying, return_exceptions=True)
    assert isinstance(result, DeployFailed if code else int), result


async def list_release_issues(blog: Blog, name: str) -> list[str]:
    issues = (await blog.client.why(f"blog_{name}")).issues
    return [f"{each.text}: {each.remedy}" for each in issues if each.id.endswith(":release")]


def forget_releases(blog: Blog) -> None:
    records = decode_releases(blog.state.resources.values())
    blog.swarm.write(*(build_remove_op(blog.state.resources[each.release.id]) for each in records))


def test_rollback_after_failed_migration_leaves_running_version(run: Any) -> None:
    async def test(blog: Blog) -> None:
        for version, code in ("v1", 0), ("v2", 0), ("v3", 1):
            await migrate(blog, version, code)
        before = blog.spec("web"), blog.swarm.running("blog_web")
        assert "nothing to undo: release 3 did not succeed" in await roll_back(blog)
        assert (blog.spec("web"), blog.swarm.running("blog_web")) == before
        assert "stay as they are: blog_migrate" in await roll_back(blog)
        assert blog.images() == {"migrate": "v3", "web": "v1"}
        assert blog.spec("web").depends_on == ()

    run(test)


def test_rollback_undoes_partly_applied_release(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await migrate(blog, "v1", api="v1")
        await migrate(blog, "v2", 1, api="v2")
        assert blog.images() == {"api": "v2", "migrate": "v2", "web": "v1"}
        await roll_back(blog)
        assert blog.images() == {"api": "v1", "migrate": "v2", "web": "v1"}

    run(test)


@pytest.mark.parametrize("is_own_action", [False, True])
def test_rollback_after_automatic_rollback_changes_nothing(run: Any, is_own_action: bool) -> None:
    keys = {**QUICK, "update_config": {"monitor": "10ms", "failure_action": "rollback" if is_own_action else "pause"}}

    async def fail(blog: Blog, version: str) -> None:
        content = render(web={"image": version, "deploy": keys})
        deploying = await blog.start_watched_release(content, failure_action="pause" if is_own_action else "rollback")
        await blog.crash("web")
        deploying.cancel()
        await asyncio.wait([deploying])
        await crash_until_release_ends(blog, version)

    async def test(blog: Blog) -> None:
        for version in "v1", "v2", "v3":
            await deploy(blog, render(web={"image": version, "deploy": keys}))
        await roll_back(blog)
        await fail(blog, "v4")
        assert "nothing to undo" in await roll_back(blog)
        assert blog.images() == {"web": "v2"}
        await roll_back(blog)
        assert blog.images() == {"web": "v1"}

    run(test)


async def crash_until_release_ends(blog: Blog, image: str) -> None:
    ending = asyncio.create_task(blog.wait_for_outcome())
    while not ending.done():
        crashing = asyncio.create_task(end_task(blog, "web", image, 3))
        await asyncio.wait([ending, crashing], return_when=asyncio.FIRST_COMPLETED)
        crashing.cancel()
        await asyncio.gather(crashing, return_exceptions=True)
    await ending


def test_release_that_timed_out_is_issue_until_rollback(run: Any) -> None:
    async def test(blog: Blog) -> None:
        for version in "v1", "v2":
            await migrate(blog, version)
        with pytest.raises(SwarmError):
            await deploy(blog, render_migration("v3"), timeout_s=0.2)
        await end_task(blog, "migrate", "v3")
        assert any(
            "timed out, so service blog_web was not changed" in x for x in await list_release_issues(blog, "web")
        )
        assert (await list_release_issues(blog, "migrate"))[0].endswith("fix it, and deploy again")
        assert "nothing to undo" in await roll_back(blog)
        assert blog.images()["web"] == "v2"
        assert await list_release_issues(blog, "web") == await list_release_issues(blog, "migrate") == []

    run(test)


def test_release_of_removed_user_is_issue_that_names_user(run: Any) -> None:
    async def test(blog: Blog) -> None:
        for version in "v1", "v2":
            await migrate(blog, version)
        with acting_as("ana"):
            deploying = asyncio.create_task(deploy(blog, render_migration("v3")))
        await wait_for_task(blog, "migrate", "v3")
        blog.swarm.write(build_remove_op(blog.state.resources["ana"]))
        await asyncio.gather(deploying, return_exceptions=True)
        await end_task(blog, "migrate", "v3")
        assert await blog.wait_for_outcome() is ReleaseState.FAILED
        assert "user ana was removed" in (await list_release_issues(blog, "web"))[0]
        assert "user ana was removed" in (await blog.client.releases.get("blog", 3)).errors[-1].message
        await roll_back(blog)
        assert blog.images()["web"] == "v2"

    run(test)


async def deploy_invalid_file(blog: Blog, **options: Any) -> None:
    with pytest.raises(InvalidArgument):
        await deploy(blog, render(web={"image": "v3", "misspelled": 1}), **options)


@pytest.mark.parametrize(("age_s", "image"), [(0.0, "v2"), (REJECTION_S + 1, "v1")])
def test_rollback_after_rejected_deployment_changes_nothing(run: Any, age_s: float, image: str) -> None:
    async def test(blog: Blog) -> None:
        for version in "v1", "v2":
            await deploy(blog, render(web=version))
        await deploy_invalid_file(blog)
        with acting_as("ana"):
            await deploy_invalid_file(blog)
        record = decode_releases(blog.state.resources.values())[-1]
        rejections = {**record.release.rejections, "": record.release.rejections[""] - age_s}
        aged = replace(record, release=replace(record.release, rejections=rejections))
        stored = blog.state.resources[record.release.id]
        blog.swarm.write(build_update_op(replace(stored, spec=encode_release(aged).spec)))
        assert ("warning: blog: nothing to undo" in await roll_back(blog)) == (image == "v2")
        assert blog.images() == {"web": image}
        with acting_as("ana"), pytest.raises(InvalidArgument, match="stack"):
            await blog.client.releases.report_rejection("shop")

    run(test)


def test_dry_run_and_rejection_of_other_user_do_not_delay_rollback(run: Any) -> None:
    async def test(blog: Blog) -> None:
        for version in "v1", "v2":
            await deploy(blog, render(web=version))
        await deploy_invalid_file(blog, dry_run=True)
        with acting_as("ana"):
            await blog.client.releases.report_rejection("blog")
        await roll_back(blog)
        assert blog.images() == {"web": "v1"}

    run(test)


@pytest.mark.parametrize(
    "text", ["name: blog\nservices: [", "{name: blog, services: {web: {image: v3, secrets: [s]}}, %s}"]
)
@pytest.mark.parametrize("is_directory", [False, True])
def test_rejection_counts_for_stack_that_only_its_file_names(
    run: Any, tmp_path: Path, text: str, is_directory: bool
) -> None:
    (directory := tmp_path / "checkout").mkdir()
    (file := directory / "stack.yaml").write_text(text.replace("%s", "secrets: {s: {external: true}}"))

    async def test(blog: Blog) -> None:
        for version in "v1", "v2":
            await deploy(blog, render(web=version))
        function, source = (deploy_directory, directory) if is_directory else (deploy_stack, file)
        with pytest.raises(SwarmError):
            await function(blog.client, source, resolve_image="never")
        assert "was rejected" in await roll_back(blog)
        assert blog.images() == {"web": "v2"}

    run(test)


def test_rollback_that_left_manual_update_does_not_make_next_one_skip_release(run: Any) -> None:
    async def test(blog: Blog) -> None:
        for version in "v1", "v2":
            await deploy(blog, render(web=version))
        await blog.client.services.update("blog_web", lambda spec: with_image(spec, "manual", ()))
        await blog.client.services.wait("blog_web")
        await blog.client.releases.report_rejection("blog")
        for image in "manual", "v2", "v1":
            await roll_back(blog)
            assert blog.images() == {"web": image}

    run(test)


@pytest.mark.parametrize("condition", ["none", "on-failure"])
def test_rollback_leaves_one_shot_service_and_restores_worker(run: Any, condition: str) -> None:
    keys = {**QUICK, "restart_policy": {"condition": condition}}

    async def test(blog: Blog) -> None:
        for version in "v1", "v2":
            service = {"image": version, "deploy": keys}
            deploying = asyncio.create_task(deploy(blog, render(migrate=service, worker=service)))
            await end_task(blog, "migrate", version)
            await deploying
        # The tasks that showed the completion may have left the task history.
        job = blog.state.find_service_by_name("blog_migrate")
        await blog.client.services.remove(job.id)
        assert "stay as they are: blog_migrate" in await roll_back(blog)
        assert blog.images() == {"worker": "v1"}

    run(test)


def test_rollback_restores_periodic_service(run: Any) -> None:
    async def test(blog: Blog) -> None:
        for version in "v1", "v2":
            await deploy(
                blog, render(daily={"image": version, "deploy": {**QUICK, "restart_policy": {"delay": "24h"}}})
            )
        await end_task(blog, "daily", "v2")
        await roll_back(blog)
        assert blog.images() == {"daily": "v1"}

    run(test)


def test_services_from_before_first_release_are_rollback_target(run: Any) -> None:
    def render_with(version: str, page: str) -> str:
        return render({"configs": {"page": {"content": page}}}, web=version, docs={"image": "v1", "configs": ["page"]})

    async def test(blog: Blog) -> None:
        await deploy(blog, render_with("v1", "old"))
        forget_releases(blog)
        with acting_as("ana"):
            assert await deploy(blog, render_with("v2", "new")) == 2
        first, _ = await blog.client.releases.list("blog")
        assert (first.source, first.images["blog_web"]) == (BASELINE_SOURCE, "v1")
        await roll_back(blog)
        assert blog.images()["web"] == "v1"
        assert blog.state.configs[blog.spec("docs").task.container.configs[0].config_id].spec.data == b"old"
        with pytest.raises(NotFound):
            await roll_back(blog)

    run(test)


def test_manual_update_that_works_is_rollback_target_of_next_release(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, render(web="v1"), check_path="/healthz")
        await blog.client.services.update("blog_web", lambda spec: with_image(spec, "hotfix", ()))
        await blog.client.services.wait("blog_web")
        await deploy(blog, render(web="v2"))
        await roll_back(blog)
        assert blog.images() == {"web": "hotfix"}
        assert (await blog.client.releases.get("blog", 4)).plan.check_path == "/healthz"

    run(test)


def test_rollback_warns_about_image_without_digest(run: Any) -> None:
    async def test(blog: Blog) -> None:
        for version in "1", "2":
            web = {"image": "shop:latest", "environment": {"V": version}}
            await deploy(blog, render(web=web, api=f"api:{version}@sha256:{version * 64}"))
        (warning,) = (each for each in (await roll_back(blog)).splitlines() if "swarmctl image push" in each)
        assert "shop:latest" in warning

    run(test)


# -- concurrent deployments


async def supersede(blog: Blog, *versions: str) -> asyncio.Task[int]:
    """Start a deployment of each version while the previous one is verified, and return the last deployment."""
    running = await blog.start_watched_release(render(web=versions[0]))
    for version in versions[1:]:
        earlier, running = running, await blog.start_watched_release(render(web=version))
        with pytest.raises(Conflict):
            await earlier
    return running


@pytest.mark.usefixtures("out_of_turn")
def test_rollbacks_of_superseded_deployments_leave_release_in_progress(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, render(web="v1"))
        last = await supersede(blog, "v2", "v3")
        await deploy_invalid_file(blog)
        for _ in range(2):
            assert "rejected or superseded" in await roll_back(blog)
            assert (blog.images(), (await blog.outcomes())[2:]) == ({"web": "v3"}, [ReleaseState.DEPLOYING])
        assert "cancels release 3, which is in progress" in await roll_back(blog)
        with pytest.raises(Conflict):
            await last
        assert "nothing to undo" in await roll_back(blog)
        assert blog.images() == {"web": "v1"}

    run(test)


@pytest.mark.usefixtures("out_of_turn")
def test_rollback_of_superseded_deployment_leaves_releases_that_succeeded(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, render(web="v1"))
        first = await blog.start_watched_release(render(web="v2"))
        await deploy(blog, render(web="v3"))
        with pytest.raises(Conflict):
            await first
        with acting_as("ana"):
            await deploy(blog, render(web="v4"))
        assert "nothing to undo" in await roll_back(blog)
        assert (blog.images(), len(await blog.outcomes())) == ({"web": "v4"}, 4)

    run(test)


def test_rejection_does_not_delay_rollback_of_failed_or_named_release(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await migrate(blog, "v1", api="v1")
        await migrate(blog, "v2", 1, api="v2")
        await deploy_invalid_file(blog)
        await roll_back(blog)
        assert blog.images()["api"] == "v1"
        assert "rolling back to release 1" in await roll_back(blog, "1")

    run(test)


def test_rollback_without_changes_leaves_release_that_waits_for_migration(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await migrate(blog, "v1")
        deploying = asyncio.create_task(deploy(blog, render_migration("v2")))
        await wait_for_task(blog, "migrate", "v2")
        explained = list(format_diagnosis(await blog.client.why("blog"), 0.0))
        assert explained == ["stack blog has no issues", "  release 2 is in progress: deploying"]
        assert "`swarmctl stack rollback --to 1 blog`" in await roll_back(blog)
        await end_task(blog, "migrate", "v2")
        assert await deploying == 2
        assert (blog.images()["web"], await blog.outcomes()) == ("v2", [ReleaseState.SUCCEEDED] * 2)

    run(test)


# -- the advice of ``why``


async def explain(blog: Blog) -> str:
    return "\n".join(format_diagnosis(await blog.client.why("blog"), 0.0))


@pytest.mark.parametrize("keys", [JOB, {"update_config": {"monitor": "1h"}, "restart_policy": {"condition": "none"}}])
def test_why_advises_deploying_again_after_failed_migration(run: Any, keys: dict[str, Any]) -> None:
    async def test(blog: Blog) -> None:
        for version, code in ("v1", 0), ("v2", 0), ("v3", 1):
            content = render(migrate={"image": version, "deploy": keys}, web={"image": version, **AFTER_JOB})
            deploying = asyncio.create_task(deploy(blog, content))
            await end_task(blog, "migrate", version, code)
            await asyncio.gather(deploying, return_exceptions=True)
        for _ in range(2):
            explained = await explain(blog)
            assert "to fix: fix the cause and deploy again" in explained
            assert "stack rollback" not in explained
            assert "--force" not in explained
            await roll_back(blog)

    run(test)


def test_why_names_release_that_decides_about_paused_update(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, render(web="v1"))
        content = render(web={"image": "v2", "deploy": {"update_config": {"monitor": "1h"}}})
        deploying = asyncio.create_task(deploy(blog, content))
        await end_task(blog, "web", "v2", 3)
        await eventually(lambda: blog.state.find_service_by_name("blog_web").update_status.state is UpdateState.PAUSED)
        explained = await explain(blog)
        assert "waits for release 2, which may still resume" in explained
        assert "roll back with `swarmctl stack rollback blog`" in explained
        deploying.cancel()
        await asyncio.wait([deploying])

    run(test)
