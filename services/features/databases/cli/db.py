"""``swarmctl db``: creates, lists, changes, and removes databases, and connects to them."""

from __future__ import annotations

import argparse
import sys
from typing import Final

from msgspec.structs import replace

from swarmbus.cli.formatting.json_view import to_json
from swarmbus.cli.formatting.output import replace_control_chars
from swarmbus.cli.formatting.terminal import relay_session
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import TrailingArgumentsMode, declare_command
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.parser import (
    SETTING,
    CommandParser,
    UsageError,
    add_boolean_flag,
    add_json_flag,
    add_repeatable_flag,
    argument,
    boolean_flag,
    conflicting_flags,
)
from swarmbus.cli.subcommands.exec import get_command_exit_code, parse_command_env
from swarmbus.features.databases.cli import administration, attach, engines, output, recipe, recovery, task
from swarmbus.features.databases.cli.administration import add_name_argument, add_role_arguments
from swarmbus.features.databases.core.definitions import has_archiver
from swarmbus.features.databases.core.logins import parse_access
from swarmbus.features.databases.records import APP_ROLE, HISTORY_DAYS, Database
from swarmbus.features.databases.task_contract import Program
from swarmbus.features.databases.workflows import availability, lifecycle, management, remote_backup, removal
from swarmbus.features.databases.workflows.console import open_console
from swarmbus.features.databases.workflows.expiry import is_expiring
from swarmbus.features.databases.workflows.operations import check_idle
from swarmbus.features.databases.workflows.status import fetch_statuses
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, PermissionDenied
from swarmbus.kit.messages.exec import RunCommand
from swarmbus.kit.model import parsing
from swarmbus.kit.model.parsing import parse_optional
from swarmbus.kit.model.syntax.value_parsing import parse_size_bytes
from swarmbus.operations.context import fetch_cluster_time

_DAY_S: Final = 86400


def _add_wait_flags(parser: CommandParser) -> None:
    add_boolean_flag(parser, "-d", "--detach", help="exit without waiting until the database accepts connections")
    parser.add_argument("--timeout", metavar="DURATION", help="stop waiting after this time (default: no timeout)")
    parser.declare_ignored("--timeout", with_flag="--detach")


def _add_setting_flags(parser: CommandParser) -> None:
    parser.add_argument(
        "--memory",
        metavar="SIZE",
        help="memory limit and reservation, from which the server's settings follow; 0 means no limit (default 0)",
    )
    add_repeatable_flag(
        parser, "--extension", metavar="NAME", help="create a PostgreSQL extension, such as vector (repeatable)"
    )
    add_repeatable_flag(
        parser,
        "--role",
        metavar="ROLE=ACCESS",
        help="add a PostgreSQL login with read, write, or owner access (repeatable)",
    )
    add_repeatable_flag(
        parser,
        "--set",
        metavar="SETTING=VALUE",
        help="change a setting, such as work_mem=16MB or maxmemory-policy=allkeys-lru (repeatable)",
    )
    parser.add_argument("--node", metavar="NODE", help="run the server only on this node")
    add_repeatable_flag(
        parser,
        "--constraint",
        metavar="EXPRESSION",
        help="placement constraint of the server, such as node.labels.disk==ssd (repeatable)",
    )
    parser.add_argument(
        "--backup-to",
        metavar="DESTINATION",
        help="also copy the backups to s3://HOST/BUCKET or sftp://USER@HOST/DIRECTORY, or '' to stop (admins only)",
    )
    add_repeatable_flag(
        parser,
        "--backup-secret",
        metavar="NAME=SECRET",
        help="pass a secret as a credential variable for that destination, such as AWS_ACCESS_KEY_ID=s3-key (repeatable)",
    )
    parser.add_argument(
        "--history", metavar="DURATION", help=f"period that can be restored, in whole days (default {HISTORY_DAYS}d)"
    )
    parser.add_argument(
        "--public",
        nargs="?",
        const="true",
        choices=("true", "false"),
        metavar=SETTING,
        help="open the database's port to other hosts, without verified TLS (default false)",
    )
    parser.add_argument(
        "--ha",
        nargs="?",
        const="true",
        choices=("true", "false"),
        metavar=SETTING,
        help="run PostgreSQL on three nodes, with automatic failover; needs three managers (default false)",
    )
    _add_wait_flags(parser)


