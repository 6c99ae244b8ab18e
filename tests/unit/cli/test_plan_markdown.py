"""Tests that a plan in Markdown is short, contains no secrets, and can't be broken by names or values."""

from __future__ import annotations

import re

from msgspec.structs import replace

from swarmbus.cli.stack.markdown import format_plan_as_markdown
from swarmbus.kit.model.releases.records import PlanAction
from swarmbus.kit.model.specs import Annotations, ContainerSpec, Replicated, ServiceSpec, TaskSpec
from swarmbus.releases.workflows.planning.plan import DeploymentPlan, ServiceStep, TaskImpact
from swarmbus.spec.field_differences import diff_specs
from swarmbus.spec.stack.secret_changes import ObjectDeployStep

SECRET = "hunter2"


def spec(name: str = "s_web", replicas: int = 1, **container: object) -> ServiceSpec:
    return ServiceSpec(
        annotations=Annotations(name=name),
        mode=Replicated(replicas=replicas),
        task=TaskSpec(container=ContainerSpec(**container)),  # type: ignore[arg-type]
    )


def changed(old: ServiceSpec, new: ServiceSpec) -> ServiceStep:
    return ServiceStep(
        verb=PlanAction.UPDATE, name=new.annotations.name, spec=new, old=old, differences=diff_specs(old, new)
    )


def blocks(text: str) -> list[list[str]]:
    """Return the code blocks as a Markdown parser finds them. Only these can contain user text."""
    found: list[list[str]] = []
    fence = ""
    for line in text.splitlines():
        mark = re.match("`{3,}", line)
        if not fence and mark:
            fence = mark[0]
            found.append([])
        elif fence and mark and len(mark[0]) >= len(fence) and not line.strip("`"):
            fence = ""
        elif fence:
            found[-1].append(line)
        else:
            assert re.fullmatch(r"|### .*|<details><summary>All changes</summary>|</details>", line), line
    assert not fence, "a code block is not closed"
    return found


def test_markdown_plan_shows_task_effects_first_and_collapses_field_changes() -> None:
    step = changed(spec(replicas=2, image="shop:1"), spec(replicas=3, image="shop:2"))
    plan = DeploymentPlan(
        stack="s", steps=(step,), effects={"s_web": TaskImpact(replaced=2, started=1, places={"n1": 3})}
    )
    text = format_plan_as_markdown(plan)
    first, every = blocks(text)
    assert text.startswith("### `s`: deploying this changes 1 service\n")
    assert first == ["! s_web changes: replaces 2 tasks, 1 at a time, stop-first; starts 1 task"]
    assert "    task.container.image: shop:1 → shop:2" in every
    assert "    mode.replicas: 2 → 3" in every


def test_every_change_is_listed_without_sensitive_values() -> None:
    old = spec(env=("TOKEN=old", "LEVEL=1"), command=("run", "--password=old"), labels={"auth": "old"})
    new = spec(
        env=(f"TOKEN={SECRET}", "LEVEL=1", f"MORE={SECRET}"),
        command=("run", f"--password={SECRET}"),
        labels={"auth": SECRET},
        args=(SECRET,),
    )
    backup = ObjectDeployStep(
        verb="create", noun="service", name="b", why=f"backs up data to s3://ana:{SECRET}@store.example/x"
    )
    text = format_plan_as_markdown(
        DeploymentPlan(stack="s", steps=(changed(old, new),), backups=(backup,), effects=None)
    )
    assert SECRET not in text
    (_, every) = blocks(text)
    assert "    task.container.env: MORE, TOKEN (not shown)" in every
    assert {"task.container.command", "task.container.labels.auth", "task.container.args"} <= {
        line.strip().partition(":")[0] for line in every
    }


def test_names_and_values_cannot_escape_code_block() -> None:
    evil = "x```\n</details>\n<b>@everybody</b> | `````` \x1b[31m"
    step = changed(spec(image="a"), spec(image=evil))
    effects = {"s_web": TaskImpact(replaced=1, waiting=(evil,)), evil: TaskImpact(stopped=1)}
    text = format_plan_as_markdown(DeploymentPlan(stack=evil, steps=(step,), effects=effects, remarks=(evil,)))
    first, every = blocks(text)
    assert any("</details>" in line for line in first)
    assert any("</details>" in line for line in every)
    title = text.splitlines()[0]
    fence = re.match(r"### (`+) ", title)
    assert fence is not None
    assert title.count(fence[1]) == 2, "the name in the title must be one code span"
    assert "\x1b" not in text


def test_markdown_plan_reports_task_replacement_when_node_data_is_unavailable() -> None:
    for new, expected in (
        (spec(image="b"), "its tasks are replaced"),
        (replace(spec(image="a"), rebalance=True), "no tasks are affected"),
        (spec(image="a", replicas=0), "1 → 0 tasks, the others keep running"),
    ):
        assert expected in format_plan_as_markdown(
            DeploymentPlan(stack="s", steps=(changed(spec(image="a"), new),), effects=None)
        )


def test_plan_without_changes_is_rendered_as_one_line() -> None:
    assert format_plan_as_markdown(
        DeploymentPlan(stack="s", steps=(ServiceStep(verb=PlanAction.LEAVE, name="s_web"),))
    ) == ("### `s`: deploying this changes nothing")


def test_markdown_plan_with_thousands_of_services_fits_pull_request_comment() -> None:
    steps = tuple(ServiceStep(verb=PlanAction.CREATE, name=f"s_{number:050}", spec=spec()) for number in range(5000))
    text = format_plan_as_markdown(DeploymentPlan(stack="s", steps=steps))
    assert len(text) < 65_536
    assert "more" in blocks(text)[0][-1]
