"""Formats the last lines of a deployment: the running version, and the problems in its settings. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.published_addresses import PublishedAddress, choose_main_address, describe_address
from swarmbus.kit.model.releases.commits import format_commit
from swarmbus.kit.model.releases.records import PlanAction, Release, ReleaseStatus
from swarmbus.kit.model.releases.remedies import suggest_scaling
from swarmbus.kit.model.specs import Replicated
from swarmbus.kit.model.syntax.image_names import is_in_builtin_registry
from swarmbus.kit.model.workloads.app_variables import has_app_process, is_app_process
from swarmbus.kit.model.workloads.scaling import is_asleep
from swarmbus.releases.workflows.planning.plan import IMAGE, SIGNS, VERIFY_FIELD_PREFIX, DeploymentPlan
from swarmbus.releases.workflows.stack.versions import format_short_image
from swarmbus.spec.field_differences import FieldDifference

_REPLICAS: Final = "mode.replicas"
_INTERNAL_FIELDS: Final = ("annotations.labels.swarmbus.", "task.placement.platforms")
"""The prefixes of spec fields that a deployment sets for its own bookkeeping. Changes to them aren't shown."""
_SPEC_SECTIONS: Final = frozenset({"annotations", "task", "container", "endpoint"})
"""Spec sections that are left out when a changed field is named, because their names mean nothing to users."""


def format_deploy_result(
    name: str,
    services: Iterable[Service],
    addresses: Sequence[PublishedAddress],
    *,
    is_ready: bool,
    as_lines: bool,
    ailing: Sequence[str],
    release: Release | None = None,
) -> str:
    """Return the text that states which version runs, and where it can be reached: one line, or one for each address.

    ``ailing`` names the services that have a problem for which the release is not the cause. The line for an
    application has the commit of ``release``, and only the main address of its site.
    """
    services = tuple(services)
    usual = "is running" if is_ready else "is starting"
    state = "is asleep" if services and all(map(is_asleep, services)) else usual
    stopped = [each.name for each in services if each.spec.mode == Replicated(replicas=0)]
    if stopped and (len(stopped) == len(services) or any(each.service in stopped for each in addresses)):
        is_app = all(is_app_process(each.spec) for each in services if each.name in stopped)
        command = suggest_scaling(name, stopped, "1", is_app=is_app)
        state = f"is deployed with 0 replicas of {', '.join(stopped)} (run {command})"
        addresses = [each for each in addresses if each.service not in stopped]
    if ailing:
        state = f"is deployed, but a problem remains in {', '.join(ailing)}"
    images = {each.spec.task.container.image for each in services}
    versions = sorted(format_short_image(image) for image in images if is_in_builtin_registry(image))
    version = versions[0] if len(versions) == 1 else name
    if release is not None and release.commit:  # An unchanged image keeps the version of an earlier commit.
        version = format_commit(f"{name}:{release.commit[:7]}", "", is_dirty=release.is_dirty)
    summary = f"{version} {state}"
    is_single = not as_lines and len({each.service for each in addresses}) == 1
    if not as_lines and has_app_process(services) and (site := choose_main_address(name, addresses)):
        addresses = [each for each in addresses if each.service != site.service]
        subject, is_single = version if state == usual else f"{summary}. It", False
        summary = describe_address(replace(site, is_on_every_node=False), subject, is_ready=is_ready)
    sentences = (
        describe_address(each, "It" if is_single and not each.is_local else each.service, is_ready=is_ready)
        for each in sorted(addresses, key=lambda each: each.is_local)
    )
    return ("\n" if as_lines else ". ").join((summary, *sentences))


def format_warnings(status: ReleaseStatus) -> Iterator[str]:
    """Yield the warnings about settings, which precede a command's result."""
    reports = (each for each in status.settings if each.service not in status.undone)
    return (f"warning: {warning}" for each in reports for warning in each.warnings)


def format_dangers(status: ReleaseStatus) -> Iterator[str]:
    """Yield the lines about unsafe settings. They follow a command's result, so that no user overlooks them."""
    for report in (each for each in status.settings if each.dangers and each.service not in status.undone):
        yield f"\nWARNING: {report.service} is not safe to expose"
        yield from (f"  - {danger}" for danger in report.dangers)
        hints = [f"  hint: {hint}" for hint in report.hints]
        printed = {*each.notes for each in status.errors if each.service == report.service}
        yield from ["  hint: the steps under the error above fix this too"] if hints and {*hints} <= printed else hints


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
            yield "resumes autoscaling"
        elif each.field.startswith(VERIFY_FIELD_PREFIX):
            others["x-verify"] = None
        elif not each.field.startswith(_INTERNAL_FIELDS):
            setting = next(part for part in each.field.split(".") if part not in _SPEC_SECTIONS)
            others[setting.removesuffix("_s").replace("_", " ")] = None
    yield from others
