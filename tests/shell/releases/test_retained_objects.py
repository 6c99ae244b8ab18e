"""Tests that deployments, rollbacks, and removals leave retained objects unchanged, with a real dispatcher."""

from __future__ import annotations

import io
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.cli import swarmctl
from swarmbus.cli.formatting.output import CommandOutput
from swarmbus.cli.framework import runner
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import build_command_parser
from swarmbus.client.images import with_image
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.model.apps.app import AppChange
from swarmbus.kit.model.releases.records import PlanAction, ReleasePlan, ReleaseStep
from swarmbus.kit.model.retained_objects import RETAINED_LABEL
from swarmbus.kit.model.specs import Annotations, ConfigSpec, NetworkSpec, SecretSpec, ServiceSpec, UpdateConfig
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import FailureAction, UpdateState
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.operations.apps import fetch_app, store_app_change
from swarmbus.releases.workflows.deploying.deployment import Deployment
from swarmbus.releases.workflows.rollback.rollback_target import deploy_sources
from swarmbus.releases.workflows.rollout.observer import DeploymentObserver
from swarmbus.releases.workflows.stack.options import DeployOptions
from tests.shell.releases.test_releases import Blog, acting_as, render, run
from tests.support.waiting import eventually

__all__ = ["run"]

COMMAND = "swarmctl db rm blog_db"
LABELS = {STACK_LABEL: "blog", RETAINED_LABEL: COMMAND}
RETAINED_LINE = f"blog retains blog_db (to remove it, run `{COMMAND}`)"


async def run_command(blog: Blog, *arguments: str) -> tuple[int, str]:
    group, output = swarmctl._find_command_group(list(arguments)), io.StringIO()
    command, rest = group.find_command(list(arguments[1:]))
    assert command is not None
    flags = swarmctl._parse_arguments(build_command_parser(group, command), command.tail, rest)
    code = await runner._run_and_report(
        command, Context(blog.client, CommandOutput(output, output), SystemClock()), flags
    )
    return code, output.getvalue()


def with_labels(spec: ServiceSpec, labels: dict[str, str]) -> ServiceSpec:
    return replace(spec, annotations=replace(spec.annotations, labels=labels))


async def retain(blog: Blog, command: str = COMMAND) -> None:
    await blog.client.services.update(
        "blog_db", lambda spec: with_labels(spec, {**spec.annotations.labels, RETAINED_LABEL: command})
    )


async def deploy_with_retained_objects(blog: Blog) -> None:
    await blog.deploy(render(web="v1", db="v1"), stable_s=0)
    await retain(blog)
    await blog.client.secrets.create(SecretSpec(annotations=Annotations(name="blog_db-key", labels=LABELS), data=b"x"))
    await blog.client.configs.create(ConfigSpec(annotations=Annotations(name="blog_db-file", labels=LABELS), data=b"x"))
    await blog.client.networks.create(NetworkSpec(annotations=Annotations(name="blog_db-net", labels=LABELS)))


async def deploy_preview(blog: Blog, content: str) -> None:
    options = DeployOptions(name="blog", ttl="1h", resolve_image="never", watch_s=0)
    deployment = Deployment(
        Context(blog.client, CommandOutput(io.StringIO(), io.StringIO()), SystemClock()), options, DeploymentObserver()
    )
    await deploy_sources(deployment, [("stack.yaml", content)])
    assert deployment.is_complete


def list_names(blog: Blog) -> set[str]:
    tables = blog.state.services, blog.state.secrets, blog.state.configs, blog.state.networks
    return {each.name[5:] for table in tables for each in table.values() if each.name.startswith("blog_")}


def test_operator_removes_retained_service_only_after_its_label(run: Any) -> None:
    async def test(blog: Blog) -> None:
        with acting_as("ana"):
            await blog.deploy(render(db="v1"), stable_s=0)
            await retain(blog)
            code, output = await run_command(blog, "service", "rm", "blog_db")
            assert code
            assert f"because it is retained: to remove it, run `{COMMAND}`" in output
            for value in "", "true", "swarmctl db rm other", f"{COMMAND}; id", f"{COMMAND}\n":
                await retain(blog, value)
                _, output = await run_command(blog, "service", "rm", "blog_db")
                assert "--label-rm" in output
            remedy = output.split("`")[1].split()[1:]
            assert (await run_command(blog, *remedy[:2], "--detach", *remedy[2:]))[0] == 0
            assert (await run_command(blog, "service", "rm", "blog_db"))[0] == 0

    run(test)


def test_retained_service_is_never_rolled_back(run: Any) -> None:
    async def test(blog: Blog) -> None:
        update = UpdateConfig(failure_action=FailureAction.ROLLBACK, monitor_s=3600)
        await blog.deploy(render(db="v1"), stable_s=0)
        await retain(blog)
        service = await blog.client.services.update(
            "blog_db", lambda spec: replace(with_image(spec, "v2", ()), update=update)
        )
        await eventually(lambda: [x.spec_version for x in blog.swarm.running("blog_db")] == [service.spec_version])
        await blog.crash("db")
        await eventually(lambda: blog.state.services[service.id].update_status.state is UpdateState.PAUSED)
        code, output = await run_command(blog, "service", "rollback", "blog_db")
        assert code
        assert "cannot roll back service blog_db, because it is retained" in output
        assert blog.images() == {"db": "v2"}
        assert "rollback" not in str([each.remedy for each in (await blog.client.why("blog_db")).issues])

    run(test)


