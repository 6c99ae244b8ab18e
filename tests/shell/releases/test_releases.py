"""Tests the releases of a stack, which a real dispatcher runs through a real gateway. The agent is a stub."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from swarmbus import Client, DeployFailed, deploy_stack
from swarmbus.cli.stack.deploy_command import CommandDeployment
from swarmbus.client.connection import IN_NAME_OF
from swarmbus.client.images import with_image
from swarmbus.dispatcher.core.control.backup import plan_backup_restore, split_into_batches
from swarmbus.dispatcher.core.sessions.image_copies import ImageCopies
from swarmbus.dispatcher.core.sessions.needed_images import NeededImageIndex
from swarmbus.features.applications.workflows.environment import change_variables
from swarmbus.kit.errors import (
    Conflict,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    ResourceExhausted,
    SwarmError,
    Unavailable,
)
from swarmbus.kit.messages import session
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.messages.needed_images import ImageReport
from swarmbus.kit.messages.session import HEARTBEAT, Heartbeat
from swarmbus.kit.model.extensions import RELEASE_KIND
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.objects import Resource, Task
from swarmbus.kit.model.port_responses import HttpResult
from swarmbus.kit.model.published_addresses import describe_address
from swarmbus.kit.model.releases.records import (
    RELEASES_MAX,
    PlanAction,
    ReleaseError,
    ReleasePlan,
    ReleaseState,
    ReleaseStatus,
    ReleaseStep,
    decode_releases,
)
from swarmbus.kit.model.security.users import User, UserRole, encode_user_resource
from swarmbus.kit.model.specs import Annotations, SecretSpec, ServiceSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.app_variables import PROGRAM
from swarmbus.kit.state.transaction import build_remove_op, create
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.releases.core.rollout.events import Probe
from swarmbus.releases.workflows.deploying.deployment import Deployment
from swarmbus.releases.workflows.rollback.rollback import roll_back_stack
from swarmbus.releases.workflows.rollout import http_check, undo
from swarmbus.releases.workflows.rollout.observer import DeploymentObserver
from swarmbus.releases.workflows.rollout.rollout import Rollout
from swarmbus.releases.workflows.rollout.snapshots import SnapshotReader
from swarmbus.releases.workflows.stack.options import DeployOptions, load_stack
from tests.shell.permissions.test_sensitive_markers import Manager, run_manager
from tests.support.fakes.app_files import skip_release_checks
from tests.support.virtual_time import run_in_virtual_time
from tests.support.waiting import eventually, scaled

QUICK = {"update_config": {"monitor": "10ms"}, "rollback_config": {"monitor": "10ms"}}
HOST_ACCESS = {"x-driver": "docker", "cap_add": ["SYS_ADMIN"], "deploy": {"replicas": 0}}
LONG_S = 3600


def render(file: dict[str, Any] | None = None, **services: str | dict[str, Any]) -> str:
    """Return a stack file. Each service is given by its image, or by its keys."""
    keys = {name: {"image": each} if isinstance(each, str) else each for name, each in services.items()}
    complete = {name: {"x-driver": "fake", "deploy": QUICK, **each} for name, each in keys.items()}
    return json.dumps({"services": complete, **(file or {})}) + "\n"


class Blog:
    """The stack ``blog`` in a cluster with the operators ``ana`` and ``ben``, who are limited to it."""

    def __init__(self, manager: Manager) -> None:
        self.swarm, self.client, self.state = manager.swarm, manager.client, manager.swarm.store.state
        self.runner = manager.runner
        self._output: list[str] = []

    async def deploy(self, content: str, **options: Any) -> int:
        result = await deploy_stack(self.client, content=content, name="blog", resolve_image="never", **options)
        return result.release

    async def roll_back(self, to: str = "", **options: Any) -> None:
        context = Context(self.client, CallbackReporter(None))
        deployment = Deployment(context, DeployOptions(**options), DeploymentObserver())
        await roll_back_stack(deployment, "blog", to)
        assert deployment.is_complete

    def spec(self, name: str) -> ServiceSpec:
        return self.state.find_service_by_name(f"blog_{name}").spec

    def images(self) -> dict[str, str]:
        specs = (each.spec for each in self.state.services.values() if each.name.startswith("blog_"))
        return {each.annotations.name.removeprefix("blog_"): each.task.container.image for each in specs}

    async def outcomes(self) -> list[ReleaseState]:
        return [each.state for each in await self.client.releases.list("blog")]

    async def wait_for_outcome(self) -> ReleaseState:
        async with asyncio.timeout(scaled(20)):
            while (outcome := (await self.outcomes())[-1]).is_active:  # noqa: ASYNC110 - polls the API under test
                await asyncio.sleep(0.02)
        return outcome

    async def start_watched_release(self, content: str, **options: Any) -> asyncio.Task[int]:
        """Start a deployment, and return it once the leader watches its tasks for crashes."""
        self._output.clear()
        deploying = asyncio.create_task(
            self.deploy(content, stable_s=LONG_S, progress=lambda event: self._output.append(event.message), **options)
        )
        await eventually(lambda: deploying.done() or self.count_watches())
        assert not deploying.done(), deploying.result()
        return deploying

    def count_watches(self) -> int:
        return sum("watching for early crashes" in each for each in self._output)

    async def crash(self, name: str, code: int = 3) -> None:
        task: Task = self.swarm.running(f"blog_{name}")[0]
        status = replace(task.status, state=TaskState.FAILED, exit_code=code, error=f"exit status {code}")
        await self.swarm.agents["worker"].report(session.StatusUpdate(task_id=task.id, status=status))


@contextmanager
def acting_as(name: str) -> Iterator[None]:
    token = IN_NAME_OF.set(name.encode().ljust(32))
    try:
        yield
    finally:
        IN_NAME_OF.reset(token)


@pytest.fixture
def out_of_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    """Start releases without waiting, as after a canary that awaits its promotion, or as a 0.5.0 client does."""
    monkeypatch.setattr("swarmbus.releases.workflows.deploying.turns.find_blocking_release", lambda *_, **__: None)


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[Callable[[Blog], Awaitable[None]]], None]:
    async def read_output(*_: object) -> tuple[str, ...]:
        return ("the last words",)

    monkeypatch.setattr(Client, "last_log_lines", read_output)
    skip_release_checks(monkeypatch)
    monkeypatch.setattr("swarmbus.releases.workflows.stack.options._reject_for_user", lambda _: None)

    async def scenario(test: Callable[[Blog], Awaitable[None]]) -> None:
        async with run_manager(tmp_path) as manager:
            for name in "ana", "ben":
                key = name.encode().ljust(32)
                user = User(name=name, role=UserRole.OPERATOR, stacks=("blog",), public_key=key, ends_at=4e9)
                manager.swarm.write(create(Resource(id=name, spec=encode_user_resource(user))))
            async with asyncio.timeout(scaled(20)):
                while True:  # The gateway learns of users through a stream.
                    with acting_as("ben"), suppress(SwarmError):
                        await manager.client.whoami()
                        break
                    await asyncio.sleep(0.01)
            await test(Blog(manager))

    return lambda test: run_in_virtual_time(scenario(test))


def test_history_has_author_file_and_outcome(run: Any) -> None:
    async def test(blog: Blog) -> None:
        assert await blog.deploy(render(web="v1")) == 1
        with acting_as("ana"):
            assert await blog.deploy(render(web="v2")) == 2
        first, second = await blog.client.releases.list("blog")
        assert (first.images, second.images) == ({"blog_web": "v1"}, {"blog_web": "v2"})
        assert "ana" in second.by
        assert await blog.outcomes() == [ReleaseState.SUCCEEDED] * 2
        assert (await blog.client.releases.get("blog", 2)).plan.file == render(web="v2")
        assert [(await blog.client.releases.get("blog", n)).untrusted_author for n in (1, 2)] == ["", "ana"]

    run(test)


def test_rollback_restores_all_services_and_goes_further_back(run: Any) -> None:
    async def test(blog: Blog) -> None:
        for version in "v1", "v2", "v3":
            await blog.deploy(render(web=version, api=version))
        for to, version in ("", "v2"), ("", "v1"), ("3", "v3"):
            await blog.roll_back(to)
            assert blog.images() == {"web": version, "api": version}
        with pytest.raises(NotFound):
            await blog.roll_back("99")

    run(test)


def test_rollback_ends_issue_of_job_that_failed_before_it(run: Any) -> None:
    def is_running_job(task: Task) -> bool:
        return (task.status.state, task.desired_state) == (TaskState.RUNNING, TaskState.COMPLETE)

    async def test(blog: Blog) -> None:
        async def list_job_issues() -> list[str]:
            return [each.text for each in (await blog.client.why("blog_job")).issues]

        await blog.deploy(render(web="web:1"))
        job = {"image": "job:2", "deploy": {"mode": "replicated-job", "restart_policy": {"condition": "none"}}}
        deploying = asyncio.create_task(blog.deploy(render(web="web:1", job=job)))
        await eventually(lambda: any(map(is_running_job, blog.state.tasks.values())))
        (task,) = filter(is_running_job, blog.state.tasks.values())
        status = replace(task.status, state=TaskState.FAILED, exit_code=3, error="exit status 3")
        await blog.swarm.agents["worker"].report(session.StatusUpdate(task_id=task.id, status=status))
        with pytest.raises(DeployFailed):
            await deploying
        assert await list_job_issues() != []
        await blog.roll_back()
        assert await list_job_issues() == []

    run(test)


def test_rollback_restores_config_but_keeps_current_secret(run: Any) -> None:
    def render_with(version: str) -> str:
        file = {"secrets": {"key": {"content": version}}, "configs": {"page": {"content": version}}}
        return render(file, web={"image": version, "secrets": ["key"], "configs": ["page"]})

    async def test(blog: Blog) -> None:
        for version in "v1", "v2", "v3":
            await blog.deploy(render_with(version))
        await blog.roll_back("1")
        container = blog.spec("web").task.container
        assert container.image == "v1"
        assert blog.state.secrets[container.secrets[0].secret_id].spec.data == b"v3"
        assert blog.state.configs[container.configs[0].config_id].spec.data == b"v1"

    run(test)


@pytest.mark.parametrize(
    ("action", "outcome", "version"),
    [("rollback", ReleaseState.ROLLED_BACK, "v1"), ("pause", ReleaseState.FAILED, "v2")],
)
def test_crash_fails_release_with_output(run: Any, action: str, outcome: ReleaseState, version: str) -> None:
    async def test(blog: Blog) -> None:
        await blog.deploy(render(web="v1", api="v1", old="v1"))
        unused = Annotations(name="blog_unused", labels={STACK_LABEL: "blog"})
        secret = await blog.client.secrets.create(SecretSpec(annotations=unused, data=b"x"))
        deploying = await blog.start_watched_release(render(web="v2", api="v2"), failure_action=action, prune=True)
        await blog.crash("api")
        with pytest.raises(DeployFailed) as failure:
            await deploying
        assert "the last words" in "".join((str(failure.value), *getattr(failure.value, "__notes__", ())))
        assert (await blog.outcomes())[-1] is outcome
        assert blog.images() == {"web": version, "api": version, "old": "v1"}
        assert secret.id in blog.state.secrets, "a failed release must not prune"

    run(test)


def test_restored_release_does_not_continue(run: Any) -> None:
    async def test(blog: Blog) -> None:
        (await blog.start_watched_release(render(web="v1"), prune=True)).cancel()
        record = blog.state.resources[(await blog.client.releases.list("blog"))[0].id]
        blog.swarm.write(build_remove_op(record))
        blog.swarm.write(*plan_backup_restore(blog.state, *split_into_batches([(record,)]))[0].ops)
        assert await blog.outcomes() == [ReleaseState.FAILED]

    run(test)


def test_leader_rolls_back_after_client_has_left(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await blog.deploy(render(web="v1", api="v1"))
        deploying = await blog.start_watched_release(render(web="v2", api="v2"), failure_action="rollback")
        deploying.cancel()
        await asyncio.wait([deploying])
        await blog.crash("web")
        assert await blog.wait_for_outcome() is ReleaseState.ROLLED_BACK
        assert blog.images() == {"web": "v1", "api": "v1"}
        issues = (await blog.client.why("blog_web")).issues
        assert any("roll" in each.text for each in issues), issues

    run(test)


@pytest.mark.usefixtures("out_of_turn")
def test_newer_release_supersedes_active_one(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await blog.deploy(render(web="v1"))
        deploying = await blog.start_watched_release(render(web="v2"), failure_action="rollback")
        await blog.deploy(render(web="v3"))
        with pytest.raises(Conflict, match="superseded"):
            await deploying
        assert await blog.outcomes() == [ReleaseState.SUCCEEDED, ReleaseState.SUPERSEDED, ReleaseState.SUCCEEDED]
        assert blog.images() == {"web": "v3"}

    run(test)


def test_rollback_to_lost_image_changes_nothing(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ImageCopies, "check_rollback", check := Mock(side_effect=FailedPrecondition("lost")))

    async def test(blog: Blog) -> None:
        for image in ("v1", "v2"):
            await blog.deploy(render(web=image), stable_s=0)
        with pytest.raises(FailedPrecondition, match="lost"):
            await blog.roll_back()
        assert check.call_args.args[0].task.container.image == "v1"
        assert (blog.images(), len(await blog.outcomes())) == ({"web": "v2"}, 2)

    run(test)


def test_history_is_bounded_and_retains_its_images(run: Any) -> None:
    images = [f"127.0.0.1:4245/blog/web:v{number}@sha256:{number:064x}" for number in range(RELEASES_MAX + 2)]

    async def test(blog: Blog) -> None:
        for image in images:
            await blog.deploy(render(web=image), stable_s=0)
        assert [each.number for each in await blog.client.releases.list("blog")] == list(range(3, RELEASES_MAX + 3))
        needed = NeededImageIndex(blog.state).get_list()
        assert {*needed.current, *needed.rollback} == {"web", *images[2:]}
        agent = next(iter(blog.swarm.agents.values()))
        heartbeat = Heartbeat(session_id=agent.session, images=ImageReport(is_deleting=True))
        listed = (await agent.call(HEARTBEAT, heartbeat)).images.needed
        assert listed.rollback == tuple(reversed(images[2:-1]))
        assert listed.optional_count == len(listed.rollback) - 1

    run(test)


def test_history_evicts_repeats_before_release_that_changed_the_code(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmbus.dispatcher.core.releases.control.RELEASES_MAX", 4)

    async def test(blog: Blog) -> None:
        for image in "v1", "v2", "v2", "v2", "v2", "v2":
            await blog.deploy(render(web=image), stable_s=0)
        assert [each.number for each in await blog.client.releases.list("blog")] == [1, 2, 5, 6]

    run(test)


@pytest.mark.parametrize("action", ["rollback", "pause"])
def test_report_of_crash_knows_failure_action_of_service(run: Any, action: str) -> None:
    deploy = {**QUICK, "update_config": {"monitor": "10ms", "failure_action": action}}

    async def test(blog: Blog) -> None:
        await blog.deploy(render(web={"image": "v1", "deploy": deploy}))
        deploying = await blog.start_watched_release(render(web={"image": "v2", "deploy": deploy}))
        await blog.crash("web")
        with pytest.raises(DeployFailed) as failure:
            await deploying
        assert blog.images() == {"web": "v1" if action == "rollback" else "v2"}
        assert ("without a rollback" in str(failure.value.__notes__)) == (action == "pause")

    run(test)


def test_image_of_rolled_back_release_makes_way_first(run: Any) -> None:
    async def test(blog: Blog) -> None:
        for image in ("v1", "v2", "v3"):
            await blog.deploy(render(web=image), stable_s=0)
        deploying = await blog.start_watched_release(render(web="broken"), failure_action="rollback")
        await blog.crash("web")
        with pytest.raises(DeployFailed):
            await deploying
        listed = NeededImageIndex(blog.state).get_list()
        assert (listed.rollback, listed.optional_count) == (("v2", "v1", "broken"), 2)

    run(test)


def test_only_users_who_may_deploy_file_can_read_it(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await blog.deploy(render(web="v1"))
        await blog.deploy(render(web="v1", tool={"image": "v1", **HOST_ACCESS}))
        with acting_as("ana"):
            assert (await blog.client.releases.get("blog", 1)).plan.file == render(web="v1")
            assert (await blog.client.releases.get("blog", 2)).plan.file == ""
        await blog.client.services.remove("blog_tool")
        with acting_as("ana"):
            assert (await blog.client.releases.get("blog", 2)).plan.file == ""
        await blog.client.services.update("blog_web", lambda _: build_privileged_plan(blog).steps[0].spec)
        with acting_as("ana"):
            assert (await blog.client.releases.get("blog", 1)).plan.file == ""
            with pytest.raises(SwarmError, match="blog"):
                await blog.client.releases.list("shop")
        with acting_as("viewer"):
            assert len(await blog.client.releases.list("blog")) == 2
            with pytest.raises(PermissionDenied):
                await blog.client.releases.get("blog", 1)
            with pytest.raises(PermissionDenied):
                await blog.client.releases.start(ReleasePlan(stack="blog"))
        records = await blog.client.resources.list(Filters(kinds=(RELEASE_KIND,)))
        assert [each.spec.payload for each in records] == [b"", b""]

    run(test)


def test_release_file_is_hidden_when_stack_has_protected_secret(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await blog.deploy(render({"secrets": {"key": {"content": "a"}}}, web={"image": "v1", "secrets": ["key"]}))
        user = render(
            {"secrets": {"blog_key": {"external": True}}}, a={"image": "a", "secrets": ["blog_key"], **HOST_ACCESS}
        )
        await blog.client.services.remove("blog_web")
        await deploy_stack(blog.client, content=user, name="tools", resolve_image="never")
        with acting_as("ana"):
            assert (await blog.client.releases.get("blog", 1)).plan.file == ""

    run(test)


@pytest.mark.parametrize("author", ["ben", "admin"])
def test_operator_reads_output_and_errors_only_of_own_release(run: Any, author: str) -> None:
    async def test(blog: Blog) -> None:
        with acting_as(author):
            deploying = await blog.start_watched_release(render(web="v1"))
            await blog.crash("web")
            with pytest.raises(DeployFailed):
                await deploying
            reply = await blog.client.releases.get("blog", 1)
            assert reply.errors
        if author == "admin":
            await blog.client.users.update(author, role=UserRole.OPERATOR, stacks=("blog",))
        with acting_as("ana" if author == "ben" else author):
            assert not (await blog.client.releases.get("blog", 1)).errors
            with pytest.raises(PermissionDenied, match="another user"):
                await blog.client.releases.follow(reply.release)

    run(test)


def build_privileged_plan(blog: Blog) -> ReleasePlan:
    old = blog.spec("web")
    container = replace(old.task.container, capability_add=("CAP_SYS_ADMIN",))
    step = ReleaseStep(
        verb=PlanAction.UPDATE,
        name="blog_web",
        service_id=blog.state.find_service_by_name("blog_web").id,
        old=old,
        spec=replace(old, task=replace(old.task, driver="docker", container=container)),
    )
    return ReleasePlan(stack="blog", steps=(step,))


def test_release_has_only_the_permissions_of_its_user(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await blog.deploy(render(web="v1"))
        before = blog.spec("web")
        foreign = replace(before, annotations=Annotations(name="shop_x", labels={STACK_LABEL: "shop"}))
        creation = ReleaseStep(verb=PlanAction.CREATE, name="shop_x", spec=foreign)
        victim = blog.state.find_service_by_name("shop_web")
        removal = ReleaseStep(verb=PlanAction.REMOVE, name="shop_web", service_id=victim.id, old=victim.spec)
        with acting_as("ana"):
            for stack in "blog", "shop":
                with pytest.raises(SwarmError):
                    await blog.client.releases.start(ReleasePlan(stack=stack, steps=(creation,)))
            await blog.client.releases.start(ReleasePlan(stack="blog", steps=(removal,)))
            await blog.wait_for_outcome()
            await blog.client.releases.start(build_privileged_plan(blog))
            assert await blog.wait_for_outcome() is ReleaseState.FAILED
        with pytest.raises((FailedPrecondition, PermissionDenied)):
            await blog.roll_back("3")
        assert blog.spec("web") == before
        assert victim.id in blog.state.services

    run(test)


def test_release_of_removed_user_ends_without_changes(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await blog.deploy(render(web="v1"))
        with acting_as("ana"):
            deploying = await blog.start_watched_release(render(web="v2"), failure_action="rollback")
        blog.swarm.write(build_remove_op(blog.state.resources["ana"]))
        assert await blog.wait_for_outcome() is ReleaseState.FAILED
        with pytest.raises(SwarmError):
            await deploying
        assert blog.images() == {"web": "v2"}

    run(test)


def test_percentage_target_keeps_its_base_without_option(run: Any) -> None:
    scaled_by_cpu = {**QUICK, "x-autoscale": {"min": 1, "max": 3, "target": {"cpu": "50%"}}}

    async def test(blog: Blog) -> None:
        await blog.deploy(
            render(web={"image": "v1", "deploy": {**scaled_by_cpu, "resources": {"limits": {"cpus": "0.1"}}}})
        )
        without_base = render(web={"image": "v2", "deploy": scaled_by_cpu})
        with pytest.raises(FailedPrecondition, match="removes the cpu reservation or limit of blog_web"):
            await blog.deploy(without_base)
        assert blog.images() == {"web": "v1"}
        await blog.deploy(without_base, drop_settings=True)
        assert blog.images() == {"web": "v2"}

    run(test)


def test_rollback_and_variables_use_check_path_of_their_deployment(run: Any) -> None:
    labeled = {**QUICK, "labels": {"swarmbus.program": "here"}}

    async def test(blog: Blog) -> None:
        for version, path in ("v1", None), ("v2", "/healthz"):
            await blog.deploy(render(web={"image": version, "deploy": labeled}), check_path=path)
        deployment = Deployment(Context(blog.client, CallbackReporter(None)), DeployOptions(), DeploymentObserver())
        await change_variables(deployment, "blog", {"A": "1"})
        await blog.roll_back("1")
        assert [(await blog.client.releases.get("blog", n)).plan.check_path for n in (3, 4)] == ["/healthz", ""]
        await blog.roll_back("2", check_path="/")
        assert (await blog.client.releases.get("blog", 5)).plan.check_path == "/"

    run(test)


def test_one_of_two_simultaneous_releases_succeeds(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await blog.deploy(render(web="v1"))
        service = blog.state.find_service_by_name("blog_web")

        def start(image: str) -> Awaitable[object]:
            spec = with_image(service.spec, image, ())
            step = ReleaseStep(
                verb=PlanAction.UPDATE, name="blog_web", service_id=service.id, old=service.spec, spec=spec
            )
            return blog.client.releases.start(ReleasePlan(stack="blog", steps=(step,), watch_s=LONG_S))

        results = await asyncio.gather(start("v2"), start("v3"), return_exceptions=True)
        assert sorted(type(each).__name__ for each in results) == ["Conflict", "Release"]
        assert await blog.outcomes() == [ReleaseState.SUCCEEDED, ReleaseState.DEPLOYING]

    run(test)


@pytest.mark.parametrize("is_restart", [True, False])
def test_rollback_survives_restart_and_keeps_other_changes(run: Any, is_restart: bool) -> None:
    def change(spec: ServiceSpec) -> ServiceSpec:
        if is_restart:
            return replace(spec, task=replace(spec.task, force_update=1))
        return replace(spec, annotations=replace(spec.annotations, labels={**spec.annotations.labels, "team": "a"}))

    async def test(blog: Blog) -> None:
        await blog.deploy(render(web="v1", api="v1"))
        deploying = await blog.start_watched_release(render(web="v2", api="v2"), failure_action="rollback")
        await blog.client.services.update("blog_web", change)
        await blog.client.services.wait("blog_web")
        await blog.crash("api")
        with pytest.raises(DeployFailed):
            await deploying
        assert blog.images() == {"web": "v1" if is_restart else "v2", "api": "v1"}
        assert ("team" in blog.spec("web").annotations.labels) != is_restart
        assert (await blog.outcomes())[-1] is (ReleaseState.ROLLED_BACK if is_restart else ReleaseState.FAILED)

    run(test)


@pytest.mark.parametrize("rotations", [1, 2])
def test_config_rotation_does_not_keep_failed_version(run: Any, rotations: int) -> None:
    def render_with(version: str) -> str:
        file, uses = {"configs": {"page": {"content": "first"}}}, {"configs": ["page"]}
        return render(file, web={"image": version, **uses}, docs={"image": "v1", **uses}, api=version)

    async def test(blog: Blog) -> None:
        await blog.deploy(render_with("v1"))
        deploying = await blog.start_watched_release(render_with("v2"), failure_action="rollback")
        for number in range(rotations):
            await blog.client.configs.rotate("blog_page", b"%d" % number)
            await blog.client.services.wait("blog_web")
        await blog.crash("api")
        with pytest.raises(DeployFailed):
            await deploying
        assert blog.images() == {"web": "v1", "docs": "v1", "api": "v1"}
        assert (await blog.outcomes())[-1] is ReleaseState.ROLLED_BACK

    run(test)


def test_rollback_does_not_reverse_concurrent_rollback(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    undo_step = undo._undo_step

    async def test(blog: Blog) -> None:
        async def undo_after_user(*arguments: Any) -> Any:
            monkeypatch.setattr(undo, "_undo_step", undo_step)
            await blog.client.services.rollback("blog_web")
            await blog.client.services.wait("blog_web", rollback=True)
            return await undo_step(*arguments)

        monkeypatch.setattr(undo, "_undo_step", undo_after_user)
        await blog.deploy(render(web="v1"))
        deploying = await blog.start_watched_release(render(web="v2"), failure_action="rollback")
        await blog.crash("web")
        with pytest.raises(DeployFailed):
            await deploying
        assert blog.images() == {"web": "v1"}
        assert (await blog.outcomes())[-1] is ReleaseState.ROLLED_BACK

    run(test)


@pytest.mark.usefixtures("out_of_turn")
def test_newer_release_cancels_pending_removal(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await blog.deploy(render(web="v1", db="v1"))
        deploying = await blog.start_watched_release(render(web="v2"), prune=True)
        deploying.cancel()
        await asyncio.wait([deploying])
        await blog.deploy(render(web="v2", db="v1"))
        await blog.client.services.remove("blog_web")  # Ends the crash watch.
        await eventually(lambda: decode_releases(blog.state.resources.values())[1].release.finished_at)
        assert ((await blog.outcomes())[1], blog.images()) == (ReleaseState.SUPERSEDED, {"db": "v1"})

    run(test)


def test_rollback_to_operator_release_cannot_remove_protected_service(run: Any) -> None:
    async def test(blog: Blog) -> None:
        process = {"image": "v1", **HOST_ACCESS, "deploy": {"replicas": 0, "labels": {PROGRAM: "blog"}}}
        await blog.deploy(render(web=process))
        with acting_as("ana"):
            await blog.client.releases.start(ReleasePlan(stack="blog"))
            await blog.wait_for_outcome()
        await blog.deploy(render(web={**process, "image": "v2"}))
        with pytest.raises(PermissionDenied, match="its author"):
            await blog.roll_back()
        assert blog.images() == {"web": "v2"}

    run(test)


@pytest.mark.parametrize("kind", ["secrets", "configs"])
def test_rollback_does_not_give_operator_data_to_privileged_service(run: Any, kind: str) -> None:
    async def test(blog: Blog) -> None:
        await blog.deploy(
            render({kind: {"init": {"content": "a"}}}, tool={"image": "v1", kind: ["init"], **HOST_ACCESS})
        )
        await blog.deploy(render(web="v1"))
        await blog.client.services.remove("blog_tool")
        await blog.roll_back("1")
        await blog.client.services.remove("blog_tool")
        with acting_as("ana"):
            await blog.deploy(render({kind: {"init": {"content": "b"}}}, web={"image": "v1", kind: ["init"]}))
        with pytest.raises(FailedPrecondition, match="operator ana"):
            await blog.roll_back("1")
        assert blog.images() == {"web": "v1"}

    run(test)


def test_rollback_does_not_give_host_access_to_operator_settings(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await blog.deploy(render(tool={"image": "v1", **HOST_ACCESS}))
        await blog.deploy(render(web="v1"))
        await blog.client.services.remove("blog_tool")
        await blog.roll_back("1")
        await blog.client.services.remove("blog_tool")
        with acting_as("ana"):
            await blog.deploy(render(web="v1", tool="v2"))
        with pytest.raises(FailedPrecondition, match="operator ana"):
            await blog.roll_back("1")

    run(test)


def test_plan_that_would_stall_leader_is_rejected(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await blog.deploy(render(web="v1"))
        spec, service_id = blog.spec("web"), blog.state.find_service_by_name("blog_web").id
        step = ReleaseStep(verb=PlanAction.LEAVE, name="blog_web", service_id=service_id, spec=spec)
        large = replace(spec, task=replace(spec.task, container=replace(spec.task.container, image="x" * 1_500_000)))
        removals = tuple(ReleaseStep(verb=PlanAction.REMOVE, name=str(each)) for each in range(20_000))
        for steps in (step, step), (replace(step, spec=large),), removals:
            with acting_as("ana"), pytest.raises(InvalidArgument):
                await blog.client.releases.start(ReleasePlan(stack="blog", steps=steps))
        for name in "timeout_s", "idle_s", "watch_s":
            with pytest.raises(InvalidArgument):
                await blog.client.releases.start(ReleasePlan(stack="blog", steps=(step,), **{name: float("nan")}))

    run(test)


def test_rollback_after_manual_image_update_restores_last_release(run: Any) -> None:
    async def test(blog: Blog) -> None:
        for version in "v1", "v2":
            await blog.deploy(render(web=version))
        await blog.client.services.update("blog_web", lambda spec: with_image(spec, "v3", ()))
        await blog.roll_back()
        assert blog.images() == {"web": "v2"}

    run(test)


def test_rollback_that_needs_pruned_network_changes_nothing(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await blog.deploy(render(web={"image": "v1", "x-driver": "docker", "deploy": {"replicas": 0}}))
        await blog.deploy(render(web="v2"), prune=True)
        with pytest.raises(FailedPrecondition, match="a network that blog_web used was removed") as rejected:
            await blog.roll_back()
        assert blog.images() == {"web": "v2"}
        assert "`swarmctl stack history blog 1`" in rejected.value.__notes__[0]
        await blog.deploy((await blog.client.releases.get("blog", 1)).plan.file)

    run(test)


@pytest.mark.parametrize("stopped", [1, 2])
@pytest.mark.parametrize(("status", "outcome"), [(200, ReleaseState.SUCCEEDED), (500, ReleaseState.FAILED)])
def test_http_check_uses_another_task_when_tasks_are_replaced(
    run: Any, monkeypatch: pytest.MonkeyPatch, stopped: int, status: int, outcome: ReleaseState
) -> None:
    async def test(blog: Blog) -> None:
        requested: list[TaskId] = []

        async def respond(_: Client, probe: Probe) -> HttpResult:
            requested.append(probe.task_id)
            if len(requested) > stopped:
                return HttpResult("/", status=status)
            await blog.client.tasks.remove(probe.task_id)
            return HttpResult("/", detail="the task is not running")

        monkeypatch.setattr(http_check, "check_port", respond)
        with suppress(DeployFailed):
            web = {"image": "v1", "ports": ["9300:80"], "deploy": {**QUICK, "replicas": 2}}
            await blog.deploy(render(web=web), check_path="/")
        assert await blog.outcomes() == [outcome]
        assert len(set(requested)) > stopped

    run(test)


def test_service_that_can_sleep_is_checked_before_crash_watch(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def respond(*_: object) -> HttpResult:
        return HttpResult("/", status=500)

    async def test(blog: Blog) -> None:
        monkeypatch.setattr(http_check, "check_port", respond)
        keys = {**QUICK, "x-autoscale": {"min": 0, "max": 2, "target": {"requests": 10}}}
        port = {"target": 80, "published": 9300, "x-ingress": {"http": True}}
        with pytest.raises(DeployFailed, match="returned 500"):
            await blog.deploy(
                render(web={"image": "v1", "ports": [port], "deploy": keys}), stable_s=LONG_S, check_path="/"
            )

    run(test)


@pytest.mark.parametrize(
    ("result", "expected"),
    [
        (HttpResult("/", 404), "is available at http://blog.test:9300"),
        (HttpResult("/", 400), "is published at http://blog.test:9300, but GET / returned 400"),
        (HttpResult("/", 301, needs_https=True), "is published at http://blog.test:9300, but it redirects to HTTPS"),
    ],
)
def test_summary_reports_address_as_available_only_when_it_accepts_requests(
    run: Any, monkeypatch: pytest.MonkeyPatch, result: HttpResult, expected: str
) -> None:
    async def respond(*_: object) -> HttpResult:
        return result

    async def test(blog: Blog) -> None:
        monkeypatch.setattr(http_check, "check_port", respond)
        port = {"target": 80, "published": 9300, "x-ingress": {"host": "blog.test"}}
        await blog.deploy(render(web={"image": "v1", "ports": [port]}))
        (address,) = decode_releases(blog.state.resources.values())[-1].status.addresses
        assert expected in describe_address(address, "It", is_ready=True)

    run(test)


def test_rollback_warns_that_it_dropped_earlier_canary(run: Any) -> None:
    keys = {**QUICK, "replicas": 2, "update_config": {"monitor": "10ms", "x-canary": ["50%:manual"]}}

    async def test(blog: Blog) -> None:
        messages: list[str] = []
        for version in "v1", "v2":
            await blog.deploy(render(web={"image": version, "deploy": keys}, api=version))
        content = render(web={"image": "v3", "deploy": keys}, api="v3")
        options = {"failure_action": "rollback", "progress": lambda event: messages.append(event.message)}
        deploying = asyncio.create_task(blog.deploy(content, stable_s=LONG_S, **options))
        await eventually(lambda: any("watching for early crashes" in each for each in messages))
        await blog.crash("api")
        with pytest.raises(DeployFailed):
            await deploying
        assert blog.images() == {"web": "v1", "api": "v2"}
        assert any("blog_web also lost its earlier update" in each for each in messages)

    run(test)


def test_failed_rollback_does_not_promote_canary_that_it_replaced(run: Any) -> None:
    keys = {**QUICK, "replicas": 2, "update_config": {"monitor": "10ms", "x-canary": ["50%:manual"]}}

    async def test(blog: Blog) -> None:
        for version in "v1", "v2":
            await blog.deploy(render(web={"image": version, "deploy": keys}, api=version))
        messages: list[str] = []
        context = Context(blog.client, CallbackReporter(lambda event: messages.append(event.message)))
        deployment = Deployment(context, DeployOptions(watch_s=LONG_S), DeploymentObserver())
        rolling_back = asyncio.create_task(roll_back_stack(deployment, "blog", "1"))
        await eventually(lambda: any("watching for early crashes" in each for each in messages))
        await blog.client.services.update("blog_web", lambda old: replace(old, task=replace(old.task, force_update=1)))
        await blog.client.services.wait("blog_web")
        await blog.crash("api")
        await rolling_back
        assert deployment.failures
        assert "v1" in [
            blog.state.spec(each.service_id, each.spec_version).task.container.image
            for each in blog.swarm.running("blog_web")
        ]

    run(test)


def test_task_that_its_node_stopped_does_not_fail_release(run: Any) -> None:
    async def test(blog: Blog) -> None:
        messages: list[str] = []
        options = {"stable_s": LONG_S, "progress": lambda event: messages.append(event.message)}
        deploying = asyncio.create_task(blog.deploy(render(web="v1"), **options))
        await eventually(lambda: any("watching for early crashes" in each for each in messages))
        messages.clear()
        task = blog.swarm.running("blog_web")[0]
        status = replace(task.status, state=TaskState.FAILED, error="task: the Docker engine was stopped or restarted")
        await blog.swarm.agents["worker"].report(session.StatusUpdate(task_id=task.id, status=status))
        await eventually(lambda: deploying.done() or any("watching for early crashes" in each for each in messages))
        assert await blog.outcomes() == [ReleaseState.DEPLOYING]
        deploying.cancel()
        await asyncio.wait([deploying])

    run(test)


@pytest.mark.parametrize("has_failed", [False, True])
def test_detached_client_mentions_unchecked_settings_only_if_release_continues(run: Any, has_failed: bool) -> None:
    async def test(blog: Blog) -> None:
        messages: list[str] = []
        context = Context(blog.client, CallbackReporter(lambda event: messages.append(event.message)))
        options = DeployOptions(name="blog", wait=False)
        content = render(web={"image": "v1", "command": "gunicorn blog.wsgi", "ports": ["8000:8000"]})
        deployment = CommandDeployment(context, options, DeploymentObserver())
        await deployment.run(await load_stack(context, [("a", content)], options))
        if has_failed:
            deployment.status = replace(deployment.status, errors=(ReleaseError(code=9, message="failed"),))
        await deployment.report_settings("blog")
        assert any("when the release has finished" in each for each in messages) is not has_failed

    run(test)


def test_leader_keeps_order_after_detached_client_has_left(run: Any) -> None:
    async def test(blog: Blog) -> None:
        web = {"image": "v1", "depends_on": {"job": {"condition": "service_completed_successfully"}}}
        context = Context(blog.client, CallbackReporter(None))
        options = DeployOptions(name="blog", wait=False)
        content = render(web=web, job={"image": "v1", "deploy": {"mode": "replicated-job"}})
        await Deployment(context, options, DeploymentObserver()).run(
            await load_stack(context, [("a", content)], options)
        )
        assert blog.images() == {"job": "v1"}
        job = blog.state.find_service_by_name("blog_job")
        await eventually(
            lambda: any(each.status.state is TaskState.RUNNING for each in blog.state.tasks_of_service(job.id).values())
        )
        (task,) = blog.state.tasks_of_service(job.id).values()
        status = replace(task.status, state=TaskState.COMPLETE)
        await blog.swarm.agents["worker"].report(session.StatusUpdate(task_id=task.id, status=status))
        assert await blog.wait_for_outcome() is ReleaseState.SUCCEEDED
        assert blog.images() == {"job": "v1", "web": "v1"}

    run(test)


def test_error_of_cluster_during_verification_causes_no_rollback(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    read, errors = SnapshotReader.read, [ResourceExhausted("too many requests")]

    async def test(blog: Blog) -> None:
        async def reject_once(*arguments: Any) -> Any:
            if errors and blog.images() == {"web": "v2"}:
                raise errors.pop()
            return await read(*arguments)

        await blog.deploy(render(web="v1"))
        monkeypatch.setattr(SnapshotReader, "read", reject_once)
        with pytest.raises(ResourceExhausted):
            await blog.deploy(render(web="v2"), failure_action="rollback")
        assert ((await blog.outcomes())[-1], blog.images()) == (ReleaseState.FAILED, {"web": "v2"})

    run(test)


def test_client_follows_release_again_after_manager_restart(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(blog: Blog) -> None:
        follow, outages = blog.client.releases.follow, [Unavailable("the node is restarting")]

        async def follow_after_outage(*arguments: Any) -> Any:
            if outages:
                raise outages.pop()
            return await follow(*arguments)

        monkeypatch.setattr(blog.client.releases, "follow", follow_after_outage)
        assert await blog.deploy(render(web="v1")) == 1
        assert not outages

    run(test)


def test_continued_rollback_that_has_paused_is_not_reported_as_complete(run: Any) -> None:
    def running_images(blog: Blog) -> list[str]:
        return [
            blog.state.spec(each.service_id, each.spec_version).task.container.image
            for each in blog.swarm.running("blog_web")
        ]

    async def test(blog: Blog) -> None:
        watched = {"update_config": {"monitor": "10ms"}, "rollback_config": {"monitor": "1h"}}
        for version in "v1", "v2":
            await blog.deploy(render(web={"image": version, "deploy": watched}))
        service = await blog.client.services.get("blog_web")
        await blog.client.services.put_rollback(service.id, service.meta.version)
        await eventually(lambda: running_images(blog) == ["v1"])
        await blog.crash("web")
        await eventually(lambda: blog.state.services[service.id].update_status.state == "rollback_paused")
        record = decode_releases(blog.state.resources.values())[-1]
        saved: list[ReleaseStatus] = []

        async def save(status: ReleaseStatus) -> None:
            saved.append(status)

        status = replace(record.status, state=ReleaseState.ROLLING_BACK, undone=("blog_web",))
        context = Context(blog.client, CallbackReporter(None))
        await Rollout(context, record.unpack_plan(), DeploymentObserver(), status, save).run()
        assert saved[-1].state is ReleaseState.FAILED

    run(test)
