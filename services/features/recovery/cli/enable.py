"""``swarmctl backup enable``, ``status``, and ``disable``: manage the continuous backups of a whole cluster."""

from __future__ import annotations

import argparse
import os
from pathlib import Path
from typing import Final

from swarmbus.cli.formatting.json_view import serialize_json_for_stdout, to_json_value
from swarmbus.cli.formatting.output import TableCell, TextStyle, replace_control_chars
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.parser import (
    add_json_flag,
    argument,
    boolean_flag,
    ignored_flags,
    repeatable_flag,
)
from swarmbus.features.recovery.messages import BackedUpItem, BackupGap, BackupReport, CopyState
from swarmbus.features.recovery.records import INACTIVE_MODES, Mode
from swarmbus.features.recovery.workflows.report import fetch_checked_report, fetch_report, reveal_server
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.model import parsing
from swarmbus.kit.model.syntax.time_format import format_time_ago, format_timestamp

_STYLES: Final = {CopyState.CURRENT: TextStyle.GOOD, CopyState.FAILING: TextStyle.BAD}


@declare_command(
    "enable",
    "back up the whole cluster continuously, and write its recovery kit",
    argument(
        "destination",
        nargs="?",
        metavar="DESTINATION",
        help="s3://HOST/BUCKET or sftp://USER@HOST/DIRECTORY (default: the current destination)",
    ),
    argument("--kit", required=True, metavar="FILE", help="write the recovery kit to this file"),
    repeatable_flag(
        "--backup-secret",
        metavar="VARIABLE=SECRET",
        help="pass a secret as a credential for the destination, such as AWS_ACCESS_KEY_ID=s3-id (repeatable); "
        "the first time, the default is the access key in your AWS_* variables",
    ),
    boolean_flag("-d", "--detach", help="don't wait for the first complete copy"),
    argument("--timeout", metavar="DURATION", help="maximum time to wait for the first copy (default: none)"),
    ignored_flags("--timeout", with_flag="--detach"),
)
async def _enable(context: Context, flags: argparse.Namespace) -> None:
    from swarmbus.features.recovery.workflows import enable  # noqa: PLC0415 - slow to import

    if flags.kit == "-":
        raise InvalidArgument.at("--kit", "must be a file", flags.kit, "for example, ~/recovery.kit")
    secrets, output = parsing.pairs(flags.backup_secret, "--backup-secret"), context.output
    timeout_s = parsing.parse_optional(parsing.parse_duration_s, flags.timeout, "--timeout")
    await enable.enable_backups(context, flags.destination, secrets, Path(flags.kit), os.environ)
    output.print_to_stderr(
        f"wrote {flags.kit}: store it outside the cluster, such as in a password manager. Only it can decrypt the backups"
    )
    output.on_interrupt = "the backups continue: see `swarmctl backup status`"
    report = await (fetch_report(context) if flags.detach else enable.wait_for_first_copy(context, timeout_s))
    _print_report(context, report, await _fetch_destination(context))
    output.on_interrupt = ""
    if not flags.detach:
        _reject_failures(report)


def _reject_failures(report: BackupReport) -> None:
    if report.mode == Mode.ENABLED and (failing := [each.title for each in report.items if each.is_failing]):
        raise FailedPrecondition(f"the backups lack a current copy of {', '.join(failing)}")


@declare_command("disable", "stop the continuous backups, and keep their copies")
async def _disable(context: Context, _: argparse.Namespace) -> None:
    from swarmbus.features.recovery.workflows import enable  # noqa: PLC0415 - slow to import

    settings = await enable.disable_backups(context)
    if settings is None:
        context.output.print_line("cluster backups are not enabled")
    else:
        context.output.print_line(f"cluster backups are disabled; the kit still opens the copies in {settings.to}")


@declare_command("status", "check the backups, and exit with code 1 if one is failing", add_json_flag)
async def _show_status(context: Context, flags: argparse.Namespace) -> None:
    report, to = await fetch_checked_report(context), await _fetch_destination(context)
    (_print_json if flags.json else _print_report)(context, report, to)
    _reject_failures(report)


def _print_json(context: Context, report: BackupReport, to: str) -> None:
    value = {
        "enabled": report.mode == Mode.ENABLED,
        "mode": report.mode,
        "destination": to or None,
        "items": [
            {**_to_json(x), "as_of": x.as_of or None, "is_copying": x.is_copying, "is_warning": x.is_warning}
            for x in report.items
        ],
        "gaps": list(map(_to_json, report.gaps)),
    }
    context.output.print_line(serialize_json_for_stdout(value, indent=2))


def _to_json(entry: BackedUpItem | BackupGap) -> dict[str, object]:
    commands = to_json_value(entry.commands)
    return {
        "kind": entry.kind,
        "name": entry.name,
        "problem": entry.problem,
        "remedy": entry.remedy,
        "commands": commands,
    }


async def _fetch_destination(context: Context) -> str:
    from swarmbus.features.recovery.workflows.settings import fetch_destination  # noqa: PLC0415 - slow to import

    return await fetch_destination(context)


def _print_report(context: Context, report: BackupReport, to: str) -> None:
    output, is_enabled = context.output, report.mode == Mode.ENABLED
    report = reveal_server(report, to)
    output.print_line(
        ": ".join(filter(None, INACTIVE_MODES.get(report.mode, (f"cluster backups are {report.mode}", to))))
    )
    output.print_line()
    rows = (
        (
            each.kind,
            each.name,
            f"{format_timestamp(each.as_of)} ({format_time_ago(each.as_of, report.at)})" if each.as_of else "-",
            TableCell(each.state, _STYLES.get(each.state, TextStyle.WAITING)) if is_enabled else CopyState.NOT_COVERED,
        )
        for each in report.items
    )
    output.table(("KIND", "NAME", "AS OF", "STATUS"), rows)
    failing = list({each.problem: each for each in report.items if each.is_failing and is_enabled}.values())
    for heading, entries in (("Failing:", failing), ("Gaps:", report.gaps)):
        if entries:
            output.print_line()
            output.print_line(heading)
        for entry in entries:
            output.print_line(replace_control_chars(f"  {entry.problem}"))
            if entry.remedy:
                output.print_line(replace_control_chars(f"    hint: {entry.remedy}"))


COMMANDS = (
    _enable,
    _show_status,
    _disable,
)
