"""``swarmctl user``: manages the users and roles that can access the cluster over the remote API."""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from swarmbus.cli.formatting.json_view import to_json
from swarmbus.cli.formatting.output import TableCell, TextStyle
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.parser import (
    CommandParser,
    UsageError,
    add_json_flag,
    add_repeatable_flag,
    argument,
)
from swarmbus.client.credential import Credential, describe_permissions, encode_credential, save_credential
from swarmbus.kit.errors import InvalidArgument, SwarmError
from swarmbus.kit.model import parsing
from swarmbus.kit.model.security.app_sharing import format_share_command, list_unshared_apps
from swarmbus.kit.model.security.users import LAST_USED_INTERVAL_S, User, UserRole
from swarmbus.kit.model.stacks import may_access_stack
from swarmbus.kit.model.syntax.time_format import format_age, format_timestamp
from swarmbus.operations.context import fetch_cluster_time

DEFAULT_TTL = "90d"


def _add_permission_arguments(parser: CommandParser, *, is_role_required: bool) -> None:
    parser.add_argument("name", metavar="NAME", help="name of the user")
    parser.add_argument(
        "--role",
        required=is_role_required,
        metavar="ROLE",
        choices=[role.value for role in UserRole],
        help="'viewer' has read-only access with sensitive values hidden, 'operator' can also deploy "
        "containers and confined processes and scale services, and 'admin' has full access",
    )
    add_repeatable_flag(
        parser,
        "--stack",
        metavar="STACK",
        help="restrict the user to this stack, or to a pattern such as 'pr-*'",
    )


def add_credential_arguments(parser: CommandParser) -> None:
    parser.add_argument(
        "--ttl",
        default=DEFAULT_TTL,
        metavar="DURATION",
        help=f"how long the credential is valid (default {DEFAULT_TTL})",
    )
    parser.add_argument(
        "-o",
        "--output",
        metavar="FILE",
        help="write the credential to a file that only you can read, instead of printing it",
    )


def check_writable(file: Path) -> None:
    """Raise InvalidArgument if the file can't be created."""
    try:
        with tempfile.TemporaryFile(dir=file.parent):
            pass
    except OSError as error:
        raise InvalidArgument.at("--output", f"is not writable: {error.strerror}", str(file)) from None
    if file.is_dir():
        raise InvalidArgument.at("--output", "is a directory", str(file))


@declare_command(
    "create",
    "create a user and print their credential",
    partial(_add_permission_arguments, is_role_required=True),
    add_credential_arguments,
)
async def _create_user(context: Context, flags: argparse.Namespace) -> None:
    create = partial(context.client.users.create, flags.name, UserRole(flags.role), stacks=flags.stack)
    await issue_credential(context, flags, lambda ttl_s: create(ttl_s=ttl_s))
    await _warn_about_unshared_apps(context, flags.name, UserRole(flags.role), flags.stack)


async def _warn_about_unshared_apps(context: Context, name: str, role: UserRole, stacks: Sequence[str]) -> None:
    if role is not UserRole.OPERATOR:
        return
    with suppress(SwarmError):  # The user is stored, so the command has succeeded.
        for app in list_unshared_apps(await context.client.services.list()):
            if may_access_stack(app, stacks):
                context.output.print_to_stderr(
                    f"warning: only admins can change application {app}; to let {name} deploy it, run "
                    f"{format_share_command(app)}"
                )


@declare_command(
    "renew",
    "replace a user's credential, and end their sessions",
    argument("name", metavar="NAME", help="name of the user"),
    add_credential_arguments,
)
async def _renew_user(context: Context, flags: argparse.Namespace) -> None:
    await issue_credential(context, flags, lambda ttl_s: context.client.users.renew(flags.name, ttl_s=ttl_s))
    context.output.print_to_stderr(f"The previous credential and all dashboard sessions of {flags.name} are revoked.")


@declare_command(
    "update",
    "change a user's role, or replace their stacks",
    partial(_add_permission_arguments, is_role_required=False),
    argument("--all-stacks", action="store_true", help="remove the user's restriction to stacks"),
)
async def _update_user(context: Context, flags: argparse.Namespace) -> None:
    if flags.stack and flags.all_stacks:
        raise UsageError("--stack and --all-stacks cannot be used together")
    if not (flags.role or flags.stack or flags.all_stacks):
        raise UsageError("specify --role, --stack, or --all-stacks")
    role, stacks = UserRole(flags.role) if flags.role else None, () if flags.all_stacks else flags.stack or None
    user = await context.client.users.update(flags.name, role=role, stacks=stacks)
    context.output.print_line(f"{user.name} is now {describe_permissions(user.role, user.stacks)}")
    await _warn_about_unshared_apps(context, user.name, user.role, user.stacks)


async def issue_credential(
    context: Context, flags: argparse.Namespace, issue: Callable[[float], Awaitable[Credential]]
) -> None:
    ttl_s = parsing.parse_duration_s(flags.ttl, "--ttl")
    if ttl_s <= 0:
        raise InvalidArgument.at("--ttl", "must be greater than 0", flags.ttl, "use a duration such as 90d")
    file = None if flags.output is None else Path(flags.output)
    if file is not None:
        check_writable(file)  # Check the file first, so that no credential is issued that can't be saved.
    credential = await issue(ttl_s)
    if file is None:
        context.output.print_line(encode_credential(credential))
    else:
        save_credential(credential, file)
    context.output.print_to_stderr(
        f"{credential.user} is {credential.rights} until {format_timestamp(credential.ends_at)}. Anyone with this "
        f"credential can act as {credential.user}, so send it privately. To use it, run `swarmctl context add "
        "NAME --credential FILE`"
    )


@declare_command("ls", "list users", add_json_flag, aliases=("list",))
async def _list_users(context: Context, flags: argparse.Namespace) -> None:
    users = await context.client.users.list()
    if flags.json:
        context.output.print_line(to_json(users))
        return
    now = await fetch_cluster_time(context)
    rows = [
        (
            user.name,
            user.role.value,
            ", ".join(user.stacks) or "all",
            format_last_active(user.used_at, now),
            format_timestamp(user.ends_at),
            _format_time_until_expiry(user, now),
        )
        for user in users
    ]
    context.output.table(("NAME", "ROLE", "STACKS", "LAST USED", "EXPIRES", "REMAINING"), rows)


def format_last_active(used_at: float, now: float) -> str:
    """Return when a user or session was last active. The cluster records this at most once an hour."""
    if not used_at:
        return "never"
    return "within the hour" if now - used_at < LAST_USED_INTERVAL_S else f"{format_age(now - used_at)} ago"


def _format_time_until_expiry(user: User, now: float) -> TableCell:
    return TableCell(format_age(user.ends_at - now)) if now < user.ends_at else TableCell("expired", TextStyle.BAD)


@declare_command(
    "rm",
    "remove users and revoke their access immediately",
    argument("names", nargs="+", metavar="NAME", help="name of a user"),
    aliases=("remove",),
)
async def _remove_users(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    return await context.apply_to_each(flags.names, context.client.users.remove)


COMMANDS = (
    _create_user,
    _list_users,
    _update_user,
    _renew_user,
    _remove_users,
)
