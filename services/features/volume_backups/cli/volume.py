"""The ``swarmctl volume backup`` command and the related ``key``, ``backups``, ``restore``, and ``test-restore``."""

from __future__ import annotations

import argparse

from swarmbus.cli.formatting.listing import show_list
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.parser import (
    CommandParser,
    add_boolean_flag,
    add_list_output_flags,
    add_repeatable_flag,
    argument,
    boolean_flag,
    repeatable_flag,
)
from swarmbus.cli.subcommands.local_volumes import format_size_or_dash
from swarmbus.features.volume_backups.cli import job_commands
from swarmbus.features.volume_backups.core.snapshot_selection import AT_HELP
from swarmbus.features.volume_backups.records import (
    CLUSTER_DESTINATION,
    format_branch_remedy,
    format_consistency_remedy,
)
from swarmbus.features.volume_backups.spec.destinations import HINT
from swarmbus.features.volume_backups.spec.options import DEFAULT_RETENTION, BackupOptions, parse_cron_expression
from swarmbus.features.volume_backups.task_messages import parse_conflicting_snapshot, reports_inconsistency
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model import parsing
from swarmbus.kit.model.specs import ReplicatedJob
from swarmbus.kit.model.storage.local_volumes import is_background_copy
from swarmbus.kit.model.syntax.time_format import format_size, format_time_ago, format_timestamp
from swarmbus.spec.error_collector import ErrorCollector

_CLUSTER_HINT = f"'{CLUSTER_DESTINATION}' is the destination of `swarmctl backup enable`"


def _add_backup_arguments(parser: CommandParser) -> None:
    parser.add_argument("volume", metavar="VOLUME", help="name of the volume")
    parser.add_argument("--to", metavar="LOCATION", help=f"backup destination: {HINT}; {_CLUSTER_HINT}")
    parser.add_argument(
        "--schedule",
        metavar="CRON",
        help="when to run, such as '0 3 * * *' or @daily (without a schedule, a new backup job runs once)",
    )
    add_boolean_flag(parser, "--no-schedule", help="remove the backup job's schedule")
    parser.add_argument(
        "--schedule-time-zone",
        metavar="ZONE",
        help="time zone of the schedule, such as Europe/Berlin (default for a new schedule: UTC)",
    )
    parser.add_argument(
        "--keep",
        metavar="LIST",
        help="how many daily, weekly, and monthly backups to keep, or 'all' (default for a new backup job: "
        f"{DEFAULT_RETENTION})",
    )
    parser.add_argument(
        "--before",
        metavar="COMMAND",
        help="command to run before each backup, in the task that uses the volume; '' removes the command",
    )
    parser.add_argument(
        "--after",
        metavar="COMMAND",
        help="command to run after each backup, even a failed one, in the task that uses the volume; "
        "'' removes the command",
    )
    add_boolean_flag(
        parser, "--pause", help="let this backup pause the volume's tasks, even if they paused within the last hour"
    )
    add_boolean_flag(parser, "--stop", help="stop the tasks that write to the volume during each backup")
    add_boolean_flag(parser, "--no-stop", help="keep the volume's tasks running during backups")
    add_repeatable_flag(
        parser,
        "--secret",
        metavar="NAME=SECRET",
        help="pass a secret to the backup job as a credential variable, such as AWS_ACCESS_KEY_ID=nas "
        "for the secret 'nas'",
    )
    add_repeatable_flag(parser, "--secret-rm", metavar="NAME", help="remove a credential variable from the backup job")
    add_boolean_flag(
        parser, "--keep-current", help="if the backups have several branches, continue with the volume's current data"
    )
    add_boolean_flag(parser, "-d", "--detach", help="do not wait for the first backup")
    parser.declare_clearable("--before", "--after")


@declare_command("backup", "back up a volume, once or on a schedule", _add_backup_arguments)
async def _back_up_volume(context: Context, flags: argparse.Namespace) -> None:
    from swarmbus.features.volume_backups.workflows import backup  # noqa: PLC0415 - slow to import

    reading = ErrorCollector()
    options = BackupOptions(
        to=flags.to,
        cron="" if flags.no_schedule else flags.schedule,
        time_zone=flags.schedule_time_zone,
        stop=True if flags.stop else False if flags.no_stop else None,
        before=flags.before,
        after=flags.after,
    )
    options = backup.parse_backup_options(reading, options, flags.keep, flags.secret, flags.secret_rm)
    # Reject an empty --schedule, so that an unset shell variable can't remove the schedule.
    if flags.schedule == "" and not flags.no_schedule:
        reading.parse_or_default(parse_cron_expression, flags.schedule, "--schedule", None)
    for name, is_both in (
        ("--no-stop", flags.stop and flags.no_stop),
        ("--no-schedule", flags.schedule is not None and flags.no_schedule),
    ):
        if is_both:
            reading.add_error(name, f"conflicts with {name.replace('no-', '')}", hint="use only one of them")
    reading.raise_if_errors()
    result = await backup.run_backup(
        context, flags.volume, options, detach=flags.detach, keep_current=flags.keep_current, pause=flags.pause
    )
    saved, mode = result.snapshot, result.job.spec.mode
    if saved is None:
        context.output.print_line(result.job.name)
        return
    if reports_inconsistency(result.warning):
        remedy = format_consistency_remedy(flags.volume, result.job.spec.task, result.warning)
        raise FailedPrecondition(f"{flags.volume} was uploaded as {saved.id}, but {result.warning}", hint=str(remedy))
    sizes = f"{format_size(saved.size_bytes)}, of which {format_size(saved.stored_bytes)} are new"
    context.output.print_line(f"{flags.volume}: backed up, {sizes} (snapshot {saved.id})")
    is_cluster = is_background_copy(result.job.spec.task)
    if result.warning:
        context.output.print_to_stderr(f"warning: {result.warning}")
    if other := parse_conflicting_snapshot(result.warning):
        context.output.print_to_stderr(f"  hint: {format_branch_remedy(flags.volume, other, is_cluster=is_cluster)}")
    if isinstance(mode, ReplicatedJob) and mode.schedule is None:
        context.output.print_to_stderr("this was a one-time backup: use --schedule '0 3 * * *' to back up every night")


