"""Changes an application's settings or scale, or restarts it. Each is a release without source or migrations.

Processes that fail are recorded in ``deployment.failures``.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from swarmbus.kit.errors import FailedPrecondition, NotFound
from swarmbus.kit.model.apps.app import AppChange, Domain
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.records import ReleasePlan, find_current_release
from swarmbus.kit.model.releases.remedies import suggest_scaling
from swarmbus.kit.model.specs import Replicated, ServiceSpec, is_job
from swarmbus.kit.model.workloads.scaling import with_fixed_replicas, with_replica_range
from swarmbus.kit.model.workloads.service_size import DECLARED_SIZE, record_declared_size, with_declared_size
from swarmbus.operations.app_processes import list_lasting_processes, render_change
from swarmbus.operations.apps import fetch_app, store_app_change
from swarmbus.operations.context import Context
from swarmbus.operations.scaling import AUTO, ServiceSize, list_spec_notices, with_forced_update
from swarmbus.releases.workflows.deploying.deployment import Deployment, in_turn
from swarmbus.releases.workflows.deploying.process_changes import plan_process_changes, release_process_changes


@in_turn
async def change_settings(deployment: Deployment, app: str, source: str, change: AppChange) -> bool:
    """Release a change to an application. Return False if it changes no process.

    ``source`` names the command in the release history. A change that the cluster rejects isn't stored.
    """
    context = deployment.context
    change = change.made_by(is_admin=await context.is_admin())
    processes = await list_lasting_processes(context, app)
    old = await fetch_app(context.client, app)
    specs = await render_change(context, [each.spec for each in processes], old, change)
    added = [entry.host for entry in change.put if isinstance(entry, Domain)]
    plan = await plan_process_changes(context, app, processes, specs, chosen_domains=added)
    if not (plan.steps or (processes and old.list_differences(old.apply(change)))):
        await store_app_change(context.client, app, change)
        return False
    await release_process_changes(deployment, plan, ReleasePlan(stack=app, source=source, change=change))
    return bool(plan.steps)


@in_turn
async def scale_app(deployment: Deployment, app: str, replicas: Mapping[str, int | ServiceSize]) -> bool:
    """Set the number of tasks of these process types, or their autoscaling range. Return False if they already have it."""
    context, specs = deployment.context, []
    wanted = {name: ServiceSize(x) if isinstance(x, int) else x for name, x in replicas.items()}
    processes = await _select_processes(context, app, wanted) if wanted else []
    current = find_current_release(await context.client.releases.list(app))
    deployed = None if current is None else (await context.client.releases.get(app, current.number)).plan
    for process, size in zip(processes, wanted.values(), strict=True):
        old, new = process.spec, _with_size(process.spec, size)
        for notice in await list_spec_notices(context.client, new):
            context.output.print_to_stderr(notice)
        if size.replicas is not None and new.autoscale is not None:
            command = suggest_scaling(app, (process.name,), "auto", is_app=True)
            context.output.print_to_stderr(f"{process.name} stays at {size.replicas}; {command} resumes autoscaling")
        declared = old if deployed is None or DECLARED_SIZE.is_set(old) else deployed.specs.get(process.name, old)
        specs.append(record_declared_size(new, with_declared_size(declared)))
    sizes = (f"{name}={_format_size(x)}" for name, x in wanted.items())
    return await _release_specs(deployment, app, f"app scale {' '.join(sizes)}", processes, specs)


def _format_size(size: ServiceSize) -> str:
    if size.replicas is not None:
        return str(size.replicas)
    return AUTO if size.bounds is None else "..".join(map(str, size.bounds))


def _with_size(spec: ServiceSpec, size: ServiceSize) -> ServiceSpec:
    name = spec.annotations.name
    if not isinstance(spec.mode, Replicated):
        raise FailedPrecondition(f"cannot scale {name}: it is global, so it runs one task on each node")
    if size.replicas is not None:
        return with_fixed_replicas(spec, size.replicas)
    has_target = spec.autoscale is not None and bool(spec.autoscale.targets)
    if size.bounds is not None and (has_target or size.bounds[1] <= 1):
        return with_replica_range(spec, *size.bounds)
    if size.bounds is not None or spec.autoscale is None:
        low, high = size.bounds or (1, 4)
        raise FailedPrecondition(
            f"cannot autoscale {name}: it has no target",
            hint=f"set one with `swarmctl service update --replicas {low}..{high} --target requests=20 {name}`",
        )
    return with_replica_range(spec, spec.autoscale.min_replicas, spec.autoscale.max_replicas)


@in_turn
async def restart_app(deployment: Deployment, app: str, processes: Sequence[str] = ()) -> None:
    """Replace the tasks of these process types, or of all, with a rolling update. A named job runs now."""
    selected = await _select_processes(deployment.context, app, dict.fromkeys(processes), with_jobs=bool(processes))
    if not (running := [each for each in selected if each.spec.mode != Replicated(replicas=0)]):
        raise FailedPrecondition(f"cannot restart {', '.join(processes) or app}: it has no replicas")
    specs = [with_forced_update(each.spec) for each in running]
    await _release_specs(deployment, app, " ".join(("app restart", *processes)), running, specs)
    for job in (each for each in running if is_job(each.spec) and not deployment.failures):
        deployment.context.output.print_to_stderr(f"started {job.name}: for its result, see `swarmctl logs {job.name}`")


async def _release_specs(
    deployment: Deployment, app: str, source: str, processes: Sequence[Service], specs: Sequence[ServiceSpec]
) -> bool:
    plan = await plan_process_changes(deployment.context, app, processes, specs)
    if plan.steps:
        await release_process_changes(deployment, plan, ReleasePlan(stack=app, source=source))
    return bool(plan.steps)


async def _select_processes(
    context: Context, app: str, types: Collection[str], *, with_jobs: bool = False
) -> list[Service]:
    """Return the long-running processes of these types, or all of them. Raises NotFound."""
    lasting = await list_lasting_processes(context, app)
    known = {x.name.removeprefix(f"{app}_"): x for x in lasting if with_jobs or not is_job(x.spec)}
    if not known:
        raise NotFound(
            f"application {app!r} is not deployed, or has only jobs", hint="`swarmctl app ls` lists the applications"
        )
    if unknown := [name for name in types if name not in known]:
        noun = "long-running or scheduled" if with_jobs else "long-running"
        raise NotFound(f"{app} has no {noun} process {unknown[0]!r}; available processes: {', '.join(known)}")
    return [known[name] for name in types or known]
