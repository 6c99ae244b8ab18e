"""The ``swarmctl db`` commands that rotate passwords, and that show sessions and slow queries."""

from __future__ import annotations

import argparse
from typing import Final

from swarmbus.cli.formatting.json_view import to_json
from swarmbus.cli.formatting.output import replace_control_chars
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.parser import (
    CommandParser,
    add_json_flag,
    argument,
    boolean_flag,
    conflicting_flags,
)
from swarmbus.features.databases.records import APP_ROLE
from swarmbus.features.databases.task_contract import Program
from swarmbus.features.databases.workflows import lifecycle
from swarmbus.features.databases.workflows.rotation import ROTATION, RotationArguments
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model import parsing
from swarmbus.kit.model.syntax.json_decoding import decode_json
from swarmbus.operations.stored.submission import run_operation

_Cell = str | int | float | list[int] | None


def add_name_argument(parser: CommandParser) -> None:
    parser.add_argument("name", metavar="NAME", help="name of the database")


def add_role_arguments(parser: CommandParser) -> None:
    add_name_argument(parser)
    parser.add_argument("--role", metavar="ROLE", help="use this additional role instead of the application's")


@declare_command("rotate", "replace a database's password without restarting it", add_role_arguments)
async def _rotate(context: Context, flags: argparse.Namespace) -> None:
    name = (await lifecycle.get_database(context, flags.name)).name
    role = "" if flags.role in {None, APP_ROLE} else flags.role
    await run_operation(context, ROTATION, RotationArguments(name=name, role=role))
    context.output.print_line(name)
    command = f"swarmctl db url {name}" + (f" --role {role}" if role else "")
    context.output.print_to_stderr(f"the old password no longer works: `{command}` prints the new one")


@declare_command(
    "sessions",
    "list a database's sessions and the locks that they wait for, or end one",
    add_name_argument,
    argument("--end", metavar="ID", help="close this session, and roll back its transaction"),
    add_json_flag,
    conflicting_flags("--end", "--json"),
)
async def _show_sessions(context: Context, flags: argparse.Namespace) -> None:
    if flags.end is None:
        await _print_rows(context, flags, "sessions", Program.SESSIONS)
        return
    session = str(parsing.parse_int(flags.end, "--end"))
    await lifecycle.run_in_server(
        context, await lifecycle.get_database(context, flags.name), Program.END_SESSION, session
    )
    context.output.print_line(session)


@declare_command(
    "queries",
    "list the queries that took the most time",
    add_name_argument,
    boolean_flag("--reset", help="clear the statistics after listing them"),
    add_json_flag,
)
async def _show_queries(context: Context, flags: argparse.Namespace) -> None:
    await _print_rows(context, flags, "recorded queries", Program.SLOW_QUERIES, *(("reset",) if flags.reset else ()))


async def _print_rows(
    context: Context, flags: argparse.Namespace, noun: str, program: Program, *arguments: str
) -> None:
    output = await lifecycle.run_in_server(
        context, await lifecycle.get_database(context, flags.name), program, *arguments
    )
    rows = decode_json(
        output.decode(errors="replace"),
        list[dict[str, _Cell]],
        FailedPrecondition,
        f"database {flags.name} returned an invalid list of {noun}",
    )
    if flags.json:
        context.output.print_line(to_json(rows))
    elif rows:
        header = tuple(_format_cell(each).upper().replace("_", " ") for each in rows[0])
        context.output.table(header, [tuple(_format_cell(row.get(key)) for key in rows[0]) for row in rows])
    else:
        context.output.print_to_stderr(f"{flags.name} has no {noun}")


def _format_cell(value: _Cell) -> str:
    text = ",".join(map(str, value)) if isinstance(value, list) else "" if value is None else str(value)
    return replace_control_chars(" ".join(text.split())) or "-"


COMMANDS: Final = (
    _rotate,
    _show_sessions,
    _show_queries,
)
