"""Inspects the data of a restored or adopted database, to report how it differs from its source.

Invariant: the copy is complete by now, so a failed query is only a warning.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from msgspec.structs import replace

from swarmbus.features.databases.core.import_selection import format_names
from swarmbus.features.databases.core.inheritance import UNLOGGED_TABLES
from swarmbus.features.databases.core.settings import find_locale_problems
from swarmbus.features.databases.core.task_output import decode_output
from swarmbus.features.databases.records import Database, Engine
from swarmbus.features.databases.task_contract import Program
from swarmbus.features.databases.workflows import lifecycle
from swarmbus.kit.errors import SwarmError
from swarmbus.operations.context import Context

# PostgreSQL 16 has no column datlocale.
COPY_FACTS: Final = f"""
SELECT json_build_array(CASE datlocprovider WHEN 'i' THEN to_json(d) ->> 'datlocale' ELSE '' END, ARRAY({UNLOGGED_TABLES}))
FROM pg_database d WHERE datname = current_database() \\g (format=unaligned tuples_only=on)
"""  # noqa: S608 - its parts are constants


def print_differences(context: Context, differences: Iterable[str]) -> None:
    for each in differences:
        context.output.print_to_stderr(f"warning: {each}")


async def inspect_copy(context: Context, copy: Database, warn: Callable[[str], None], *, is_restored: bool) -> str:
    """Warn about the tables that a backup lacks, and return the data's locale, which a stack file must match."""
    if copy.engine is not Engine.POSTGRES:
        return copy.locale
    try:
        output = await lifecycle.run_in_server(context, copy, Program.SQL, data=COPY_FACTS.encode())
        locale, unlogged = decode_output(output, tuple[str, list[str]], copy.name)
    except SwarmError as error:
        warn(f"cannot check the locale and the unlogged tables of {copy.name}: {error}")
        return copy.locale
    if unlogged and is_restored:
        names = format_names("".join(filter(str.isprintable, each[:140])) for each in unlogged)
        warn(f"backups lack the rows of unlogged tables, so these are empty in {copy.name}: {names}")
    return copy.locale if any(find_locale_problems(replace(copy, locale=locale))) else locale
