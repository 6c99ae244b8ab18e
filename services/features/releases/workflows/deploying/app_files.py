"""Stops a release before its first change if it can't keep the files that its application has written."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

import msgspec

from swarmbus.features.releases.records import PlanAction, ReleaseStep
from swarmbus.features.releases.workflows.planning.plan import ServiceStep
from swarmbus.kit.errors import FailedPrecondition, SwarmError
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.liveness import is_node_up, is_task_serving
from swarmbus.kit.model.objects import Task, get_spec_stack
from swarmbus.kit.model.previous_release.linked_paths import check_nodes_are_upgraded, is_outdated
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.storage import app_directories as model
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.persistent_paths import needs_directory
from swarmbus.operations.context import Context


async def check_app_files(context: Context, steps: Iterable[ServiceStep | ReleaseStep], *, may_drop: bool) -> None:
    """Raise FailedPrecondition. The nodes check again when a task starts, which covers an application that is down."""
    changed = [(x, x.spec) for x in steps if x.spec and x.verb is not PlanAction.LEAVE and needs_directory(x.spec)]
    if not changed:
        return
    nodes = await context.client.nodes.list()
    if names := [step.name for step, spec in changed if is_app_process(spec)]:
        check_nodes_are_upgraded(nodes, f"change {names[0]}")
    reachable = {each.id for each in nodes if is_node_up(each) and not is_outdated(each)}
    specs = {
        step.service_id: spec
        for step, spec in changed
        if step.service_id and step.old and step.old.task.container.image != spec.task.container.image
    }
    tasks = await context.client.tasks.list(Filters(service_ids=tuple(specs))) if specs else ()
    running = [each for each in tasks if is_task_serving(each) and each.node_id in reachable]
    results = await asyncio.gather(*(_check_task(context, each, specs[each.service_id]) for each in running))
    for task, result in zip(running, results, strict=True):
        spec = specs[task.service_id]
        app, env = get_spec_stack(spec) if is_app_process(spec) else "", spec.task.container.env
        if result.conflicts:
            raise _build_error(*model.describe_conflicts(app, env, result.conflicts))
        if result.unsaved and not may_drop:
            raise _build_error(*model.describe_unsaved(app, env, result.unsaved))
    if kept := sorted({*each.kept for each in results}):
        context.output.print_to_stderr(f"keeping the application's version of {model.format_paths(kept)}")


async def _check_task(context: Context, task: Task, spec: ServiceSpec) -> model.ReleaseCheckResult:
    container = spec.task.container
    env = tuple(x for x in container.env if x.partition("=")[0] in {model.PERSISTENT_PATHS, model.DISPOSABLE_PATHS})
    check = model.ReleaseCheck(image=container.image, env=env, mount_targets=tuple(x.target for x in container.mounts))
    try:
        _, output, _ = await context.client.exec.run(
            task.id, (*model.CHECK_COMMAND, msgspec.json.encode(check).decode())
        )
        return msgspec.json.decode(output, type=model.ReleaseCheckResult)
    except (SwarmError, msgspec.DecodeError) as error:
        if task.id not in {
            each.id for each in await context.client.services.tasks(task.service_id) if is_task_serving(each)
        }:
            return model.ReleaseCheckResult()
        raise FailedPrecondition(f"cannot check the files that {spec.annotations.name} has written: {error}") from error


def _build_error(message: str, *hints: str) -> FailedPrecondition:
    error = FailedPrecondition(message)
    error.__notes__ = list(hints)
    return error
