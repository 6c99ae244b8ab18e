"""Shared ``ls``, ``inspect``, and ``rm`` subcommands for networks, volumes, secrets, configs, extensions, and
resources.

Each object type is described by a ``ObjectTypeCommands``, which generates its subcommands.
"""

from __future__ import annotations

import argparse
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Protocol

from swarmbus.cli.formatting.filters import Keys, apply_filters, build_label_filter_values, make_list_flags_adder
from swarmbus.cli.formatting.listing import print_object_details, show_list
from swarmbus.cli.formatting.output import Row
from swarmbus.cli.formatting.tables import truncate_id
from swarmbus.cli.framework.command_registry import Command
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.parser import CommandParser, add_inspect_flags
from swarmbus.kit.model import parsing
from swarmbus.kit.model.objects import Config, Extension, Network, Resource, Secret, Volume
from swarmbus.kit.model.syntax.time_format import format_time_ago
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.spec.error_collector import ErrorCollector

if TYPE_CHECKING:
    from swarmbus.cli.framework.command_context import Context
    from swarmbus.client.client import Client

_REF = "ID, name, or ID prefix"
_TIMES: Mapping[str, Callable[[Network | Volume | Secret | Config | Extension | Resource], float]] = {
    "CREATED": lambda item: item.meta.created_at,
    "UPDATED": lambda item: item.meta.updated_at,
}


def parse_labels(pairs: Iterable[str], flag: str) -> dict[str, str]:
    """Parse the ``KEY=VALUE`` arguments of a flag. Raises InvalidArgument with every invalid one."""
    reading = ErrorCollector()
    labels = dict(reading.parse_each(parsing.pair, pairs, flag))
    reading.raise_if_errors()
    return labels


class ObjectTypeApi[FoundT](Protocol):
    """The client API for one object type."""

    async def get(self, ref: str) -> FoundT: ...

    async def list(self) -> Sequence[FoundT]: ...

    async def remove(self, ref: str) -> FoundT: ...


class ObjectTypeCommands[ObjectT: Network | Volume | Secret | Config | Extension | Resource](FrozenStruct):
    name: str
    objects: Callable[[Client], ObjectTypeApi[ObjectT]]
    columns: Mapping[str, Callable[[ObjectT], str]]
    """The list's columns between the name and the timestamps."""
    times: tuple[str, ...] = ("CREATED",)
    page: Callable[[ObjectT], Iterable[str]]
    keys: Keys[ObjectT] = {}
    """The ``--filter`` keys that add to or override id, name, and label."""
    bare: Callable[[Client], Awaitable[Sequence[ObjectT]]] | None = None
    """Lists the objects without their data, which can be large and isn't shown in tables."""

    @property
    def table_header(self) -> tuple[str, ...]:
        return ("ID", "NAME", *self.columns, *self.times)

    def build_table_row(self, item: ObjectT, now: float, *, no_trunc: bool) -> Row:
        """Return a table row. With ``no_trunc``, IDs aren't truncated."""
        cells = (cell(item) for cell in self.columns.values())
        times = (format_time_ago(_TIMES[each](item), now) for each in self.times)
        return (truncate_id(item.id, no_trunc=no_trunc), item.name, *cells, *times)

    @property
    def filter_keys(self) -> Keys[ObjectT]:
        return {
            "id": lambda item: (item.id,),
            "name": lambda item: (item.name,),
            "label": lambda item: build_label_filter_values(item.spec.annotations.labels),
            **self.keys,
        }

    def build_list_command(self) -> Command:

        async def run(context: Context, flags: argparse.Namespace) -> None:
            client, is_table = context.client, not flags.json and not flags.format
            found = await (self.bare(client) if self.bare and is_table else self.objects(client).list())
            self.print_object_list(context, flags, found)

        return Command(
            name="ls",
            summary=f"list {self.name}s",
            arguments=make_list_flags_adder(*self.filter_keys),
            run=run,
            aliases=("list",),
        )

    def print_object_list(self, context: Context, flags: argparse.Namespace, found: Iterable[ObjectT]) -> None:
        """Print the objects that match the filters."""
        items = apply_filters(found, flags.filter, self.filter_keys)
        now = context.clock.wall()
        rows = [self.build_table_row(each, now, no_trunc=flags.no_trunc) for each in items]
        show_list(context, flags, items, self.table_header, rows)

    def build_inspect_command(self, summary: str) -> Command:

        async def run(context: Context, flags: argparse.Namespace) -> None:
            await self.show(context, flags)

        return Command(name="inspect", summary=summary, arguments=self.add_inspect_arguments, run=run)

    def build_remove_command(self, summary: str) -> Command:

        async def run(context: Context, flags: argparse.Namespace) -> CommandExitCode:
            return await context.apply_to_each(flags.refs, self.objects(context.client).remove)

        return Command(
            name="rm", summary=summary, arguments=self.add_object_list_argument, run=run, aliases=("remove",)
        )

    async def show(self, context: Context, flags: argparse.Namespace) -> ObjectT | None:
        """Print one object in the requested format.

        If the format is the human-readable one, return the object, so that the caller can print more details.
        Otherwise, return None.
        """
        item = await self.objects(context.client).get(flags.ref)
        return item if print_object_details(context, flags, item, lambda: self.page(item)) else None

    def add_object_argument(self, parser: CommandParser) -> None:
        parser.add_argument("ref", metavar=self.name.upper(), help=_REF)

    def add_object_list_argument(self, parser: CommandParser) -> None:
        parser.add_argument("refs", nargs="+", metavar=self.name.upper(), help=_REF)

    def add_inspect_arguments(self, parser: CommandParser) -> None:
        self.add_object_argument(parser)
        add_inspect_flags(parser)
