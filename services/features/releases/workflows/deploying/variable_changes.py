"""Applies stored changes to a stack's variables or attachments, as a release.

Invariants:

- If a change breaks a process that was working, its release restores the previous values everywhere.
- A command succeeds only if its changes are still stored, and its retries never supersede a newer deployment.
- A one-time job never reruns with a version that the other processes don't run.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from msgspec.structs import replace

from swarmbus.features.releases import records
from swarmbus.features.releases.core.remedies import suggest_rollback
from swarmbus.features.releases.workflows.deploying.deployment import Deployment
from swarmbus.kit.errors import Conflict, NotFound, SwarmError
from swarmbus.kit.model.attachments import describe_entry
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.paused_activities import is_rehearsal
from swarmbus.kit.model.specs import Dependency, ServiceSpec
from swarmbus.kit.model.states import DependencyCondition
from swarmbus.kit.model.syntax.image_names import split_image
from swarmbus.kit.model.workloads.app_variables import (
    Changes,
    is_app_process,
)
from swarmbus.kit.model.workloads.completion import is_unscheduled_job
from swarmbus.kit.model.workloads.constraints import HELD
from swarmbus.operations import variables_record
from swarmbus.operations.context import Context
from swarmbus.operations.stacks import list_stack_services

SpecPlanner = Callable[[variables_record.AppVariables], Awaitable[Sequence[tuple[Service, ServiceSpec]]]]
"""Returns the services that a release covers, each with the spec that it has with these variables."""


async def _can_release(context: Context, app: str, has_only_jobs: Callable[[], Awaitable[bool]]) -> bool:
    """Return whether a release can apply the variables before the next deployment. Otherwise, print the reason."""
    note = context.output.print_to_stderr
    if missing := await _list_uncreated(context, app):
        # A release of the remaining services would report success for an application that doesn't run.
        if await has_only_jobs():
            note(
                f"{app} is not running, because its deployment failed; run `swarmctl deploy` again to use these variables"
            )
            return False
        note(f"warning: the last deployment failed before it created {', '.join(missing)}; run `swarmctl deploy` again")
    return True


async def predict_release(
    context: Context, app: str, processes: Sequence[Service], variables: variables_record.AppVariables
) -> tuple[records.ReleaseStep, ...]:
    """Return the steps that would give the processes these variables, or none if those wait for a deployment."""

    async def has_only_jobs() -> bool:
        return all(is_unscheduled_job(each.spec) for each in processes)

    if not await _can_release(context, app, has_only_jobs):
        return ()
    return await _plan_steps(context, [(x, variables_record.add_variables(x.spec, variables)) for x in processes])


async def release_changes(
    deployment: Deployment,
    app: str,
    source: str,
    old: variables_record.AppVariables,
    changes: Changes,
    plan_specs: SpecPlanner,
) -> bool:
    """Apply stored changes to a deployed application, as a release. Return False if they wait for a deployment.

    ``old`` has the variables before the changes, and ``source`` names the command in the release history.
    """
    context, note = deployment.context, deployment.context.output.print_to_stderr
    is_admin = await context.is_admin()

    async def has_only_jobs() -> bool:
        return all(is_unscheduled_job(each.spec) for each, _ in await plan_specs(old))

    if not await _can_release(context, app, has_only_jobs):
        return False
    previous = variables_record.invert_changes(old, changes, is_admin=is_admin)
    release = records.ReleasePlan(stack=app, source=source, is_app=True, previous_variables=previous)
    await _update_processes(deployment, release, changes, plan_specs)
    if deployment.failures and deployment.number:
        current = records.find_current_release(await context.client.releases.list(app))
        if current is not None and current.state is records.ReleaseState.SUPERSEDED:
            note(f"warning: {app} keeps the code of release {current.number}, which was not verified")
            note(f"  hint: if that code causes the failure, run {suggest_rollback(app, is_app=True)}")
    return True


async def _list_uncreated(context: Context, app: str) -> list[str]:
    """Return the services that the application's last deployment lacks, because it failed before their steps."""
    current = records.find_current_release(await _list_releases(context, app, after=0))
    if current is None or current.state is not records.ReleaseState.FAILED:
        return []
    return sorted(current.images.keys() - {each.name for each in await list_stack_services(context, app)})


