"""Defines retained objects, which hold data and have a lifecycle of their own.

A retained service, secret, config, or network can have a stack's label, so that the stack's users and quota apply, but
it isn't part of the stack's releases. The label's value names the owner whose removal removes the object.

Invariants:

- The leader neither removes a retained service nor rolls it back, because an earlier spec may name earlier data.
- No command deletes a volume that a retained service mounts, even if the service has no tasks.
- Deployments, rollbacks, and the removal of a stack leave retained objects unchanged.
- A retained object expires only if it was created with an expiry label, as a preview's own data is.
- An operator can write the label's value, so the value is never run, and is displayed only in one form.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.grouping import group_values
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import Annotations
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.storage.local_volumes import VolumeKey, can_mount_volume
from swarmbus.kit.model.workloads.stack_expiry import EXPIRY_LABEL, expires_with_stack

RETAINED_LABEL: Final = "swarmbus.retained"
"""The label of a retained object. ``format_retained_label`` returns its value."""


def is_retained(annotations: Annotations) -> bool:
    return RETAINED_LABEL in annotations.labels


def outlives_stack(annotations: Annotations) -> bool:
    """Return whether an object is retained, and remains when its stack expires."""
    labels = annotations.labels
    return is_retained(annotations) and not expires_with_stack(labels, labels.get(STACK_LABEL, ""))


def format_removal_hint(noun: str, annotations: Annotations) -> str:
    """Return the step that removes a retained object, worded to follow "to remove it,".

    Only a command that removes this object's owner is shown, so that an operator can't suggest another one to an admin.
    """
    owner_type, owner = parse_retained_label(annotations.labels[RETAINED_LABEL])
    if owner and annotations.name.startswith(owner):
        return f"run `swarmctl {owner_type} rm {owner}`"
    if noun == "service":
        return f"first run `swarmctl service update --label-rm {RETAINED_LABEL} {annotations.name}`"
    return f"run `swarmctl {noun} rm {annotations.name}`"


def describe_retained_objects(stack: str, objects: Iterable[tuple[str, Annotations]]) -> str:
    """Return one line about a stack's retained objects, each given with its type, or an empty string.

    Objects that one command removes are listed as their owner.
    """
    groups = group_values((format_removal_hint(noun, each), (noun, each)) for noun, each in objects)
    parts = (
        f"{parse_retained_label(each.labels[RETAINED_LABEL])[1] if others else f'{noun} {each.name}'} "
        f"(to remove it, {hint})"
        for hint, ((noun, each), *others) in groups.items()
    )
    return f"{stack} retains {'; '.join(parts)}" if groups else ""


def build_retained_error(action: str, annotations: Annotations) -> FailedPrecondition:
    hint = format_removal_hint("service", annotations)
    return FailedPrecondition(
        f"cannot {action} service {annotations.name}, because it is retained: to remove it, {hint}"
    )


def build_retained_volume_error(volume: str, service: Service, remedy: str = "") -> FailedPrecondition:
    hint = f"to remove the service, {format_removal_hint('service', service.spec.annotations)}"
    return FailedPrecondition(
        f"cannot remove volume {volume}, because the retained service {service.name} mounts it: "
        + (f"{remedy}; {hint}" if remedy else hint)
    )


def find_retaining_service(services: Iterable[Service], key: VolumeKey) -> Service | None:
    """Return a retained service that can mount a local volume, whether or not it has tasks."""
    found = (each for each in services if is_retained(each.spec.annotations) and can_mount_volume(each.spec.task, key))
    return min(found, key=lambda each: each.name, default=None)


def check_label_change(noun: str, old: Annotations, new: Annotations) -> None:
    """Reject an update that gives an object both this label and an expiry, unless it already had both."""
    expiry = new.labels.get(EXPIRY_LABEL)
    if is_retained(new) and expiry is not None and not (is_retained(old) and old.labels.get(EXPIRY_LABEL) == expiry):
        raise FailedPrecondition(
            f"cannot retain {noun} {new.name}, because it would still expire: "
            f"remove its label {EXPIRY_LABEL} in the same update"
        )


def format_retained_label(owner_type: str, owner: str) -> str:
    """Return the label value of a retained object. It is the command that removes the owner."""
    return f"swarmctl {owner_type} rm {owner}"


def parse_retained_label(value: str) -> tuple[str, str]:
    """Return the type and name of a retained object's owner, or empty strings."""
    found = re.fullmatch(r"swarmctl ([a-z-]{1,30}) rm ([A-Za-z0-9][A-Za-z0-9_.-]*)", value)
    return ("", "") if found is None else (found[1], found[2])