@declare_command("key", "show the encryption key of all volume backups")
async def _print_backup_key(context: Context, _: argparse.Namespace) -> None:
    from swarmbus.features.volume_backups.workflows.repositories import read_encryption_key  # noqa: PLC0415 - slow to import

    context.output.print_line(await read_encryption_key(context))


_JOB_FLAG = argument(
    "--from", dest="place", metavar="LOCATION", help=f"use the job with this destination; {_CLUSTER_HINT}"
)


@declare_command(
    "backups",
    "list the backups of a volume",
    argument("volume", metavar="VOLUME", help="name of the volume"),
    _JOB_FLAG,
    add_list_output_flags,
)
async def _list_backups(context: Context, flags: argparse.Namespace) -> None:
    from swarmbus.features.volume_backups.workflows.listing import list_backups  # noqa: PLC0415 - slow to import

    saved = await list_backups(context, flags.volume, flags.place)
    now = context.clock.wall()
    rows = [
        (
            each.id,
            format_timestamp(each.at),
            format_time_ago(each.at, now),
            format_size_or_dash(each.size_bytes),
            format_size_or_dash(each.stored_bytes),
        )
        for each in saved
    ]
    show_list(context, flags, saved, ("SNAPSHOT", "OF", "AGE", "SIZE", "STORED"), rows)


@declare_command(
    "restore",
    "restore a backup as a new volume, or replace a lost volume",
    argument("volume", metavar="VOLUME", help="name of the volume"),
    argument(
        "--as", dest="new", metavar="NAME", help="restore into a new volume with this name, and keep the current one"
    ),
    argument("--at", metavar="TIME", help=AT_HELP),
    argument("--node", metavar="NODE", help="node to restore on (default: chosen automatically)"),
    boolean_flag("--verify", help="reread the restored data and compare it with the backup"),
    argument(
        "--from",
        dest="place",
        metavar="LOCATION",
        help=f"restore from the backups of another cluster or a removed backup job; {HINT}; {_CLUSTER_HINT}",
    ),
    repeatable_flag(
        "--secret",
        metavar="NAME=SECRET",
        help="pass a secret as a credential variable for the --from location, such as AWS_ACCESS_KEY_ID=nas "
        "for the secret 'nas'",
    ),
    boolean_flag(
        "-f", "--force", help="when replacing a lost volume, restart its tasks with the restored data without prompting"
    ),
    boolean_flag(
        "--allow-inconsistent",
        help="start tasks on files that were copied from a running database, although the backup also has a dump",
    ),
)
async def _restore_volume(context: Context, flags: argparse.Namespace) -> None:
    from swarmbus.features.volume_backups.workflows import restore  # noqa: PLC0415 - slow to import

    options = restore.RestoreOptions(
        new_name=flags.new,
        at=flags.at,
        node=flags.node,
        verify=flags.verify,
        source=flags.place,
        secrets=flags.secret,
        force=flags.force,
        allow_inconsistent=flags.allow_inconsistent,
    )
    result = await restore.run_restore(context, flags.volume, options)
    if result is None:
        return
    key, node, old_copy = result.volume, result.node, result.old_copy
    restored = restore.describe_snapshot(result.snapshot)
    context.output.print_line(f"{key.name}: {restored} is on {node}, and tasks that mount {key.name} start there")
    if result.warning:
        context.output.print_to_stderr(f"warning: {result.warning}")
    if old_copy:
        new_location = (
            f"the directory {old_copy}, next to the volume's mount point" if key.engine else f"the volume {old_copy}"
        )
        context.output.print_to_stderr(f"the old copy on {node} is now {new_location}")


@declare_command(
    "test-restore",
    "test a backup by restoring it to a temporary volume and starting the service on it",
    argument("volume", metavar="VOLUME", help="name of the volume"),
    argument(
        "--check", metavar="COMMAND", help="run this command in the task; the test passes if it exits with code 0"
    ),
    argument("--at", metavar="TIME", help=AT_HELP),
    _JOB_FLAG,
    argument("--service", metavar="SERVICE", help="service to start, if several mount the volume"),
    argument(
        "--timeout",
        default="10m",
        metavar="DURATION",
        help="how long to wait for the service to become healthy (default 10m)",
    ),
    boolean_flag("--read-all", help="first check that all backup data is readable, including older backups"),
    boolean_flag("-f", "--force", help="ignored, because the cluster cleans up after an interrupted test"),
)
async def _test_volume_restore(context: Context, flags: argparse.Namespace) -> None:
    from swarmbus.features.volume_backups.workflows.restore_tests import run_restore_test  # noqa: PLC0415 - slow to import

    summary = await run_restore_test(
        context,
        flags.volume,
        at=flags.at,
        service_ref=flags.service,
        check=flags.check,
        timeout_s=parsing.parse_duration_s(flags.timeout, "--timeout"),
        read_all=flags.read_all,
        source=flags.place,
    )
    context.output.print_line(summary)


COMMANDS = (
    _back_up_volume,
    _print_backup_key,
    _list_backups,
    _restore_volume,
    _test_volume_restore,
    *job_commands.COMMANDS,
)
