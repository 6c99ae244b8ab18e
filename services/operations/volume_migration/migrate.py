"""Validates and runs volume moves, for ``swarmctl volume mv``, ``node drain``, and ``swarmbus.move_volume``."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, SwarmError, Unavailable
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.messages.volumes import LocalVolumeEntry
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.languages.time_format import size
from swarmbus.kit.model.objects import LocalVolume, Node, Service
from swarmbus.kit.model.states import Availability, NodeState
from swarmbus.kit.model.status.node_status_messages import format_node_state
from swarmbus.kit.model.storage.local_volumes import VolumeKey, get_volume_key, get_volume_reference_names
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.constraints import parse_constraints, satisfies_all_constraints
from swarmbus.operations.context import CallbackReporter, Context, ProgressCallback, Workflow
from swarmbus.operations.local_volumes import format_removal_prompt, get_pinned_volume_key, list_volume_copies
from swarmbus.operations.volume_backups.jobs import find_volume_consumers
from swarmbus.operations.volume_migration.services import READY_TIMEOUT_S, VolumeMover

_SLOT: Final = re.compile(r".+\.\d+")


class MoveResult(Value, frozen=True, kw_only=True):
    """The result of ``move_volume``."""

    volume: VolumeKey
    node: str
    old_node: str | None = None
    """The node that keeps the old copy; None if the volume was already on ``node``."""
    services: tuple[str, ...] = ()
    """The services that mount the volume."""
    pending_services: tuple[str, ...] = ()
    """The services in ``services`` that aren't running on the new node yet."""
    downtime_s: float = 0.0
    """Seconds from the start of the final copy until the services ran again, or until the wait for them expired."""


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

    ``before`` is a shell command to run in the task before it stops. Replacing an unrelated volume of the same name raises
    InvalidArgument without ``force``. Raises NotFound, or FailedPrecondition if the move is unsafe or fails. After an error
    or a cancellation, the volume is complete on one of the two nodes, and its tasks run there.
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
    nodes = {node.id: node for node in await context.client.nodes.list(Filters(archived=True))}
    copies = await list_volume_copies(context, key)
    entry = next(each for each in copies if each.volume.kept)
    source, users = nodes.get(entry.volume.node_id), find_volume_consumers(await context.client.services.list(), key)
    if source is not None and source.id == target.id:
        return MoveResult(volume=key, node=target.name)
    _validate_move(entry, source, target, [user.service for user in users])
    assert source is not None, "_check rejects a missing source"
    is_drained = source.spec.availability is Availability.DRAIN
    if before and is_drained:
        raise InvalidArgument.at("--before", f"requires a running task, but {source.name} is drained", before)
    old = next((each for each in copies if each.volume.node_id == target.id), None)
    if old is not None:
        if old.used_by:
            raise FailedPrecondition(
                f"{', '.join(old.used_by)} uses a different volume named {key.name} on {target.name}"
            )
        question = format_removal_prompt(old, nodes, context.clock.wall())
        is_known = force or old.volume.moved_to is not None
        if not is_known and not context.confirm(
            question, "volume mv", f"{target.name} already has a volume with that name"
        ):
            return None
    names = tuple(sorted({user.service.name for user in users}))
    service_names = ", ".join(names)
    size_prefix = f"{size(entry.volume.held.size_bytes)} " if entry.volume.held.size_bytes else ""
    task_note = (
        ""
        if not names
        else f", together with {service_names}"
        if is_drained
        else f", while {service_names} {_conjugate_verb(names, 'keep')} running"
    )
    context.output.print_to_stderr(f"{key.name}: {size_prefix}from {source.name} to {target.name}{task_note}")
    context.output.on_interrupt = f"the move was interrupted: run `swarmctl volume ls` to see which node has {key.name}"
    mover = VolumeMover(context, key, source, target, replaces=old is not None)
    try:
        async with mover.run_receiver():
            for line in dict.fromkeys(("", before)):
                context.output.print_to_stderr(f"{key.name}: {await mover.copy_while_running(line)}")
            if names and not is_drained:
                context.output.print_to_stderr(
                    f"{key.name}: {service_names} {_conjugate_verb(names, 'stop')} for the final copy"
                )
            started_at = context.clock.monotonic()
            await mover.finish_move()
    except SwarmError as error:
        raise await _with_location_notes(context, key, service_names, error) from error
    pending = tuple([each for each in names if not await _wait_for_convergence(context, each)])
    context.output.on_interrupt = ""
    result = MoveResult(volume=key, node=target.name, old_node=source.name, services=names, pending_services=pending)
    return replace(result, downtime_s=context.clock.monotonic() - started_at)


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
    except (SwarmError, StopIteration):
        with_services = f", together with {service_names}" if service_names else ""
        explained.add_note(
            f"the cluster resolves this automatically: {key.name} is intact on one of the two nodes{with_services}. "
            "When a manager responds, `swarmctl volume ls` shows which one"
        )
        return explained
    explained.add_note(f"{key.name} is on {node.name}, and no data was lost")
    if node.status.state is not NodeState.READY or node.spec.availability is Availability.DRAIN:
        state = format_node_state(node).lower() if node.status.state is not NodeState.READY else "drained"
        explained.add_note(
            f"{node.name} is {state}"
            + (f", and {service_names} is waiting for it: run `swarmctl why {service_names}`" if service_names else "")
        )
    elif service_names:
        explained.add_note(f"{service_names} continues to run on that node")
    return explained


