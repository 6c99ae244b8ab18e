"""Distinguishes the two versions that run during a canary release.

The canary version is the service's spec, and the stable version is its previous spec. Tasks are compared by the work
that they do and not by version number, because a changed label also creates a version.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import ceil

from msgspec.structs import replace

from swarmbus.kit.model.objects import Service, SpecVersion, Task
from swarmbus.kit.model.scaling_specs import CanaryStep
from swarmbus.kit.model.specs import Replicated, ServiceSpec
from swarmbus.kit.model.states import FailureAction, UpdateState
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.kit.model.workloads.spec_equivalence import is_same_work, is_task_up_to_date


def is_canary_task(task: Task, service: Service, template: SpecVersion | None) -> bool:
    """Return whether a task runs the new version of a canary release that is in progress.

    ``template`` is the template that the task was created from, if known.
    """
    return get_canary_status(service) is not None and is_task_up_to_date(task, service, template)


def find_canary_versions(service: Service, templates: Mapping[int, SpecVersion]) -> set[int]:
    """Return the spec versions of a service's canary tasks. Use it instead of ``is_canary_task`` for many tasks."""
    if get_canary_status(service) is None:
        return set()
    return {service.spec_version, *(number for number, each in templates.items() if is_same_work(each, service.spec))}


def with_stable_spec(service: Service) -> Service:
    """Return the service with the spec that new slots and restarts use: during a canary release, the stable one."""
    if get_canary_status(service) is None or service.previous_spec is None:
        return service
    return replace(service, spec=service.previous_spec, spec_version=service.previous_spec_version)


def get_canary_step(service: Service) -> CanaryStep | None:
    """Return the current step of a service's canary release, or None if no release is in progress."""
    canary, steps = get_canary_status(service), service.spec.update.canary
    return None if canary is None or not steps else steps[min(canary.step, len(steps) - 1)]


def is_waiting_for_promotion(service: Service) -> bool:
    """Return whether a canary release has reached a manual step, and the step's tasks are running."""
    status, step = service.update_status, get_canary_step(service)
    if status is None or status.canary is None or step is None:
        return False
    return step.is_manual and status.canary.started_at > 0 and status.state is UpdateState.UPDATING


def can_abort_update(service: Service) -> bool:
    """Return whether an update is in progress or paused, and its previous spec is the version to return to.

    That isn't so in an update that pauses on failure (the rotation of a secret, or a rollback whose settings were
    changed), or that continues on failure (the update of slots that a finished update or rollback skipped).
    """
    status = service.update_status
    if status is None or status.on_failure in {FailureAction.PAUSE, FailureAction.CONTINUE}:
        return False
    return status.state in {UpdateState.UPDATING, UpdateState.PAUSED}


def is_update_held(service: Service) -> bool:
    """Return whether a canary release or a pause keeps a service's outdated tasks from being replaced."""
    state = service.update_status and service.update_status.state
    return get_canary_status(service) is not None or state in {UpdateState.PAUSED, UpdateState.ROLLBACK_PAUSED}


def count_canary_tasks(steps: Sequence[CanaryStep], index: int, replicas: int) -> int:
    """Return the number of canary tasks for a step. A step without traffic is sized for the step after it."""
    percent = next((step.percent for step in steps[index:] if step.percent > 0), 0.0)
    return min(replicas, max(1, ceil(round(percent * replicas / 100, 6))))


def count_peak_canary_tasks(spec: ServiceSpec) -> int:
    """Return the most tasks that a canary release can add to a service. The spec doesn't have to be valid."""
    steps = [step for step in spec.update.canary if 0 <= step.percent <= 100]
    if not steps or not isinstance(spec.mode, Replicated):
        return 0
    return count_canary_tasks([max(steps, key=lambda step: step.percent)], 0, spec.mode.replicas)


def describe_canary_step(service: Service) -> str:
    """Return a phrase such as ``canary at 5% (step 1 of 3)``, or an empty string if no release is in progress."""
    canary, step = get_canary_status(service), get_canary_step(service)
    if canary is None or step is None:
        return ""
    return f"canary at {step.percent:g}% (step {canary.step + 1} of {len(service.spec.update.canary)})"
