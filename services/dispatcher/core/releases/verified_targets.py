"""Makes a failed release return to the last verified version, even if an earlier failure has left another one running."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from swarmbus.kit.model.apps.app import Variable
from swarmbus.kit.model.releases.records import PlanAction, ReleasePlan, ReleaseRecord, ReleaseState, is_same_deployment
from swarmbus.kit.model.releases.steps import is_unverified_change
from swarmbus.kit.model.security.registry_logins import get_login, is_same_registry, with_login
from swarmbus.kit.model.security.users import User
from swarmbus.kit.model.spec_edits import replace_labels
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.stacks import DEPLOYED_LABEL
from swarmbus.kit.model.workloads.app_variables import get_app_variables, with_variable_templates
from swarmbus.kit.model.workloads.completion import is_unscheduled_job
from swarmbus.kit.model.workloads.service_size import with_size_of
from swarmbus.releases.core.rollout.rollback import get_previous_spec, may_have_converted_data, may_roll_back


def with_verified_targets(plan: ReleasePlan, earlier: Sequence[ReleaseRecord], operator: User | None) -> ReleasePlan:
    """Return a deployment's plan with a rollback target for each service whose current version is unverified."""
    has_leftovers = any(record.release.state in {ReleaseState.FAILED, ReleaseState.SUPERSEDED} for record in earlier)
    if not has_leftovers or plan.is_rollback or plan.is_partial:
        return plan
    history = [(record, record.unpack_plan()) for record in reversed(earlier)]
    targets = dict(plan.rollback_targets)
    for step in plan.steps:
        current = get_previous_spec(plan, step)
        if step.spec is None or current is None or step.verb is not PlanAction.UPDATE or not may_roll_back(plan, step):
            continue
        if is_unscheduled_job(step.spec) or current.update.canary:  # The cluster keeps a canary's stable version.
            continue
        target = _find_verified_spec(current, history, operator)
        if target is None or is_same_deployment(target, current):
            continue
        if step.name in plan.built or not may_have_converted_data(target, current):
            targets[step.name] = target
    return replace(plan, rollback_targets=targets)


def _find_verified_spec(
    spec: ServiceSpec, history: Sequence[tuple[ReleaseRecord, ReleasePlan]], operator: User | None
) -> ServiceSpec | None:
    """Undo the unsuccessful releases that led to a spec, until a successful release has the result."""
    variables = None
    for record, plan in history:
        step = next((step for step in plan.steps[: record.status.applied] if step.name == spec.annotations.name), None)
        if step is None or step.spec is None or is_unverified_change(plan, step):
            continue
        if not is_same_deployment(step.spec, spec):
            continue
        if record.release.state is ReleaseState.SUCCEEDED:
            return spec if variables is None else with_variable_templates(spec, variables)
        if step.verb is PlanAction.LEAVE:
            continue
        if plan.is_partial and plan.change:  # This change stays stored.
            if not all(isinstance(entry, Variable) for entry in plan.change.entries):
                return None
            variables = get_app_variables(spec) if variables is None else variables
        previous = get_previous_spec(plan, step)
        # Nothing proves that an operator's plan has the real previous spec, which another user's rollback would apply.
        if previous is None or record.author not in (None, operator):
            return None
        spec = _keep_settings(previous, step.spec, spec)
    return None


def _keep_settings(target: ServiceSpec, applied: ServiceSpec, current: ServiceSpec) -> ServiceSpec:
    """Return ``target`` with the current size and login, and the routes that have changed since ``applied``."""
    target = with_size_of(target, current)
    applied = with_size_of(applied, current)
    if (applied.endpoint, applied.annotations) != (current.endpoint, current.annotations):
        labels = {**current.annotations.labels, DEPLOYED_LABEL: target.annotations.labels.get(DEPLOYED_LABEL, "")}
        target = replace(replace_labels(target, labels), endpoint=current.endpoint)
    return with_login(target, get_login(current)) if is_same_registry(target, current) else target
