"""Compares a service with the step that a release has for it."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from swarmbus.kit.model.ids import ConfigId, SecretId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.records import (
    PlanAction,
    ReleasePlan,
    ReleaseStep,
    is_same_deployment,
)
from swarmbus.kit.model.spec_edits import replace_container
from swarmbus.kit.model.specs import Replicated, ServiceSpec
from swarmbus.kit.model.states import UpdateState
from swarmbus.kit.model.workloads.spec_equivalence import is_same_work

PROGRESS_VERBS: dict[str, str] = {
    PlanAction.CREATE: "creating",
    PlanAction.UPDATE: "updating",
    PlanAction.LEAVE: "unchanged",
    PlanAction.REMOVE: "removing",
}


def has_step_result(plan: ReleasePlan, step: ReleaseStep, spec: ServiceSpec) -> bool:
    """Return whether a spec is what a step gave its service, apart from the configs that were rotated afterward."""
    old = plan.rollback_targets.get(step.name, step.old)
    earlier = () if old is None else [each.config_id for each in old.task.container.configs]
    later = (each for each in spec.task.container.configs if each.config_id not in earlier)
    ids = {("config", each.config_name): each.config_id for each in later}
    return step.spec is not None and is_same_deployment(resolve_secret_and_config_ids(step.spec, ids), spec)


def has_rollback_state(service: Service) -> bool:
    """Return whether a service's last change is a rollback, whether in progress, paused, or completed."""
    states = UpdateState.ROLLBACK_STARTED, UpdateState.ROLLBACK_PAUSED, UpdateState.ROLLBACK_COMPLETED
    return service.update_status is not None and service.update_status.state in states


def resolve_secret_and_config_ids(spec: ServiceSpec, ids: Mapping[tuple[str, str], str]) -> ServiceSpec:
    """Replace secret and config names in a spec with IDs. An object that doesn't exist yet keeps its name."""
    container = spec.task.container
    secrets = tuple(
        replace(use, secret_id=SecretId(ids.get(("secret", use.secret_name), use.secret_id)))
        for use in container.secrets
    )
    configs = tuple(
        replace(use, config_id=ConfigId(ids.get(("config", use.config_name), use.config_id)))
        for use in container.configs
    )
    return replace_container(spec, secrets=secrets, configs=configs)


def after_rotations(plan: ReleasePlan, spec: ServiceSpec) -> ServiceSpec:
    """Return a service's spec as the plan's rotations leave it."""
    rotations = (rotation for rotation in plan.rotations if spec.annotations.name not in rotation.skipped)
    return resolve_secret_and_config_ids(spec, {(each.noun, each.name): each.version_id for each in rotations})


def starts_tasks(step: ReleaseStep) -> bool:
    old, new = step.old, step.spec
    if old is None or new is None or not is_same_work(old, new):
        return True
    if isinstance(old.mode, Replicated) and isinstance(new.mode, Replicated):
        return new.mode.replicas > (old.mode.replicas if old.autoscale == new.autoscale else 0)
    return False


def is_unverified_change(plan: ReleasePlan, step: ReleaseStep) -> bool:
    """Return whether a step of a partial release starts no task, so that it applies to a broken version too."""
    return plan.is_partial and step.verb is PlanAction.UPDATE and not starts_tasks(step)