async def _read_settings(context: Context, flags: argparse.Namespace) -> management.Settings:
    history_days = None
    if flags.history is not None:
        history_days, rest = divmod(parsing.parse_duration_s(flags.history, "--history"), _DAY_S)
        if rest:
            raise InvalidArgument.at("--history", "must be a whole number of days", flags.history, "for example, 14d")
    constraints = tuple(filter(None, flags.constraint))
    if flags.node:
        # Unlike its ID, a node's hostname is the same after a cluster restore.
        node, nodes = await context.client.nodes.get(flags.node), await context.list_nodes()
        is_unique = sum(each.description.hostname == node.description.hostname for each in nodes) == 1
        constraints += (f"node.hostname=={node.description.hostname}" if is_unique else f"node.id=={node.id}",)
    return management.Settings(
        memory_bytes=parse_optional(parse_size_bytes, flags.memory, "--memory"),
        extensions=tuple(*each.split(",") for each in flags.extension),
        constraints=constraints if flags.constraint or flags.node else None,
        history_days=None if history_days is None else int(history_days),
        is_public=None if flags.public is None else flags.public == "true",
        is_highly_available=None if flags.ha is None else flags.ha == "true",
        roles={name: parse_access(x, f"--role {name}") for name, x in parsing.pairs(flags.role, "--role").items()},
        engine_settings=parsing.pairs(flags.set, "--set"),
        backup_to=flags.backup_to,
        backup_secrets=parsing.pairs(flags.backup_secret, "--backup-secret"),
    )


def _read_timeout(flags: argparse.Namespace) -> float | None:
    return parsing.parse_optional(parsing.parse_duration_s, flags.timeout, "--timeout")


def _add_create_arguments(parser: CommandParser) -> None:
    add_name_argument(parser)
    parser.add_argument(
        "--engine", metavar="ENGINE", help="postgres, postgres:MAJOR, or valkey (default: the newest postgres)"
    )
    parser.add_argument(
        "--stack", metavar="STACK", help="stack whose users and quota apply; NAME must start with STACK_"
    )
    parser.add_argument(
        "--attach", metavar="APP", help="then attach the database to an application, a stack, or a service"
    )
    attach.add_env_flag(parser)
    parser.add_argument(
        "--locale", metavar="LOCALE", help="sort text by this ICU locale, such as en-US (default: by code point)"
    )
    _add_setting_flags(parser)
    parser.declare_requirement("--env", requires="--attach")
    parser.declare_requirement("--backup-secret", requires="--backup-to")
    parser.declare_conflict("--attach", "--detach")


