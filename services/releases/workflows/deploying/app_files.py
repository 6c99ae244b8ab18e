"""Stops a release before its first change if it can't keep the files that its application has written."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

import msgspec

from swarmbus.kit.errors import FailedPrecondition, SwarmError
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.messages.exec import TaskCall
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.liveness import is_node_up, is_task_serving
from swarmbus.kit.model.objects import Node, Task, get_spec_stack
from swarmbus.kit.model.one_off_spec import build_one_off_spec
from swarmbus.kit.model.previous_release.linked_paths import check_nodes_are_upgraded
from swarmbus.kit.model.previous_release.nodes import is_outdated
from swarmbus.kit.model.releases.records import PlanAction, ReleaseStep
from swarmbus.kit.model.spec_edits import replace_container
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import Availability
from swarmbus.kit.model.storage import app_directories as model
from swarmbus.kit.model.storage.local_volumes import is_app_directory
from swarmbus.kit.model.validation.validate import NAME_LENGTH_MAX
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.completion import is_unscheduled_job
from swarmbus.kit.model.workloads.persistent_paths import format_directory_name, needs_directory
from swarmbus.kit.model.workloads.store_addresses import (
    locate_image,
    map_store_addresses,
)
from swarmbus.kit.runtime.ids import SystemIds
from swarmbus.operations.context import Context
from swarmbus.operations.local_volumes import list_visible_volumes
from swarmbus.operations.one_off_tasks import open_one_off_task
from swarmbus.operations.task_calls import call_task
from swarmbus.releases.workflows.planning.plan import ServiceStep

_IDLE_CHECK_S: Final = 120.0
_CHECK: Final = TaskCall[None, model.ReleaseCheckResult](command=model.CHECK_COMMAND, event=model.ReleaseCheckResult)


async def check_app_files(context: Context, steps: Sequence[ServiceStep | ReleaseStep], *, may_drop: bool) -> None:
    """Raise FailedPrecondition. The nodes check again when a task starts."""
    changed = [(x, x.spec) for x in steps if x.spec and x.verb is not PlanAction.LEAVE and needs_directory(x.spec)]
    if not changed:
        return
    _check_declarations([each.spec for each in steps if each.spec])
    nodes = await context.client.nodes.list()
    if names := [step.name for step, spec in changed if is_app_process(spec)]:
        check_nodes_are_upgraded(nodes, f"change {names[0]}")
    reachable = {each.id for each in nodes if is_node_up(each) and not is_outdated(each)}
    addresses = map_store_addresses(await context.client.services.list())
    specs = {
        step.service_id: replace_container(spec, image=locate_image(spec.task.container.image, addresses))
        for step, spec in changed
        if step.service_id and step.old and step.old.task.container.image != spec.task.container.image
    }
    tasks = await context.client.tasks.list(Filters(service_ids=tuple(specs))) if specs else ()
    started = sorted(
        (x for x in tasks if x.node_id in reachable and (is_task_serving(x) or x.status.ran_s)),
        key=lambda x: x.meta.created_at,
    )
    # The last task of a service that is asleep or down still leads to its node.
    last = {each.service_id: each for each in started}
    checked = [each for each in started if is_task_serving(each) or each is last[each.service_id]]
    idle = await _list_unchecked(context, specs, checked, nodes)
    checks = [(specs[each.service_id], _check_task(context, each, specs[each.service_id])) for each in checked]
    checks += ((specs[each], _check_idle_service(context, each, specs[each])) for each in idle)
    results = await asyncio.gather(*(check for _, check in checks))
    for (spec, _), result in zip(checks, results, strict=True):
        app, env = get_spec_stack(spec) if is_app_process(spec) else "", spec.task.container.env
        if result.conflicts:
            raise _build_error(*model.describe_conflicts(app, env, result.conflicts))
        if result.unsaved and not may_drop:
            raise _build_error(*model.describe_unsaved(app, env, result.unsaved))
    if kept := sorted({*each.kept for each in results}):
        context.output.print_to_stderr(f"keeping the application's version of {model.format_paths(kept)}")
    if displaced := sorted({*each.displaced for each in results}):
        context.output.print_to_stderr(
            f"replacing {model.format_paths(displaced)}; the application's version goes to {model.KEPT_DIRECTORY}"
        )


async def _list_unchecked(
    context: Context, specs: Mapping[ServiceId, ServiceSpec], checked: Sequence[Task], nodes: Sequence[Node]
) -> list[ServiceId]:
    """Return a service for each directory with data that no task leads to. Raises FailedPrecondition if its node is down."""
    services = {model.get_app_directory(spec.task): service_id for service_id, spec in specs.items()}
    seen = {(model.get_app_directory(specs[each.service_id].task), each.node_id) for each in checked}
    found = []
    for volume in await list_visible_volumes(context.client) if services else ():
        node = next((each for each in nodes if each.id == volume.node_id), None)
        if node is None or not volume.kept or volume.name not in services or (volume.name, node.id) in seen:
            continue
        if not is_node_up(node):
            raise FailedPrecondition(
                f"cannot check the files that the application has written, because their node {node.name} is down",
                hint=f"start that node; if it is lost, see `swarmctl why {specs[services[volume.name]].annotations.name}`",
            )
        if node.spec.availability is Availability.ACTIVE and not (volume.missing or is_outdated(node)):
            found.append(services[volume.name])
    return found


async def _check_idle_service(context: Context, service_id: ServiceId, spec: ServiceSpec) -> model.ReleaseCheckResult:
    """Check through a one-off task of the current version. A version that can't start must not block its replacement."""
    source = await context.client.services.get(service_id)
    name = f"check-{SystemIds().new('run')[:8]}"
    name = f"{get_spec_stack(spec)}_{name}"[:NAME_LENGTH_MAX].strip("_-")
    one_off = build_one_off_spec(source, name, await list_visible_volumes(context.client), ())
    with suppress(SwarmError, TimeoutError):
        async with asyncio.timeout(_IDLE_CHECK_S), open_one_off_task(context, one_off) as task_id:
            return await _check_task(context, (await context.client.tasks.get(task_id)).task, spec)
    return model.ReleaseCheckResult()


