"""``swarmctl db update-engines``."""

from __future__ import annotations

import argparse

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.parser import argument, boolean_flag
from swarmbus.features.databases.runtimes.catalog import ENGINE_VERSIONS, read_lock
from swarmbus.features.databases.workflows.management import parse_engine


@declare_command(
    "update-engines",
    "lock the engines' newest conda-forge packages for the cluster (admins only)",
    argument("--engine", metavar="ENGINE", help="postgres, postgres:MAJOR, or valkey (default: all)"),
    boolean_flag("--dry-run", help="print the version changes, but store nothing"),
    boolean_flag("--reset", help="return to the versions that are bundled with swarmctl"),
)
async def _update_engines(context: Context, flags: argparse.Namespace) -> None:
    from swarmbus.features.databases.workflows import engine_locks  # noqa: PLC0415 - only this command needs it

    engines = [(engine, major) for engine, versions in ENGINE_VERSIONS.items() for major in versions]
    if flags.engine is not None:
        engine, major = parse_engine(flags.engine, "--engine")
        if major is not None:
            read_lock(engine, major)  # Rejects an unsupported version.
        engines = [each for each in engines if each[0] is engine and major in {None, each[1]}]
    change = engine_locks.reset_locks if flags.reset else engine_locks.update_locks
    await change(context, engines, context.output.print_line, is_dry_run=flags.dry_run)
    update = "swarmctl db update NAME" + (" --allow-downgrade" if flags.reset else "")
    context.output.print_to_stderr(
        "dry run: nothing was stored"
        if flags.dry_run
        else f"new databases get these versions; to restart an existing one with them, run `{update}`"
    )


COMMANDS = (_update_engines,)