def test_prune_and_rollback_leave_retained_objects(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy_with_retained_objects(blog)
        await blog.client.services.update("blog_db", lambda spec: with_image(spec, "v9", ()))
        before, lines = blog.spec("db"), []
        await blog.deploy(render(web="v2"), prune=True, stable_s=0, progress=lambda event: lines.append(event.message))
        assert sum(RETAINED_LINE in line for line in lines) == 1
        lines.clear()
        file = render({"secrets": {"blog_db-key": {"external": True}}}, web={"image": "v3", "secrets": ["blog_db-key"]})
        await blog.deploy(file, prune=True, stable_s=0, progress=lambda event: lines.append(event.message))
        assert not any("retains" in line for line in lines), "the file still uses the objects"
        await blog.roll_back("1", prune=True, watch_s=0)
        assert blog.images() == {"web": "v1", "db": "v9"}
        assert blog.spec("db") == before
        assert list_names(blog) >= {"db", "db-key", "db-file", "db-net"}
        assert all("blog_db" not in each.images for each in (await blog.client.releases.list("blog"))[1:])

    run(test)


def test_stack_rm_leaves_retained_objects_and_those_that_they_use(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await blog.client.configs.create(
            ConfigSpec(annotations=Annotations(name="blog_used", labels={STACK_LABEL: "blog"}), data=b"x")
        )
        await deploy_with_retained_objects(blog)
        assert (await run_command(blog, "service", "update", "-d", "--config-add", "blog_used", "blog_db"))[0] == 0
        await store_app_change(blog.client, "blog", AppChange.of_variables({"KEY": "a"}))
        for user in "ana", "admin":
            with acting_as(user):
                code, output = await run_command(blog, "stack", "rm", "blog")
            assert (code, output.splitlines()[-1]) == (0, RETAINED_LINE)
            assert list_names(blog) - {"default"} == {"db", "db-key", "db-file", "db-net", "used"}
            assert (await fetch_app(blog.client, "blog")).environment == {"KEY": "a"}
        for command in ("ls",), ("ps", "blog"), ("services", "blog"):
            code, output = await run_command(blog, "stack", *command)
            assert code == 0
            assert "blog" in output
        assert "only retained services" in (await run_command(blog, "stack", "rollback", "blog"))[1]
        with pytest.raises(FailedPrecondition, match="is permanent"):
            await deploy_preview(blog, render(web="v2"))
        await blog.deploy(render(web="v2"), stable_s=0)

    run(test)


def test_stack_file_cannot_define_retained_object(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy_with_retained_objects(blog)
        with pytest.raises(FailedPrecondition, match="defines service blog_db, but a retained service has that name"):
            await blog.deploy(render(web="v2", db="v2"))
        with pytest.raises(
            FailedPrecondition, match="defines config blog_db-file, but a retained config has that name"
        ):
            await blog.deploy(
                render({"configs": {"db-file": {"content": "y"}}}, web={"image": "v2", "configs": ["db-file"]})
            )
        with pytest.raises(InvalidArgument, match=f"cannot have the label {RETAINED_LABEL}"):
            await blog.deploy(render(web={"image": "v2", "deploy": {"labels": {RETAINED_LABEL: "true"}}}))
        assert blog.images() == {"web": "v1", "db": "v1"}

    run(test)


def test_leader_protects_retained_service_from_client_that_ignores_label(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy_with_retained_objects(blog)
        service = await blog.client.services.get("blog_db")
        with pytest.raises(FailedPrecondition, match="cannot replace service blog_db"):
            await blog.client.services.update(
                "blog_db", lambda spec: with_labels(with_image(spec, "v2", ()), {STACK_LABEL: "blog"})
            )
        step = ReleaseStep(verb=PlanAction.REMOVE, name="blog_db", service_id=service.id, old=service.spec)
        release = await blog.client.releases.start(ReleasePlan(stack="blog", removals=(step,)))
        await blog.wait_for_outcome()
        (error,) = (await blog.client.releases.get("blog", release.number)).errors
        assert "cannot remove service blog_db" in error.message
        assert blog.spec("db") == service.spec

    run(test)


def test_service_of_preview_is_retained_only_without_its_expiry_label(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy_preview(blog, render(web="v1", db="v1"))
        with pytest.raises(FailedPrecondition, match="would still expire"):
            await retain(blog)
        await blog.client.services.update("blog_db", lambda spec: with_labels(spec, LABELS))
        await deploy_preview(blog, render(web="v2"))
        assert "UTC" in (await run_command(blog, "stack", "ls"))[1]
        code, output = await run_command(blog, "stack", "rm", "blog")
        assert (code, output.splitlines()[-1]) == (0, f"blog retains service blog_db (to remove it, run `{COMMAND}`)")
        assert blog.images() == {"db": "v1"}

    run(test)
