"""``swarmctl volume``: manages local volumes, which are stored on one node, and cluster volumes.

For each local volume name, one node's copy is pinned for the tasks that mount it; see docs/guides/volumes.md.
Drivers provide cluster volumes; see docs/reference/driver-protocols.md.
"""

from __future__ import annotations

import argparse
from contextlib import suppress
from functools import partial
from types import MappingProxyType
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from swarmbus.cli.formatting.filters import apply_filters, filtered_listing
from swarmbus.cli.formatting.listing import show_list, show_page
from swarmbus.cli.formatting.output import counted
from swarmbus.cli.framework.command_context import Context, report
from swarmbus.cli.framework.error_mapping import outcome_of
from swarmbus.cli.framework.exit_codes import Outcome
from swarmbus.cli.framework.groups import Command
from swarmbus.cli.framework.parser import Parser, add_alias, add_flag
from swarmbus.cli.subcommands import volume_backup, volume_internal
from swarmbus.cli.subcommands.cluster_volumes import VOLUME, create, create_arguments, update, update_arguments
from swarmbus.cli.subcommands.local_volumes import (
    LOCAL_HEADER,
    display_names,
    local_keys,
    local_page,
    local_rows,
    single_rows,
)
from swarmbus.kit.errors import FailedPrecondition, NotFound, SwarmError, Unimplemented
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.messages.volumes import LocalVolumeEntry
from swarmbus.kit.model.objects import Volume
from swarmbus.kit.model.storage.local_volumes import key_of
from swarmbus.operations.local_volumes import Nodes, node_name, removal_prompt

if TYPE_CHECKING:
    from swarmbus.operations.volume_migration.migrate import MoveResult


def _list_arguments(parser: Parser) -> None:
    filtered_listing(*local_keys({}))(parser)
    add_flag(parser, "--local", help="show only local volumes; required to list them with --json, --format, or --quiet")
    add_flag(parser, "--cluster", help="show only cluster volumes")


async def _list(context: Context, flags: argparse.Namespace) -> None:
    is_for_scripts = bool(flags.json or flags.format or flags.quiet)
    if flags.local:
        _show_local(context, flags, await _local(context, flags), for_scripts=is_for_scripts)
        return
    volumes = apply_filters(await context.client.volumes.list(), flags.filter, VOLUME.all_keys)
    if is_for_scripts or flags.cluster:
        VOLUME.show_all(context, flags, volumes)
        if not volumes and not flags.cluster and (found := await _local_if_supported(context, flags)):
            context.output.note(
                f"{counted(len(found.entries), 'local volume')} not shown: use --local to list local volumes"
            )
        return
    found = await _local_if_supported(context, flags)
    if found or not volumes:
        _show_local(context, flags, found, for_scripts=False)
    if found and volumes:
        context.output.line()
    if volumes:
        VOLUME.show_all(context, flags, volumes)


class _Local(NamedTuple):
    """Local volumes and the nodes that store them."""

    entries: tuple[LocalVolumeEntry, ...] = ()
    nodes: Nodes = MappingProxyType({})

    def __bool__(self) -> bool:
        return bool(self.entries)


async def _local(context: Context, flags: argparse.Namespace) -> _Local:
    entries = await context.client.volumes.list_local()
    nodes = await _nodes(context)
    return _Local(apply_filters(entries, flags.filter, local_keys(nodes)), nodes)


async def _nodes(context: Context) -> Nodes:
    return {node.id: node for node in await context.nodes()}


async def _local_if_supported(context: Context, flags: argparse.Namespace) -> _Local:
    """Return the local volumes, or none if the manager runs an older release that doesn't track them."""
    try:
        return await _local(context, flags)
    except Unimplemented:
        return _Local()


def _show_local(context: Context, flags: argparse.Namespace, found: _Local, *, for_scripts: bool) -> None:
    if flags.quiet:
        names = display_names(entry.volume for entry in found.entries)
        for name in dict.fromkeys(names[key_of(entry.volume.held)] for entry in found.entries):
            context.output.line(name)
        return
    rows = (single_rows if for_scripts else local_rows)(found.entries, found.nodes, context.clock.wall())
    show_list(context, flags, found.entries, LOCAL_HEADER, rows)


def _inspect_arguments(parser: Parser) -> None:
    VOLUME.inspect_arguments(parser)
    parser.add_argument("--node", metavar="NODE", help="node to use, if several have a volume with this name")
    add_alias(parser, "--on", "--node")


async def _inspect(context: Context, flags: argparse.Namespace) -> None:
    if flags.node is None:
        try:
            await VOLUME.show(context, flags)
        except NotFound:
            entries = await _find_local(context, flags.ref)
            if not entries:
                raise
        else:
            return
    else:
        entries = await _find_local(context, flags.ref, flags.node)
    nodes = await _nodes(context)
    is_for_scripts = flags.json or flags.format
    if is_for_scripts and len(entries) > 1:
        locations = " and ".join(node_name(entry.volume, nodes) for entry in entries)
        raise FailedPrecondition(f"volume {flags.ref!r} is on {locations}: specify one with --node NODE")
    for index, entry in enumerate(entries):
        if index:
            context.output.line()
        show_page(context, flags, entry, partial(local_page, entry, nodes))


async def _find_local(context: Context, name: str, node: str | None = None) -> list[LocalVolumeEntry]:
    """Return the local volumes with a name. If ``node`` is given, return only its volume, or raise NotFound."""
    chosen = () if node is None else ((await context.client.nodes.get(node)).id,)
    found = list(await context.client.volumes.list_local(Filters(names=(name,), node_ids=chosen)))
    if node is not None and not found:
        raise NotFound(f"node {node} has no volume {name!r}: run `swarmctl volume ls` to list volumes and their nodes")
    return found


