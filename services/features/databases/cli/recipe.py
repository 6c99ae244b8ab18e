"""``swarmctl db recipe``."""

from __future__ import annotations

import argparse
from importlib.resources import files

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.parser import argument
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.syntax.image_names import is_stack_name
from swarmbus.releases.core.database_needs import RECIPE_KINDS


@declare_command(
    "recipe",
    "print the steps and the stack file that run MySQL or MongoDB for an application",
    argument("kind", choices=[each.value for each in RECIPE_KINDS], help="the kind of server"),
    argument("app", metavar="APP", help="name of the application that uses the server"),
    needs_node=False,
)
async def _print_recipe(context: Context, flags: argparse.Namespace) -> None:
    if not is_stack_name(flags.app):
        raise InvalidArgument.at("APP", "is not a valid application name", flags.app)
    text = files("swarmbus.features.databases.recipes").joinpath(f"{flags.kind}.yaml").read_text()
    for line in text.replace("APP", flags.app).splitlines():
        context.output.print_line(line)


COMMANDS = (_print_recipe,)
