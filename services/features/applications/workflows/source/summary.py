"""Formats the first lines of ``swarmctl deploy``: the parts of the application, and the changes. Does no I/O."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Final

from swarmbus.features.releases.records import PlanAction
from swarmbus.features.releases.workflows.planning.plan import IMAGE, SIGNS, VERIFY_FIELD_PREFIX, DeploymentPlan
from swarmbus.features.releases.workflows.stack.versions import format_short_image
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.status.health_summary import format_count
from swarmbus.spec.field_differences import FieldDifference

_PORT: Final = re.compile(r"\$\{?PORT\b")
_SHELLS: Final = frozenset({"sh", "ash", "bash", "dash", "fish", "ksh", "zsh"})
_REPLICAS: Final = "mode.replicas"
_INTERNAL_FIELDS: Final = ("annotations.labels.swarmbus.", "task.placement.platforms")
"""The prefixes of spec fields that a deployment sets for its own bookkeeping. Changes to them aren't shown."""
_SPEC_SECTIONS: Final = frozenset({"annotations", "task", "container", "endpoint"})
"""Spec sections that are left out when a changed field is named, because their names mean nothing to users."""


def format_plan_changes(plan: DeploymentPlan, *, has_unbuilt_images: bool = False) -> list[str]:
    """Return one line per created or removed object, and one per change with all the services that it affects."""
    payloads = (each for each in (*plan.provided, *plan.payloads) if each.verb != PlanAction.LEAVE)
    lines = [f"{SIGNS.get(each.verb, '~')} {each.verb} {each.noun} {each.name}" for each in payloads]
    updates: dict[str, list[str]] = {}
    for step in plan.steps:
        if step.verb is PlanAction.UPDATE:
            changes = ", ".join(_format_differences(step.differences)) if step.differences else "runs again"
            updates.setdefault(changes, []).append(step.name)
        elif step.verb is not PlanAction.LEAVE:
            lines.append(f"{SIGNS[step.verb]} {step.verb.value} service {step.name}")
    lines += [
        f"{SIGNS[PlanAction.UPDATE]} update service {', '.join(names)}: {summary}"
        for summary, names in updates.items()
        if summary
    ]
    unchanged = "services are updated if their images change" if has_unbuilt_images else "nothing has changed"
    return [f"  {line}" for line in lines] or [unchanged]


def _format_differences(differences: Iterable[FieldDifference]) -> Iterator[str]:
    others: dict[str, None] = {}
    for each in differences:
        if each.field == IMAGE:
            yield f"{format_short_image(each.old)} → {format_short_image(each.new)}"
        elif each.field == _REPLICAS:
            yield f"replicas {each.old or 0} → {each.new or 0}"
        elif each.field == "autoscale.is_pinned" and not each.new:
            yield "removes the pinned replica count"
        elif each.field.startswith(VERIFY_FIELD_PREFIX):
            others["x-verify"] = None
        elif not each.field.startswith(_INTERNAL_FIELDS):
            others[next(part for part in each.field.split(".") if part not in _SPEC_SECTIONS).replace("_", " ")] = None
    yield from others


def format_app_summary(name: str, file: str, programs: int, others: int, toolchains: Iterable[str]) -> str:
    """Return the summary line that lists the parts of an application."""
    parts = [format_count(programs, "native service")] if programs else []
    if others or not programs:
        parts += [format_count(others, "service" if not programs else "other service")]
    return ", ".join((f"{name}: {' and '.join(parts)} from {file}", *dict.fromkeys(toolchains)))


def unexpanded_port_warnings(specs: Iterable[ServiceSpec]) -> Iterator[str]:
    """Yield a warning for each native process whose command has ``$PORT`` but no shell to expand it."""
    for spec in specs:
        argv = spec.task.container.command
        has_shell = any(part.rpartition("/")[2] in _SHELLS for part in argv)
        if spec.task.driver == "process" and not has_shell and any(_PORT.search(part) for part in argv):
            yield (
                f"{spec.annotations.name}: $PORT is not expanded because the command has no shell; use "
                f"{{{{.Task.Port}}}}"
            )