@declare_command(
    "create",
    "create a database with continuous backups",
    _add_create_arguments,
    preferred="`swarmctl deploy --setup` or a stack file's `x-database`",
)
async def _create_database(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    settings, timeout_s = await _read_settings(context, flags), _read_timeout(flags)
    settings = replace(settings, locale=flags.locale)
    stack = flags.stack if flags.attach is None else await attach.choose_stack(context, flags)
    database = await management.run_creation(context, flags.name, flags.engine, stack, settings)
    context.output.print_line(database.name)
    context.output.flush()
    context.output.on_interrupt = f"{database.name} is created" + (", but not attached yet" if flags.attach else "")
    if not flags.detach:
        await management.finish_change(context, database, timeout_s=timeout_s, needs_all_members=True)
        for line in output.describe_new_database(await management.fetch_status(context, database.name)):
            context.output.print_to_stderr(line)
    code = CommandExitCode.OK
    if flags.attach is not None:
        code = await attach.attach_new_database(context, database.name, flags.attach, flags.env)
    context.output.on_interrupt = ""
    return code


def _add_update_arguments(parser: CommandParser) -> None:
    add_name_argument(parser)
    _add_setting_flags(parser)
    add_repeatable_flag(parser, "--role-rm", metavar="ROLE", help="remove a login, and end its sessions (repeatable)")
    add_repeatable_flag(parser, "--unset", metavar="SETTING", help="restore a setting's default (repeatable)")
    add_boolean_flag(parser, "--allow-downgrade", help="install the locked minor version even if it is older")
    parser.declare_clearable("--constraint", "--backup-to")


async def _read_changes(context: Context, flags: argparse.Namespace) -> management.Settings:
    settings = await _read_settings(context, flags)
    if not (flags.role_rm or flags.unset):
        return settings
    database = await lifecycle.get_database(context, flags.name)
    for flag, names, existing, added in (
        ("--role-rm", flags.role_rm, database.roles, settings.roles),
        ("--unset", flags.unset, database.settings, settings.engine_settings),
    ):
        for name in (each for each in names if each in added or each not in existing):
            reason = "is also set by this command" if name in added else f"is not set for {database.name}"
            raise InvalidArgument.at(flag, reason, name, f"see `swarmctl db inspect {database.name}`")
    return replace(
        settings,
        roles={**settings.roles, **dict.fromkeys(flags.role_rm)},
        engine_settings={**settings.engine_settings, **dict.fromkeys(flags.unset)},
    )


@declare_command("update", "change a database's settings, and install the latest minor version", _add_update_arguments)
async def _update_database(context: Context, flags: argparse.Namespace) -> None:
    settings, timeout_s = await _read_changes(context, flags), _read_timeout(flags)
    database = await management.run_update(
        context, flags.name, settings, timeout_s=timeout_s, allows_downgrade=flags.allow_downgrade
    )
    await _finish(context, database, waits=not flags.detach, timeout_s=timeout_s, needs_all_members=flags.ha == "true")


@declare_command(
    "switchover",
    "make a standby the primary of a highly available database",
    add_name_argument,
    argument("--to", metavar="NODE", help="node of the standby that takes over (default: any standby)"),
)
async def _switch_over(context: Context, flags: argparse.Namespace) -> None:
    node = await availability.switch_over(context, flags.name, flags.to)
    context.output.print_line(f"the primary of {flags.name} is on {node}")


@declare_command("start", "start a stopped database", add_name_argument, _add_wait_flags)
async def _start_database(context: Context, flags: argparse.Namespace) -> None:
    timeout_s = _read_timeout(flags)
    database = await management.set_stopped(context, flags.name, is_stopped=False)
    await _finish(context, database, waits=not flags.detach, timeout_s=timeout_s)


@declare_command("stop", "stop a database, and keep its data", add_name_argument)
async def _stop_database(context: Context, flags: argparse.Namespace) -> None:
    await _finish(context, await management.set_stopped(context, flags.name, is_stopped=True))


async def _finish(
    context: Context,
    database: Database,
    *,
    waits: bool = True,
    timeout_s: float | None = None,
    needs_all_members: bool = False,
) -> None:
    context.output.on_interrupt = f"the cluster continues to apply the change to {database.name}"
    if waits:
        await management.finish_change(context, database, timeout_s=timeout_s, needs_all_members=needs_all_members)
    context.output.on_interrupt = ""
    context.output.print_line(database.name)


@declare_command(
    "ls",
    "list databases and the periods that can be restored",
    add_json_flag,
    boolean_flag("-q", "--quiet", help="print only names"),
    conflicting_flags("--json", "--quiet"),
    aliases=("list",),
)
async def _list_databases(context: Context, flags: argparse.Namespace) -> None:
    statuses = await fetch_statuses(context)
    if flags.json:
        context.output.print_line(to_json(statuses))
    elif flags.quiet:
        for status in statuses:
            context.output.print_line(status.name)
    else:
        now = await fetch_cluster_time(context)
        context.output.table(*output.build_table(statuses, now))
        context.output.flush()
        is_short = context.output.should_shorten(context.output.out) and context.output.err.isatty()
        warnings = output.merge_warnings(statuses) if is_short else (*each.warnings for each in statuses)
        context.output.print_warnings(map(replace_control_chars, warnings))


@declare_command("inspect", "show a database and its backups", add_name_argument, add_json_flag)
async def _inspect_database(context: Context, flags: argparse.Namespace) -> None:
    status = await management.fetch_status(context, flags.name)
    for line in [to_json(status)] if flags.json else map(replace_control_chars, output.format_details(status)):
        context.output.print_line(line)


@declare_command("url", "print a database's URL with its password", add_role_arguments)
async def _print_url(context: Context, flags: argparse.Namespace) -> None:
    context.output.print_line(
        await management.fetch_url(context, flags.name, APP_ROLE if flags.role is None else flags.role)
    )


@declare_command(
    "connect",
    "run psql or valkey-cli in a database's task, and exit with its exit code",
    tail=TrailingArgumentsMode.ARGUMENTS,
    usage="NAME [ARGUMENT…]",
)
async def _connect(context: Context, flags: argparse.Namespace) -> int:
    if not flags.words:
        raise UsageError("missing: NAME", "use `swarmctl db connect NAME [ARGUMENT…]`")
    name, *arguments = flags.words
    if flags.dashed is not None:
        arguments += ("--", *flags.dashed) if arguments else flags.dashed
    terminal = sys.stdin.isatty() and sys.stdout.isatty()
    env = parse_command_env(context, [], terminal=terminal)
    async with open_console(context, name) as (task_id, command):
        act = RunCommand(argv=(*command, *arguments), env=env, terminal=terminal, input=True)
        async with context.client.exec.open(task_id, act) as session:
            await relay_session(session, with_input=True, terminal=terminal)
            return get_command_exit_code(context, session)


@declare_command("backup", "take a full backup now", add_name_argument)
async def _back_up(context: Context, flags: argparse.Namespace) -> None:
    database = await lifecycle.get_database(context, flags.name)
    if database.is_preview:
        raise FailedPrecondition(f"database {database.name} belongs to a preview, which has no backups")
    if not has_archiver(database) and await is_expiring(context, database):
        raise FailedPrecondition(f"database {database.name} expires, so it has no backups")
    if has_archiver(database):
        await lifecycle.run_in_archiver(context, database, Program.BACK_UP)
        context.output.print_to_stderr(f"took a base backup of {database.name}")
    await remote_backup.apply_backups(context, database)
    if not await remote_backup.back_up_everywhere(context, database) and not has_archiver(database):
        raise PermissionDenied(f"only admins can back up the Valkey database {database.name}: ask an admin")


@declare_command("test-restore", "test that a database's archive can be restored", add_name_argument)
async def _test_restore(context: Context, flags: argparse.Namespace) -> None:
    database = await lifecycle.get_database(context, flags.name)
    await lifecycle.run_in_archiver(context, database, Program.TEST_RESTORE)
    context.output.print_to_stderr(f"the test restore of {database.name} succeeded")


@declare_command(
    "rm",
    "delete a database, its data, and its archive",
    add_name_argument,
    argument("--confirm", metavar="NAME", help="the database's name, to confirm without a prompt"),
    boolean_flag("-f", "--force", help="remove the database even if it is attached to a service"),
    aliases=("remove",),
)
async def _remove_database(context: Context, flags: argparse.Namespace) -> None:
    name = flags.name
    await check_idle(context, name)
    if not await removal.list_leftovers(context, name) or await lifecycle.find_service(context.client, name):
        database = await lifecycle.get_database(context, name)
        await removal.check_removal(context, database, force=flags.force)
        await remote_backup.report_cluster_copy(context, database)
    context.confirm_name(name, flags.confirm, f"This permanently deletes the data of {name}, and its archive. ")
    await removal.remove_database(context, name, force=flags.force)
    context.output.print_line(name)


COMMANDS: Final = (
    _create_database,
    _list_databases,
    _inspect_database,
    _print_url,
    _connect,
    _update_database,
    _stop_database,
    _start_database,
    _switch_over,
    _back_up,
    _test_restore,
    _remove_database,
    *administration.COMMANDS,
    *recovery.COMMANDS,
    *attach.COMMANDS,
    *engines.COMMANDS,
    *recipe.COMMANDS,
    *task.COMMANDS,
)
