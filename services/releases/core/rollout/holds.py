"""Decides which services of a release keep traffic from their new tasks, and for how long.

A hold is saved before its service is updated. It gains each task that passes, and is removed when the service has
converged. If the release stops checking the service earlier, the hold remains for the versions that it had.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator

from msgspec.structs import replace

from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.records import ReleasePlan, ReleaseStatus, ReleaseStep
from swarmbus.kit.model.releases.verify_settings import get_verify_settings
from swarmbus.kit.model.specs import Global, Replicated
from swarmbus.kit.model.states import UpdateOrder, UpdateState
from swarmbus.kit.model.workloads.leases import has_lease
from swarmbus.kit.model.workloads.spec_equivalence import is_same_work
from swarmbus.kit.model.workloads.traffic_holds import TrafficHold
from swarmbus.releases.core.rollout.baseline import has_worked, uses_rotated_object
from swarmbus.releases.core.rollout.failures import PortFailure, is_broken
from swarmbus.releases.core.rollout.rollback import may_roll_back
from swarmbus.releases.core.rollout.service import ServiceRelease
from swarmbus.releases.core.rollout.service_states import Converging, Failed, Followed, Pending


def checks_new_tasks(plan: ReleasePlan, status: ReleaseStatus, step: ReleaseStep) -> bool:
    """Return whether a service's tasks are checked as they start, because it has a working version to protect."""
    spec = step.spec
    if spec is None or step.old is None or not isinstance(spec.mode, Replicated | Global):
        return False
    # A task may not respond until it has the lease. A canary's own analysis rolls it back, even if the release wouldn't.
    if has_lease(spec.task) or (spec.update.canary and not may_roll_back(plan, step)):
        return False
    path = get_verify_settings(spec).path
    return bool(plan.check_path if path is None else path) and has_worked(status, step.name)


def plan_hold(plan: ReleasePlan, status: ReleaseStatus, step: ReleaseStep, current: Service) -> TrafficHold | None:
    """Return the hold to add before a step is applied, if any."""
    if step.spec is None or not checks_new_tasks(plan, status, step):
        return None
    can_overlap = step.spec.update.order is UpdateOrder.START_FIRST or step.spec.update.canary
    if not can_overlap or any(each.service_id == current.id for each in status.holds):
        return None
    state, is_same = current.update_status and current.update_status.state, is_same_work(current.spec, step.spec)
    is_rotating = state is UpdateState.UPDATING and uses_rotated_object(plan, current)
    if is_rotating or (is_same and state is UpdateState.PAUSED):
        return TrafficHold(service_id=current.id, first_version=current.spec_version)
    return None if is_same else TrafficHold(service_id=current.id, first_version=current.spec_version + 1)


def update_holds(
    holds: Iterable[TrafficHold], services: Iterable[ServiceRelease], undone: Container[str] | None
) -> Iterator[TrafficHold]:
    """Yield the holds that match the states of the services. ``undone`` is set once the release has failed."""
    by_service = {each.service_id: each for each in holds}
    for each in services:
        hold = by_service.get(each.step.service_id) if each.step.service_id else None
        state, checks = each.last_own_state, each.task_checks
        if hold is not None and isinstance(each.state, Pending) and undone is None:
            yield hold
        if checks is None or not isinstance(state, Followed):
            continue
        service, failure = state.version.service, state.failure if isinstance(state, Failed) else None
        if hold is None and isinstance(failure, PortFailure):  # A stop-first update must not break the other replicas.
            hold = TrafficHold(service_id=service.id, first_version=service.spec_version)
        if hold is None:
            continue
        hold = replace(hold, passed=tuple(sorted(checks.passed)))
        if undone is None and isinstance(each.state, Converging):
            yield replace(hold, last_version=None)
        elif state is not each.state or is_broken(failure) or checks.is_waiting or each.name in (undone or ()):
            yield replace(hold, last_version=hold.last_version or service.spec_version)
