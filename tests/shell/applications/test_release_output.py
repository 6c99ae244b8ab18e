"""Tests what an application's user reads after a release succeeds, fails, or starts to crash later."""

from __future__ import annotations

import asyncio
import re
import shlex
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from swarmbus.cli.stack.deploy_command import CommandDeployment
from swarmbus.client.client import Client
from swarmbus.dispatcher.core.health.remedies import format_restart_command
from swarmbus.features.applications.workflows.settings import restart_app
from swarmbus.features.applications.workflows.source import directory_deploy
from swarmbus.features.applications.workflows.source.app_setup import SetupOffer
from swarmbus.kit.errors import NotFound
from swarmbus.kit.messages import session
from swarmbus.kit.messages.diagnosis import WhyReply
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.messages.releases import ReleaseReply
from swarmbus.kit.model.ids import ResourceId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.published_addresses import PublishedAddress
from swarmbus.kit.model.releases.records import (
    HintScope,
    PlanAction,
    Release,
    ReleasePlan,
    ReleaseState,
    SettingsReport,
)
from swarmbus.kit.model.releases.remedies import suggest_history, suggest_other_check
from swarmbus.kit.model.spec_edits import add_labels
from swarmbus.kit.model.specs import HealthCheck, IngressConfig, PortConfig
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.progress import Progress, SlotProgress, Stage
from swarmbus.kit.model.workloads.app_variables import PROGRAM
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.releases.core.rollout.display import UNRESPONSIVE_S, ProgressQueue
from swarmbus.releases.workflows.deploying.deploy_output import format_deploy_result
from swarmbus.releases.workflows.deploying.deployment import Deployment
from swarmbus.releases.workflows.planning.plan import Access, DeploymentPlan, ServiceStep, format_access
from swarmbus.releases.workflows.rollback.rollback import roll_back_stack
from swarmbus.releases.workflows.rollout.observer import DeploymentObserver
from swarmbus.releases.workflows.stack.options import DeployOptions
from tests.shell.applications.test_app_releases import command, process, read_web, set_mode
from tests.shell.applications.test_app_variables import server as server
from tests.shell.applications.test_daily_commands import Swarmctl
from tests.shell.applications.test_daily_commands import swarmctl as swarmctl
from tests.shell.releases.test_releases import Blog, render
from tests.shell.releases.test_releases import run as run
from tests.support.waiting import eventually
from tests.unit.applications.test_log_hints import BARE
from tests.unit.applications.test_tracebacks import ERROR, MIGRATION

ORCHESTRATOR_WORDS = re.compile(r"stack|driver|\bpin|\bx-|swarmctl service")
WEB = add_labels(BARE, {PROGRAM: "here"})


async def push(blog: Blog, directory: Path, image: str, commit: str, output: list[str] | None = None) -> Deployment:
    (directory := directory / "blog").mkdir(exist_ok=True)
    (directory / "stack.yaml").write_text(render(web=process(image)))
    deployment = command(blog, output, resolve_image="never", watch_s=0.01 if output is None else 3600)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(directory_deploy, "read_commit", lambda _: (commit * 40, "subject", False))
        await directory_deploy.deploy_app(deployment, directory, SetupOffer())
    return deployment


async def list_issues(blog: Blog) -> list[Issue]:
    return [each for each in await blog.client.issues.list() if each.stack == "blog"]


async def crash(blog: Blog) -> None:
    """Crash the web process, and wait for its replacement."""
    (task,) = blog.swarm.running("blog_web")
    status = replace(task.status, state=TaskState.FAILED, exit_code=1, error="exit status 1")
    status = replace(status, timestamp=SystemClock().wall())
    await blog.swarm.agents["worker"].report(session.StatusUpdate(task_id=task.id, status=status))
    await eventually(lambda: [each for each in blog.swarm.running("blog_web") if each.id != task.id])


