"""Tests what waits, deployments, and ``env set`` report about canary releases, against the leader's real decisions."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from swarmbus import CanaryStep, Client, DeployFailed, FailedPrecondition, deploy_stack
from swarmbus.features.applications.workflows.environment import change_variables
from swarmbus.kit.convergence.tracker import Progress, Stage
from swarmbus.kit.messages.control import CallerInfo
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.port_responses import HttpResult
from swarmbus.kit.model.releases.records import PlanAction, ReleasePlan, ReleaseState, ReleaseStatus, ReleaseStep
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.specs import UpdateConfig
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import FailureAction, TaskState, UpdateState
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.operations.apps import fetch_app
from swarmbus.operations.context import CallbackReporter, Context, ProgressCallback, ProgressEvent
from swarmbus.releases.core.rollout.events import Probe
from swarmbus.releases.workflows.deploying.deployment import Deployment
from swarmbus.releases.workflows.rollout import http_check
from swarmbus.releases.workflows.rollout.observer import DeploymentObserver
from swarmbus.releases.workflows.rollout.rollout import Rollout
from swarmbus.releases.workflows.stack.options import DeployOptions
from tests.support.fakes.app_files import skip_release_checks
from tests.support.running import run_async
from tests.support.simulated.autoscaled_swarm import an_autoscaled_spec
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.support.simulated.simulated_control import client_of
from tests.support.waiting import scaled
from tests.unit.dispatcher.test_sleeping_services import set_replicas

LONG = UpdateConfig(canary=(CanaryStep(percent=50, duration_s=86400),))
APP = """
services:
  web:
    image: IMAGE
    x-driver: fake
    deploy: {replicas: 4, labels: {swarmbus.program: here}, update_config: {x-canary: ["25%:manual"]}}
"""
WORKER = """
  worker:
    image: v1
    x-driver: fake
    deploy: {labels: {swarmbus.program: here}, update_config: {failure_action: rollback}}
"""
JOB = """
  release: {image: v1, x-driver: fake, depends_on: [web], deploy: {mode: replicated-job}}
"""


def with_running_clock(test: Callable[[MemorySwarm, Client], Awaitable[None]]) -> Callable[[], None]:
    """Run a test while the cluster's time passes quickly. The client is an admin."""

    async def advance_time(swarm: MemorySwarm) -> None:
        while True:
            swarm.advance_time(1)
            await asyncio.sleep(0.001)

    async def whoami() -> CallerInfo:
        return CallerInfo(role=UserRole.ADMIN)

    async def run() -> None:
        swarm = MemorySwarm(1)

        async def version() -> SimpleNamespace:
            return SimpleNamespace(at=swarm.now)

        async with client_of(swarm) as client, asyncio.timeout(scaled(20)), asyncio.TaskGroup() as group:
            client.whoami, client.version = whoami, version
            clock = group.create_task(advance_time(swarm))
            await test(swarm, client)
            clock.cancel()

    return lambda: run_async(run())


def start_canary(swarm: MemorySwarm, config: UpdateConfig) -> None:
    swarm.create_service(a_service_spec(replicas=2, update=config))
    swarm.settle()
    swarm.set_image("web", "v2")
    swarm.settle()


async def deploy(client: Client, image: str, more: str = "") -> None:
    content = APP.replace("IMAGE", image) + more
    await deploy_stack(client, content=content, name="shop", stable_s=0, resolve_image="never")


async def set_bad_variable(
    swarm: MemorySwarm, client: Client, crashing: str, progress: ProgressCallback | None = None
) -> None:
    """Set a variable that crashes one service, and check that the change is reverted."""

    def crash(task: Task) -> TaskState | None:
        template = swarm.state.spec(task.service_id, task.spec_version)
        is_bad = template.annotations.name == crashing and "BAD=1" in template.task.container.env
        return TaskState.FAILED if is_bad else None

    swarm.behavior = crash
    deployment = Deployment(Context(client, CallbackReporter(progress)), DeployOptions(watch_s=0), DeploymentObserver())
    await change_variables(deployment, "shop", {"BAD": "1"})
    assert list(deployment.failures) == [crashing]
    assert (await fetch_app(client, "shop")).environment == {}
    assert swarm.service("shop_web").spec.task.container.env == ()


def list_images(swarm: MemorySwarm) -> list[str]:
    tasks = swarm.state.tasks_of_service(swarm.service("shop_web").id).values()
    return sorted(swarm.images(task for task in tasks if task.desired_state is TaskState.RUNNING))


# -- waiting


