"""``swarmctl db recipe``."""

from __future__ import annotations

import argparse
from importlib.resources import files

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import Command
from swarmbus.cli.framework.parser import CommandParser
from swarmbus.features.releases.interface.attachments import RECIPE_KINDS
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.syntax.image_names import is_stack_name


def _add_arguments(parser: CommandParser) -> None:
    parser.add_argument("kind", choices=[each.value for each in RECIPE_KINDS], help="the kind of server")
    parser.add_argument("app", metavar="APP", help="name of the application that uses the server")


async def _print_recipe(context: Context, flags: argparse.Namespace) -> None:
    if not is_stack_name(flags.app):
        raise InvalidArgument.at("APP", "is not a valid application name", flags.app)
    text = files("swarmbus.features.databases.recipes").joinpath(f"{flags.kind}.yaml").read_text()
    for line in text.replace("APP", flags.app).splitlines():
        context.output.print_line(line)


COMMANDS = (
    Command(
        name="recipe",
        summary="print the steps and the stack file that run MySQL or MongoDB for an application",
        arguments=_add_arguments,
        run=_print_recipe,
        needs_node=False,
    ),
)
