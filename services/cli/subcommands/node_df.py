"""``swarmctl node df``: shows what uses the disks of nodes, and frees what they don't need."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from swarmbus.cli.formatting.json_view import to_json
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.host_usage import DiskUsage
from swarmbus.kit.messages.node_storage import NodeStorage
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.syntax.time_format import format_size

PARALLEL_NODES: Final = 16


async def show_disk_usage(context: Context, nodes: Sequence[Node], *, prunes: bool, as_json: bool) -> CommandExitCode:
    """Print the usage of the nodes that respond, and an error for each other node."""
    output, slots = context.output, asyncio.Semaphore(PARALLEL_NODES)
    request = context.client.nodes.prune if prunes else context.client.nodes.measure_disks
    errors: list[str] = []

    async def query(node: Node) -> NodeStorage | None:
        try:
            async with slots:
                return await request(node.id)
        except FailedPrecondition as error:
            errors.append(error.message)
            return None

    results = [each for each in await asyncio.gather(*map(query, nodes)) if each is not None]
    if as_json:
        output.print_line(to_json(tuple(results)))
    else:
        for index, (name, disk) in enumerate((each.hostname, disk) for each in results for disk in each.disks):
            if index:
                output.print_line()
            _print_disk(context, name, disk)
    for each in results:
        if prunes and not as_json:
            output.print_line(f"freed {format_size(each.freed_bytes)} on {each.hostname}")
        output.print_warnings(f"node {each.hostname}: {text}" for text in each.warnings if text not in each.failures)
        errors += (f"node {each.hostname}: {text}" for text in each.failures)
    for message in sorted(errors):
        output.print_error(message)
    return CommandExitCode.FAILED if errors else CommandExitCode.OK


def _print_disk(context: Context, node: str, disk: DiskUsage) -> None:
    space = f"{format_size(disk.free_bytes)} of {format_size(disk.size_bytes)}"
    inodes = f" and {disk.free_inodes} of {disk.inodes} inodes" if disk.inodes else ""
    context.output.print_line(f"{node}: {space}{inodes} are free at {disk.path}")
    rows = ((each.label, format_size(each.used_bytes), format_size(each.freeable_bytes)) for each in disk.categories)
    context.output.table(("TYPE", "SIZE", "FREEABLE"), rows)