@with_running_clock
async def test_wait_fails_when_another_update_replaces_canary(swarm: MemorySwarm, client: Client) -> None:
    def replace_canary(_: Progress) -> None:
        if swarm.service().spec.task.container.image == "v2":
            swarm.set_image("web", "v3", UpdateConfig(canary=(CanaryStep(percent=50, duration_s=1),)))

    start_canary(swarm, LONG)
    with pytest.raises(FailedPrecondition, match="another update replaced the canary"):
        await client.services.wait("web", on_progress=replace_canary)


@with_running_clock
async def test_wait_fails_when_service_is_scaled_during_rollback_of_canary(swarm: MemorySwarm, client: Client) -> None:
    def abort_and_scale(_: Progress) -> None:
        if get_canary_status(swarm.service()):
            swarm.update_service("web", abort=True)
            swarm.scale("web", 3)

    start_canary(swarm, LONG)
    with pytest.raises(FailedPrecondition, match="rolled back"):
        await client.services.wait("web", on_progress=abort_and_scale)


@with_running_clock
async def test_wait_stops_when_canary_has_no_replicas(swarm: MemorySwarm, client: Client) -> None:
    start_canary(swarm, LONG)
    swarm.scale("web", 0)
    assert (await client.services.wait("web", timeout_s=scaled(5))).stage is Stage.AWAITING_PROMOTION


@with_running_clock
async def test_wait_reports_limits_of_canary_result(swarm: MemorySwarm, client: Client) -> None:
    start_canary(swarm, UpdateConfig(canary=(CanaryStep(percent=50, duration_s=5),)))
    progress = await client.services.wait("web")
    assert progress.stage is Stage.CONVERGED
    assert progress.message.startswith("canary judged only by its tasks")


@with_running_clock
async def test_wait_fails_for_failed_canary_when_failure_action_is_continue(swarm: MemorySwarm, client: Client) -> None:
    start_canary(
        swarm, UpdateConfig(canary=(CanaryStep(percent=50, is_manual=True),), failure_action=FailureAction.CONTINUE)
    )
    swarm.end_task(next(task for task in swarm.running() if task.spec_version == 2), TaskState.FAILED)
    swarm.advance_time(30)
    with pytest.raises(FailedPrecondition, match="update paused after the canary failed"):
        await client.services.wait("web")
    with pytest.raises(FailedPrecondition, match="is paused"):
        await client.services.promote("web")


# -- deployments


def test_deploy_rotates_secret_and_removes_canary_steps(tmp_path: Path) -> None:
    @with_running_clock
    async def check(swarm: MemorySwarm, client: Client) -> None:
        content = APP.replace("IMAGE", "v1") + f"    secrets: [key]\nsecrets: {{key: {{file: {tmp_path}/key}}}}\n"
        for key, text in (("old", content), ("new", content.replace('x-canary: ["25%:manual"]', "parallelism: 1"))):
            (tmp_path / "key").write_text(key)
            result = await deploy_stack(client, content=text, name="shop", stable_s=0, resolve_image="never")
        service = swarm.service("shop_web")
        (secret,) = service.spec.task.container.secrets
        assert (result.converged, service.spec.update.canary) == (True, ())
        assert swarm.state.secrets[secret.secret_id].spec.data == b"new"

    check()


@with_running_clock
async def test_deploy_fails_when_job_needs_service_that_awaits_promotion(swarm: MemorySwarm, client: Client) -> None:
    await deploy(client, "v1")
    with pytest.raises(DeployFailed, match="shop_release needs the new version of shop_web"):
        await deploy(client, "v2", JOB)
    assert swarm.state.find_service_by_name("shop_release") is None
    assert list_images(swarm) == ["v1"] * 4 + ["v2"]


@with_running_clock
async def test_deploy_does_not_wait_for_run_of_scheduled_job(swarm: MemorySwarm, client: Client) -> None:
    job = "{mode: replicated-job, x-schedule: '0 * * * *', placement: {constraints: [node.hostname==busy]}}"
    content = f"services: {{report: {{image: v1, x-driver: fake, deploy: {job}}}}}\n"
    await deploy_stack(client, content=content, name="shop", resolve_image="never")
    swarm.advance_time(3600)
    assert any(not task.status.state.terminal for task in swarm.state.tasks.values())
    assert (await deploy_stack(client, content=content, name="shop", resolve_image="never")).converged