async def _check_task(context: Context, task: Task, spec: ServiceSpec) -> model.ReleaseCheckResult:
    container = spec.task.container
    env = tuple(x for x in container.env if x.partition("=")[0] in model.PATH_VARIABLES)
    check = model.ReleaseCheck(image=container.image, env=env, mount_targets=tuple(x.target for x in container.mounts))
    try:
        return await call_task(context, task.id, _CHECK.with_arguments(msgspec.json.encode(check).decode()))
    except SwarmError as error:
        if task.id not in {
            each.id for each in await context.client.services.tasks(task.service_id) if is_task_serving(each)
        }:
            return model.ReleaseCheckResult()
        raise FailedPrecondition(f"cannot check the files that {spec.annotations.name} has written: {error}") from error


def _build_error(message: str, *hints: str) -> FailedPrecondition:
    error = FailedPrecondition(message)
    error.__notes__ = list(hints)
    return error


def _check_declarations(specs: Sequence[ServiceSpec]) -> None:
    first: dict[str, tuple[str, set[str]]] = {}
    for spec in (each for each in specs if model.get_app_directory(each.task) and not is_unscheduled_job(each)):
        own = set(model.list_declared_paths(spec.task.container.env, model.DISPOSABLE_PATHS))
        name, paths = first.setdefault(model.get_app_directory(spec.task), (spec.annotations.name, own))
        if paths != own:
            raise FailedPrecondition(
                f"{name} and {spec.annotations.name} share their files, but have different {model.DISPOSABLE_PATHS}",
                hint="give both the same value",
            )


async def check_directories_stay(context: Context, stack: str, steps: Sequence[ServiceStep]) -> None:
    """Raise FailedPrecondition if a service would start empty, while a directory with data loses its last service."""
    old = {model.get_app_directory(each.old.task) for each in steps if each.old} - {""}
    new = {each.name: name for each in steps if each.spec and (name := model.get_app_directory(each.spec.task))}
    if not (fresh := [service for service, name in new.items() if name not in old]):
        return
    volumes = {each.name for each in await list_visible_volumes(context.client) if is_app_directory(each.held)}
    # After ``stack rm``, only a name shows that a directory was this stack's.
    unused = (old or {*map(format_directory_name, fresh), f"{stack}_{model.NAME_SUFFIX}"}) - {*new.values()}
    if (empty := [each for each in fresh if new[each] not in volumes]) and (lost := sorted(unused & volumes)):
        raise _build_error(
            f"{empty[0]} would start with a new directory, and no service would see the data in {lost[0]}",
            f"to keep using that data, give its services `labels: [{model.DIRECTORY_LABEL}={lost[0]}]` in the stack file",
            "to leave it unused on its volume, add --drop-settings",
        )
