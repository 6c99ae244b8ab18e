"""``swarmctl volume``: manages local volumes, which are stored on one node, and cluster volumes.

For each local volume name, one node's copy is pinned for the tasks that mount it; see docs/guides/volumes.md.
Drivers provide cluster volumes; see docs/reference/driver-protocols.md.
"""

from __future__ import annotations

import argparse
import re
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from swarmbus.cli.formatting.filters import apply_filters, make_list_flags_adder
from swarmbus.cli.formatting.listing import print_object_details, show_list
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import Command, declare_command
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.parser import CommandParser, add_boolean_flag, argument, boolean_flag, ignored_flags
from swarmbus.cli.subcommands import local_volumes
from swarmbus.cli.subcommands.cluster_volumes import (
    VOLUME,
    add_create_arguments,
    add_update_arguments,
    create_cluster_volume,
    update_cluster_volume,
)
from swarmbus.kit.errors import FailedPrecondition, NotFound, SwarmError
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.messages.volumes import LocalVolumeEntry
from swarmbus.kit.model.objects import Volume
from swarmbus.kit.model.paused_activities import may_have_original_data
from swarmbus.kit.model.status.volume_availability import Nodes, get_volume_node_name
from swarmbus.kit.model.storage.local_volumes import get_volume_key
from swarmbus.kit.model.text import format_count
from swarmbus.operations.local_volumes import format_removal_prompt

_LOCAL_COLUMN = re.compile(r"\{\{([^}]*[\s(])?\.(on|pinned|size|used_?by|last_?backup|restore_?test)\b", re.IGNORECASE)
"""Matches a template with a column that only local volumes have."""


@declare_command(
    "ls",
    "list volumes, where they are stored or pinned, and what uses them",
    make_list_flags_adder(*local_volumes.local_volume_filter_keys({})),
    boolean_flag(
        "--local",
        help="show only local volumes, which --json and --quiet omit; --format omits them unless it has a column such as .Pinned",
    ),
    boolean_flag("--cluster", help="show only cluster volumes"),
    ignored_flags("--cluster", with_flag="--local"),
    aliases=("list",),
)
async def _list_volumes(context: Context, flags: argparse.Namespace) -> None:
    is_for_scripts = bool(flags.json or flags.format or flags.quiet)
    if flags.local or (not flags.cluster and _LOCAL_COLUMN.search(flags.format or "")):
        _print_local_volumes(context, flags, await _fetch_local_volumes(context, flags), for_scripts=is_for_scripts)
        return
    volumes = apply_filters(await context.client.volumes.list(), flags.filter, VOLUME.filter_keys)
    if is_for_scripts or flags.cluster:
        VOLUME.print_object_list(context, flags, volumes)
        if not volumes and not flags.cluster and (found := await _fetch_local_volumes(context, flags)):
            context.output.print_to_stderr(
                f"{format_count(len(found.entries), 'local volume')} not shown: use --local to list local volumes"
            )
        return
    found = await _fetch_local_volumes(context, flags)
    if found or not volumes:
        _print_local_volumes(context, flags, found, for_scripts=False)
    if found and volumes:
        context.output.print_line()
    if volumes:
        VOLUME.print_object_list(context, flags, volumes)


class _LocalVolumeListing(NamedTuple):
    """Local volumes and the nodes that store them."""

    entries: tuple[LocalVolumeEntry, ...] = ()
    nodes: Nodes = frozendict()

    def __bool__(self) -> bool:
        return bool(self.entries)


async def _fetch_local_volumes(context: Context, flags: argparse.Namespace) -> _LocalVolumeListing:
    entries = await context.client.volumes.list_local()
    nodes = await context.fetch_nodes_by_id()
    return _LocalVolumeListing(
        apply_filters(entries, flags.filter, local_volumes.local_volume_filter_keys(nodes)), nodes
    )


def _print_local_volumes(
    context: Context, flags: argparse.Namespace, found: _LocalVolumeListing, *, for_scripts: bool
) -> None:
    if flags.quiet:
        names = local_volumes.build_volume_display_names(entry.volume for entry in found.entries)
        for name in dict.fromkeys(names[get_volume_key(entry.volume.held)] for entry in found.entries):
            context.output.print_line(name)
        return
    rows = (local_volumes.build_rows_per_node if for_scripts else local_volumes.build_rows_by_volume_name)(
        found.entries, found.nodes, context.clock.wall()
    )
    show_list(context, flags, found.entries, local_volumes.LOCAL_HEADER, rows)


