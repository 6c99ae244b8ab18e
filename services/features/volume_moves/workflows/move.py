"""Validates and runs volume moves, for ``swarmctl volume mv``, ``node drain``, and ``swarmbus.move_volume``."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import AsyncExitStack
from itertools import product
from typing import Final

from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.features.volume_moves.workflows.mover import READY_TIMEOUT_S, VolumeMover
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, SwarmError, Unavailable
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.messages.volumes import VolumeMovePlan, VolumeMoveRequest
from swarmbus.kit.model.liveness import is_node_ready
from swarmbus.kit.model.objects import Node, Task
from swarmbus.kit.model.states import Availability
from swarmbus.kit.model.status.node_status_messages import format_node_state
from swarmbus.kit.model.storage.local_volumes import VOLUMES_MAX, VolumeKey, get_volume_key, get_volume_reference_names
from swarmbus.kit.model.syntax.time_format import format_size
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.system_tasks import list_node_bound_volumes
from swarmbus.operations.context import CallbackReporter, Context, ProgressCallback, Workflow
from swarmbus.operations.local_volumes import (
    find_pinned_copy,
    format_removal_prompt,
    get_pinned_volume_key,
    list_volume_copies,
)
from swarmbus.operations.task_replacements import explain_failed_start, list_serving_tasks, wait_until_replaced

MOVES_MAX: Final = 2 * VOLUMES_MAX
"""The maximum number of moves for each node that is being emptied."""


class MoveResult(Value):
    """The result of ``move_volume``."""

    volume: VolumeKey
    node: str
    old_node: str | None = None
    """The node that keeps the old copy; None if the volume was already on ``node``."""
    services: tuple[str, ...] = ()
    """The services that mount the volume."""
    pending_services: tuple[str, ...] = ()
    """The services in ``services`` that weren't running before the move, and aren't running on the new node yet."""
    downtime_s: float = 0.0
    """Seconds from the start of the final copy until the services ran again, or until the wait for them expired."""
    other_volumes: tuple[VolumeKey, ...] = ()
    """The volumes that moved too, because the same tasks need them."""


@Workflow
async def move_volume(
    client: Client,
    volume: str,
    node: str,
    *,
    before: str = "",
    force: bool = False,
    progress: ProgressCallback | None = None,
) -> MoveResult:
    """Move a volume and its tasks to another node and verify the copy, as ``swarmctl volume mv`` does.

    The tasks' other volumes move too. ``before`` is a shell command to run in the task before it stops. Replacing an
    unrelated volume of the same name raises InvalidArgument without ``force``. Raises NotFound, or FailedPrecondition if
    the move is unsafe or fails, or if a service that was running doesn't run afterward. After an error or a cancellation,
    all of the volumes are complete on one of the two nodes.
    """
    context = Context(client, CallbackReporter(progress))
    result = await run_move(context, volume, await client.nodes.get(node), before=before, force=force)
    assert result is not None, "only a user at a terminal can decline"
    return result


async def run_move(
    context: Context, name: str, target: Node, *, before: str = "", force: bool = False
) -> MoveResult | None:
    """Move a volume while its tasks run; returns None if the user declines. An error reports where the volume is."""
    key = await get_pinned_volume_key(context, name)
    entry = next(each for each in await list_volume_copies(context, key) if each.volume.kept)
    if entry.volume.node_id == target.id:
        return MoveResult(volume=key, node=target.name)
    request = VolumeMoveRequest(volume=key, node_id=target.id)
    plan = await context.client.volumes.plan_move(request)
    source = await context.client.nodes.get(plan.volumes[0].node_id)
    is_drained = source.spec.availability is Availability.DRAIN
    if before and is_drained:
        raise InvalidArgument.at("--before", f"requires a running task, but {source.name} is drained", before)
    movers = await _prepare_movers(context, plan, source, target, force=force)
    if movers is None:
        return None
    _announce_move(context, plan, source, target)
    context.output.on_interrupt = f"the move was interrupted: run `swarmctl volume ls` to see which node has {key.name}"
    try:
        tasks, started_at = await _copy_and_switch(context, request, movers, source, before)
    except SwarmError as error:
        raise await _with_location_notes(context, key, ", ".join(plan.services), error) from error
    context.output.on_interrupt = f"stopped waiting; {key.name} is on {target.name}, and its services start there"
    result = MoveResult(
        volume=key,
        node=target.name,
        old_node=source.name,
        services=plan.services,
        other_volumes=tuple(each.key for each in movers[1:]),
    )
    result = await _verify_move(context, result, tasks, source, target, started_at)
    context.output.on_interrupt = ""
    return result


async def _prepare_movers(
    context: Context, plan: VolumeMovePlan, source: Node, target: Node, *, force: bool
) -> list[VolumeMover] | None:
    """Return a mover for each volume, or None if the user declines to replace a copy on the target."""
    movers = []
    for key in (get_volume_key(each.held) for each in plan.volumes):
        old = next((each for each in await list_volume_copies(context, key) if each.volume.node_id == target.id), None)
        if old is not None and not force and old.volume.moved_to is None:
            question = format_removal_prompt(old, {target.id: target}, context.clock.wall())
            if not context.confirm(question, "volume mv", f"{target.name} already has a volume with that name"):
                return None
        movers.append(VolumeMover(context, key, source, target, replaces=old is not None))
    return movers


async def _copy_and_switch(
    context: Context, request: VolumeMoveRequest, movers: Sequence[VolumeMover], source: Node, before: str
) -> tuple[list[Task], float]:
    """Move the volumes. Return the tasks that were stopped, and the time at which the final copy started."""
    name, keys = request.volume.name, {mover.key for mover in movers}

    async def check_plan() -> VolumeMovePlan:
        plan = await context.client.volumes.plan_move(request)
        if any(get_volume_key(each.held) not in keys for each in plan.volumes):
            raise FailedPrecondition(f"the services of {name} mount another volume now: run the command again")
        return plan

    async with AsyncExitStack() as receivers:
        for mover in movers:
            await receivers.enter_async_context(mover.run_receiver())
        for line, mover in product(dict.fromkeys(("", before)), movers):
            summary = await mover.copy_while_running(line if mover is movers[0] else "")
            context.output.print_to_stderr(f"{mover.key.name}: {summary}")
        services = (await check_plan()).services
        tasks = await list_serving_tasks(context, (source.id,), keys)
        if services and source.spec.availability is not Availability.DRAIN:
            stop = _conjugate_verb(services, "stop")
            context.output.print_to_stderr(f"{name}: {', '.join(services)} {stop} for the final copy")
        started_at = context.clock.monotonic()
        for mover in movers:
            await mover.start_final_copy()
        for mover in movers:
            await mover.finish_move(movers, check_plan)
    return tasks, started_at


def _announce_move(context: Context, plan: VolumeMovePlan, source: Node, target: Node) -> None:
    names, note = ", ".join(plan.services), ""
    if names and source.spec.availability is Availability.DRAIN:
        note = f", together with {names}"
    elif names:
        note = f", while {names} {_conjugate_verb(plan.services, 'keep')} running"
    for volume in plan.volumes:
        size_prefix = f"{format_size(volume.held.size_bytes)} " if volume.held.size_bytes else ""
        context.output.print_to_stderr(f"{volume.name}: {size_prefix}from {source.name} to {target.name}{note}")


async def _verify_move(
    context: Context, result: MoveResult, stopped: Sequence[Task], source: Node, target: Node, started_at: float
) -> MoveResult:
    """Wait for the services of a volume that has moved. Raises FailedPrecondition unless those that ran run again."""
    name = result.volume.name
    failed, running_since = await wait_until_replaced(context, stopped)
    was_running = {
        each.name
        for each in await context.client.services.list()
        if any(task.service_id == each.id for task in stopped)
    }
    pending = [
        each for each in result.services if each not in was_running and not await _wait_for_convergence(context, each)
    ]
    pinned = await find_pinned_copy(context, result.volume)
    if pinned is None or pinned.node_id != target.id or pinned.move is not None:
        raise FailedPrecondition(
            f"another command moved or pinned {name} after it reached {target.name}: see `swarmctl volume ls`"
        )
    if failed:
        error = FailedPrecondition(f"{name} moved to {target.name}, but {', '.join(failed)} did not start there")
        await explain_failed_start(context, error, failed[0])
        error.add_note(f"run `swarmctl why {failed[0]}` to see the reason")
        error.add_note(f"no data was lost: `swarmctl volume mv {name} {source.name}` moves it back")
        raise error
    end = running_since if stopped else context.clock.monotonic()
    return replace(result, pending_services=tuple(pending), downtime_s=end - started_at)


async def _wait_for_convergence(context: Context, service: str) -> bool:
    try:
        await context.client.services.wait(service, timeout_s=READY_TIMEOUT_S)
    except SwarmError:
        return False
    return True


async def _with_location_notes(context: Context, key: VolumeKey, service_names: str, error: SwarmError) -> SwarmError:
    """Return the error with notes about the volume's current location and the state of its tasks."""
    explained = Unavailable(error.message, error.details) if isinstance(error, Unavailable) else error
    try:
        pinned = next(each.volume for each in await list_volume_copies(context, key) if each.volume.kept)
        node = await context.client.nodes.get(pinned.node_id)
    except SwarmError, StopIteration:
        with_services = f", together with {service_names}" if service_names else ""
        explained.add_note(
            f"the cluster resolves this automatically: {key.name} is intact on one of the two nodes{with_services}. "
            "When a manager responds, `swarmctl volume ls` shows which one"
        )
        return explained
    explained.add_note(f"{key.name} is on {node.name}, and no data was lost")
    if not is_node_ready(node) or node.spec.availability is Availability.DRAIN:
        state = format_node_state(node).lower() if not is_node_ready(node) else "drained"
        explained.add_note(
            f"{node.name} is {state}"
            + (f", and {service_names} is waiting for it: run `swarmctl why {service_names}`" if service_names else "")
        )
    elif service_names:
        explained.add_note(f"{service_names} continues to run on that node")
    return explained


