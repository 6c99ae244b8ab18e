"""Decides which services of a failed release to roll back, and judges the result.

Invariant: a service that a newer release supersedes, or that another client has changed since, is left as it is.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping, Sequence
from itertools import takewhile

from swarmbus.kit.errors import DeadlineExceeded
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.port_protections import describe_kept_protections
from swarmbus.kit.model.releases.records import (
    PlanAction,
    ReleasePlan,
    ReleaseState,
    ReleaseStatus,
    ReleaseStep,
    is_same_deployment,
)
from swarmbus.kit.model.releases.steps import has_step_result
from swarmbus.kit.model.rollback_data import RESTORE_FLAG, describe_data_change, keep_current_data
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import FailureAction, MountType, UpdateState
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.completion import is_migration, is_unscheduled_job
from swarmbus.kit.model.workloads.spec_equivalence import is_same_work
from swarmbus.kit.model.workloads.writers import list_taken_data
from swarmbus.releases.core.port_changes import list_port_conflicts
from swarmbus.releases.core.rollout.events import Action, Inspected, Note, Snapshot
from swarmbus.releases.core.rollout.failures import Failure, PortFailure, is_broken
from swarmbus.releases.core.rollout.precedent import Precedent


def may_roll_back(plan: ReleasePlan, step: ReleaseStep) -> bool:
    """Return whether the failure action of a release, or else of one service, is a rollback."""
    return plan.rolls_back or (step.spec is not None and step.spec.update.failure_action is FailureAction.ROLLBACK)


def is_restorable(plan: ReleasePlan, step: ReleaseStep) -> bool:
    """Return whether a step replaces a spec that a rollback can restore. A job reruns only to restore variables."""
    old = get_previous_spec(plan, step)
    if step.spec is None or old is None or step.spec == old:
        return False
    return plan.is_partial or not is_unscheduled_job(step.spec)


def keeps_deployment(plan: ReleasePlan, step: ReleaseStep) -> bool:
    """Return whether a step of a partial release only scales a process, restarts it, or changes its routes."""
    return bool(plan.is_partial and step.old and step.spec and is_same_deployment(step.old, step.spec))


def get_previous_spec(plan: ReleasePlan, step: ReleaseStep) -> ServiceSpec | None:
    return plan.rollback_targets.get(step.name, step.old)


def may_have_converted_data(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Return whether a rollback would downgrade a service such as a database, whose data may have been converted."""
    return _writes_data(new) and new.task.container.image != old.task.container.image


def _writes_data(spec: ServiceSpec) -> bool:
    return any(not mount.read_only and mount.type is not MountType.TMPFS for mount in spec.task.container.mounts)


class FailedRelease(FrozenStruct):
    plan: ReleasePlan
    status: ReleaseStatus
    snapshot: Snapshot
    """Has the tasks of all services that the plan changes."""
    failures: Mapping[str, Failure]
    superseded: Container[str]
    is_rejected: bool
    """Whether the cluster rejected one of the steps."""


def list_restored_specs(plan: ReleasePlan, current: Mapping[str, Service]) -> Iterator[tuple[Service, ServiceSpec]]:
    """Yield each service that a rollback could change, with its previous spec."""
    for step in (each for each in plan.steps if each.name in current and may_roll_back(plan, each)):
        if is_restorable(plan, step) and (old := get_previous_spec(plan, step)):
            yield current[step.name], old