def test_last_line_has_only_main_address() -> None:
    name, secure = (
        WEB.annotations.name,
        PortConfig(target_port=80, published_port=443, ingress=IngressConfig(tls_secret="shop")),
    )
    numbered = PublishedAddress(
        service=name,
        port=PortConfig(target_port=80, published_port=32367),
        host="10.0.0.5",
        is_http=True,
        is_on_every_node=True,
    )
    domain = PublishedAddress(service=name, port=secure, host="shop.test", is_http=True)

    def describe(*addresses: PublishedAddress) -> str:
        services = [Service(id="s", spec=WEB)]
        return format_deploy_result("shop", services, addresses, is_ready=True, as_lines=False, ailing=())

    assert describe(numbered) == "shop is available at http://10.0.0.5:32367"
    assert describe(replace(numbered, problem="it redirects"), domain) == "shop is available at https://shop.test"


def test_last_line_has_pushed_commit_when_image_is_unchanged(run: Any, tmp_path: Path) -> None:
    async def test(blog: Blog) -> None:
        await push(blog, tmp_path, "v1", "a")
        deployment = await push(blog, tmp_path, "v1", "b")
        assert await deployment.describe_result("blog", as_lines=False) == "blog:bbbbbbb is running"
        await push(blog, tmp_path, "v2", "c")
        await roll_back_stack(deployment := command(blog), "blog", "bbbbbbb", is_app=True)
        assert await deployment.describe_result("blog", as_lines=False) == "blog:bbbbbbb is running"

    run(test)


def test_warnings_precede_last_line(run: Any, tmp_path: Path) -> None:
    async def test(blog: Blog) -> None:
        output: list[str] = []
        context = Context(blog.client, CallbackReporter(lambda event: output.append(event.message)))
        deployment = CommandDeployment(context, DeployOptions(name="blog"), DeploymentObserver())
        pushed = await push(blog, tmp_path, "v1", "a")
        deployment.number = pushed.number
        deployment.status = replace(pushed.status, settings=(SettingsReport(service="blog_web", warnings=("late",)),))
        await deployment.report("blog", output.append)
        assert output == ["warning: late", "blog:aaaaaaa is running"]

    run(test)


@pytest.mark.parametrize("is_first", [False, True])
def test_slow_start_gets_port_hint_only_in_first_release(is_first: bool) -> None:
    container = replace(WEB.task.container, health_check=HealthCheck(test=("TCP", "80")))
    spec, out = replace(WEB, task=replace(WEB.task, container=container)), []
    slots = (SlotProgress(slot=1, task_id="t", state=TaskState.STARTING),)
    progress = Progress(service_id="s", name="web", stage=Stage.WORKING, done=0, desired=1, slots=slots)
    step, queue = Mock(old=None if is_first else spec), ProgressQueue(out)
    queue.add([Mock(step=step, progress=progress, service=Service(id="s", spec=spec))])
    for now in 0, UNRESPONSIVE_S:
        queue.show(now)
    assert ("PORT" in out[-1].progress.message) == is_first


