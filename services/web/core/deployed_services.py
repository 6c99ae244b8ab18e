"""Describes how a change to one service, or its removal, affects the stack or the record that it belongs to."""

from __future__ import annotations

from collections.abc import Collection

from msgspec.structs import replace

from swarmbus.kit.model.objects import Service, get_stack_name
from swarmbus.kit.model.objects_part import list_owner_types
from swarmbus.kit.model.ownership import get_owner_id, list_released_owners
from swarmbus.kit.model.retained_objects import is_retained
from swarmbus.kit.model.specs import ServiceSpec, is_job
from swarmbus.kit.model.stacks import DEPLOYED_LABEL, STACK_LABEL
from swarmbus.kit.model.text import format_count
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.service_size import is_same_except_size

_DOCKER_STACK_LABEL = "com.docker.stack.image"
"""The label that ``docker stack deploy`` sets. A service that was only added to a stack has neither label."""


def list_revert_warnings(old: ServiceSpec | None, new: ServiceSpec) -> tuple[str, ...]:
    if old is None or replace(new, spelled_out=old.spelled_out) == old:
        return ()
    if not (stack := _get_deployed_stack(old)):
        return ()
    if is_app_process(old) and is_same_except_size(old, new):
        return (f"If the stack file of application {stack} sets a size, the next deployment can revert this change.",)
    if is_app_process(old):
        remedy = "To keep it, make it in the application's stack file, which `swarmctl deploy --print` can generate."
        return (f"The next deployment of application {stack} reverts this change. {remedy}",)
    return (f"The next deployment of stack {stack} reverts this change. To keep it, make it in the stack file.",)


def _get_deployed_stack(spec: ServiceSpec) -> str:
    labels = spec.annotations.labels
    return "" if labels.keys().isdisjoint({DEPLOYED_LABEL, _DOCKER_STACK_LABEL}) else labels.get(STACK_LABEL, "")


def describe_removal_effects(service: Service, running: int, services: Collection[Service]) -> list[str]:
    """Return the effects of removing a service that isn't retained. ``services`` can have been read later."""
    spec, others = service.spec, [each for each in services if each.id != service.id]
    effects = [f"This stops {format_count(running, 'task')}."] if running else []
    effects += ["The job won't run again."] * is_job(spec)
    for owner in list_owner_types():
        if get_owner_id(spec).startswith(f"{owner.kind}:"):
            is_last = any(list_released_owners([*others, service], [service]))
            outcome = "which is removed with it" if is_last else "which continues without it"
            effects.append(f"It is part of {owner.noun}, {outcome}. To change that instead, {owner.hint}.")
    if stack := _get_deployed_stack(spec):
        noun = "application" if is_app_process(spec) else "stack"
        effects.append(f"If {noun} {stack} still defines this service, its next deployment creates it again.")
        if not any(get_stack_name(each) == stack and not is_retained(each.spec.annotations) for each in others):
            effects.append(f"No other service keeps the release history of {stack}, so that is erased too.")
    return [*effects, "Named volumes and secrets are not removed."]
