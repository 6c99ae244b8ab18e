"""Formats a deployment plan as a Markdown pull request comment: a summary first, with the field changes collapsed.

The comment's readers may have fewer permissions than the user who ran the plan, so values that may be secret are
omitted.

Invariant: untrusted text (names, labels, values) appears only in code blocks, whose fences the text can't close.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from swarmbus.cli.formatting.output import replace_control_chars
from swarmbus.cli.formatting.redaction import redact_secrets
from swarmbus.kit.model.releases.records import PlanAction
from swarmbus.kit.model.text import format_count
from swarmbus.kit.model.workloads.spec_equivalence import is_same_work
from swarmbus.releases.workflows.planning.plan import (
    SIGNS,
    DeploymentPlan,
    ServiceStep,
    TaskImpact,
    describe_scaling_effects,
    describe_task_impact,
    format_access,
    format_field_difference,
    format_plan,
    manual_change_lines,
)
from swarmbus.spec.field_differences import FieldDifference

BYTES_MAX: Final = 30_000
"""The size limit for each of the comment's two code blocks. GitHub limits comments to 65,536 characters."""
_UNCHANGED_LINE: Final = re.compile(r"= leave \w+ \S+")
_VERB_DESCRIPTIONS: dict[str, str] = {
    PlanAction.CREATE: "is new",
    PlanAction.UPDATE: "changes",
    PlanAction.REMOVE: "is removed",
    PlanAction.LEAVE: "is unchanged",
}


def format_plan_as_markdown(plan: DeploymentPlan) -> str:
    """Return the comment, without a trailing newline."""
    verbs = [step.verb for step in plan.steps if step.verb is not PlanAction.LEAVE]
    others = sum(each.verb != PlanAction.LEAVE.value for each in plan.object_steps)
    parts = [format_count(len(verbs), "service")] if verbs else []
    if others:
        parts += [format_count(others, "other object")]
    summary = " and ".join(parts)
    title = f"### {_format_inline_code(plan.stack)}: " + (
        f"deploying this changes {summary}" if summary else "deploying this changes nothing"
    )
    blocks = [title]
    if summary_lines := list(_summary_lines(plan)):
        blocks.append(_format_diff_block(summary_lines))
    if not plan.has_no_changes:
        all_lines = [
            line
            for line in format_plan(plan, format_difference=_describe_redacted_change)
            if not _UNCHANGED_LINE.fullmatch(line)
        ]
        blocks.append(f"<details><summary>All changes</summary>\n\n{_format_diff_block(all_lines)}\n\n</details>")
    return "\n\n".join(blocks)


def _summary_lines(plan: DeploymentPlan) -> Iterator[str]:
    """Yield a summary of the effect on each service, and warnings. Access is first, so the size limit can't hide it."""
    yield from format_access(plan, only_new=True)
    for step in plan.steps:
        if step.verb is not PlanAction.LEAVE:
            yield f"{SIGNS[step.verb].replace('~', '!')} {step.name} {_VERB_DESCRIPTIONS[step.verb]}{_format_step_effect(plan, step)}"
            yield from (f"!   {each}" for each in describe_scaling_effects(step))
            effect = (plan.effects or {}).get(step.name, TaskImpact())
            yield from (f"!   waiting: {why}" for why in effect.waiting)
    own = {step.name for step in plan.steps}
    for name in sorted((plan.effects or {}).keys() - own):
        yield f"! {name} is outside this stack, but is affected: {describe_task_impact((plan.effects or {})[name], None)}"
    yield from manual_change_lines(plan, _describe_redacted_change)
    yield from (f"! {each}" for each in plan.warnings)


def _format_step_effect(plan: DeploymentPlan, step: ServiceStep) -> str:
    if plan.effects is not None:
        return f": {describe_task_impact(plan.effects.get(step.name, TaskImpact()), step.spec)}"
    if step.old is None or step.spec is None:
        return ""
    if not is_same_work(step.old, step.spec):
        return ": its tasks are replaced"
    before, after = (getattr(spec.mode, "replicas", 0) for spec in (step.old, step.spec))
    return (
        ": no tasks are affected"
        if before == after or step.current_replicas is not None
        else f": {before} → {format_count(after, 'task')}, the others keep running"
    )


def _describe_redacted_change(difference: FieldDifference, versions: Mapping[str, int]) -> str:
    """Describe a field change without sensitive values. For environment variables, list only the names."""
    field, old, new = difference.field, difference.old, difference.new
    if field.endswith(".env"):
        names = sorted({line.partition("=")[0] for line in {*(old or ())} ^ {*(new or ())}})
        return f"{field}: {', '.join(names)} (not shown)"
    seen = FieldDifference(field=field, old=_redact_field(field, old), new=_redact_field(field, new))
    return f"{field}: (not shown)" if seen.old == seen.new else format_field_difference(seen, versions)


def _redact_field(field: str, value: Any) -> Any:
    """Return a field's value, redacted according to its path in the spec."""
    for name in reversed(field.split(".")):
        value = {name: value}
    value = redact_secrets(value)
    while isinstance(value, dict) and len(value) == 1:
        (value,) = value.values()
    return value


def _format_diff_block(lines: Iterable[str]) -> str:
    """Format lines as a ``diff`` code block whose fence is longer than any run of backticks inside it."""
    included, size, omitted = [], 0, 0
    for line in map(replace_control_chars, lines):
        size += len(line.encode()) + 1
        if size > BYTES_MAX:
            omitted += 1
        else:
            included.append(str(redact_secrets(line)))
    if omitted:
        included += [f"… and {format_count(omitted, 'line')} more"]
    fence = "`" * max(3, 1 + _longest_backtick_run(included))
    return "\n".join((f"{fence}diff", *included, fence))


def _format_inline_code(text: str) -> str:
    """Format text as an inline code span."""
    fence = "`" * (1 + _longest_backtick_run([text]))
    pad = " " if "`" in text else ""
    return f"{fence}{pad}{replace_control_chars(text)}{pad}{fence}"


def _longest_backtick_run(texts: Iterable[str]) -> int:
    return max((len(run) for text in texts for run in re.findall("`+", text)), default=0)
