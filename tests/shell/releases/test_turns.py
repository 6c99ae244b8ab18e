"""Changes to a stack wait their turn, take effect whole or not at all, and return to a verified version."""

from __future__ import annotations

import asyncio
import re
from contextlib import nullcontext

import pytest
from msgspec.structs import replace

from swarmbus import DeployFailed
from swarmbus.client.releases import Releases
from swarmbus.client.secrets_configs import Secrets
from swarmbus.dispatcher.core.releases import control
from swarmbus.features.applications.workflows.environment import change_variables
from swarmbus.features.applications.workflows.settings import restart_app, scale_app
from swarmbus.kit.errors import UNKNOWN_FIELD, Conflict, DeadlineExceeded, InvalidArgument, SwarmError, Unavailable
from swarmbus.kit.messages import session
from swarmbus.kit.messages.issues import Issue, IssuesReply
from swarmbus.kit.model.port_responses import HttpResult
from swarmbus.kit.model.releases.records import ReleaseState, decode_releases
from swarmbus.kit.model.specs import Replicated
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.health_summary import BAD
from swarmbus.kit.model.status.issues import SAFE_MODE_ID
from swarmbus.kit.state.transaction import build_update_op
from swarmbus.operations.apps import fetch_app
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.releases.workflows.deploying.deployment import Deployment
from swarmbus.releases.workflows.rollout import http_check
from swarmbus.releases.workflows.rollout.observer import DeploymentObserver
from swarmbus.releases.workflows.stack.options import DeployOptions
from tests.shell.releases.test_releases import LONG_S, QUICK, Blog, acting_as, render, run
from tests.support.waiting import eventually

__all__ = ["run"]

SUCCEEDED, ROLLED_BACK, FAILED = ReleaseState.SUCCEEDED, ReleaseState.ROLLED_BACK, ReleaseState.FAILED


def render_app(image):
    return render(web={"image": image, "deploy": {**QUICK, "labels": {"swarmbus.program": "here"}}})


def render_with_objects(version, image="v1"):
    file = {
        "secrets": {x: {"content": f"{x}-{version}"} for x in ("user", "key")},
        "configs": {"page": {"content": version}},
    }
    return render(file, web={"image": image, "secrets": ["user", "key"], "configs": ["page"]})


def read_objects(blog: Blog):
    container = blog.spec("web").task.container
    secrets = (blog.state.secrets[use.secret_id] for use in container.secrets)
    return [each.spec.data.decode() for each in (*secrets, blog.state.configs[container.configs[0].config_id])]


def create_deployment(blog: Blog, output=None, **options):
    reporter = CallbackReporter(None if output is None else lambda event: output.append(event.message))
    return Deployment(Context(blog.client, reporter), DeployOptions(watch_s=0, **options), DeploymentObserver())


async def fail(blog: Blog, content, **options):
    deploying = await blog.start_watched_release(content, **options)
    await blog.crash("web")
    with pytest.raises(DeployFailed):
        await deploying


@pytest.mark.parametrize("command", ["env", "scale", "restart", "deploy"])
def test_change_during_bad_release_applies_after_its_rollback(run, command):
    async def test(blog: Blog):
        await blog.deploy(render_app("v1"))
        deploying = await blog.start_watched_release(render_app("v2"), failure_action="rollback")
        deployment = create_deployment(blog, output := [])
        commands = {
            "env": lambda: change_variables(deployment, "blog", {"X": "3"}),
            "scale": lambda: scale_app(deployment, "blog", {"web": 2}),
            "restart": lambda: restart_app(deployment, "blog"),
            "deploy": lambda: blog.deploy(render_app("v3"), progress=lambda event: output.append(event.message)),
        }
        changing = asyncio.create_task(commands[command]())
        await eventually(lambda: changing.done() or any("waiting for release 2" in line for line in output))
        assert not (await fetch_app(blog.client, "blog")).environment
        await blog.crash("web")
        with pytest.raises(DeployFailed):
            await deploying
        await changing
        assert await blog.outcomes() == [SUCCEEDED, ROLLED_BACK, SUCCEEDED]
        assert blog.images() == {"web": "v3" if command == "deploy" else "v1"}
        assert ("X=3" in blog.spec("web").task.container.env) == (command == "env")

    run(test)


