"""Starts the release of ``swarmctl app share``, which runs the current version with confined processes."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.records import PlanAction, ReleasePlan, ReleaseStep, Sharing, find_current_release
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import UpdateOrder
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.completion import is_unscheduled_job
from swarmbus.releases.workflows.deploying.deployment import Deployment
from swarmbus.releases.workflows.stack.last_applied import (
    compute_fingerprint,
    get_stored_fingerprint,
    with_fingerprint,
)


async def release_sharing(
    deployment: Deployment, stack: str, planned: Sequence[tuple[Service, ServiceSpec]], objects: Sequence[str]
) -> None:
    """Release all of a stack's services with these specs. ``objects`` is as in ``Sharing``."""
    context = deployment.context
    jobs = tuple(_build_step(each, spec) for each, spec in planned if is_unscheduled_job(spec))
    lasting = [(each, spec) for each, spec in planned if not is_unscheduled_job(spec)]
    replaced = [each for each, spec in lasting if spec != each.spec]
    for each in replaced:
        if each.spec.endpoint.ports and each.spec.update.order is UpdateOrder.STOP_FIRST:
            context.output.print_to_stderr(
                f"warning: as in every deployment, each task of {each.name} stops before its replacement starts"
            )
    plan = ReleasePlan(
        stack=stack,
        source="app share",
        steps=tuple(_build_step(each, spec) for each, spec in lasting),
        built=tuple(each.name for each, spec in lasting if is_app_process(spec)),
        is_app=True,
        sharing=Sharing(jobs=jobs, objects=tuple(objects)),
    )
    if last := find_current_release(await context.client.releases.list(stack)):
        recorded = (await context.client.releases.get(stack, last.number)).plan
        plan = replace(plan, commit=last.commit, commit_message=last.commit_message, is_dirty=last.is_dirty)
        plan = replace(plan, runtimes=last.runtimes, file=recorded.file if recorded else "")
    await deployment.release(plan)


def _build_step(service: Service, spec: ServiceSpec) -> ReleaseStep:
    old = service.spec
    if get_stored_fingerprint(old) == compute_fingerprint(old):  # A manual change must still count as one.
        spec = with_fingerprint(spec, compute_fingerprint(spec))
    verb = PlanAction.LEAVE if spec == old else PlanAction.UPDATE
    return ReleaseStep(verb=verb, name=service.name, spec=spec, service_id=service.id, old=old)
