"""``swarmctl extension``: manages custom resource types."""

from __future__ import annotations

import argparse

from swarmbus.cli.formatting.inspect_views import format_field_lines
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.parser import argument, repeatable_flag
from swarmbus.cli.subcommands.common_subcommands import ObjectTypeCommands, parse_labels
from swarmbus.kit.model.extensions import ExtensionSpec
from swarmbus.kit.model.objects import Extension
from swarmbus.kit.model.specs import Annotations
from swarmbus.kit.model.syntax.time_format import format_timestamp


@declare_command(
    "create",
    "create a custom resource type",
    argument("name", metavar="NAME", help="name of the resource type"),
    argument("--description", default="", metavar="TEXT", help="description of the resource type"),
    repeatable_flag("-l", "--label", metavar="KEY=VALUE", help="set a label (repeatable)"),
)
async def _create_extension(context: Context, flags: argparse.Namespace) -> None:
    labels = parse_labels(flags.label, "--label")
    spec = ExtensionSpec(annotations=Annotations(name=flags.name, labels=labels), description=flags.description)
    context.output.print_line((await context.client.extensions.create(spec)).id)


def format_extension_details(extension: Extension) -> list[str]:
    spec = extension.spec
    return format_field_lines(
        [
            ("ID", extension.id),
            ("Name", spec.annotations.name),
            ("Description", spec.description),
            ("Labels", sorted(spec.annotations.labels.items())),
            ("Created", format_timestamp(extension.meta.created_at)),
        ]
    )


EXTENSION = ObjectTypeCommands[Extension](
    name="extension",
    objects=lambda client: client.extensions,
    columns={"DESCRIPTION": lambda extension: extension.spec.description},
    page=format_extension_details,
)
COMMANDS = (
    _create_extension,
    EXTENSION.build_list_command(),
    EXTENSION.build_inspect_command("show an extension"),
    EXTENSION.build_remove_command("remove extensions that have no resources"),
)