def test_concurrent_commands_all_take_effect(run):
    async def test(blog: Blog):
        await blog.deploy(render_app("v1"))
        await asyncio.gather(
            *(change_variables(create_deployment(blog), "blog", {name: "1"}) for name in "ABC"),
            scale_app(create_deployment(blog), "blog", {"web": 2}),
            blog.deploy(render_app("v2")),
        )
        assert await blog.outcomes() == [SUCCEEDED] * 6
        assert {"A=1", "B=1", "C=1"} <= {*blog.spec("web").task.container.env}
        assert (blog.images(), blog.spec("web").mode) == ({"web": "v2"}, Replicated(replicas=2))

    run(test)


def test_wait_has_timeout_and_printed_rollback_ends_it(run):
    async def test(blog: Blog):
        await blog.deploy(render_app("v1"))
        deploying = await blog.start_watched_release(render_app("v2"))
        with pytest.raises(DeadlineExceeded, match="nothing was changed"):
            await change_variables(create_deployment(blog, output := [], timeout_s=5), "blog", {"X": "3"})
        assert not (await fetch_app(blog.client, "blog")).environment
        changing = asyncio.create_task(change_variables(create_deployment(blog), "blog", {"X": "3"}))
        await blog.roll_back(re.findall(r"swarmctl deploy --to (\d+) --name blog", output[0])[0])
        with pytest.raises(Conflict):
            await deploying
        await changing
        assert (blog.images(), blog.spec("web").task.container.env) == ({"web": "v1"}, ("X=3",))

    run(test)


def test_deployment_replaces_first_release_which_no_rollback_can_cancel(run):
    async def test(blog: Blog):
        deploying = await blog.start_watched_release(render(web="v1"))
        await blog.deploy(render(web="v2"))
        with pytest.raises(Conflict):
            await deploying

    run(test)


def test_operator_does_not_wait_for_leader_in_safe_mode(run, monkeypatch):
    issue = Issue(id=SAFE_MODE_ID, kind="manager", name="m1", severity=BAD, text="service shop_secret crashes it")

    async def test(blog: Blog):
        await blog.deploy(render(web="v1"))
        deploying = await blog.start_watched_release(render(web="v2"))
        monkeypatch.setattr(
            "swarmbus.dispatcher.shell.control.list_issues", lambda _: iter([IssuesReply(issues=(issue,))])
        )
        with acting_as("ana"):
            assert "shop_secret" not in str(await blog.client.issues.list())
            await blog.deploy(render(web="v3"))
        await asyncio.gather(deploying, return_exceptions=True)

    run(test)


@pytest.mark.parametrize("is_deployed", [False, True])
@pytest.mark.parametrize("changes", [{f"V{x}": "" for x in range(5001)}, {f"V{x}": "a" * 100_000 for x in range(20)}])
def test_rejected_variables_are_not_stored(run, is_deployed, changes):
    async def test(blog: Blog):
        if is_deployed:
            await blog.deploy(render_app("v1"))
        with pytest.raises(InvalidArgument):
            await change_variables(create_deployment(blog), "blog", changes)
        assert not (await fetch_app(blog.client, "blog")).environment
        await blog.deploy(render_app("v2"))

    run(test)


def test_resumed_release_rotates_once_and_never_returns_the_data(run, monkeypatch):
    update, failed = Secrets.update, []

    async def test(blog: Blog):
        async def fail_once(secrets, name, change):
            if name not in failed:
                failed.append(name)
                assert not (await blog.client.releases.get("blog", 2)).plan.rotations
                raise Unavailable("the leader has changed")
            return await update(secrets, name, change)

        await blog.deploy(render_with_objects("old"))
        monkeypatch.setattr(Secrets, "update", fail_once)
        await blog.deploy(render_with_objects("new"))
        assert (len(failed), read_objects(blog)) == (2, ["user-new", "key-new", "new"])
        assert max(secret.number for secret in blog.state.secrets.values()) == 2

    run(test)