def select_undone(release: FailedRelease, facts: Inspected, out: list[Action]) -> tuple[str, ...] | None:
    """Return the services to roll back, or None if the release stays. The reasons are appended to ``out``."""
    plan, status, failures, current = release.plan, release.status, release.failures, release.snapshot.services
    names = plan.changed & current.keys()
    applied = [step for step in plan.steps[: status.applied] if step.name not in release.superseded]
    changed = [step for step in applied if step.name in names]
    broken = [step.name for step in changed if _needs_rollback(plan, current[step.name], failures.get(step.name))]
    if not broken and not release.is_rejected:
        return None
    if not release.is_rejected and all(has_failed_before(plan, status, name, failures[name]) for name in broken):
        if not plan.is_partial and any(may_roll_back(plan, step) for step in changed):
            problem = "never worked" if {*broken} <= {*status.never_worked} else "also responded with an error"
            out.append(Note(f"the previous version {problem}, so it was not restored"))
        return None
    removed = [
        step for step in applied if plan.rolls_back and _can_recreate(plan, step) and step.name not in status.ran_once
    ]
    undone = [step.name for step in removed]
    for step in changed:
        if not (plan.rolls_back or (step.name in broken and may_roll_back(plan, step))):
            continue
        if step.name in facts.verified and step.name not in failures and not plan.is_partial:
            out.append(Note(f"{step.name} is not rolled back, because a newer release has verified its version"))
        elif not is_restorable(plan, step):
            is_replacement = any(is_replacement_of(step, each) for each in removed)
            if is_replacement or _is_removable_process(plan, step):
                undone += [step.name]
        elif not has_step_result(plan, step, current[step.name].spec) or not (
            reason := _find_reason_to_keep(release, step, facts, broken)
        ):
            undone.append(step.name)
        else:
            out.append(Note(f"{step.name} is not rolled back, because {reason}"))
    return tuple(undone) if undone or plan.is_partial else None


def has_failed_before(plan: ReleasePlan, status: ReleaseStatus, name: str, failure: Failure) -> bool:
    """Return whether a service's previous version had a similar failure, so that a rollback wouldn't help."""
    if name in status.never_worked:
        return True
    result = failure.result if isinstance(failure, PortFailure) else None
    if name in status.had_rejected_host and not plan.is_partial:
        return result is not None and bool(result.rejected_host)
    is_similar = plan.is_partial or (result is not None and bool(result.status))
    return is_similar and name in (status.already_failing or ())


def _needs_rollback(plan: ReleasePlan, service: Service, failure: Failure | None) -> bool:
    """Return whether a service's failure calls for a rollback. A service that only waits may still start."""
    if failure is None or isinstance(failure, DeadlineExceeded):
        return False
    is_rolled_back = service.update_status is not None and service.update_status.state is UpdateState.ROLLBACK_COMPLETED
    return is_rolled_back or is_broken(failure) or plan.is_partial


def _runs_once(service: Service, status: ReleaseStatus, snapshot: Snapshot) -> bool:
    return service.name in status.ran_once or is_migration(service, snapshot.tasks.get(service.name, ()))


def _find_reason_to_keep(release: FailedRelease, step: ReleaseStep, facts: Inspected, broken: Sequence[str]) -> str:
    """Return the reason that a service keeps the version of a failed release, and a command to roll it back."""
    plan, command = release.plan, f"run `swarmctl service rollback {step.name}`"
    old, spec = get_previous_spec(plan, step), step.spec
    assert old is not None, "the step is restorable"
    assert spec is not None, "the step is restorable"
    if not plan.is_partial and _runs_once(release.snapshot.services[step.name], release.status, release.snapshot):
        return "it runs to completion, and its earlier version would run again"
    target = keep_current_data(old, *facts.data[step.name])
    if target != old and is_same_work(target, spec):
        change = describe_data_change(spec, old)
        return f"it would {change}; to confirm that, run `swarmctl service rollback {RESTORE_FLAG} {step.name}`"
    if step.name in plan.built or (step.name in broken and spec.update.failure_action is FailureAction.ROLLBACK):
        return ""
    if may_have_converted_data(old, spec):
        return f"its new version may have converted its data; {command}"
    if any(step.name in (*(need.service for need in each.needs), *each.after_backing) for each in plan.steps):
        return f"a job that has already run may rely on its new version; {command}"
    return ""


def is_replacement_of(step: ReleaseStep, removal: ReleaseStep) -> bool:
    """Return whether a step creates a service that takes the port or the data of a removed one."""
    has_taken_data = bool(list_taken_data((removal.old, None), (None, step.spec)))
    return step.old is None and (has_taken_data or bool(list_port_conflicts(removal.old, step.spec)))


