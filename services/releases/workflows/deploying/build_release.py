"""Releases new code for an application's processes from specs, instead of from a stack file."""

from __future__ import annotations

from collections.abc import Sequence
from graphlib import TopologicalSorter

from msgspec.structs import replace

from swarmbus.kit.errors import AlreadyExists
from swarmbus.kit.model.apps.rendering import render_variables
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.previous_release.version_labels import without_version_labels
from swarmbus.kit.model.releases.records import ReleasePlan
from swarmbus.kit.model.specs import Dependency, ServiceSpec
from swarmbus.kit.model.states import DependencyCondition
from swarmbus.kit.model.workloads.app_variables import RELEASE, is_app_process
from swarmbus.kit.model.workloads.completion import is_unscheduled_job
from swarmbus.operations.admin_only import fetch_admin_only
from swarmbus.operations.apps import fetch_app
from swarmbus.releases.workflows.deploying.deployment import Deployment
from swarmbus.releases.workflows.deploying.preparation import to_release_steps
from swarmbus.releases.workflows.planning.admission import admit_plan
from swarmbus.releases.workflows.planning.apply import with_failed_jobs
from swarmbus.releases.workflows.planning.plan import DeploymentPlan, plan_services
from swarmbus.releases.workflows.planning.providers import StackState, restore_attachments
from swarmbus.spec.stack.file import StackFile


async def release_build(
    deployment: Deployment, release: ReleasePlan, existing: Sequence[Service], specs: Sequence[ServiceSpec]
) -> None:
    """Replace an application's processes with ``specs``, after its gating jobs succeed. Its other services stay."""
    context, app, current = deployment.context, release.stack, {each.name: each.spec for each in existing}
    variables, admin_only = await fetch_app(context.client, app), await fetch_admin_only(context, specs)
    attached = await restore_attachments(context, specs, StackState(app, current, variables))
    built = {x.annotations.name: render_variables(without_version_labels(x), variables, admin_only) for x in attached}
    others = [spec for spec in current.values() if not is_app_process(spec)]
    if taken := [each.annotations.name for each in others if each.annotations.name in built]:
        raise AlreadyExists(f"service {taken[0]!r} already exists, and doesn't run the code of {app}")
    planned = plan_services((*others, *built.values()), existing, prune=True)
    plan = await with_failed_jobs(context, DeploymentPlan(stack=app, steps=planned))
    needs = (*spec.depends_on for spec in built.values())
    awaited = {f"{app}_{RELEASE}", *(x.service for x in needs if x.condition is DependencyCondition.COMPLETED)}
    graph = {name: [need.service for need in spec.depends_on] for name, spec in built.items()}
    gates = [
        x
        for x in TopologicalSorter(graph).static_order()
        if x in awaited & built.keys() and is_unscheduled_job(built[x])
    ]
    waits = tuple(Dependency(service=name, condition=DependencyCondition.COMPLETED) for name in gates)
    steps = [replace(x, after=waits[: gates.index(x.name)] if x.name in gates else waits) for x in plan.steps]
    plan = replace(plan, steps=tuple(sorted(steps, key=lambda each: len(each.after))))
    plan = await admit_plan(context.client, plan, StackFile(name=app, services=()), None)
    release = replace(release, steps=to_release_steps(plan.steps), built=tuple(built), is_app=True)
    await deployment.release(release)