@declare_command(
    "inspect",
    "show a volume",
    VOLUME.add_inspect_arguments,
    argument("--node", metavar="NODE", help="node to use, if several have a volume with this name"),
)
async def _inspect_volume(context: Context, flags: argparse.Namespace) -> None:
    if flags.node is None:
        try:
            await VOLUME.show(context, flags)
        except NotFound:
            entries = await _find_local_volumes(context, flags.ref)
            if not entries:
                raise
        else:
            return
    else:
        entries = await _find_local_volumes(context, flags.ref, flags.node)
    nodes = await context.fetch_nodes_by_id()
    is_for_scripts = flags.json or flags.format
    if is_for_scripts and len(entries) > 1:
        locations = " and ".join(get_volume_node_name(entry.volume, nodes) for entry in entries)
        raise FailedPrecondition(f"volume {flags.ref!r} is on {locations}: specify one with --node NODE")
    for index, entry in enumerate(entries):
        if index:
            context.output.print_line()
        print_object_details(context, flags, entry, partial(local_volumes.format_local_volume_details, entry, nodes))


async def _find_local_volumes(context: Context, name: str, node: str | None = None) -> list[LocalVolumeEntry]:
    """Return the local volumes with a name. If ``node`` is given, return only its volume, or raise NotFound."""
    chosen = () if node is None else ((await context.client.nodes.get(node)).id,)
    found = list(await context.client.volumes.list_local(Filters(names=(name,), node_ids=chosen)))
    if node is not None and not found:
        raise NotFound(f"node {node} has no volume {name!r}: run `swarmctl volume ls` to list volumes and their nodes")
    return found


def _add_remove_arguments(parser: CommandParser) -> None:
    VOLUME.add_object_list_argument(parser)
    parser.add_argument("--node", metavar="NODE", help="node that stores the volume (required for local volumes)")
    add_boolean_flag(
        parser,
        "-f",
        "--force",
        help="don't prompt, and drop the volume's record even if its node or driver cannot remove it now",
    )


async def _remove_volumes(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    if flags.node is None:
        return await context.apply_to_each(flags.refs, partial(_remove_cluster_volume, context, force=flags.force))

    async def remove_local_volume(name: str) -> None:
        confirmed = None if flags.force else await _confirm_removal(context, name, flags.node)
        if flags.force or confirmed is not None:
            is_unpinned = confirmed is not None and not confirmed.volume.kept
            await context.client.volumes.remove_local(name, flags.node, force=flags.force, unless_pinned=is_unpinned)
            context.output.print_line(name)

    return await context.run_for_each(flags.refs, remove_local_volume)


async def _remove_cluster_volume(context: Context, ref: str, *, force: bool) -> Volume:
    try:
        volume = await context.client.volumes.remove(ref, force=force)
    except NotFound as error:
        with suppress(SwarmError):
            if local := await _find_local_volumes(context, ref):
                location = get_volume_node_name(local[0].volume, await context.fetch_nodes_by_id())
                error.add_note(f"it is a local volume: run `swarmctl volume rm --node {location} {ref}`")
        raise
    if may_have_original_data(None, volume):
        context.output.print_to_stderr(
            f"the data of {volume.name} is not deleted, because the volume is from a rehearsal"
        )
    return volume


async def _confirm_removal(context: Context, name: str, node: str) -> LocalVolumeEntry | None:
    """Prompt the user to confirm the removal. Return the copy that the prompt described, or None if the user declines."""
    [entry, *others] = await _find_local_volumes(context, name, node)
    if others:
        raise FailedPrecondition(
            f"both a Docker volume and a node volume are named {name!r}: specify docker/{name} or node/{name}"
        )
    question = format_removal_prompt(entry, await context.fetch_nodes_by_id(), context.clock.wall())
    return entry if context.confirm(question, "volume rm", "permanently deletes data") else None


@declare_command(
    "pin",
    "pin a volume to one node, so that its tasks run there and use that copy",
    argument("ref", metavar="VOLUME", help="name of the volume"),
    argument("node", metavar="NODE", help="node whose copy of the volume to use"),
    boolean_flag("-f", "--force", help="start with an empty volume if the node has no copy"),
)
async def _pin_volume(context: Context, flags: argparse.Namespace) -> None:
    reply = await context.client.volumes.pin(flags.ref, flags.node, force=flags.force)
    location = get_volume_node_name(reply.volume, await context.fetch_nodes_by_id())
    context.output.print_line(f"{reply.volume.name} is pinned to {location}: tasks that mount it start there")
    for other in reply.others:
        task = f"{other.service}.{other.slot}" if other.slot else other.service
        if other.follows:
            restart_command = f"`swarmctl service update --force {other.service}`"
            context.output.print_to_stderr(
                f"{task} is still running on {other.node} with a different copy; it moves when it "
                f"restarts: {restart_command}"
            )
        else:
            context.output.print_to_stderr(f"{task} keeps using the copy on {other.node}, as its service specifies")


COMMANDS = (
    Command(name="create", summary="create a volume", arguments=add_create_arguments, run=create_cluster_volume),
    _list_volumes,
    _inspect_volume,
    _pin_volume,
    Command(
        name="update",
        summary="set a cluster volume's availability",
        arguments=add_update_arguments,
        run=update_cluster_volume,
    ),
    replace(
        VOLUME.build_remove_command("remove volumes and delete their data"),
        arguments=_add_remove_arguments,
        run=_remove_volumes,
    ),
)