def _can_recreate(plan: ReleasePlan, step: ReleaseStep) -> bool:
    """Return whether a step's removal can be undone.

    A database can return after a plain rename. Another image may have converted its data, and another volume would
    have the rows that were written since.
    """
    old = step.old
    if step.spec is not None or old is None or is_unscheduled_job(old):
        return False
    if is_app_process(old) or not _writes_data(old):
        return True
    takers = [each for each in plan.steps if list_taken_data((old, None), (each.old, each.spec))]
    return bool(takers) and all(
        each.old is None
        and each.spec
        and not may_have_converted_data(old, each.spec)
        and keep_current_data(old, each.spec) == old
        for each in takers
    )


def _is_removable_process(plan: ReleasePlan, step: ReleaseStep) -> bool:
    """Return whether a step added a process to an application that has a previous version."""
    if step.verb is not PlanAction.CREATE or step.name not in plan.built or not step.spec:
        return False
    has_previous = any(
        each.old is not None and not is_unscheduled_job(each.old) and (each.name in plan.built or not each.spec)
        for each in plan.all_steps
    )
    # The new process may be the replacement of a service that stays removed.
    earlier = takewhile(lambda each: each != step, plan.steps)
    has_removed = any(each.spec is None and not _can_recreate(plan, each) for each in earlier)
    return has_previous and not has_removed and not is_unscheduled_job(step.spec)


def judge_rollback(
    plan: ReleasePlan,
    status: ReleaseStatus,
    precedent: Precedent,
    snapshot: Snapshot,
    out: list[Action],
    *,
    is_running: bool,
) -> tuple[ReleaseState, tuple[str, ...]]:
    """Return a release's final state and warnings. ``is_running`` is set if all restored services have converged."""
    current = snapshot.services
    lasting = {name: each for name, each in current.items() if not _runs_once(each, status, snapshot)}
    if remaining := [step.name for step in plan.steps if _has_new_spec(plan, step, lasting.get(step.name))]:
        out.append(Note(f"these services keep the version of the failed release: {', '.join(remaining)}"))
    removed = (step for step in plan.steps[: status.applied] if step.spec is None and step.name not in current)
    missing = [
        step.name
        for step in removed
        if step.old and not is_unscheduled_job(step.old) and step.name not in status.ran_once
    ]
    if missing:
        out.append(Note(f"these services stay removed: {', '.join(missing)}"))
    undone = [(get_previous_spec(plan, step), step.spec) for step in plan.steps if step.name in status.undone]
    warnings = tuple(filter(None, (describe_kept_protections(old, spec) for old, spec in undone if old and spec)))
    unverified = {name: number for name, number in precedent.unverified.items() if name in status.undone}
    warnings += tuple(
        f"{name} is back at the version of release {number}, which was never verified"
        for name, number in unverified.items()
    )
    is_change_left = plan.is_partial and bool(status.warnings)  # The warnings are the rejected parts of the rollback.
    if remaining or missing or unverified or is_change_left or not is_running:
        return ReleaseState.FAILED, warnings
    if plan.is_partial and plan.change:
        out.append(Note(f"the variables of {plan.stack} are unchanged"))
    return ReleaseState.ROLLED_BACK, warnings


def describe_restored(plan: ReleasePlan, step: ReleaseStep, service: Service) -> Iterator[Note]:
    restored = "with its previous variables" if plan.is_partial else "its previous version"
    if keeps_deployment(plan, step):
        restored = "with its previous settings"
    if not plan.is_app:  # An application's release ends with one line for all of its processes.
        yield Note(f"{service.name} runs {restored} again")
    if step.old is not None and step.old.task.container.image != service.spec.task.container.image:
        yield Note(f"warning: {service.name} also lost its earlier update, which was never verified")


def _has_new_spec(plan: ReleasePlan, step: ReleaseStep, service: Service | None) -> bool:
    """Return whether a service still has a spec that it didn't have before the release."""
    old = get_previous_spec(plan, step)
    if service is None or old == step.spec:
        return False
    if keeps_deployment(plan, step):
        return service.spec == step.spec
    return has_step_result(plan, step, service.spec) and (old is None or not is_same_deployment(old, service.spec))
