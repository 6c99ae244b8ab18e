"""``swarmctl backup recover`` and ``swarmctl init --recover``: their flags. ``recover_run.py`` has their steps."""

from __future__ import annotations

import argparse
from typing import Final

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import CommandExtension, Run, declare_command
from swarmbus.cli.framework.parser import (
    CommandParser,
    UsageError,
    add_boolean_flag,
    add_json_flag,
    add_repeatable_flag,
    argument,
    repeatable_flag,
)

_OPTIONS: Final = (
    "at",
    "rehearse",
    "cluster",
    "snapshot",
    "location",
    "backup_secret_file",
    "backup_secret_env",
    "json",
)


def _add_options(parser: CommandParser) -> None:
    parser.add_argument(
        "--at",
        metavar="TIME",
        help="time to recover, such as '3 hours ago' or 2026-12-21T14:30:05+01:00, in UTC unless you specify a time "
        "zone (default: the newest backups)",
    )
    add_boolean_flag(
        parser,
        "--rehearse",
        help="test the recovery: block the tasks' connections to other hosts, and pause backups, scheduled jobs, alerts, and certificate orders",
    )
    parser.add_argument("--cluster", metavar="ID", help="cluster to recover, if several have used the kit")
    add_repeatable_flag(parser, "--snapshot", metavar="ID", help="older snapshot to restore instead of a damaged one")
    parser.add_argument(
        "--from", dest="location", metavar="DESTINATION", help="location of moved backups (default: the one in the kit)"
    )
    add_repeatable_flag(
        parser, "--backup-secret-file", metavar="VARIABLE=FILE", help="replace a credential of the kit from a file"
    )
    add_repeatable_flag(
        parser,
        "--backup-secret-env",
        metavar="VARIABLE",
        help="replace a credential of the kit from the environment variable of that name",
    )
    add_json_flag(parser)


def _add_init_arguments(parser: CommandParser) -> None:
    parser.add_argument(
        "--recover",
        dest="kit",
        metavar="KIT",
        help="recover a lost cluster with the file that `backup enable` wrote, or - for standard input",
    )
    _add_options(parser)


def _prepare(context: Context, flags: argparse.Namespace) -> Run:
    from swarmbus.features.recovery.cli.recover_run import RecoverCommand  # noqa: PLC0415 - slow to import

    return RecoverCommand(flags, context.clock.wall()).run


@declare_command(
    "recover",
    "recover a lost cluster into this new one",
    argument("kit", metavar="KIT", help="file that `backup enable` wrote, or - for standard input"),
    _add_options,
    repeatable_flag("--backup-secret", metavar="VARIABLE=SECRET", help="replace a credential of the kit from a secret"),
    preferred="`swarmctl init --recover`",
)
async def _recover(context: Context, flags: argparse.Namespace) -> int | None:
    return await _prepare(context, flags)(context, flags)


async def _prepare_init(context: Context, flags: argparse.Namespace) -> Run | None:
    if flags.kit is not None:
        return _prepare(context, flags)
    if given := [flags.given[each].name for each in _OPTIONS if each in flags.given]:
        raise UsageError(f"{given[0]} requires --recover", "add --recover KIT")
    return None


RECOVER: Final = _recover
EXTENSION: Final = CommandExtension(arguments=_add_init_arguments, prepare=_prepare_init)