def _remove_arguments(parser: Parser) -> None:
    VOLUME.add_refs(parser)
    parser.add_argument("--node", metavar="NODE", help="node that stores the volume (required for local volumes)")
    add_alias(parser, "--on", "--node")
    add_flag(
        parser,
        "-f",
        "--force",
        help="don't prompt, and drop the volume's record even if its node or driver cannot remove it now",
    )


async def _remove(context: Context, flags: argparse.Namespace) -> Outcome:
    if flags.node is None:
        return await context.each(flags.refs, partial(_remove_cluster_volume, context, force=flags.force))
    outcome = Outcome.OK
    for name in flags.refs:
        try:
            if flags.force or await _confirm_removal(context, name, flags.node):
                await context.client.volumes.remove_local(name, flags.node, force=flags.force)
                context.output.line(name)
        except SwarmError as error:
            report(context.output, error)
            outcome = outcome or outcome_of(error)
    return outcome


async def _remove_cluster_volume(context: Context, ref: str, *, force: bool) -> Volume:
    try:
        return await context.client.volumes.remove(ref, force=force)
    except NotFound as error:
        with suppress(SwarmError):
            if local := await _find_local(context, ref):
                location = node_name(local[0].volume, await _nodes(context))
                error.add_note(f"it is a local volume: run `swarmctl volume rm --node {location} {ref}`")
        raise


async def _confirm_removal(context: Context, name: str, node: str) -> bool:
    """Prompt the user to confirm the removal."""
    [entry, *others] = await _find_local(context, name, node)
    if others:
        raise FailedPrecondition(
            f"both a Docker volume and a node volume are named {name!r}: specify docker/{name} or node/{name}"
        )
    question = removal_prompt(entry, await _nodes(context), context.clock.wall())
    return context.confirm(question, "volume rm", "permanently deletes data")


def _pin_arguments(parser: Parser) -> None:
    parser.add_argument("ref", metavar="VOLUME", help="name of the volume")
    parser.add_argument("node", metavar="NODE", help="node whose copy of the volume to use")
    add_flag(parser, "-f", "--force", help="start with an empty volume if the node has no copy")


async def _pin(context: Context, flags: argparse.Namespace) -> None:
    reply = await context.client.volumes.pin(flags.ref, flags.node, force=flags.force)
    location = node_name(reply.volume, await _nodes(context))
    context.output.line(f"{reply.volume.name} is pinned to {location}: tasks that mount it start there")
    for other in reply.others:
        task = f"{other.service}.{other.slot}" if other.slot else other.service
        if other.follows:
            restart_command = f"`swarmctl service update --force {other.service}`"
            context.output.note(
                f"{task} is still running on {other.node} with a different copy; it moves when it "
                f"restarts: {restart_command}"
            )
        else:
            context.output.note(f"{task} keeps using the copy on {other.node}, as its service specifies")


def _move_arguments(parser: Parser) -> None:
    parser.add_argument("volume", metavar="VOLUME", help="name of the volume")
    parser.add_argument("node", metavar="NODE", help="destination node")
    parser.add_argument(
        "--before",
        default="",
        metavar="COMMAND",
        help="shell command to run in the task that uses the volume before the task stops, such as a database "
        "checkpoint to shorten the downtime",
    )
    add_flag(parser, "-f", "--force", help="don't prompt before replacing an existing copy on the destination")


async def _move(context: Context, flags: argparse.Namespace) -> None:
    from swarmbus.operations.volume_migration.migrate import run_move  # noqa: PLC0415 - slow to import

    target = await context.client.nodes.get(flags.node)
    if result := await run_move(context, flags.volume, target, before=flags.before, force=flags.force):
        show_move(context, result)


def show_move(context: Context, result: MoveResult) -> None:
    name, old, pending = result.volume.name, result.old_node, result.pending_services
    if old is None:
        context.output.line(f"{name} is already on {result.node}")
        return
    downtime_note = f", and {', '.join(result.services)} moved with it after {result.downtime_s:.0f} s of downtime"
    context.output.line(f"{name} is on {result.node}{downtime_note if result.services and not pending else ''}")
    for each in pending:
        context.output.note(f"{each} is not running there yet: run `swarmctl why {each}` to see what it is waiting for")
    context.output.note(f"{old} still has the old copy: `swarmctl volume rm --node {old} {name}` removes it")


COMMANDS = (
    Command(name="create", summary="create a volume", arguments=create_arguments, run=create),
    Command(
        name="ls",
        summary="list volumes, where they are stored or pinned, and what uses them",
        arguments=_list_arguments,
        run=_list,
        aliases=("list",),
    ),
    Command(name="inspect", summary="show a volume", arguments=_inspect_arguments, run=_inspect),
    Command(
        name="pin",
        hidden_aliases=("keep",),
        summary="pin a volume to one node, so that its tasks run there and use that copy",
        arguments=_pin_arguments,
        run=_pin,
    ),
    Command(name="update", summary="set a cluster volume's availability", arguments=update_arguments, run=update),
    replace(VOLUME.removal("remove volumes and delete their data"), arguments=_remove_arguments, run=_remove),
    Command(
        name="mv",
        summary="move a volume and its tasks to another node; the tasks stop only for the final sync",
        arguments=_move_arguments,
        run=_move,
    ),
    *volume_backup.COMMANDS,
    *volume_internal.COMMANDS,
)
