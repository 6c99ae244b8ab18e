"""``swarmctl registry``: manages the logins with which nodes pull private images."""

from __future__ import annotations

import argparse
import sys
from getpass import getpass

from swarmbus.cli.formatting.json_view import to_json
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.parser import (
    CommandParser,
    UsageError,
    add_json_flag,
    argument,
    boolean_flag,
)
from swarmbus.kit.model.security.stored_logins import AUTH_BYTES_MAX, parse_registry
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.runtime.text_files import decode_text, read_stream


def _add_scope_arguments(parser: CommandParser) -> None:
    parser.add_argument("server", nargs="?", metavar="SERVER", help="registry's host and port (default: Docker Hub)")
    parser.add_argument("--stack", metavar="STACK", help="stack that uses the login (default: the whole cluster)")


def _parse_scope(flags: argparse.Namespace) -> tuple[str, str, str]:
    """Return the registry, the stack, and a description of the login's users."""
    if flags.stack == "":  # An unset variable in a script must not widen a login to every stack.
        raise UsageError("--stack is empty", "name a stack, or omit the flag for the whole cluster")
    if flags.server == "":  # Nor may it send a password to Docker Hub.
        raise UsageError("SERVER is empty", "name a registry, or omit the argument for Docker Hub")
    return (
        parse_registry(flags.server or ""),
        flags.stack or "",
        f"stack {flags.stack}" if flags.stack else "the cluster",
    )


def _read_credentials(context: Context, flags: argparse.Namespace) -> tuple[str, str]:
    username, password = flags.username, flags.password
    if flags.password_stdin:
        if password is not None:
            raise UsageError("--password and --password-stdin cannot be combined")
        if not username:
            raise UsageError("--password-stdin requires --username")
        return username, _read_piped_password()
    if password is not None:
        context.output.print_to_stderr("warning: other users of this host can see --password; use --password-stdin")
    if (username is None or password is None) and not sys.stdin.isatty():
        raise UsageError("cannot prompt for a login without a terminal", "use --username and --password-stdin")
    try:
        if username is None:
            print("Username: ", end="", file=sys.stderr, flush=True)
            username = input().strip()
        return username, getpass("Password: ") if password is None else password
    except EOFError:
        raise UsageError("no login was entered") from None


def _read_piped_password() -> str:
    try:
        password = decode_text(read_stream(sys.stdin.buffer, AUTH_BYTES_MAX)).removesuffix("\n")
    except OSError as error:
        raise UsageError(f"cannot read the password from standard input: {error.strerror}") from None
    except UnicodeDecodeError:
        raise UsageError("the password on standard input is not text") from None
    if not password:
        raise UsageError("the password on standard input is empty", "check the command that prints it")
    return password


@declare_command(
    "login",
    "check a registry login, and store it for the cluster or a stack",
    _add_scope_arguments,
    argument("-u", "--username", metavar="NAME", help="username (default: prompt for it)"),
    argument("-p", "--password", metavar="TEXT", help="password or access token (default: prompt for it)"),
    boolean_flag("--password-stdin", help="read the password or access token from standard input"),
    boolean_flag("--force", help="replace a stored login even if the new one can't be checked"),
)
async def _log_in(context: Context, flags: argparse.Namespace) -> None:
    registry, stack, owner = _parse_scope(flags)
    result = await context.client.registries.login(
        registry, *_read_credentials(context, flags), stack=stack, force=flags.force
    )
    if result.problem:
        context.output.print_to_stderr(f"warning: cannot check the login against {registry}: {result.problem}")
    context.output.print_line(f"stored the {'unchecked ' if result.problem else ''}login to {registry} for {owner}")


@declare_command("logout", "remove a registry login", _add_scope_arguments)
async def _log_out(context: Context, flags: argparse.Namespace) -> None:
    registry, stack, owner = _parse_scope(flags)
    await context.client.registries.logout(registry, stack=stack)
    context.output.print_line(f"removed the login to {registry} for {owner}")


@declare_command(
    "ls",
    "list registry logins",
    argument("--stack", metavar="STACK", help="list only the logins that this stack can use"),
    add_json_flag,
    aliases=("list",),
)
async def _list_logins(context: Context, flags: argparse.Namespace) -> None:
    found = await context.client.registries.list()
    logins = tuple(each for each in found if flags.stack is None or each.stack in {"", flags.stack})
    if flags.json:
        context.output.print_line(to_json(logins))
        return
    rows = [(x.registry, x.stack or "(all)", x.username, format_timestamp(x.updated_at)) for x in logins]
    context.output.table(("REGISTRY", "STACK", "USERNAME", "UPDATED"), rows)


COMMANDS = (
    _log_in,
    _log_out,
    _list_logins,
)
