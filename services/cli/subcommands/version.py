"""``swarmctl version``: shows the versions of the client and the node."""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from contextlib import contextmanager

from swarmbus import VERSION
from swarmbus.cli.formatting.inspect_views import format_field_lines
from swarmbus.cli.formatting.json_view import to_json
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.parser import (
    CommandParser,
    add_boolean_flag,
    add_json_flag,
)
from swarmbus.cli.framework.saved_contexts import RemoteCluster, find_selected_cluster
from swarmbus.client.client import Client
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages.control import VersionReply
from swarmbus.kit.messages.method import PROTOCOL


def _add_arguments(parser: CommandParser) -> None:
    add_json_flag(parser)
    # `swarmctl --version` sets this flag, so that it succeeds without a node.
    add_boolean_flag(parser, "--installed", help=argparse.SUPPRESS)


@contextmanager
def _connect(context: Context, remote: RemoteCluster | None, *, is_optional: bool) -> Iterator[Client]:
    """Yield a client of the selected cluster. If the node's version is optional, no ssh login is made for it."""
    if remote is not None and remote.uses_credential_file:
        yield Client(remote.address)
    elif remote is None or is_optional:
        yield context.client
    else:
        from swarmbus.operations.ssh.tunnel import open_tunnel  # noqa: PLC0415 - loaded only for remote clusters

        with open_tunnel(remote.name, remote.address, context.output.print_to_stderr) as socket:
            yield Client(socket)


@declare_command("version", "show the swarmctl and node versions", _add_arguments, needs_node=False)
async def _show_versions(context: Context, flags: argparse.Namespace) -> None:
    """Show the client's version, and the node's if it is reachable."""
    node: VersionReply | None = None
    node_error: SwarmError | None = None
    remote = find_selected_cluster(flags.socket)
    try:
        with _connect(context, remote, is_optional=flags.installed) as client:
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


COMMANDS = (_show_versions,)