def _conjugate_verb(names: Sequence[str], verb: str) -> str:
    return verb if len(names) > 1 else f"{verb}s"


def _validate_move(entry: LocalVolumeEntry, source: Node | None, target: Node, users: Sequence[Service]) -> None:
    """Reject a move that can't succeed."""
    volume = entry.volume
    if volume.move is not None:
        raise FailedPrecondition(f"volume {volume.name} is already being moved")
    for node, role in ((source, "source"), (target, "destination")):
        if node is None or node.status.state is not NodeState.READY:
            name = volume.node_id if node is None else node.name
            raise FailedPrecondition(f"{role} node {name} is {'gone' if node is None else 'not ready'}")
        if node is target and node.spec.availability is not Availability.ACTIVE:
            raise FailedPrecondition(
                f"{role} node {node.name} does not accept tasks: run `swarmctl node activate {node.name}`"
            )
    blocking_tasks = [each for each in entry.used_by if not _SLOT.fullmatch(each)]
    if blocking_tasks:
        raise FailedPrecondition(
            f"{', '.join(blocking_tasks)} also mounts {volume.name} and would not move with it: remove or scale it down first"
        )
    for service in users:
        if unmet := _describe_unmet_constraints(service, target):
            raise FailedPrecondition(f"{service.name} cannot run on {target.name}, which does not satisfy {unmet}")


def _describe_unmet_constraints(service: Service, node: Node) -> str:
    """Return the constraints of a service that a node doesn't satisfy."""
    constraints = service.spec.task.placement.constraints
    return ", ".join(each for each in constraints if not satisfies_all_constraints(node, parse_constraints((each,))))


async def choose_target_node(context: Context, volume: LocalVolume, excluded: Collection[NodeId]) -> Node:
    """Return the destination for a volume: of the nodes that can run its tasks, the one with the least data."""
    entries = await context.client.volumes.list_local()
    users = [
        user.service
        for user in find_volume_consumers(await context.client.services.list(), get_volume_key(volume.held))
    ]
    held: Counter[NodeId] = Counter()
    for entry in entries:
        if entry.volume.kept:
            held[entry.volume.node_id] += entry.volume.held.size_bytes + 1
    eligible = [
        node
        for node in await context.client.nodes.list()
        if node.id not in excluded
        and node.status.state is NodeState.READY
        and node.spec.availability is Availability.ACTIVE
        and all(service.spec.task.driver in node.description.drivers for service in users)
        and not any(_describe_unmet_constraints(service, node) for service in users)
    ]
    if not eligible:
        raise FailedPrecondition(f"no other node can accept volume {volume.name} and its tasks")
    return min(eligible, key=lambda node: (held[node.id], node.name))


async def move_volumes_off(context: Context, refs: Iterable[str], on_moved: Callable[[MoveResult], None]) -> None:
    """Move the pinned volumes off these nodes, one at a time."""
    leaving = [(await context.client.nodes.get(ref)).id for ref in refs]
    for entry in await context.client.volumes.list_local(Filters(node_ids=tuple(leaving))):
        if entry.volume.kept:
            try:
                target = await choose_target_node(context, entry.volume, leaving)
                if result := await run_move(
                    context, get_volume_reference_names(get_volume_key(entry.volume.held))[1], target
                ):
                    on_moved(result)
            except SwarmError as error:
                error.add_note("no node was drained; run the same command again to resume")
                raise
