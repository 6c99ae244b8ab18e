"""Has a node move the files of tasks to an application's volumes, by restarting the processes with their current code.

The request is a label in a service's spec, so only a user who may change that service can make it, and the cluster
finishes it without the client. The node moves the files between the old task's exit and the new task's start.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Final

from msgspec.structs import replace

from swarmbus.features.applications.workflows.data.persistent_paths import (
    extend_persistent_paths,
    store_persistent_paths,
)
from swarmbus.features.applications.workflows.data.written_files import TaskFiles, fetch_files
from swarmbus.features.releases.interface.deploying import plan_process_changes
from swarmbus.kit.errors import DeadlineExceeded, FailedPrecondition
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.liveness import is_node_ready
from swarmbus.kit.model.objects import LocalVolume, Service
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import Availability, FailureAction, TaskState
from swarmbus.kit.model.status.remedy import swarmctl
from swarmbus.kit.model.storage.local_volumes import get_volume_key
from swarmbus.kit.model.workloads.persistent_paths import build_mount, get_entry_path
from swarmbus.kit.model.workloads.written_files import FileMove, WrittenFiles, format_paths, with_move
from swarmbus.operations.context import Context
from swarmbus.operations.local_volumes import list_local_volumes

HEALTH_TIMEOUT_S: Final = 60.0
START_TIMEOUT_S: Final = 180.0
MOVE_TIMEOUT_S: Final = 1800.0
POLL_S: Final = 0.25
_VERSIONS_MAX: Final = 3


def list_volume_names(app: str, entries: Sequence[str]) -> set[str]:
    return {build_mount(app, get_entry_path(each) if each.startswith("/") else "").source for each in entries}


async def list_volumes(context: Context, app: str, entries: Sequence[str]) -> dict[str, LocalVolume]:
    """Return the existing volumes of these entries, by name."""
    names = list_volume_names(app, entries)
    volumes = (each for each in await list_local_volumes(context.client) if each.kept)
    return {name: each for each in volumes if (name := get_volume_key(each.held).name) in names}


async def check_node(context: Context, node_id: NodeId, volumes: Mapping[str, LocalVolume]) -> None:
    """Raise FailedPrecondition unless tasks with these volumes can run on the node that has the files."""
    node, name = await context.client.nodes.get(node_id), (await context.fetch_node_names())[node_id]
    if not is_node_ready(node) or node.spec.availability is not Availability.ACTIVE:
        raise FailedPrecondition(
            f"the files are on node {name}, which doesn't accept tasks",
            hint=f"once it is up, run `swarmctl node activate {name}`, and try again",
        )
    if distant := [volume for volume, each in volumes.items() if each.node_id != node_id]:
        raise FailedPrecondition(
            f"the files are on node {name}, but volume {distant[0]} is on another node",
            hint=f"run `{format_volume_moves(distant, name)}`, and try again",
        )


def format_volume_moves(volumes: Iterable[str], node: str) -> str:
    return " && ".join(f"swarmctl volume mv {each} {node}" for each in volumes)


async def move_files(
    context: Context,
    app: str,
    processes: Sequence[Service],
    entries: Sequence[str],
    moves: Mapping[str, FileMove],
    node: NodeId,
    *,
    stored: Sequence[str],
    is_confirmed: bool,
) -> None:
    """Give the processes these entries, and run the moves, which are by service name, in order.

    ``stored`` has the entries to add to ``PERSISTENT_PATHS``.
    """
    extend, services = partial(extend_persistent_paths, app, entries=entries), context.client.services
    specs = [extend(each.spec) for each in processes]
    await plan_process_changes(context, app, processes, specs, is_confirmed=is_confirmed)
    await store_persistent_paths(context, app, stored)
    context.output.on_interrupt = "interrupted: the node finishes a move that has started; run the command again"
    by_name, has_choice = {each.name: each for each in processes}, len(await context.client.nodes.list()) > 1
    for name, move in moves.items():
        service, constraints = by_name.pop(name), (f"node.id=={node}",) if has_choice else ()
        request = partial(_request_move, app, entries, replace(move, id=secrets.token_hex(6)), constraints)
        await _wait_for_start(context, await services.update(service.id, request), node)
        await services.update(service.id, partial(_restore_settings, extend(service.spec)))
    for service in by_name.values():
        await services.update(service.id, extend)
    context.output.on_interrupt = ""


def _request_move(
    app: str, entries: Sequence[str], move: FileMove, constraints: Sequence[str], spec: ServiceSpec
) -> ServiceSpec:
    """Return the spec for a move. A rollback or a canary would leave a task that runs without the volume."""
    spec = with_move(extend_persistent_paths(app, spec, entries), move)
    placement = replace(spec.task.placement, constraints=(*spec.task.placement.constraints, *constraints))
    update = replace(spec.update, failure_action=FailureAction.CONTINUE, canary=())
    return replace(spec, task=replace(spec.task, placement=placement), update=update)


def _restore_settings(original: ServiceSpec, spec: ServiceSpec) -> ServiceSpec:
    return replace(spec, task=replace(spec.task, placement=original.task.placement), update=original.update)


async def _wait_for_start(context: Context, service: Service, node: NodeId) -> None:
    """Wait until the node has started a task of this version, which it does only after the move.

    The task also gets time to become healthy, because the next release checks whether the site worked before it.
    """
    started_at, grace_s = context.clock.monotonic(), service.spec.task.container.stop_grace_period_s
    while True:
        tasks = [x for x in await context.client.services.tasks(service.id) if x.spec_version >= service.spec_version]
        statuses = [each.status for each in tasks if each.node_id == node]
        elapsed_s = context.clock.monotonic() - started_at - grace_s
        is_unhealthy = elapsed_s > HEALTH_TIMEOUT_S and any(each.pid for each in statuses)
        if is_unhealthy or any(each.state is TaskState.RUNNING or each.exit_code is not None for each in statuses):
            return
        is_moving = any(each.state is TaskState.STARTING and not each.error for each in statuses)
        is_late = elapsed_s > (MOVE_TIMEOUT_S if is_moving else START_TIMEOUT_S)
        if is_late or any(each.state is TaskState.REJECTED for each in statuses):
            reason = next((each.status.error for each in tasks if each.status.error), "no new task has started")
            error = (DeadlineExceeded if is_late else FailedPrecondition)(
                f"cannot move the files of {service.name} to its volume: {reason}"
            )
            error.add_note(f"its node keeps the files, and tries again; see `swarmctl why {service.name}`")
            raise error
        await asyncio.sleep(POLL_S)


async def report_other_versions(
    context: Context, processes: Sequence[Service], before: Sequence[TaskFiles]
) -> list[TaskFiles]:
    """Report the versions that a move has replaced or left out, and return the current files."""
    found = await fetch_files(context, [await context.client.services.get(each.id) for each in processes])
    report_superseded(context, before, [each.files for each in found])
    return found


def report_superseded(context: Context, before: Sequence[TaskFiles], after: Sequence[WrittenFiles]) -> None:
    known, lines = {x.files.id: x.files.superseded for x in before}, []
    for files in reversed(after):
        new = set(files.superseded).difference(known.get(files.id, ()))
        if paths := [each for each in files.paths if each.path in new and each.content_bytes]:
            command = swarmctl("app files restore", files.id, "-a", files.stack)
            lines.append(
                f"another version of {format_paths(paths)} is kept; only if it should replace the one in use, run {command}"
            )
    if lines[_VERSIONS_MAX:]:
        lines[_VERSIONS_MAX:] = ["`swarmctl app files ls` lists the smaller versions"]
    for line in lines:
        context.output.print_to_stderr(line)
