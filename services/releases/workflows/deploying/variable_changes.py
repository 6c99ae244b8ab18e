"""Changes a stack's variables or attachments, as a release that the leader records together with the change.

Invariants:

- A change that is rejected, or interrupted before its release starts, isn't stored.
- If a change breaks a process that was working, its release restores the previous values everywhere.
- A one-time job never reruns with a version that the other processes don't run.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from swarmbus.kit.messages.deployments import CHECKED_OBJECTS_MAX, CheckDeploymentRequest
from swarmbus.kit.messages.quotas import PlannedService
from swarmbus.kit.model.apps.app import AppChange
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.paused_activities import is_rehearsal
from swarmbus.kit.model.releases import records
from swarmbus.kit.model.releases.remedies import suggest_rollback
from swarmbus.kit.model.specs import Dependency, ServiceSpec
from swarmbus.kit.model.states import DependencyCondition
from swarmbus.kit.model.syntax.image_names import split_image
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.completion import is_unscheduled_job
from swarmbus.kit.model.workloads.constraints import HELD
from swarmbus.operations.context import Context
from swarmbus.operations.stacks import list_stack_services
from swarmbus.releases.workflows.deploying.deployment import Deployment

Planned = Sequence[tuple[Service, ServiceSpec]]
"""The services that a release covers, each with its new spec."""


async def check_planned(context: Context, stack: str, planned: Planned) -> None:
    """Raise the error with which the cluster would reject one of the new specs."""
    changed = [PlannedService(name=service.name, spec=spec) for service, spec in planned if spec != service.spec]
    request = CheckDeploymentRequest(stack=stack, services=tuple(changed[:CHECKED_OBJECTS_MAX]))
    await context.client.services.check_deployment(request)


async def can_release(context: Context, app: str, planned: Planned) -> bool:
    """Return whether a release can apply the variables before the next deployment. Otherwise, print the reason."""
    note = context.output.print_to_stderr
    if missing := await _list_uncreated(context, app):
        # A release of the remaining services would report success for an application that doesn't run.
        if all(is_unscheduled_job(service.spec) for service, _ in planned):
            note(
                f"{app} is not running, because its deployment failed; run `swarmctl deploy` again to use these variables"
            )
            return False
        note(f"warning: the last deployment failed before it created {', '.join(missing)}; run `swarmctl deploy` again")
    return True


async def predict_release(context: Context, app: str, planned: Planned) -> tuple[records.ReleaseStep, ...]:
    """Return the steps that would give the processes their specs, or none if those wait for a deployment."""
    return await _plan_steps(context, planned) if await can_release(context, app, planned) else ()


async def release_changes(deployment: Deployment, app: str, source: str, change: AppChange, planned: Planned) -> None:
    """Store a change and give the services their specs, as a release. The caller must have the stack's turn.

    ``source`` names the command in the release history.
    """
    context, note = deployment.context, deployment.context.output.print_to_stderr
    steps = await _plan_steps(context, planned)
    processes = {service.name for service, spec in planned if is_app_process(spec)}
    release = records.ReleasePlan(
        stack=app,
        source=source,
        is_app=True,
        steps=steps,
        built=tuple(step.name for step in steps if step.name in processes),
        is_partial=True,
        change=change,
    )
    try:
        await deployment.release(release)
    finally:
        if deployment.status.state in {records.ReleaseState.FAILED, records.ReleaseState.SUPERSEDED}:
            note(f"the change may be stored; `swarmctl env ls {app}` shows that, and the processes that lack it")
    if deployment.failures and deployment.number:
        current = records.find_current_release(await context.client.releases.list(app))
        if current is not None and current.state is records.ReleaseState.SUPERSEDED:
            note(f"warning: {app} keeps the code of release {current.number}, which was not verified")
            note(f"  hint: if that code causes the failure, run {suggest_rollback(app, is_app=True)}")


async def _list_uncreated(context: Context, app: str) -> list[str]:
    """Return the services that the application's last deployment lacks, because it failed before their steps."""
    current = records.find_current_release(await context.client.releases.list(app))
    if current is None or current.state is not records.ReleaseState.FAILED:
        return []
    return sorted(current.images.keys() - {each.name for each in await list_stack_services(context, app)})


async def _plan_steps(context: Context, planned: Planned) -> tuple[records.ReleaseStep, ...]:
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
