"""``swarmctl resource``: manages custom resources, whose types are declared by extensions."""

from __future__ import annotations

import argparse

from msgspec.structs import replace

from swarmbus.cli.formatting.inspect_views import format_field_lines
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.parser import UsageError, argument, repeatable_flag
from swarmbus.cli.subcommands.common_subcommands import ObjectTypeCommands, parse_labels
from swarmbus.cli.subcommands.secrets_configs import add_label_update_flags, build_label_updater, read_file_or_stdin
from swarmbus.kit.model.extensions import ResourceSpec
from swarmbus.kit.model.objects import Resource
from swarmbus.kit.model.specs import Annotations
from swarmbus.kit.model.syntax.time_format import format_size, format_timestamp


@declare_command(
    "create",
    "create a custom resource",
    argument("name", metavar="NAME", help="name of the resource"),
    argument("file", nargs="?", metavar="FILE", help="file to read the resource's data from, or - for standard input"),
    argument("--kind", required=True, metavar="EXTENSION", help="extension that defines the resource's type"),
    repeatable_flag("-l", "--label", metavar="KEY=VALUE", help="set a label (repeatable)"),
)
async def _create_resource(context: Context, flags: argparse.Namespace) -> None:
    labels = parse_labels(flags.label, "--label")
    payload = b"" if flags.file is None else read_file_or_stdin(flags.file)
    spec = ResourceSpec(annotations=Annotations(name=flags.name, labels=labels), kind=flags.kind, payload=payload)
    context.output.print_line((await context.client.resources.create(spec)).id)


def format_resource_details(resource: Resource) -> list[str]:
    spec = resource.spec
    return format_field_lines(
        [
            ("ID", resource.id),
            ("Name", spec.annotations.name),
            ("Kind", spec.kind),
            ("Labels", sorted(spec.annotations.labels.items())),
            ("Created", format_timestamp(resource.meta.created_at)),
            ("Updated", format_timestamp(resource.meta.updated_at)),
            ("Payload", tuple(spec.payload.decode(errors="replace").splitlines())),
        ]
    )


RESOURCE = ObjectTypeCommands[Resource](
    name="resource",
    objects=lambda client: client.resources,
    columns={
        "KIND": lambda resource: resource.spec.kind,
        "SIZE": lambda resource: format_size(len(resource.spec.payload)),
    },
    times=("CREATED", "UPDATED"),
    page=format_resource_details,
    keys={"kind": lambda resource: (resource.spec.kind,)},
)


@declare_command(
    "update",
    "change a resource's labels or payload",
    RESOURCE.add_object_argument,
    argument(
        "file", nargs="?", metavar="FILE", help="file to read the resource's new data from, or - for standard input"
    ),
    add_label_update_flags,
)
async def _update_resource(context: Context, flags: argparse.Namespace) -> None:
    if flags.file is None and not flags.label_add and not flags.label_rm:
        raise UsageError(
            "there is nothing to change: no update flags were given", "see `swarmctl resource update --help`"
        )
    relabel = build_label_updater(context, flags)
    payload = None if flags.file is None else read_file_or_stdin(flags.file)

    def apply_flags_to_spec(spec: ResourceSpec) -> ResourceSpec:
        new_payload = spec.payload if payload is None else payload
        return replace(spec, annotations=relabel(spec.annotations), payload=new_payload)

    context.output.print_line((await context.client.resources.update(flags.ref, apply_flags_to_spec)).id)


COMMANDS = (
    _create_resource,
    RESOURCE.build_list_command(),
    RESOURCE.build_inspect_command("show a resource and its payload"),
    _update_resource,
    RESOURCE.build_remove_command("remove resources"),
)
