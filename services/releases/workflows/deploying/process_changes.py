"""Releases a change to an application's running processes that keeps their code, and runs no job."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from msgspec.structs import replace

from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.records import PlanAction, ReleasePlan
from swarmbus.kit.model.releases.steps import starts_tasks
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.operations.context import Context
from swarmbus.releases.workflows.deploying.deployment import Deployment
from swarmbus.releases.workflows.deploying.preparation import to_release_steps
from swarmbus.releases.workflows.planning.admission import admit_plan
from swarmbus.releases.workflows.planning.plan import DeploymentPlan, ServiceStep
from swarmbus.spec.field_differences import diff_specs
from swarmbus.spec.stack.file import StackFile


async def plan_process_changes(
    context: Context,
    app: str,
    services: Sequence[Service],
    specs: Iterable[ServiceSpec],
    *,
    is_confirmed: bool = False,
    chosen_domains: Collection[str] = (),
) -> DeploymentPlan:
    """Return the plan that gives each service its spec, or raise the error with which the cluster would reject it."""
    steps = tuple(
        ServiceStep(
            verb=PlanAction.UPDATE,
            name=each.name,
            service_id=each.id,
            old=each.spec,
            spec=spec,
            differences=diff_specs(each.spec, spec),
        )
        for each, spec in zip(services, specs, strict=True)
        if spec != each.spec
    )
    return await admit_plan(
        context.client,
        DeploymentPlan(stack=app, steps=steps),
        StackFile(name=app, services=()),
        None,
        is_confirmed=is_confirmed,
        chosen_domains=chosen_domains,
    )


async def release_process_changes(deployment: Deployment, plan: DeploymentPlan, release: ReleasePlan) -> None:
    """Run a plan as a partial release. ``release`` has its source, and its change to the application."""
    steps = to_release_steps(plan.steps)
    release = replace(
        release,
        steps=steps,
        built=tuple(each.name for each in plan.steps),
        is_app=True,
        is_partial=True,
        watch_s=None if any(map(starts_tasks, steps)) else 0.0,
    )
    await deployment.release(release)