async def _update_processes(
    deployment: Deployment, release: records.ReleasePlan, changes: Changes, plan_specs: SpecPlanner
) -> None:
    context, app, note = deployment.context, release.stack, deployment.context.output.print_to_stderr
    context.output.on_interrupt = "interrupted: the variables are stored. Run the command again to update the processes"
    last = max((each.number for each in await _list_releases(context, app, after=0)), default=0)
    for attempts_left in reversed(range(variables_record.WRITE_ATTEMPTS_MAX)):
        variables, number = await variables_record.fetch_variables(context.client, app), deployment.number
        planned = await plan_specs(variables)
        steps, built = (
            await _plan_steps(context, planned),
            {each.name for each, spec in planned if is_app_process(spec)},
        )
        try:
            await deployment.release(
                replace(release, steps=steps, built=tuple(x.name for x in steps if x.name in built))
            )
        except SwarmError as error:
            if isinstance(error, Conflict) and not deployment.failures:
                _check_stored(app, await variables_record.fetch_variables(context.client, app), changes)
                # A release that has started is repeated only if other changes to the variables have superseded it.
                may_repeat = deployment.number == number or await _has_only_variable_changes(deployment, app)
                if attempts_left and may_repeat and not await _is_deploying(context, app, after=last):
                    continue
            if deployment.status.state is not records.ReleaseState.ROLLED_BACK and not deployment.status.undone:
                error.add_note("the variables are stored; run the command again to update the remaining processes")
            raise
        if deployment.status.state is records.ReleaseState.FAILED:
            note(f"not all processes run with the stored variables; `swarmctl env ls {app}` lists those")
        if deployment.failures:
            return
        current = await variables_record.fetch_variables(context.client, app)
        if current.values == variables.values or await _is_deploying(context, app, after=last):
            _check_stored(app, current, changes)
            return
    raise Conflict(f"the variables of {app} were modified concurrently")


async def _list_releases(context: Context, app: str, *, after: int) -> list[records.Release]:
    with suppress(NotFound):
        return [each for each in await context.client.releases.list(app) if each.number > after]
    return []


async def _has_only_variable_changes(deployment: Deployment, app: str) -> bool:
    """Return whether other releases follow a deployment's release, and all of them change only variables."""
    newer = await _list_releases(deployment.context, app, after=deployment.number)
    return bool(newer) and all(each.is_partial for each in newer)


async def _is_deploying(context: Context, app: str, *, after: int) -> bool:
    """Return whether a newer deployment is in progress, which another release would supersede."""
    return any(each.state.is_active and not each.is_partial for each in await _list_releases(context, app, after=after))


def _check_stored(app: str, variables: variables_record.AppVariables, changes: Changes) -> None:
    """Raise Conflict unless the stored variables include the changes."""
    if lost := [describe_entry(name) for name, value in changes.items() if variables.values.get(name) != value]:
        raise Conflict(
            f"another command or a rollback has replaced the change to {', '.join(lost)}",
            hint=f"run `swarmctl stack history {app}` to see the other releases",
        )


async def _plan_steps(
    context: Context, planned: Sequence[tuple[Service, ServiceSpec]]
) -> tuple[records.ReleaseStep, ...]:
    """Give each process its new spec: first the one-time jobs, which must succeed, and then the others."""
    processes, specs = [each for each, _ in planned], {each.name: spec for each, spec in planned}
    others = [each for each in processes if not is_unscheduled_job(each.spec)]
    running, jobs = set(map(_get_version, others)), []
    for job in (each for each, spec in planned if spec != each.spec and is_unscheduled_job(spec)):
        if HELD in job.spec.task.placement.constraints or is_rehearsal(await context.client.clusters.get()):
            context.output.print_to_stderr(
                f"{job.name} is held by a recovery or rehearsal, so it is left for the next deployment"
            )
        elif not running or not is_app_process(job.spec) or _get_version(job) in running:
            jobs.append(job)
        else:
            context.output.print_to_stderr(
                f"{job.name} has another version than the running processes, so it is left for the next deployment"
            )
    after = tuple(Dependency(service=job.name, condition=DependencyCondition.COMPLETED) for job in jobs)
    steps = []
    for service in (*jobs, *others):
        spec = specs[service.name]
        verb = records.PlanAction.LEAVE if spec == service.spec else records.PlanAction.UPDATE
        step = records.ReleaseStep(verb=verb, name=service.name, spec=spec, service_id=service.id, old=service.spec)
        steps.append(step if service in jobs else replace(step, needs=after))
    return tuple(steps)


def _get_version(service: Service) -> str:
    return split_image(service.spec.task.container.image)[2]
