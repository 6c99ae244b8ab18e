"""``swarmctl completion``: prints shell completion scripts."""

from __future__ import annotations

import argparse

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.completion import SCRIPTS
from swarmbus.cli.framework.parser import argument


@declare_command(
    "completion",
    "print the completion script for bash, zsh, or fish",
    argument(
        "shell", choices=sorted(SCRIPTS), metavar="SHELL", help="shell to generate the script for: bash, zsh, or fish"
    ),
    needs_node=False,
)
async def _print_completion_script(context: Context, flags: argparse.Namespace) -> None:
    context.output.out.write(SCRIPTS[flags.shell])


COMMANDS = (_print_completion_script,)
