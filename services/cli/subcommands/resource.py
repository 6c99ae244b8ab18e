"""``swarmctl resource``: manages custom resources, whose types are declared by extensions."""

from __future__ import annotations

import argparse

from msgspec.structs import replace

from swarmbus.cli.formatting.inspect_views import page_lines
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.groups import Command
from swarmbus.cli.framework.parser import Parser, UsageError, add_list
from swarmbus.cli.subcommands.common_subcommands import Noun, read_labels
from swarmbus.cli.subcommands.secrets_configs import add_label_changes, label_updater, read_data
from swarmbus.kit.model.extensions import ResourceSpec
from swarmbus.kit.model.languages.time_format import size, timestamp
from swarmbus.kit.model.objects import Resource
from swarmbus.kit.model.specs import Annotations


def _create_arguments(parser: Parser) -> None:
    parser.add_argument("name", metavar="NAME", help="name of the resource")
    parser.add_argument(
        "file", nargs="?", metavar="FILE", help="file to read the resource's data from, or - for standard input"
    )
    parser.add_argument("--kind", required=True, metavar="EXTENSION", help="extension that defines the resource's type")
    add_list(parser, "-l", "--label", metavar="KEY=VALUE", help="set a label (repeatable)")


async def _create(context: Context, flags: argparse.Namespace) -> None:
    labels = read_labels(flags.label, "--label")
    payload = b"" if flags.file is None else read_data(flags.file)
    spec = ResourceSpec(annotations=Annotations(name=flags.name, labels=labels), kind=flags.kind, payload=payload)
    context.output.line((await context.client.resources.create(spec)).id)


def resource_page(resource: Resource) -> list[str]:
    spec = resource.spec
    return page_lines(
        [
            ("ID", resource.id),
            ("Name", spec.annotations.name),
            ("Kind", spec.kind),
            ("Labels", sorted(spec.annotations.labels.items())),
            ("Created", timestamp(resource.meta.created_at)),
            ("Updated", timestamp(resource.meta.updated_at)),
            ("Payload", tuple(spec.payload.decode(errors="replace").splitlines())),
        ]
    )


def _update_arguments(parser: Parser) -> None:
    RESOURCE.add_ref(parser)
    parser.add_argument(
        "file", nargs="?", metavar="FILE", help="file to read the resource's new data from, or - for standard input"
    )
    add_label_changes(parser)


async def _update(context: Context, flags: argparse.Namespace) -> None:
    if flags.file is None and not flags.label_add and not flags.label_rm:
        raise UsageError(
            "there is nothing to change: no update flags were given", "see `swarmctl resource update --help`"
        )
    relabel = label_updater(flags)
    payload = None if flags.file is None else read_data(flags.file)

    def changed(spec: ResourceSpec) -> ResourceSpec:
        new_payload = spec.payload if payload is None else payload
        return replace(spec, annotations=relabel(spec.annotations), payload=new_payload)

    context.output.line((await context.client.resources.update(flags.ref, changed)).id)


RESOURCE = Noun[Resource](
    name="resource",
    objects=lambda client: client.resources,
    columns={
        "KIND": lambda resource: resource.spec.kind,
        "SIZE": lambda resource: size(len(resource.spec.payload)),
    },
    times=("CREATED", "UPDATED"),
    page=resource_page,
    keys={"kind": lambda resource: (resource.spec.kind,)},
)
COMMANDS = (
    Command(name="create", summary="create a custom resource", arguments=_create_arguments, run=_create),
    RESOURCE.listing(),
    RESOURCE.inspection("show a resource and its payload"),
    Command(name="update", summary="change a resource's labels or payload", arguments=_update_arguments, run=_update),
    RESOURCE.removal("remove resources"),
)
