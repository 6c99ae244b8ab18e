"""``swarmctl volume mv``, and the internal commands that its tasks run on nodes.

Stored service specs contain the internal commands, so their arguments must stay compatible.
"""

from __future__ import annotations

import argparse

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import Command
from swarmbus.cli.framework.parser import CommandParser, add_boolean_flag
from swarmbus.features.volume_moves.cli.output import print_move_result


def _add_move_arguments(parser: CommandParser) -> None:
    parser.add_argument("volume", metavar="VOLUME", help="name of the volume")
    parser.add_argument("node", metavar="NODE", help="destination node")
    parser.add_argument(
        "--before",
        default="",
        metavar="COMMAND",
        help="shell command to run in the task that uses the volume before the task stops, such as a database "
        "checkpoint to shorten the downtime",
    )
    add_boolean_flag(parser, "-f", "--force", help="don't prompt before replacing an existing copy on the destination")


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


async def _send_volume_data(_: Context, flags: argparse.Namespace) -> None:
    from swarmbus.features.volume_moves.programs.entry_points import run_sender_task  # noqa: PLC0415 - loaded only for this subcommand

    run_sender_task(flags.port, is_last=flags.last)


def _add_receive_arguments(parser: CommandParser) -> None:
    add_boolean_flag(
        parser, "--over", help="when the copy is complete, replace this node's existing volume of the same name"
    )
    parser.add_argument("port", type=int, metavar="PORT", help="port on 127.0.0.1 for connections from senders")


async def _receive_volume_data(_: Context, flags: argparse.Namespace) -> None:
    from swarmbus.features.volume_moves.programs.entry_points import run_receiver_task  # noqa: PLC0415 - loaded only for this subcommand

    run_receiver_task(flags.port, replaces=flags.over)


COMMANDS = (
    Command(
        name="mv",
        summary="move a volume and its tasks to another node; the tasks stop only for the final sync",
        arguments=_add_move_arguments,
        run=_move_volume,
    ),
    Command(
        name="send",
        summary="send a volume to another node",
        arguments=_add_send_arguments,
        run=_send_volume_data,
        needs_node=False,
        is_internal=True,
    ),
    Command(
        name="receive",
        summary="receive a volume from another node",
        arguments=_add_receive_arguments,
        run=_receive_volume_data,
        needs_node=False,
        is_internal=True,
    ),
)
