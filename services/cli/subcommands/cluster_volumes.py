"""Creates, updates, and displays cluster volumes, which a volume driver attaches to a task's node."""

from __future__ import annotations

import argparse

from msgspec.structs import replace

from swarmbus.cli.formatting.filters import list_name_suffixes
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.parser import CommandParser, add_repeatable_flag
from swarmbus.cli.subcommands.common_subcommands import ObjectTypeCommands
from swarmbus.kit.model import parsing
from swarmbus.kit.model.objects import Volume
from swarmbus.kit.model.specs import Annotations, DriverConfig
from swarmbus.kit.model.storage.volumes import (
    AccessMode,
    AccessScope,
    AccessSharing,
    CapacityRange,
    Topology,
    TopologyRequirement,
    VolumeAvailability,
    VolumeSecret,
    VolumeSpec,
)
from swarmbus.kit.model.syntax.time_format import format_size, format_timestamp
from swarmbus.spec.error_collector import ErrorCollector


def add_create_arguments(parser: CommandParser) -> None:
    parser.add_argument("name", metavar="NAME", help="name of the volume")
    parser.add_argument("-d", "--driver", required=True, metavar="DRIVER", help="volume driver")
    add_repeatable_flag(parser, "-o", "--opt", metavar="KEY=VALUE", help="driver option (repeatable)")
    add_repeatable_flag(parser, "-l", "--label", metavar="KEY=VALUE", help="set a label (repeatable)")
    parser.add_argument(
        "--group", default="", metavar="GROUP", help="add the volume to a group of interchangeable volumes"
    )
    parser.add_argument(
        "--scope", metavar="SCOPE", help="how many nodes can use the volume at a time: single (default) or multi"
    )
    parser.add_argument(
        "--sharing",
        metavar="SHARING",
        help="how tasks can share the volume: none (default), readonly, onewriter, or all",
    )
    parser.add_argument("--required-bytes", metavar="SIZE", help="minimum size of the volume, such as 10GiB")
    parser.add_argument("--limit-bytes", metavar="SIZE", help="maximum size of the volume")
    parser.add_argument(
        "--type", metavar="TYPE", help="access type: 'mount' for a file system (default), or 'block' for a block device"
    )
    parser.add_argument(
        "--availability", metavar="AVAILABILITY", help="availability of the volume: active (default), pause, or drain"
    )
    add_repeatable_flag(parser, "--secret", metavar="KEY=SECRET", help="pass a secret to the driver (repeatable)")
    for level, help_text in (("required", "must"), ("preferred", "should")):
        add_repeatable_flag(
            parser,
            f"--topology-{level}",
            metavar="KEY=VALUE,…",
            help=f"topology in which the volume {help_text} be accessible, such as region=r1,rack=7",
        )


async def create_cluster_volume(context: Context, flags: argparse.Namespace) -> None:
    reading = ErrorCollector()
    mode = AccessMode(
        scope=reading.parse_or_default(
            parsing.make_enum_parser(AccessScope), flags.scope, "--scope", AccessScope.SINGLE_NODE
        ),
        sharing=reading.parse_or_default(
            parsing.make_enum_parser(AccessSharing), flags.sharing, "--sharing", AccessSharing.NONE
        ),
        block=reading.parse_or_default(_parse_is_block_type, flags.type, "--type", False),
    )
    secrets = reading.parse_each(parsing.pair, flags.secret, "--secret")
    labels = dict(reading.parse_each(parsing.pair, flags.label, "--label"))
    options = dict(reading.parse_each(parsing.pair, flags.opt, "--opt"))
    spec = VolumeSpec(
        annotations=Annotations(name=flags.name, labels=labels),
        group=flags.group,
        driver=DriverConfig(name=flags.driver, options=options),
        access_mode=mode,
        capacity=CapacityRange(
            required_bytes=reading.parse_or_default(
                parsing.parse_size_bytes, flags.required_bytes, "--required-bytes", 0
            ),
            limit_bytes=reading.parse_or_default(parsing.parse_size_bytes, flags.limit_bytes, "--limit-bytes", 0),
        ),
        accessibility=TopologyRequirement(
            requisite=reading.parse_each(_parse_topology, flags.topology_required, "--topology-required"),
            preferred=reading.parse_each(_parse_topology, flags.topology_preferred, "--topology-preferred"),
        ),
        availability=reading.parse_or_default(
            parsing.make_enum_parser(VolumeAvailability),
            flags.availability,
            "--availability",
            VolumeAvailability.ACTIVE,
        ),
    )
    reading.raise_if_errors()
    found = [VolumeSecret(key=key, secret_id=(await context.client.secrets.get(ref)).id) for key, ref in secrets]
    spec = replace(spec, secrets=tuple(found))
    context.output.print_line((await context.client.volumes.create(spec)).id)


def add_update_arguments(parser: CommandParser) -> None:
    VOLUME.add_object_argument(parser)
    parser.add_argument(
        "--availability", required=True, metavar="AVAILABILITY", help="new availability: active, pause, or drain"
    )


async def update_cluster_volume(context: Context, flags: argparse.Namespace) -> None:
    availability = parsing.parse_enum(VolumeAvailability, flags.availability, "--availability")
    volume = await context.client.volumes.update(flags.ref, lambda spec: replace(spec, availability=availability))
    context.output.print_line(volume.id)


def _parse_is_block_type(value: str, path: str) -> bool:
    if value not in {"mount", "block"}:
        parsing.reject_value(path, "must be a volume type", value, "use mount or block")
    return value == "block"


def _parse_topology(value: str, path: str) -> Topology:
    return Topology(segments=parsing.pairs(value.split(","), path))


def _format_volume_state(volume: Volume) -> str:
    if volume.pending_delete:
        return "removing"
    return volume.message or ("creating" if volume.info is None else "ready")


def _format_volume_details(volume: Volume) -> list[str]:
    spec, info = volume.spec, volume.info
    lines = [
        f"ID:            {volume.id}",
        f"Name:          {spec.annotations.name}",
        f"Driver:        {spec.driver.name}",
        f"Access:        {spec.access_mode.scope.value}, {spec.access_mode.sharing.value}",
        f"Availability:  {spec.availability.value}",
        f"State:         {_format_volume_state(volume)}",
        f"Created:       {format_timestamp(volume.meta.created_at)}",
    ]
    if spec.group:
        lines += [f"Group:         {spec.group}"]
    if info is not None and info.capacity_bytes:
        lines += [f"Capacity:      {format_size(info.capacity_bytes)}"]
    lines += [
        f"On node:       {each.node_id}  {each.state.name.lower()}" + (f"  {each.message}" if each.message else "")
        for each in volume.publications
    ]
    return lines


VOLUME = ObjectTypeCommands[Volume](
    name="volume",
    objects=lambda client: client.volumes,
    columns={
        "DRIVER": lambda volume: volume.spec.driver.name,
        "GROUP": lambda volume: volume.spec.group,
        "AVAILABILITY": lambda volume: volume.spec.availability.value,
        "NODES": lambda volume: str(len(volume.publications)),
        "STATE": _format_volume_state,
    },
    times=(),
    page=_format_volume_details,
    keys={
        "name": lambda volume: list_name_suffixes(volume.name),
        "driver": lambda volume: (volume.spec.driver.name,),
        "group": lambda volume: (volume.spec.group,),
        "node": lambda volume: (each.node_id for each in volume.publications),
        "pinned": lambda _: (),
    },
)