def _conjugate_verb(names: Sequence[str], verb: str) -> str:
    return verb if len(names) > 1 else f"{verb}s"


async def _check_no_copy_is_replaced(context: Context, plan: VolumeMovePlan, target: Node) -> None:
    """Raise FailedPrecondition if a move would delete an unrelated volume, which a drain never does."""
    keys = {get_volume_key(each.held) for each in plan.volumes}
    for entry in await context.client.volumes.list_local(Filters(node_ids=(target.id,))):
        if get_volume_key(entry.volume.held) in keys and entry.volume.moved_to is None:
            name = entry.volume.name
            raise FailedPrecondition(
                f"cannot move {name}: {target.name} already has a volume with that name",
                hint=f"if you don't need that copy, run `swarmctl volume rm --node {target.name} {name}`",
            )


async def move_volumes_off(context: Context, refs: Iterable[str], on_moved: Callable[[MoveResult], None]) -> None:
    """Move the pinned volumes off these nodes, including any that are pinned there in the meantime.

    The volume of a backup store stays, like a store's directory on the host.
    """
    leaving = tuple([(await context.client.nodes.get(ref)).id for ref in refs])
    try:
        for number in range(MOVES_MAX * len(leaving)):
            entries = await context.client.volumes.list_local(Filters(node_ids=leaving))
            bound = {*list_node_bound_volumes(each.spec) for each in await context.client.services.list()}
            requests = [
                VolumeMoveRequest(volume=get_volume_key(each.volume.held), excluded=leaving)
                for each in entries
                if each.volume.kept and get_volume_key(each.volume.held) not in bound
            ]
            if not requests:
                return
            # Before the first move, check every volume, so that a drain that can't finish stops no service.
            plans = [await context.client.volumes.plan_move(each) for each in (requests[:1] if number else requests)]
            target = await context.client.nodes.get(plans[0].node_id)
            await _check_no_copy_is_replaced(context, plans[0], target)
            result = await run_move(context, get_volume_reference_names(requests[0].volume)[1], target)
            if result is None:
                raise FailedPrecondition(f"volume {requests[0].volume.name} was not moved")
            on_moved(result)
        raise FailedPrecondition("volumes keep being pinned to the node: pause it with `swarmctl node pause`")
    except SwarmError as error:
        error.add_note("no node was drained; run the same command again to resume")
        raise
