"""``swarmctl completion``: prints shell completion scripts."""

from __future__ import annotations

import argparse

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import Command
from swarmbus.cli.framework.completion import SCRIPTS
from swarmbus.cli.framework.parser import CommandParser


def _add_arguments(parser: CommandParser) -> None:
    parser.add_argument(
        "shell", choices=sorted(SCRIPTS), metavar="SHELL", help="shell to generate the script for: bash, zsh, or fish"
    )


async def _print_completion_script(context: Context, flags: argparse.Namespace) -> None:
    context.output.out.write(SCRIPTS[flags.shell])


COMMANDS = (
    Command(
        name="completion",
        summary="print the completion script for bash, zsh, or fish",
        arguments=_add_arguments,
        run=_print_completion_script,
        needs_node=False,
    ),
)