@pytest.mark.parametrize("remaining", [1, 0])
def test_http_check_skips_tasks_that_autoscaling_stops(remaining: int, monkeypatch: pytest.MonkeyPatch) -> None:
    @with_running_clock
    async def check(swarm: MemorySwarm, client: Client) -> None:
        spec = an_autoscaled_spec(0, 2, "requests=10")
        swarm.create_service(replace(spec, annotations=replace(spec.annotations, labels={STACK_LABEL: "s"})))
        set_replicas(swarm, 2)
        requested, messages, saved = [], [], []

        async def respond(_: Client, probe: Probe) -> HttpResult:
            requested.append(probe.task_id)
            set_replicas(swarm, remaining)
            return HttpResult("/", status=200 if probe.task_id in {each.id for each in swarm.running()} else 0)

        async def save(status: ReleaseStatus) -> None:
            saved.append(status)

        monkeypatch.setattr(http_check, "check_port", respond)
        service = swarm.service()
        step = ReleaseStep(
            verb=PlanAction.LEAVE, name="web", service_id=service.id, spec=service.spec, old=service.spec
        )
        plan, status = ReleasePlan(stack="s", steps=(step,), is_path_chosen=True), ReleaseStatus(already_failing=())
        await Rollout(
            Context(client, CallbackReporter(messages.append)), plan, DeploymentObserver(), status, save
        ).run()
        assert (saved[-1].state, bool(requested)) == (ReleaseState.SUCCEEDED, True)
        assert ("returned 200" if remaining else "got no test request") in str(messages)

    check()


# -- variables


@with_running_clock
async def test_env_set_restores_values_without_canary(swarm: MemorySwarm, client: Client) -> None:
    def promote_before_restoring(event: ProgressEvent) -> None:
        if event.message.startswith("restoring"):
            swarm.update_service("shop_web", promote=True)
            swarm.advance_time(120)

    await deploy(client, "v1", WORKER)
    await set_bad_variable(swarm, client, "shop_worker", promote_before_restoring)
    service = swarm.service("shop_web")
    assert service.previous_spec.task.container.env == ("BAD=1",)
    assert service.update_status.state is UpdateState.ROLLBACK_COMPLETED


@with_running_clock
async def test_env_set_does_not_promote_earlier_canary_when_it_restores_values(
    swarm: MemorySwarm, client: Client
) -> None:
    await deploy(client, "v1", WORKER)
    await deploy(client, "v2", WORKER)
    await set_bad_variable(swarm, client, "shop_worker")
    assert list_images(swarm) == ["v1"] * 4 + ["v2"]


@with_running_clock
async def test_env_set_restores_values_that_break_service_during_canary(swarm: MemorySwarm, client: Client) -> None:
    await deploy(client, "v1")
    await deploy(client, "v2")
    await set_bad_variable(swarm, client, "shop_web")
    assert list_images(swarm) == ["v1"] * 4


@with_running_clock
async def test_redeploying_running_version_clears_rollback_issue(swarm: MemorySwarm, client: Client) -> None:
    await deploy(client, "v1", WORKER)
    swarm.behavior = lambda task: TaskState.FAILED if task.spec_version == 2 else None
    with pytest.raises(DeployFailed):
        await deploy(client, "v1", WORKER.replace("v1", "broken"))
    swarm.advance_time(60)
    assert [issue.kind for issue in await client.issues.list()] == ["update"]
    running = swarm.running("shop_worker")
    await deploy(client, "v1", WORKER)
    assert await client.issues.list() == ()
    assert swarm.running("shop_worker") == running


@pytest.mark.parametrize("is_paused", [False, True])
@pytest.mark.parametrize("steps", ["x-canary: ['25%:manual']", "delay: 1000h"])
def test_deployment_of_only_a_secret_reports_held_update(tmp_path: Path, steps: str, is_paused: bool) -> None:
    async def deploy_value(client: Client, image: str, value: str, *, wait: bool = True) -> None:
        (tmp_path / "key").write_text(value)
        content = APP.replace("IMAGE", image).replace('x-canary: ["25%:manual"]', steps)
        content += f"    secrets: [key]\nsecrets:\n  key: {{file: {tmp_path}/key}}\n"
        await deploy_stack(
            client, content=content, name="shop", stable_s=0, resolve_image="never", wait=wait, progress=events.append
        )

    async def test(swarm: MemorySwarm, client: Client) -> None:
        await deploy_value(client, "v1", "one")
        await deploy_value(client, "v2", "one", wait=False)
        if is_paused:
            await client.services.pause("shop_web")
            with pytest.raises(DeployFailed, match="the update is paused"):
                await deploy_value(client, "v2", "two")
            assert swarm.service("shop_web").update_status.state is UpdateState.PAUSED
        else:
            await deploy_value(client, "v2", "two", wait=False)
        assert ("service shop_web keep the old version" in str(events)) == (is_paused or "canary" in steps)

    events: list[ProgressEvent] = []
    with_running_clock(test)()


@pytest.fixture(autouse=True)
def without_exec_sessions(monkeypatch: pytest.MonkeyPatch) -> None:
    skip_release_checks(monkeypatch)
