"""``swarmctl network``: manages networks."""

from __future__ import annotations

import argparse
from collections.abc import Mapping
from ipaddress import ip_address, ip_network

from msgspec.structs import replace

from swarmbus.cli.formatting.filters import list_name_suffixes
from swarmbus.cli.formatting.inspect_views import Field, format_field_lines
from swarmbus.cli.formatting.tables import format_task_name
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.parser import (
    CommandParser,
    add_boolean_flag,
    argument,
    boolean_flag,
    repeatable_flag,
)
from swarmbus.cli.subcommands.common_subcommands import ObjectTypeCommands
from swarmbus.client.network_attachments import attached
from swarmbus.kit.errors import NotFound
from swarmbus.kit.model import parsing
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.networking.network_drivers import get_network_warnings
from swarmbus.kit.model.networking.network_members import Attached
from swarmbus.kit.model.networking.network_rules import BRIDGE, INGRESS
from swarmbus.kit.model.networking.subnets import contains_address, subnets_overlap
from swarmbus.kit.model.objects import Network
from swarmbus.kit.model.specs import Annotations, DriverConfig, IpamConfig, NetworkSpec
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.model.validation.validate import validate_network_spec
from swarmbus.spec.error_collector import ErrorCollector


@declare_command(
    "create",
    "create a network",
    argument("name", nargs="?", default="", metavar="NAME", help="name of the network"),
    argument("--name", dest="name_flag", metavar="NAME", help="name of the network (alternative to the NAME argument)"),
    argument(
        "-d",
        "--driver",
        default="",
        metavar="DRIVER",
        help="network driver: 'overlay' connects tasks on all nodes, and 'bridge' (default) connects only "
        "tasks on the same node",
    ),
    repeatable_flag("--subnet", metavar="RANGE", help="subnet, such as 10.1.0.0/24"),
    repeatable_flag("--gateway", metavar="ADDRESS", help="gateway IP address for a subnet"),
    repeatable_flag("--ip-range", metavar="RANGE", help="allocate task addresses from this part of a subnet"),
    repeatable_flag(
        "--aux-address",
        metavar="NAME=ADDRESS",
        help="reserve an address for something outside the cluster, so that no task gets it",
    ),
    argument(
        "--ipam-driver",
        default="",
        metavar="DRIVER",
        help="IP address management (IPAM) driver; only 'default' is supported",
    ),
    repeatable_flag(
        "--ipam-opt", metavar="KEY=VALUE", help="IP address management (IPAM) driver option (not supported)"
    ),
    argument(
        "--config-from",
        default="",
        metavar="NETWORK",
        help="copy the driver, options, and settings of another network, except its subnets; flags take precedence",
    ),
    repeatable_flag("-o", "--opt", metavar="KEY=VALUE", help="network driver option"),
    repeatable_flag("-l", "--label", metavar="KEY=VALUE", help="set a label (repeatable)"),
    boolean_flag("--internal", help="block access to external networks"),
    boolean_flag("--attachable", help="allow standalone containers to attach with docker run --network"),
    boolean_flag("--ipv6", help="enable IPv6 (requires an IPv6 --subnet)"),
    boolean_flag(
        "--ingress", help="create the ingress network, which carries traffic for published ports (one per cluster)"
    ),
    usage="NAME",
)
async def _create_network(context: Context, flags: argparse.Namespace) -> None:
    spec = build_network_spec(flags)
    if flags.config_from:
        spec = with_defaults_from(spec, (await context.client.networks.get(flags.config_from)).spec)
    nodes = await context.client.nodes.list()
    created = await context.client.networks.create(spec)
    context.output.print_line(created.id)
    context.output.print_warnings(get_network_warnings(spec, nodes))


def build_network_spec(flags: argparse.Namespace) -> NetworkSpec:
    """Return the spec for the flags of ``network create``. Raises InvalidArgument with all errors."""
    reading = ErrorCollector()
    name = flags.name_flag or flags.name
    if not name:
        reading.add_error("NAME", "is missing", hint="every network needs a name")
    elif flags.name and flags.name_flag and flags.name != flags.name_flag:
        reading.add_error("--name", "conflicts with NAME", flags.name_flag)
    spec = NetworkSpec(
        annotations=Annotations(
            name=name or "unnamed", labels=dict(reading.parse_each(parsing.pair, flags.label, "--label"))
        ),
        driver=DriverConfig(name=flags.driver, options=dict(reading.parse_each(parsing.pair, flags.opt, "--opt"))),
        ipv6=flags.ipv6,
        internal=flags.internal,
        attachable=flags.attachable,
        ingress=flags.ingress,
        ipam_driver=DriverConfig(
            name=flags.ipam_driver, options=dict(reading.parse_each(parsing.pair, flags.ipam_opt, "--ipam-opt"))
        ),
        ipam=_build_ipam_configs(reading, flags),
    )
    reading.raise_if_errors(validate_network_spec(spec))
    return spec


def with_defaults_from(spec: NetworkSpec, other: NetworkSpec) -> NetworkSpec:
    """Fill a spec's unset settings from another network. Subnets aren't copied, because networks can't share them."""
    return replace(
        spec,
        driver=DriverConfig(
            name=spec.driver.name or other.driver.name, options={**other.driver.options, **spec.driver.options}
        ),
        ipv6=spec.ipv6 or other.ipv6,
        internal=spec.internal or other.internal,
        attachable=spec.attachable or other.attachable,
    )