def test_client_rotates_for_leader_of_previous_release(run, monkeypatch):
    start = Releases.start

    async def reject_rotations(releases, plan):
        if plan.rotations:
            raise InvalidArgument.at("StartReleaseRequest.plan.rotations", UNKNOWN_FIELD)
        return await start(releases, plan)

    async def test(blog: Blog):
        monkeypatch.setattr(Releases, "start", reject_rotations)
        monkeypatch.setattr("swarmbus.operations.stored.kinds._CORE_KINDS", {})
        for version in "old", "new":
            await blog.deploy(render_with_objects(version))
        assert (await blog.outcomes(), read_objects(blog)) == ([SUCCEEDED] * 2, ["user-new", "key-new", "new"])

    run(test)


@pytest.mark.parametrize("failures", [1, 2])
def test_rollback_skips_versions_that_failed_releases_left(run, failures):
    async def test(blog: Blog):
        await blog.deploy(render_with_objects("old"))
        for number in range(failures):
            await fail(blog, render_with_objects(f"bad{number}", f"bad{number}"), failure_action="pause")
        await blog.client.services.scale("blog_web", 2)
        await fail(
            blog,
            render_with_objects("worse", "worse").replace('"deploy": {', '"deploy": {"replicas": 2, '),
            failure_action="rollback",
        )
        assert await blog.outcomes() == [SUCCEEDED, *[FAILED] * failures, ROLLED_BACK]
        assert (blog.images(), read_objects(blog)[-1]) == ({"web": "v1"}, "old")
        assert blog.spec("web").mode == Replicated(replicas=2)

    run(test)


@pytest.mark.parametrize(("user", "outcome"), [("", FAILED), ("ben", FAILED), ("ana", ROLLED_BACK)])
def test_rollback_takes_no_spec_from_plan_of_another_operator(run, user, outcome):
    async def test(blog: Blog):
        await blog.deploy(render(web="v1"))
        with acting_as("ana"):
            await fail(blog, render(web="v2"), failure_action="pause")
        with acting_as(user) if user else nullcontext():
            await fail(blog, render(web="v3"), failure_action="rollback")
        assert (await blog.outcomes())[-1] is outcome
        warnings = (await blog.client.releases.get("blog", 3)).warnings
        assert any("release 2, which was never verified" in text for text in warnings) == (outcome is FAILED)

    run(test)


def test_rollback_keeps_routes_that_changed_between_failed_releases(run):
    def render_site(image, port):
        return render(web={"image": image, "ports": [f"{port}:80"]})

    async def test(blog: Blog):
        await blog.deploy(render_site("v1", 9300), check_path="none")
        await fail(blog, render_site("v2", 9300), failure_action="pause", check_path="none")
        endpoint = replace(
            blog.spec("web").endpoint, ports=(replace(blog.spec("web").endpoint.ports[0], published_port=9301),)
        )
        await blog.client.services.update("blog_web", lambda spec: replace(spec, endpoint=endpoint))
        await fail(blog, render_site("v3", 9301), failure_action="pause", check_path="none")
        await fail(blog, render_site("v4", 9301), failure_action="rollback", check_path="none")
        assert (blog.images(), blog.spec("web").endpoint) == ({"web": "v1"}, endpoint)

    run(test)


def test_rollback_keeps_variables_that_failed_release_left_stored(run):
    async def test(blog: Blog):
        await blog.deploy(render_app("v1"))
        deployment = create_deployment(blog, rolls_back=False)
        deployment.options = replace(deployment.options, watch_s=LONG_S)
        setting = asyncio.create_task(change_variables(deployment, "blog", {"PASSWORD": "new"}))
        await eventually(lambda: deployment.status.watched_at)
        await blog.crash("web")
        await setting
        await fail(blog, render_app("v2"), failure_action="rollback")
        assert (blog.images(), blog.spec("web").task.container.env) == ({"web": "v1"}, ("PASSWORD=new",))

    run(test)