def test_failure_has_cause_first_and_application_commands(
    run: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(blog: Blog) -> None:
        monkeypatch.setattr(Client, "last_log_lines", AsyncMock(return_value=MIGRATION))
        output: list[str] = []
        pushing = asyncio.create_task(push(blog, tmp_path, "v1", "a", output))
        await eventually(lambda: "watching for early crashes" in str(output) or blog.swarm.running("blog_web"))
        while not pushing.done():
            with suppress(IndexError):
                await blog.crash("web")
            await asyncio.sleep(1)
        notes = (await pushing).failures["blog_web"].__notes__
        assert notes[0] == f"  last exception: {ERROR}"
        assert (str(notes).count("File "), "unknown" in str(notes)) == (1, False)
        assert output[-1].endswith("`swarmctl app rm blog`")
        with pytest.raises(NotFound) as missing:
            await roll_back_stack(command(blog), "blog", "99", is_app=True)
        assert missing.value.__notes__ == ["`swarmctl history --app blog` lists its releases"]

    run(test)


def test_rolled_back_release_is_reported_without_stack(run: Any, tmp_path: Path) -> None:
    async def test(blog: Blog) -> None:
        await push(blog, tmp_path, "v1", "a")
        pushing = asyncio.create_task(push(blog, tmp_path, "v2", "b", output := []))
        while not pushing.done():
            await asyncio.sleep(1)
            running = blog.swarm.running("blog_web")
            if (
                running
                and blog.images()["web"] == "v2"
                and running[0].spec_version == blog.state.find_service_by_name("blog_web").spec_version
            ):
                await blog.crash("web")
        assert output[-3:] == [
            "rolling back blog_web",
            "release 2 of blog: rolled back",
            "the previous version of blog runs again; fix the cause, and try again",
        ]
        await asyncio.sleep(20)
        explained = [f"{each.text}: {each.remedy}" for each in await list_issues(blog)]
        assert "`swarmctl history --app blog --release 2`" in str(explained)
        assert not ORCHESTRATOR_WORDS.search(str(explained))

    run(test)


@pytest.mark.parametrize(
    ("change", "named", "restored"),
    [("code", "release 3 (bbbbbbb)", ("v1", "a", 1)), ("variable", "release 4 (env set MODE)", ("v2", "a", 1))],
)
@pytest.mark.parametrize("recovered_s", [11, 60], ids=["slow loop", "fast loop"])
def test_late_crashes_name_release_and_its_rollback(
    run: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: str, named: str, restored: Any, recovered_s: int
) -> None:
    monkeypatch.setattr("swarmbus.dispatcher.core.health.slots.RECOVERED_S", recovered_s)

    async def test(blog: Blog) -> None:
        await push(blog, tmp_path, "v1", "a")
        await set_mode(blog, "a")
        await push(blog, tmp_path, "v2", "b")
        if change == "variable":
            await set_mode(blog, "b")
        await restart_app(command(blog), "blog")
        await asyncio.sleep(12)
        for crashes in 1, 2:
            await crash(blog)
            assert f"started with {named}" in (await list_issues(blog))[0].remedy
            await asyncio.sleep(12)
            issues = await list_issues(blog)
            assert len(issues) == crashes - 1
        assert f"started with {named}" in issues[0].remedy
        _, _, _, to, _, app = issues[0].commands[-1].argv
        await roll_back_stack(command(blog), app, to, is_app=True)
        assert await read_web(blog) == restored
        await crash(blog)
        assert "started with" not in (await list_issues(blog))[0].remedy

    run(test)


def test_old_release_is_not_blamed(run: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmbus.dispatcher.core.health.releases.SUSPECTED_S", 5)

    async def test(blog: Blog) -> None:
        await push(blog, tmp_path, "v1", "a")
        await push(blog, tmp_path, "v2", "b")
        await asyncio.sleep(12)
        await crash(blog)
        assert "started with" not in (await list_issues(blog))[0].remedy
        restart = format_restart_command(blog.state.find_service_by_name("blog_web"))
        assert restart.text == "`swarmctl app restart blog --process web`"

    run(test)


def test_history_and_why_speak_of_application(swarmctl: Swarmctl, monkeypatch: pytest.MonkeyPatch) -> None:
    release = Release(
        id=ResourceId("r"), stack="blog", number=1, by="user 0 on n1", started_at=1.0, state=ReleaseState.SUCCEEDED
    )
    reply = ReleaseReply(release=release, plan=ReleasePlan(stack="blog", file="services: {}"))
    monkeypatch.setattr("swarmbus.client.releases.Releases.get", AsyncMock(return_value=reply))
    shown = swarmctl(shlex.join(suggest_history("blog", is_app=True, number=1).commands[0].argv[1:]))
    assert shown.startswith("release 1 of blog: succeeded\n")
    assert ("services:" in shown, "by root on n1" in shown) == (False, True)
    monkeypatch.setattr(Client, "why", AsyncMock(return_value=WhyReply(noun="stack", name="blog")))
    assert swarmctl("why blog") == "application blog is in its desired state\n"
    assert '"stack"' in swarmctl("why blog --json")


def test_host_access_of_application_names_no_driver() -> None:
    name = WEB.annotations.name
    access = Access(kind="host access", name="driver process", services=(name,), is_new=True)
    plan = DeploymentPlan(
        stack="shop", steps=(ServiceStep(verb=PlanAction.CREATE, name=name, spec=WEB),), access=(access,)
    )
    assert format_access(plan) == [f"! new host access of {name}: runs without a container"]


@pytest.mark.parametrize(("is_app", "is_generated"), [(False, False), (True, False), (True, True)])
def test_hint_names_key_only_for_stack_file(*, is_app: bool, is_generated: bool) -> None:
    plan = ReleasePlan(stack="shop", file="text", is_app=is_app, hint_scope=HintScope(keeps_replicas=is_generated))
    assert ("x-verify" in suggest_other_check(plan)) != is_generated
