"""``swarmctl version``: shows the versions of the client and the node."""

from __future__ import annotations

import argparse

from swarmbus import VERSION
from swarmbus.cli.formatting.inspect_views import format_field_lines
from swarmbus.cli.formatting.json_view import to_json
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import Command
from swarmbus.cli.framework.parser import CommandParser, add_boolean_flag, add_json_flag
from swarmbus.cli.framework.saved_contexts import find_selected_cluster
from swarmbus.client.client import Client
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages.control import VersionReply
from swarmbus.kit.messages.method import PROTOCOL


def _add_arguments(parser: CommandParser) -> None:
    add_json_flag(parser)
    # `swarmctl --version` sets this flag, so that it succeeds without a node.
    add_boolean_flag(parser, "--installed", help=argparse.SUPPRESS)


async def _show_versions(context: Context, flags: argparse.Namespace) -> None:
    """Show the client's version, and the node's if it is reachable."""
    node: VersionReply | None = None
    node_error: SwarmError | None = None
    remote = find_selected_cluster(flags.socket)
    client = Client(remote.address) if remote is not None and remote.uses_credential_file else context.client
    try:
        async with client:
            node = await client.version()
    except SwarmError as error:
        node_error = error
    if flags.json:
        context.output.print_line(to_json({"client": {"version": VERSION, "protocol": PROTOCOL}, "node": node}))
    else:
        node_fields = [("Version", node.version), ("Protocol", node.protocol), ("ID", node.node_id)] if node else []
        for line in format_field_lines(
            [("Client", [("Version", VERSION), ("Protocol", PROTOCOL)]), ("Node", node_fields)]
        ):
            context.output.print_line(line)
    if node_error is not None and not flags.installed:
        raise node_error


COMMANDS = (
    Command(
        name="version",
        summary="show the swarmctl and node versions",
        arguments=_add_arguments,
        run=_show_versions,
        needs_node=False,
    ),
)