@pytest.mark.parametrize("variables", [{}, {"A": "{{1}}"}])
def test_rollback_skips_failed_code_that_was_restarted(run, variables):
    async def test(blog: Blog):
        await blog.deploy(render_app("v1"))
        await fail(blog, render_app("v2"), failure_action="pause")
        deployment = create_deployment(blog, rolls_back=False)
        deployment.options = replace(deployment.options, watch_s=LONG_S)
        change = change_variables(deployment, "blog", variables) if variables else restart_app(deployment, "blog")
        changing = asyncio.create_task(change)
        await eventually(lambda: deployment.status.watched_at)
        await blog.crash("web")
        await changing
        environment = blog.spec("web").task.container.env
        await fail(blog, render_app("v3"), failure_action="rollback")
        assert (blog.images(), blog.spec("web").task.container.env) == ({"web": "v1"}, environment)

    run(test)


def test_rollback_skips_leftover_version_that_responds_with_same_error(run, monkeypatch):
    async def test(blog: Blog):
        async def respond(*_):
            return HttpResult("/", 200 if blog.images() == {"web": "v1"} else 500)

        async def deploy(image, action):
            await blog.deploy(render(web={"image": image, "ports": ["9300:80"]}), failure_action=action, check_path="/")

        monkeypatch.setattr(http_check, "check_port", respond)
        await deploy("v1", "pause")
        for image, action in ("v2", "pause"), ("v3", "rollback"):
            with pytest.raises(DeployFailed):
                await deploy(image, action)
        assert blog.images() == {"web": "v1"}

    run(test)


@pytest.mark.parametrize("action", ["rollback", "removal"])
def test_deployment_does_not_undo_what_user_did_during_its_build(run, monkeypatch, action):
    build = Deployment._build

    async def test(blog: Blog):
        async def interfere(*arguments):
            built = await build(*arguments)
            if action == "rollback":
                await blog.roll_back()
            else:
                await blog.client.services.remove("blog_web")
                await eventually(lambda: not decode_releases(blog.state.resources.values()))
            return built

        monkeypatch.setattr(control, "EMPTY_STACK_S", 0.0)
        for image in "v1", "v2":
            await blog.deploy(render(web=image))
        monkeypatch.setattr(Deployment, "_build", interfere)
        with pytest.raises(Conflict, match="in the meantime"):
            await blog.deploy(render(web="v3"))
        assert blog.images() == ({"web": "v1"} if action == "rollback" else {})

    run(test)


def test_rejected_migration_leaves_stack_healthy(run):
    def find_job(blog: Blog):
        tasks = blog.state.tasks.values()
        return [x for x in tasks if (x.status.state, x.desired_state) == (TaskState.RUNNING, TaskState.COMPLETE)]

    async def test(blog: Blog):
        async def list_failures():
            return [
                issue.text
                for issue in await blog.client.issues.list()
                if (issue.severity, issue.stack) == (BAD, "blog")
            ]

        await blog.deploy(render_app("v1"))
        job = {"image": "v2", "deploy": {"mode": "replicated-job", "restart_policy": {"condition": "none"}}}
        deploying = asyncio.create_task(blog.deploy(render(web="v2", release=job)))
        await eventually(lambda: find_job(blog))
        (task,) = find_job(blog)
        status = replace(task.status, state=TaskState.FAILED, exit_code=3, error="exit status 3")
        await blog.swarm.agents["worker"].report(session.StatusUpdate(task_id=task.id, status=status))
        with pytest.raises(SwarmError):
            await deploying
        assert (blog.images()["web"], await list_failures()) == ("v1", [])
        assert any("failed in release 2" in issue.text for issue in await blog.client.issues.list())
        stored = blog.state.find_service_by_name("blog_release")
        blog.swarm.write(build_update_op(stored))  # A recovery also stores the job again, without running it.
        await eventually(lambda: blog.state.services[stored.id].meta.updated_at > stored.meta.updated_at)
        assert await list_failures() == []
        await blog.roll_back()
        await change_variables(create_deployment(blog), "blog", {"X": "3"})
        assert not (await blog.client.why("blog_release")).issues

    run(test)
