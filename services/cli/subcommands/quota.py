"""``swarmctl quota``: manages limits on the resources and objects that stacks can use."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterator
from typing import Final

from msgspec.structs import asdict, replace

from swarmbus.cli.formatting.json_view import to_json
from swarmbus.cli.formatting.output import TableCell, TextStyle
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.parser import CommandParser, add_json_flag, argument
from swarmbus.kit.errors import InvalidArgument, NotFound
from swarmbus.kit.model import parsing
from swarmbus.kit.model.quotas import RESOURCES, QuotaLimits, QuotaStatus, format_amount
from swarmbus.kit.model.stacks import matches_any_stack
from swarmbus.spec.error_collector import ErrorCollector

UNLIMITED: Final = "unlimited"
_FLAGS: Final[dict[str, tuple[str, Callable[[str, str], int], str]]] = {
    "nano_cpus": ("CPUS", parsing.nano_cpus, "maximum total CPU reservations, such as 4 or 0.5"),
    "memory_bytes": ("SIZE", parsing.parse_size_bytes, "maximum total memory reservations, such as 8GiB"),
    "tasks": ("N", parsing.parse_int, "maximum number of tasks"),
    "services": ("N", parsing.parse_int, "maximum number of services"),
    "secrets": ("N", parsing.parse_int, "maximum number of secrets"),
    "configs": ("N", parsing.parse_int, "maximum number of configs"),
    "networks": ("N", parsing.parse_int, "maximum number of networks"),
    "objects": (
        "N",
        parsing.parse_int,
        "maximum number of services, secrets, configs, networks, and cluster volumes together",
    ),
}


def _add_set_arguments(parser: CommandParser) -> None:
    parser.add_argument(
        "stack",
        metavar="STACK",
        help="stack name, or a pattern such as 'pr-*'; all stacks that match a pattern share one quota",
    )
    for resource, (metavar, _, meaning) in _FLAGS.items():
        parser.add_argument(
            f"--{RESOURCES[resource]}", dest=resource, metavar=metavar, help=f"{meaning}, or {UNLIMITED}"
        )


@declare_command("set", "create a quota or change its limits", _add_set_arguments)
async def _set_quota(context: Context, flags: argparse.Namespace) -> None:
    reading = ErrorCollector()
    changes = {
        resource: None if value == UNLIMITED else reading.parse_or_default(parse, value, f"--{RESOURCES[resource]}", 0)
        for resource, (_, parse, _) in _FLAGS.items()
        if (value := getattr(flags, resource)) is not None
    }
    reading.raise_if_errors()
    if not changes:
        raise InvalidArgument.at(
            "quota set", "needs at least one limit", hint="add a flag such as --cpu 4 or --tasks 20"
        )
    quotas = context.client.quotas
    try:
        limits = (await quotas.get(flags.stack)).limits
    except NotFound:
        limits = QuotaLimits()
    await quotas.set(flags.stack, replace(limits, **changes))
    context.output.print_line(flags.stack)
    for resource, used, limit in _iter_limited_resources(await quotas.get(flags.stack)):
        if used > limit:
            context.output.print_to_stderr(
                f"warning: {RESOURCES[resource]} usage is {format_amount(resource, used)}, over the limit of"
                f" {format_amount(resource, limit)}: nothing is stopped, but usage can't increase"
            )


def _iter_limited_resources(quota: QuotaStatus) -> Iterator[tuple[str, int, int]]:
    """Yield each resource that a quota limits, with its usage and its limit."""
    for resource, limit in asdict(quota.limits).items():
        if limit is not None:
            yield resource, getattr(quota.usage, resource), limit


@declare_command(
    "ls",
    "list quotas and their usage",
    argument("stack", nargs="?", metavar="STACK", help="list only the quotas that apply to this stack"),
    add_json_flag,
    aliases=("list",),
)
async def _list_quotas(context: Context, flags: argparse.Namespace) -> None:
    found = await context.client.quotas.list()
    quotas = tuple(each for each in found if flags.stack is None or matches_any_stack(flags.stack, (each.stack,)))
    if flags.json:
        context.output.print_line(to_json(quotas))
        return
    rows = []
    for quota in quotas:
        for resource, used, limit in _iter_limited_resources(quota):
            amount = format_amount(resource, used)
            cell = TableCell(f"{amount} (over)", TextStyle.BAD) if used > limit else TableCell(amount)
            rows.append((quota.stack, RESOURCES[resource], cell, format_amount(resource, limit)))
    context.output.table(("STACK", "RESOURCE", "USED", "LIMIT"), rows)
    for quota in quotas:
        if quota.stopping_tasks:
            context.output.print_to_stderr(f"note: stopping tasks in {quota.stack}: {quota.stopping_tasks}")


@declare_command(
    "rm",
    "remove quotas",
    argument("stacks", nargs="+", metavar="STACK", help="the stack name or pattern of a quota"),
    aliases=("remove",),
)
async def _remove_quotas(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    async def remove_quota(stack: str) -> None:
        await context.client.quotas.remove(stack)
        context.output.print_line(stack)

    return await context.run_for_each(flags.stacks, remove_quota)


COMMANDS = (
    _set_quota,
    _list_quotas,
    _remove_quotas,
)
