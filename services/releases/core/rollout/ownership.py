"""Detects that another client has taken a service from a release. Such a service is neither judged nor rolled back."""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping

from swarmbus.kit.errors import Conflict
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.records import (
    PlanAction,
    ReleasePlan,
    ReleaseStep,
    concurrent_change_error,
    is_same_deployment,
)
from swarmbus.kit.model.releases.steps import has_rollback_state, has_step_result
from swarmbus.kit.model.specs import Replicated
from swarmbus.kit.model.workloads.canary import is_waiting_for_promotion
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.releases.core.rollout.service import ServiceRelease
from swarmbus.releases.core.rollout.service_states import (
    Converging,
    Failed,
)


def find_foreign_change(plan: ReleasePlan, each: ServiceRelease, current: Service | None) -> str:
    """Return another client's change to a service whose step was applied, or an empty string."""
    step = each.step
    if current is None or each.service is None or current.id != each.service.id:
        return "removed"
    if has_step_result(plan, step, current.spec):
        is_emptied = step.spec is not None and step.spec.mode != current.spec.mode == Replicated(replicas=0)
        return "scaled to zero" if is_emptied and not isinstance(each.state, Failed) else ""
    # An update that hasn't converged may be rolled back by its own failure action, which is a failure of the release.
    if has_rollback_state(current) and isinstance(each.state, Converging | Failed):
        return ""
    earlier = filter(None, (step.old, plan.rollback_targets.get(step.name)))
    is_restored = isinstance(each.state, Failed) and any(is_same_deployment(spec, current.spec) for spec in earlier)
    return "" if is_restored else "changed"


def find_step_conflict(
    steps: Iterable[ReleaseStep], existing: Mapping[str, Service], superseded: Container[str]
) -> Conflict | None:
    """Return the conflict that one of these steps would cause, so that a service isn't removed without its replacement."""
    for step in steps:
        if step.name in superseded and step.verb is not PlanAction.LEAVE:
            return concurrent_change_error(step.name)
        created = existing.get(step.name) if step.service_id is None else None
        if created is not None and step.spec is not None and not is_same_deployment(step.spec, created.spec):
            return concurrent_change_error(step.name, "created")
    return None


def still_awaits_promotion(plan: ReleasePlan, step: ReleaseStep, service: Service | None) -> bool:
    if service is None or get_canary_status(service) is None or not has_step_result(plan, step, service.spec):
        return False
    return service.spec.mode == Replicated(replicas=0) or is_waiting_for_promotion(service)
