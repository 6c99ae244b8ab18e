"""Restores the variables and the services that a failed release selected for its rollback. Doing so again changes nothing.

Invariant: a service that a newer release supersedes, or that another client has changed since, is left as it is.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from functools import reduce

from msgspec.structs import replace

from swarmbus.client.crud import CONFLICTS_MAX
from swarmbus.kit.errors import Conflict, SwarmError
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.port_protections import keep_protections
from swarmbus.kit.model.releases.records import (
    ReleasePlan,
    ReleaseStatus,
    ReleaseStep,
    concurrent_change_error,
    is_same_deployment,
)
from swarmbus.kit.model.releases.steps import has_rollback_state, has_step_result
from swarmbus.kit.model.rollback_data import (
    describe_rollback_data,
    keep_current_data,
)
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import UpdateState
from swarmbus.kit.model.status.transient import is_transient
from swarmbus.kit.model.workloads.completion import is_unscheduled_job
from swarmbus.kit.model.workloads.service_size import is_same_except_size, is_same_size, with_size_of
from swarmbus.kit.model.workloads.spec_equivalence import with_secret_versions_of
from swarmbus.operations.apps import store_app_change
from swarmbus.operations.context import Context
from swarmbus.operations.current_data import fetch_current_data
from swarmbus.operations.stacks import list_stack_services
from swarmbus.releases.core.rollout.rollback import get_previous_spec, is_replacement_of, keeps_deployment
from swarmbus.releases.workflows.rollout.steps import replace_spec, skip_canary


async def undo_steps(
    context: Context, plan: ReleasePlan, status: ReleaseStatus, superseded: Container[str]
) -> tuple[tuple[Service, ...], tuple[str, ...]]:
    """Undo the selected steps. Return the services to wait for, and the reason for each step that was rejected."""
    note = context.output.print_to_stderr
    rejections = await _restore_variables(context, plan)
    current = {each.name: each for each in await list_stack_services(context, plan.stack)}
    restored = []
    # Without services, the user has removed the stack, unless the release and its rollback removed them all.
    has_stack = bool(current) or all(
        step.spec is None or (step.old is None and step.name in status.undone) for step in plan.steps[: status.applied]
    )
    # Create services last, because the others may hold their ports or their share of the quota.
    for step in sorted((each for each in plan.steps if each.name in status.undone), key=lambda each: each.spec is None):
        if step.name in superseded:
            continue
        try:
            if step.name in current:
                undone = await _undo_unless_changed(context, plan, step, current[step.name])
                is_promoted = step.name not in status.had_canary
                restored += [await skip_canary(context.client, each) if is_promoted else each for each in undone]
            elif step.spec is None and step.old is not None and has_stack:
                note(f"creating {step.name} again")
                takers = (each.spec for each in plan.steps if each.spec and is_replacement_of(each, step))
                restored.append(await context.client.services.create(reduce(keep_protections, takers, step.old)))
        except SwarmError as error:
            if is_transient(error):
                raise
            rejections.append(f"{step.name} {'still has the new version' if step.spec else 'stays removed'}: {error}")
            if step.spec is None and step.name not in current:
                await _restore_replacements(
                    context, plan, step, [each for each in current.values() if each.name in status.undone]
                )
    return tuple(restored), tuple(rejections)


async def _restore_replacements(
    context: Context, plan: ReleasePlan, step: ReleaseStep, undone: Sequence[Service]
) -> None:
    """Create the services again that were removed to free the ports or the data of a service that can't be created."""
    added = {each.name: each for each in plan.steps if each.old is None}
    for service in (each for each in undone if each.name in added and is_replacement_of(added[each.name], step)):
        context.output.print_to_stderr(f"creating {service.name} again, because it replaces {step.name}")
        try:
            await context.client.services.create(service.spec)
        except SwarmError as error:
            if is_transient(error):
                raise
            context.output.print_to_stderr(f"warning: cannot create {service.name}: {error}")


async def _restore_variables(context: Context, plan: ReleasePlan) -> list[str]:
    """Return the reason if that is rejected, which must not keep the services from their rollback."""
    if plan.is_partial and plan.undo:
        context.output.print_to_stderr(f"restoring the previous variables of {plan.stack}")
        try:
            await store_app_change(context.client, plan.stack, plan.undo)
        except SwarmError as error:
            if is_transient(error):
                raise
            return [f"the change stays stored: {error}"]
    return []


