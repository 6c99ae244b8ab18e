"""``swarmctl dashboard link``, ``sessions``, and ``revoke``: manage the browsers that users sign in with."""

from __future__ import annotations

import argparse
import re

from swarmbus.cli.formatting.json_view import to_json
from swarmbus.cli.formatting.output import SafeText, has_color
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.parser import (
    UsageError,
    add_json_flag,
    argument,
)
from swarmbus.cli.subcommands.user import format_last_active
from swarmbus.features.dashboard_access.workflows.published_url import find_published_url
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.model.security.sign_ins import LINK_TTL_S
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.model.text import format_count
from swarmbus.operations.context import fetch_cluster_time

_ORIGIN = re.compile(
    r"(https://([a-z0-9.-]{1,253}|\[[0-9a-f:]+\])|http://(localhost|127\.0\.0\.1|\[::1\]))(:[0-9]{1,5})?/?"
)
"""Plain HTTP would expose the session's token, so it is allowed only on loopback."""


@declare_command(
    "link",
    "print a single-use sign-in link and QR code",
    argument("user", nargs="?", metavar="USER", help="user to sign in (default: you, or the only user)"),
    argument(
        "--url",
        metavar="ORIGIN",
        help="address of the dashboard, such as that of a --listen-http listener (default: the published dashboard)",
    ),
    add_json_flag,
)
async def _create_link(context: Context, flags: argparse.Namespace) -> None:
    origin = await _find_origin(context, flags.url)
    link = await context.client.sessions.create_link(flags.user or await _find_default_user(context))
    url, output = link.build_url(origin), context.output
    if flags.json:
        output.print_line(to_json({"url": url, "user": link.user, "ends_at": link.ends_at}))
        return
    if has_color(output.out) and output.supports_unicode:
        from swarmbus.features.dashboard_access.qr_code import format_terminal_qr  # noqa: PLC0415 - only a terminal needs the encoder

        for line in format_terminal_qr(url):
            output.print_line(SafeText(line))
    output.print_line(url)
    output.print_to_stderr(
        f"This link signs in one browser as {link.user}, and expires in {LINK_TTL_S / 60:g} minutes. Send it privately."
    )


async def _find_origin(context: Context, given: str | None) -> str:
    if given is not None:
        if not _ORIGIN.fullmatch(given.lower()):
            raise InvalidArgument.at("--url", "is not an HTTPS origin", given, "use https://HOST or https://HOST:PORT")
        return given.lower()
    if (published := await find_published_url(context.client)) is not None:
        return published
    if (await context.client.whoami()).stacks:
        raise FailedPrecondition("a user who is limited to stacks cannot look up the dashboard: add --url https://HOST")
    raise FailedPrecondition("the dashboard is not published: run `swarmctl dashboard publish HOST`, or add --url")


async def _find_default_user(context: Context) -> str:
    if name := (await context.client.whoami()).name:
        return name
    names = [each.name for each in await context.client.users.list()]
    if not names:
        raise FailedPrecondition(
            "a link signs in a user, and this cluster has none: run `swarmctl user create NAME --role admin "
            "--output NAME.credential`"
        )
    if len(names) > 1:
        raise UsageError("specify the user to sign in; `swarmctl user ls` lists them")
    return names[0]


@declare_command(
    "sessions",
    "list signed-in browsers",
    argument("user", nargs="?", metavar="USER", help="list only this user's sessions"),
    add_json_flag,
)
async def _list_sessions(context: Context, flags: argparse.Namespace) -> None:
    sessions = await context.client.sessions.list(flags.user)
    if flags.json:
        context.output.print_line(to_json(sessions))
        return
    now = await fetch_cluster_time(context)
    rows = [
        (
            each.id,
            each.user,
            each.description,
            format_timestamp(each.created_at),
            format_last_active(each.used_at, now),
            format_timestamp(each.ends_at),
            each.created_by or "-",
        )
        for each in sessions
    ]
    context.output.table(("ID", "USER", "BROWSER", "SIGNED IN", "LAST USED", "EXPIRES", "LINK FROM"), rows)


@declare_command(
    "revoke",
    "sign out browsers, and those that signed in with their links",
    argument("sessions", nargs="*", metavar="SESSION", help="ID of a session"),
    argument("--user", metavar="USER", help="revoke all of this user's sessions and unused links"),
)
async def _revoke_sessions(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    if bool(flags.sessions) is bool(flags.user):
        raise UsageError("specify either sessions or --user")
    if flags.user:
        count = format_count(len(await context.client.sessions.revoke_all(flags.user)), "session")
        context.output.print_line(f"Revoked {count} and all unused links of {flags.user}")
        return CommandExitCode.OK
    ended: set[str] = set()

    async def revoke(session_id: str) -> None:
        if session_id in ended:  # It was revoked with its parent.
            return
        for each in await context.client.sessions.revoke(session_id):
            ended.add(each.id)
            context.output.print_line(each.id)

    return await context.run_for_each(flags.sessions, revoke)


COMMANDS = (
    _create_link,
    _list_sessions,
    _revoke_sessions,
)
