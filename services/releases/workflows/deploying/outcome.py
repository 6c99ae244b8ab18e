"""Reports the services that a failed deployment has left down, and the command that undoes it."""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence
from typing import Final

from swarmbus.kit.messages.control import Filters, TaskList
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.liveness import is_node_ready, is_task_serving
from swarmbus.kit.model.objects import Service, get_allocated_ports
from swarmbus.kit.model.releases.records import PlanAction, Release, ReleasePlan, ReleaseState, ReleaseStatus
from swarmbus.kit.model.releases.remedies import suggest_removal, suggest_rollback, suggest_scaling
from swarmbus.kit.model.releases.steps import has_step_result
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.storage.app_directories import get_app_directory
from swarmbus.kit.model.workloads.app_variables import has_app_process
from swarmbus.kit.model.workloads.completion import (
    Completion,
    get_completion,
    get_permitted_completion,
    is_migration,
    is_server,
)
from swarmbus.kit.model.workloads.scaling import is_asleep
from swarmbus.kit.model.workloads.spec_equivalence import is_task_up_to_date
from swarmbus.kit.model.workloads.writers import is_long_running
from swarmbus.kit.runtime.polling import Poll
from swarmbus.operations.context import Context
from swarmbus.operations.stacks import list_stack_services

_RESUME_S: Final = 60.0
_POLL_S: Final = 0.2


async def describe_failed_release(context: Context, plan: ReleasePlan, status: ReleaseStatus) -> list[str]:
    services = await list_stack_services(context, plan.stack)
    if not services or status.state is ReleaseState.SUPERSEDED:
        return []
    # A release command has stopped the processes that share its data, and they start again automatically.
    failed = {each.service for each in status.errors}
    paused = [each for each in services if get_app_directory(each.spec.task) and each.name not in failed]
    listed = TaskList()
    async for _ in Poll(context.clock, _RESUME_S, _POLL_S):
        listed = await context.client.tasks.list_with_specs(Filters(service_ids=tuple(each.id for each in services)))
        if not any(_is_resuming(each, listed) for each in paused):
            break
    ready = {each.id for each in await context.client.nodes.list() if is_node_ready(each)}
    history = await context.client.releases.list(plan.stack)
    is_first = all(step.old is None for step in plan.all_steps) or (bool(history) and not any(map(has_worked, history)))
    return list(_describe(plan, status, services, listed, ready, is_first=is_first))


def _is_resuming(service: Service, listed: TaskList) -> bool:
    tasks = [each for each in listed.tasks if each.service_id == service.id]
    last = max((each for each in tasks if each.status.state.terminal), key=lambda x: x.meta.created_at, default=None)
    is_stopped = last is not None and last.status.state is TaskState.SHUTDOWN
    return (
        is_stopped and is_long_running(service.spec) and not is_asleep(service) and not any(map(is_task_serving, tasks))
    )


def has_worked(release: Release) -> bool:
    return release.can_restore and release.state in {ReleaseState.SUCCEEDED, ReleaseState.SUPERSEDED}


def _describe(
    plan: ReleasePlan,
    status: ReleaseStatus,
    services: Sequence[Service],
    listed: TaskList,
    ready: Container[NodeId],
    *,
    is_first: bool,
) -> Iterator[str]:
    """Describe the stack. ``is_first`` is set if it has no version that worked."""
    lasting = {each.name: each for each in services if not _runs_to_completion(each, listed)}
    changed = [step for step in plan.steps[: status.applied] if step.verb is not PlanAction.LEAVE]
    remaining = {
        step.name for step in changed if step.name in lasting and has_step_result(plan, step, lasting[step.name].spec)
    }
    broken = {each.service for each in status.errors if each.has_output}
    failing = (remaining | (plan.specs.keys() - {step.name for step in changed})) & broken
    down = [name for name, each in lasting.items() if _is_down(each, listed, ready, has_failed=name in failing)]
    if sites := [name for name in down if lasting[name].spec.endpoint.ports]:
        yield f"the site is {'not up' if is_first else 'down'}: no working task of {', '.join(sites)}"
    if others := [name for name in down if name not in sites]:
        yield f"these services are down: {', '.join(others)}"
    new = lasting.keys() if is_first else remaining & {step.name for step in changed if step.old is None}
    served = {each.service_id for each in listed.tasks if is_task_serving(each) and each.node_id in ready}
    live = sorted(name for name in new if name not in down and lasting[name].id in served)
    if live:
        yield f"these new services are live: {', '.join(_format_with_ports(lasting[name]) for name in live)}"
    if not is_first and (modified := sorted(remaining.difference(down, live))):
        yield f"these services keep the changes of this deployment: {', '.join(modified)}"
    is_unrestored = bool(status.undone) and status.state is ReleaseState.FAILED
    if lasting and not (down or is_first or remaining or is_unrestored or failing & lasting.keys()):
        state = "runs again" if changed and status.undone else "is still running"
        yield f"the previous version of {plan.stack} {state}" + "; fix the cause, and try again" * plan.is_app
    has_removed = any(step.spec is None and step.name not in {each.name for each in services} for step in changed)
    if is_first:
        if not plan.hint_scope.offered:
            removal = suggest_removal(plan.stack, is_app=has_app_process(services))
            yield f"fix the cause and deploy again, or {removal}"
            # Only here, because a process that has worked may be needed.
            has_site = any(each.spec.endpoint.ports for each in lasting.values())
            if plan.hint_scope.keeps_replicas and has_site and not sites and broken and broken <= {*others}:
                yield _format_scale_hint(plan, sorted(broken))
    elif (
        (remaining or has_removed or is_unrestored or failing & lasting.keys())
        and not plan.is_partial
        and not plan.is_rollback
    ):
        yield f"to undo this deployment, run {suggest_rollback(plan.stack, is_app=plan.is_app)}"


def _format_with_ports(service: Service) -> str:
    allocated = get_allocated_ports(service)
    ports = [f"port {each.published_port}" for each in allocated if each.published_port]
    return f"{service.name} ({', '.join(dict.fromkeys(ports))})" if ports else service.name


def _format_scale_hint(plan: ReleasePlan, names: Sequence[str]) -> str:
    scale = suggest_scaling(plan.stack, names, "0", is_app=plan.is_app, backticks=False)
    deploy = plan.hint_scope.format_deploy_command(plan.stack)
    return f"  hint: if the site works without {', '.join(names)}, run `{scale} && {deploy}`"


def _runs_to_completion(service: Service, listed: TaskList) -> bool:
    """Return whether a service is expected to have no running task, or is one that never ran and may be a migration."""
    tasks = [each for each in listed.tasks if each.service_id == service.id]
    if is_migration(service, tasks) or get_completion(service.spec, tasks) is Completion.PERIODIC:
        return True
    may_be_migration = get_permitted_completion(service.spec) is Completion.ONCE and not is_server(service.spec)
    return (
        may_be_migration
        and len({each.spec_version for each in tasks}) == 1
        and not any(is_task_serving(each) for each in tasks)
    )


def _is_down(service: Service, listed: TaskList, ready: Container[NodeId], *, has_failed: bool) -> bool:
    """Return whether a service has no working task. A task of a version that failed doesn't count, although it may run."""
    if not is_long_running(service.spec) or is_asleep(service):
        return False
    templates = {each.version: each for each in listed.specs if each.service_id == service.id}
    running = (x for x in listed.tasks if x.service_id == service.id and is_task_serving(x) and x.node_id in ready)
    return all(has_failed and is_task_up_to_date(each, service, templates.get(each.spec_version)) for each in running)