async def _undo_unless_changed(
    context: Context, plan: ReleasePlan, step: ReleaseStep, service: Service
) -> list[Service]:
    """Undo a step, and return the service to wait for, if any. A second rollback would restore the failed version."""
    if keeps_deployment(plan, step) and step.old is not None and step.spec is not None:
        # The service's own rollback would keep the new size, and could restore earlier code.
        is_undone = with_secret_versions_of(keep_protections(step.old, step.spec), service.spec) == service.spec
        return [service if is_undone else await _restore_spec(context, service, step.spec, step.old)]
    for attempts_left in reversed(range(CONFLICTS_MAX)):
        if not has_step_result(plan, step, service.spec):
            break
        try:
            return await _undo_step(context, plan, step, service)
        except Conflict:
            read, service = service, await context.client.services.get(service.id)
            if not attempts_left or service.meta.version == read.meta.version:
                raise
    target = plan.rollback_targets.get(step.name)
    if target and step.old and is_same_deployment(step.old, service.spec) and not is_same_deployment(target, step.old):
        # The service's own rollback has kept a config that the deployment rotated.
        return [await _restore_spec(context, service, service.spec, with_size_of(target, service.spec))]
    state, old = service.update_status and service.update_status.state, get_previous_spec(plan, step)
    if has_rollback_state(service):
        if old and (warning := describe_rollback_data(service.spec, old, service.spec, "deploy the earlier file")):
            context.output.print_to_stderr(f"warning: {warning}")
        return [] if state is UpdateState.ROLLBACK_COMPLETED else [service]
    # An interrupted run may have updated or created the service without waiting for it.
    is_restored = old is not None and not is_unscheduled_job(old) and is_same_deployment(old, service.spec)
    return [service] if is_restored else []


async def _restore_spec(context: Context, service: Service, expected: ServiceSpec, earlier: ServiceSpec) -> Service:
    return await replace_spec(context, service, expected, keep_protections(earlier, service.spec))


async def _undo_step(context: Context, plan: ReleasePlan, step: ReleaseStep, service: Service) -> list[Service]:
    """Roll back an updated service and return it, or remove a process that only the failed version has."""
    old, previous = get_previous_spec(plan, step), service.previous_spec
    if old is None:
        context.output.print_to_stderr(f"removing {service.name}, which the previous version does not have")
        await context.client.services.remove(service.id)
        return []
    context.output.print_to_stderr(f"rolling back {step.name}")
    old = with_secret_versions_of(old, service.spec)
    current, is_fixed = await fetch_current_data(context, service, old)
    wanted, old = old, keep_current_data(old, current, is_fixed)
    if warning := describe_rollback_data(current, wanted, old, "deploy the earlier file"):
        context.output.print_to_stderr(f"warning: {warning}")
    applied = with_secret_versions_of(step.spec or old, service.spec)
    if (
        previous is not None
        and has_step_result(plan, step, previous)
        and not is_same_except_size(applied, service.spec)
    ):
        # An update or restart since the release has made the release's own version the rollback target.
        if not is_same_except_size(replace(applied, task=service.spec.task), service.spec):
            raise concurrent_change_error(step.name)
        return [await _restore_spec(context, service, service.spec, with_size_of(old, service.spec))]
    # The service's rollback target may be older than the release, or a later version that a user has undone. Prefer it
    # only if it is the stable version of a canary release, unless the release changes only variables.
    keeps_more = plan.is_partial or step.name in plan.rollback_targets
    is_stable = bool(old.update.canary or service.spec.update.canary) and not has_rollback_state(service)
    if (
        previous is None
        or old != wanted
        or (plan.undoes and not is_same_size(old, service.spec))
        or is_same_except_size(old, service.spec)
        or ((keeps_more or not is_stable) and not is_same_deployment(old, previous))
    ):
        return [await _restore_spec(context, service, service.spec, old)]
    return [await context.client.services.put_rollback(service.id, service.meta.version)]
