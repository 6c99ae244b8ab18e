"""Tests the summary of a release's changes, the dry run of a rollback, and the check for a newer release."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.kit.errors import Conflict
from swarmbus.kit.model.apps.app import AppChange
from swarmbus.kit.model.releases.changes import CHANGES_MAX, list_changes, summarize_plan
from swarmbus.kit.model.releases.records import PlanAction, ReleasePlan, ReleaseStep
from swarmbus.kit.model.specs import Annotations, ServiceSpec
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.releases.workflows.deploying.deployment import Deployment
from swarmbus.releases.workflows.planning.change_text import (
    ImageChange,
    find_earlier_release,
    format_image_change,
    summarize_changes,
)
from swarmbus.releases.workflows.rollback.rollback import roll_back_stack
from swarmbus.releases.workflows.rollout.observer import DeploymentObserver
from swarmbus.releases.workflows.stack.options import DeployOptions
from tests.shell.releases.test_releases import QUICK, Blog, acting_as, render, run
from tests.shell.releases.test_stack_rollback import deploy, roll_back

__all__ = ["run"]


def test_summary_names_changes_without_values(run: Any) -> None:
    async def test(blog: Blog) -> None:
        web = {"image": "shop:2", "environment": {"KEY": "hunter2"}, "deploy": {**QUICK, "replicas": 2}}
        await deploy(blog, render(web="shop:1", old="redis:7"))
        for _ in range(2):
            await deploy(blog, render(web={**web, "command": ["hunter2"]}), prune=True)
        history = await blog.client.releases.list("blog")
        assert [summarize_changes(each, "blog", is_whole=True) for each in list_changes(history)] == [
            "added web (shop:1); added old (redis:7)",
            "shop:1 → shop:2; removed old; replicas 1 → 2; changed variable KEY; changed command",
            "no changes",
        ]
        assert summarize_changes(history[1].changes, "blog").endswith("replicas 1 → 2; 2 more")
        assert "hunter2" not in repr(history)
        older = [replace(each, changes=None) for each in history]
        assert [summarize_changes(x, "blog") for x in list_changes(older)] == ["shop:1; redis:7", "shop:1 → shop:2", ""]
        changes = [("shop:2", "shop:1"), ("shop:9", "shop:2"), ("shop:1", "shop:2"), ("shop:2", "shop:3")]
        found = [find_earlier_release(ImageChange(service="blog_web", old=a, new=b), history) for a, b in changes]
        assert found == [1, 3, 0, 0]

    run(test)


def test_summary_is_bounded_and_names_application_variables() -> None:
    spec = ServiceSpec(annotations=Annotations(name="a"))
    steps = tuple(ReleaseStep(verb=PlanAction.CREATE, name=f"s{number}", spec=spec) for number in range(500))
    assert len(summarize_plan(ReleasePlan(stack="blog", steps=steps), {})) == CHANGES_MAX + 1
    plan = ReleasePlan(stack="blog", is_partial=True, change=AppChange.of_variables({"B": "hunter2", "A": None}))
    assert summarize_changes(summarize_plan(plan, {}), "blog") == "changed variables A, B"


def test_same_tag_is_distinguished_by_digest() -> None:
    old, new = (f"shop:4@sha256:{letter * 64}" for letter in "ab")
    assert format_image_change(old, new) == f"shop:4@{'a' * 12} → shop:4@{'b' * 12}"
    assert format_image_change(old, "shop:1") == "shop:4 → shop:1"


def test_dry_run_warns_and_changes_nothing(run: Any) -> None:
    async def test(blog: Blog) -> None:
        with acting_as("ana"):
            await deploy(blog, render(web="v1"))
        await deploy(blog, render(web="v2", api="v2"))
        lines: list[str] = []
        context = Context(blog.client, CallbackReporter(lambda event: lines.append(event.message)))
        deployment = Deployment(context, DeployOptions(), DeploymentObserver())
        plan = await roll_back_stack(deployment, "blog", "1", is_dry_run=True)
        assert [(each.name, each.verb) for each in plan.steps] == [("blog_web", PlanAction.UPDATE)]
        assert "operator ana may have written release 1" in "\n".join(lines)
        assert "blog_api is not in that release" in "\n".join(lines)
        assert (blog.images()["web"], len(await blog.outcomes())) == ("v2", 2)

    run(test)


def test_release_is_rejected_after_newer_one(run: Any) -> None:
    async def test(blog: Blog) -> None:
        for version in "v1", "v2":
            await deploy(blog, render(web=version))
        with pytest.raises(Conflict, match="release 2 of stack blog was started in the meantime"):
            await roll_back(blog, "1", follows=1)
        plan = (await blog.client.releases.get("blog", 2)).plan
        with pytest.raises(Conflict, match="in the meantime"):
            await blog.client.releases.start(replace(plan, follows=1))
        await roll_back(blog, "1", follows=2)
        assert blog.images() == {"web": "v1"}

    run(test)


def test_detached_rollback_removes_services_last(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, render(web="v1"))
        await deploy(blog, render(web="v2", api="v2"))
        await roll_back(blog, "1", prune=True, wait=False)
        plan = (await blog.client.releases.get("blog", 3)).plan
        assert [each.name for each in plan.removals] == ["blog_api"]
        await blog.wait_for_outcome()
        assert blog.images() == {"web": "v1"}

    run(test)
