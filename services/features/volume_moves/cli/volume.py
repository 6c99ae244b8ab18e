"""``swarmctl volume mv``, and the internal commands that its tasks run on nodes.

Stored service specs contain the internal commands, so their arguments must stay compatible.
"""

from __future__ import annotations

import argparse

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.parser import CommandParser, add_boolean_flag, argument, boolean_flag
from swarmbus.features.volume_moves.cli.output import print_move_result


@declare_command(
    "mv",
    "move a volume and its tasks to another node; the tasks stop only for the final sync",
    argument("volume", metavar="VOLUME", help="name of the volume"),
    argument("node", metavar="NODE", help="destination node"),
    argument(
        "--before",
        default="",
        metavar="COMMAND",
        help="shell command to run in the task that uses the volume before the task stops, such as a database "
        "checkpoint to shorten the downtime",
    ),
    boolean_flag("-f", "--force", help="don't prompt before replacing an existing copy on the destination"),
)
async def _move_volume(context: Context, flags: argparse.Namespace) -> None:
    from swarmbus.features.volume_moves.workflows.move import run_move  # noqa: PLC0415 - slow to import

    target = await context.client.nodes.get(flags.node)
    if result := await run_move(context, flags.volume, target, before=flags.before, force=flags.force):
        print_move_result(context, result)


def _add_send_arguments(parser: CommandParser) -> None:
    add_boolean_flag(
        parser, "--last", help="send the final changes, after the tasks that write to the volume have stopped"
    )
    add_boolean_flag(parser, "--verify", help=argparse.SUPPRESS)  # Version 0.5.0 passes it. Every copy is verified.
    parser.add_argument("port", type=int, metavar="PORT", help="port on 127.0.0.1 that forwards to the receiver")


@declare_command("send", "send a volume to another node", _add_send_arguments, needs_node=False, is_internal=True)
async def _send_volume_data(_: Context, flags: argparse.Namespace) -> None:
    from swarmbus.features.volume_moves.programs.entry_points import run_sender_task  # noqa: PLC0415 - loaded only for this subcommand

    run_sender_task(flags.port, is_last=flags.last)


@declare_command(
    "receive",
    "receive a volume from another node",
    boolean_flag("--over", help="when the copy is complete, replace this node's existing volume of the same name"),
    argument("port", type=int, metavar="PORT", help="port on 127.0.0.1 for connections from senders"),
    needs_node=False,
    is_internal=True,
)
async def _receive_volume_data(_: Context, flags: argparse.Namespace) -> None:
    from swarmbus.features.volume_moves.programs.entry_points import run_receiver_task  # noqa: PLC0415 - loaded only for this subcommand

    run_receiver_task(flags.port, replaces=flags.over)


COMMANDS = (
    _move_volume,
    _send_volume_data,
    _receive_volume_data,
)