def _build_ipam_configs(reading: ErrorCollector, flags: argparse.Namespace) -> tuple[IpamConfig, ...]:
    """Match gateways, IP ranges, and reserved addresses to the subnets that contain them."""
    try:
        subnets = [ip_network(each) for each in flags.subnet]
        gateways = [ip_address(each) for each in flags.gateway]
        parts = [ip_network(each) for each in flags.ip_range]
        reserved = {name: ip_address(each) for name, each in parsing.pairs(flags.aux_address, "--aux-address").items()}
    except ValueError as error:
        reading.add_error("--subnet", f"is invalid: {error}", hint="use a subnet such as 10.1.0.0/24")
        return ()
    for flag, given in (("--gateway", gateways), ("--ip-range", parts), ("--aux-address", [*reserved.values()])):
        if given and not subnets:
            reading.add_error(flag, "requires --subnet", given[0])
    found = []
    for subnet in subnets:
        inside = [each for each in gateways if contains_address(subnet, each)]
        covered = [each for each in parts if subnets_overlap(subnet, each)]
        if len(inside) > 1 or len(covered) > 1:
            reading.add_error("--subnet", "has several gateways or ranges", subnet)
        gateways = [each for each in gateways if each not in inside]
        parts = [each for each in parts if each not in covered]
        subnet_reserved = {name: each for name, each in reserved.items() if contains_address(subnet, each)}
        reserved = {name: each for name, each in reserved.items() if name not in subnet_reserved}
        found.append(
            IpamConfig(
                subnet=str(subnet),
                gateway=str(inside[0]) if inside else "",
                range=str(covered[0]) if covered else "",
                reserved={name: str(each) for name, each in subnet_reserved.items()},
            )
        )
    for flag, left in (("--gateway", gateways), ("--ip-range", parts), ("--aux-address", [*reserved.values()])):
        if left and subnets:
            reading.add_error(flag, "is not in any subnet", left[0])
    return tuple(found)


def get_network_driver_name(network: Network) -> str:
    return "ingress" if network.spec.ingress else network.spec.driver.name or BRIDGE


async def _inspect_network(context: Context, flags: argparse.Namespace) -> None:
    network = await NETWORK.show(context, flags)
    if network is not None:
        nodes = await context.fetch_node_names()
        for line in format_network_attachments(await attached(context.client, network), nodes):
            context.output.print_line(line)


def format_network_details(network: Network) -> list[str]:
    spec = network.spec
    ranges: list[Field] = []
    for each in network.ipam:
        ranges += [("Subnet", each.subnet), ("Gateway", each.gateway), ("Range", each.range)]
        if each.reserved:
            ranges += [("Reserved", [*sorted(each.reserved.items())])]
    return format_field_lines(
        [
            ("ID", network.id),
            ("Name", spec.annotations.name),
            ("Labels", sorted(spec.annotations.labels.items())),
            ("Created", format_timestamp(network.meta.created_at)),
            ("Driver", get_network_driver_name(network)),
            ("Options", sorted(spec.driver.options.items())),
            ("Addresses", ranges),
            ("Internal", "yes" if spec.internal else ""),
            ("Attachable", "yes" if spec.attachable else ""),
            ("IPv6", "yes" if spec.ipv6 else ""),
        ]
    )


def format_network_attachments(users: Attached, nodes: Mapping[NodeId, str]) -> list[str]:
    """Return the inspect lines that list the network's services and tasks with their addresses."""
    names = {service.id: service.name for service in users.services}
    return format_field_lines(
        [
            ("Services", [(names[each.id], ", ".join(users.addresses(each)) or "-") for each in users.services]),
            (
                "Tasks",
                [
                    (
                        format_task_name(task, names[task.service_id], nodes),
                        f"{', '.join(users.addresses(task))} on {nodes.get(task.node_id, task.node_id)}",
                    )
                    for task in users.tasks
                    if task.node_id is not None
                ],
            ),
        ]
    )


def _add_remove_arguments(parser: CommandParser) -> None:
    NETWORK.add_object_list_argument(parser)
    add_boolean_flag(parser, "-f", "--force", help="ignore networks that don't exist")


async def _remove_networks(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    refs = [ref for ref in flags.refs if not flags.force or await _network_exists(context, ref)]

    async def remove_network(ref: str) -> Network:
        removed = await context.client.networks.remove(ref)
        if removed.spec.ingress:
            context.output.print_to_stderr(
                f"a cluster always has an ingress network: {INGRESS} is used until you create one with --ingress"
            )
        return removed

    return await context.apply_to_each(refs, remove_network)


async def _network_exists(context: Context, ref: str) -> bool:
    try:
        await context.client.networks.get(ref)
    except NotFound:
        return False
    return True


NETWORK = ObjectTypeCommands[Network](
    name="network",
    objects=lambda client: client.networks,
    columns={
        "DRIVER": get_network_driver_name,
        "SUBNETS": lambda network: ", ".join(each.subnet for each in network.ipam),
    },
    page=format_network_details,
    keys={
        "name": lambda network: list_name_suffixes(network.name),
        "driver": lambda network: (get_network_driver_name(network),),
    },
)
COMMANDS = (
    _create_network,
    NETWORK.build_list_command(),
    replace(NETWORK.build_inspect_command("show a network and its addresses"), run=_inspect_network),
    replace(
        NETWORK.build_remove_command("remove networks that no service uses"),
        arguments=_add_remove_arguments,
        run=_remove_networks,
    ),
)
