"""Formats the changes of a release, and the preview of a deployment or rollback for the dashboard. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from swarmbus.kit.model.releases.records import PlanAction, Release, ReleaseChange
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.syntax.image_names import format_image, without_digest
from swarmbus.kit.model.value import Value
from swarmbus.releases.workflows.planning.plan import DeploymentPlan

_SUMMARY_PARTS_MAX: Final = 3


class ImageChange(Value):
    service: str
    old: str
    new: str


class Preview(Value):
    """A plan for the dashboard."""

    images: tuple[ImageChange, ...]
    lines: tuple[str, ...]
    has_changes: bool
    removed_variables: tuple[str, ...]
    """The names of the environment variables that an updated service loses."""


def build_preview(plan: DeploymentPlan, lines: Iterable[str]) -> Preview:
    images = (
        ImageChange(service=step.name, old=step.old.task.container.image, new=step.spec.task.container.image)
        for step in plan.steps
        if step.old is not None and step.spec is not None
    )
    changed = tuple(each for each in images if each.old != each.new)
    removed = {
        *(_list_variables(step.old) - _list_variables(step.spec))
        for step in plan.steps
        if step.old is not None and step.spec is not None
    }
    return Preview(
        images=changed,
        lines=tuple(lines),
        has_changes=not plan.has_no_changes,
        removed_variables=tuple(sorted(removed)),
    )


def _list_variables(spec: ServiceSpec) -> set[str]:
    return {entry.partition("=")[0] for entry in spec.task.container.env}


def find_earlier_release(change: ImageChange, history: Sequence[Release]) -> int:
    """Return the release whose image a service returns to, or 0. Retrying a newer release's image doesn't count."""
    is_same_tag = without_digest(change.old) == without_digest(change.new)

    def find_last(image: str) -> int:
        recorded = ((each.number, each.images.get(change.service)) for each in reversed(history))
        matches = (
            number
            for number, other in recorded
            if other and (other == image if is_same_tag else without_digest(other) == without_digest(image))
        )
        return next(matches, 0)

    wanted, running = find_last(change.new), find_last(change.old)
    return 0 if 0 < running < wanted else wanted


def format_image_change(old: str, new: str) -> str:
    return f"{format_image(old, new) or 'no image'} → {format_image(new, old) or 'no image'}"


def describe_change(change: ReleaseChange, stack: str) -> str:
    """Return one line with everything that is recorded about a change."""
    text = ", ".join(filter(None, (_format_verb(change), _format_images(change), *change.settings)))
    return f"{change.service.removeprefix(f'{stack}_')}: {text}" if change.service else text


def summarize_changes(changes: Sequence[ReleaseChange] | None, stack: str, *, is_whole: bool = False) -> str:
    """Return one line that starts with the images. It names each change once, even if several services have it."""
    if not changes:
        return "" if changes is None else "no changes"
    parts = [_format_images(each) for each in changes if each.verb is PlanAction.UPDATE]
    for each in (each for each in changes if each.verb is not PlanAction.UPDATE):
        image = f" ({_format_images(each)})" if each.image else ""
        parts.append(f"{_format_verb(each)} {each.service.removeprefix(f'{stack}_')}{image}")
    parts = list(dict.fromkeys(filter(None, (*parts, *(*each.settings for each in changes)))))
    if not is_whole and len(parts) > _SUMMARY_PARTS_MAX:
        parts[_SUMMARY_PARTS_MAX:] = [f"{len(parts) - _SUMMARY_PARTS_MAX} more"]
    return "; ".join(parts)


def _format_verb(change: ReleaseChange) -> str:
    return {PlanAction.CREATE: "added", PlanAction.REMOVE: "removed"}.get(change.verb, "")


def _format_images(change: ReleaseChange) -> str:
    if change.old_image:
        return format_image_change(change.old_image, change.image)
    return format_image(change.image)
