"""Summarizes what a release changes, for ``stack history`` and the dashboard.

Invariant: viewers read the summary, so it has images, names, and counts, but never the value of a setting.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from msgspec import Struct

from swarmbus.kit.model.apps.app import Variable
from swarmbus.kit.model.apps.rendering import select_routes
from swarmbus.kit.model.previous_release.version_labels import VERSION_LABELS
from swarmbus.kit.model.releases.records import PlanAction, Release, ReleaseChange, ReleasePlan
from swarmbus.kit.model.releases.steps import after_rotations
from swarmbus.kit.model.specs import Replicated, ServiceSpec
from swarmbus.kit.model.text import parse_assignments
from swarmbus.kit.model.workloads.app_variables import without_app_variables
from swarmbus.kit.model.workloads.completion import is_unscheduled_job
from swarmbus.kit.model.workloads.service_size import DECLARED_SIZE_LABEL

CHANGES_MAX: Final = 30
_NAMES_MAX: Final = 10
_TEXT_LENGTH_MAX: Final = 400
_SECTIONS: Final = frozenset({"annotations", "task", "container"})
_NOT_LISTED: Final = frozenset({"image", "env", "mode", "registry_auth", "force_update", "spelled_out"})
_SETTING_NAMES: Final = {"endpoint": "ports", "args": "command", "update": "update settings"}


def summarize_plan(plan: ReleasePlan, current: Mapping[str, ServiceSpec]) -> tuple[ReleaseChange, ...]:
    """Return a plan's changes. ``current`` has the stored specs, because a plan's old specs aren't trusted."""
    if plan.is_partial and plan.change:
        names = [entry.name for entry in plan.change.entries if isinstance(entry, Variable)]
        routes = [entry.describe() for entry in select_routes(plan.change.entries)]
        settings = (f"changed {_join(routes)}" if routes else "", _format_variables(names) if names else "")
        return (ReleaseChange(settings=tuple(filter(None, settings)) or ("changed attachments",)),)
    current = {name: after_rotations(plan, spec) for name, spec in current.items()}
    found = (_compare(step.name, current.get(step.name), step.spec) for step in plan.all_steps)
    changes = sorted(filter(None, found), key=lambda each: not (each.old_image and each.image))
    if more := len(changes[CHANGES_MAX:]):
        changes[CHANGES_MAX:] = [ReleaseChange(settings=(f"{more} more changed",))]
    if plan.rotated:
        changes.append(ReleaseChange(settings=(f"rotated {_join(plan.rotated)}",)))
    return tuple(changes)


def _compare(name: str, old: ServiceSpec | None, new: ServiceSpec | None) -> ReleaseChange | None:
    before, after = ("" if x is None else x.task.container.image[:_TEXT_LENGTH_MAX] for x in (old, new))
    if new is None:
        return None if old is None else ReleaseChange(service=name, verb=PlanAction.REMOVE)
    if old is None:
        return ReleaseChange(service=name, verb=PlanAction.CREATE, image=after)
    if is_unscheduled_job(new):  # Such a job only now receives the variables that earlier releases changed.
        old, new = without_app_variables(old), without_app_variables(new)
    settings = tuple(dict.fromkeys(_list_settings(old, new)))
    if before != after:
        return ReleaseChange(service=name, old_image=before, image=after, settings=settings)
    return ReleaseChange(service=name, settings=settings) if settings else None


def _list_settings(old: ServiceSpec, new: ServiceSpec) -> Iterator[str]:
    if old.mode != new.mode:
        if isinstance(old.mode, Replicated) and isinstance(new.mode, Replicated):
            yield f"replicas {old.mode.replicas} → {new.mode.replicas}"
        else:
            yield "changed mode"
    before, after = (parse_assignments(x.task.container.env) for x in (old, new))
    if names := [name for name in before.keys() | after.keys() if before.get(name) != after.get(name)]:
        yield _format_variables(names)
    yield from _list_changed_fields(old, new, is_new_image=old.task.container.image != new.task.container.image)


def _list_changed_fields(old: Struct, new: Struct, *, is_new_image: bool) -> Iterator[str]:
    for field in old.__struct_fields__:
        one, other = getattr(old, field), getattr(new, field)
        if field == "labels":
            one, other = _without_bookkeeping(one), _without_bookkeeping(other)
        if one == other or field in _NOT_LISTED:
            continue
        if field in _SECTIONS:
            yield from _list_changed_fields(one, other, is_new_image=is_new_image)
        elif not (field == "placement" and is_new_image and one.constraints == other.constraints):  # Its platforms.
            yield f"changed {_SETTING_NAMES.get(field, field.replace('_', ' '))}"


def _without_bookkeeping(labels: Mapping[str, str]) -> dict[str, str]:
    prefixes = ("swarmbus.deployed", "swarmbus.env", *VERSION_LABELS, "com.docker.stack.")
    return {key: value for key, value in labels.items() if not key.startswith((*prefixes, DECLARED_SIZE_LABEL))}


def _format_variables(names: Sequence[str]) -> str:
    return f"changed variable{'s' if len(names) > 1 else ''} {_join(names)}"


def _join(names: Iterable[str]) -> str:
    ordered = sorted(names)
    more = f" and {len(ordered) - _NAMES_MAX} more" if len(ordered) > _NAMES_MAX else ""
    return ", ".join(ordered[:_NAMES_MAX])[:_TEXT_LENGTH_MAX] + more


def list_changes(history: Sequence[Release]) -> Iterator[tuple[ReleaseChange, ...] | None]:
    """Yield the changes of each release, oldest first, or None if they are unknown.

    For a release without a summary, the changes are the images that differ from those of the release before it.
    """
    before: Mapping[str, str] = {}
    for release in history:
        if release.changes is not None:
            yield release.changes
        else:
            images = ((name, image) for name, image in release.images.items() if image != before.get(name, ""))
            yield tuple(ReleaseChange(service=x, old_image=before.get(x, ""), image=new) for x, new in images) or None
        before = {**before, **release.images}
