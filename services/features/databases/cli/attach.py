"""``swarmctl db attach`` and ``swarmctl db detach``.

A database's own programs are commands of the same group, so this module loads the code for releases only on demand.
"""

from __future__ import annotations

import argparse
import shlex
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.error_mapping import exit_code_for_error
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.parser import CommandParser, argument
from swarmbus.features.databases.core.variable_templates import parse_templates
from swarmbus.kit.errors import SwarmError

if TYPE_CHECKING:
    from swarmbus.releases.workflows.deploying.deployment import Deployment


def _add_detach_arguments(parser: CommandParser) -> None:
    from swarmbus.cli.stack.stack import add_deploy_wait_flags  # noqa: PLC0415 - see the module's docstring

    parser.add_argument("database", metavar="DATABASE", help="name of the database")
    parser.add_argument("app", metavar="APP", help="name of an application, a stack, or one service")
    add_deploy_wait_flags(parser, is_app=True)


def add_env_flag(parser: CommandParser) -> None:
    parser.add_argument(
        "-e",
        "--env",
        action="append",
        default=[],
        metavar="NAME[=TEMPLATE]",
        help="also set a variable to text with any of {url}, {host}, {port}, {name}, {user}, and {password} (default: "
        "the field that NAME ends with); can be repeated",
    )


async def choose_stack(context: Context, flags: argparse.Namespace) -> str | None:
    """Check the target of ``db create --attach`` before anything is created, and return the value for ``--stack``."""
    from swarmbus.features.databases.workflows import attachments  # noqa: PLC0415 - see the module's docstring

    parse_templates(flags.env)
    implied = await attachments.choose_stack_for_target(context, flags.name, flags.attach)
    chosen: str | None = flags.stack
    return implied if chosen is None else chosen


async def attach_new_database(context: Context, name: str, app: str, env: Sequence[str]) -> CommandExitCode:
    from swarmbus.cli.stack.deploy_command import FailurePrinter  # noqa: PLC0415 - see the module's docstring
    from swarmbus.features.databases.workflows.attachments import attach_database  # noqa: PLC0415 - see the module's docstring
    from swarmbus.kit.model.releases.records import ReleaseState  # noqa: PLC0415 - see the module's docstring
    from swarmbus.releases.workflows.deploying.deployment import Deployment  # noqa: PLC0415 - see the module's docstring
    from swarmbus.releases.workflows.stack.options import DeployOptions  # noqa: PLC0415 - see the module's docstring

    flags = "".join(f" --env {shlex.quote(each)}" for each in env)
    hint = f"database {name} was created; to attach it, run `swarmctl db attach {name} {app}{flags}`"
    deployment = Deployment(context, DeployOptions(), FailurePrinter(context.output))
    try:
        await attach_database(context, name, app, variables=parse_templates(env), deployment=deployment)
    except SwarmError as error:
        if deployment.status.state is not ReleaseState.SUCCEEDED:
            error.add_note(hint)
        raise
    if deployment.status.state is ReleaseState.ROLLED_BACK:  # After any other failure, the attachment is stored.
        context.output.print_to_stderr(hint)
    return next(map(exit_code_for_error, deployment.failures.values()), CommandExitCode.OK)


@declare_command(
    "attach",
    "give an application the URL and the password of a database",
    _add_detach_arguments,
    argument(
        "--as",
        dest="prefix",
        metavar="PREFIX",
        help="set PREFIX_URL (default: DATABASE or REDIS, or the database's name if another database has that prefix)",
    ),
    add_env_flag,
    preferred="`swarmctl deploy --setup` or a stack file's `x-database`",
)
async def _attach(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    from swarmbus.features.databases.core.declarations import parse_prefix  # noqa: PLC0415 - see the module's docstring
    from swarmbus.features.databases.workflows.attachments import attach_database  # noqa: PLC0415 - see the module's docstring

    prefix = "" if flags.prefix is None else parse_prefix(flags.prefix, "--as")
    attach = partial(attach_database, context, flags.database, flags.app, variables=parse_templates(flags.env))
    return await _release(context, flags, lambda each: attach(prefix=prefix, deployment=each))


@declare_command("detach", "remove a database's variables from an application; the data is kept", _add_detach_arguments)
async def _detach(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    from swarmbus.features.databases.workflows.attachments import detach_database  # noqa: PLC0415 - see the module's docstring

    return await _release(
        context, flags, lambda each: detach_database(context, flags.database, flags.app, deployment=each)
    )


async def _release(
    context: Context, flags: argparse.Namespace, change: Callable[[Deployment], Awaitable[bool]]
) -> CommandExitCode:
    from swarmbus.cli.stack.deploy_command import create_deployment  # noqa: PLC0415 - see the module's docstring
    from swarmbus.releases.workflows.stack.options import DeployOptions  # noqa: PLC0415 - see the module's docstring

    deployment = create_deployment(context, flags, DeployOptions(), is_app=True)
    if not await change(deployment):
        return CommandExitCode.OK
    return await deployment.report(deployment.stack, context.output.print_to_stderr)


COMMANDS = (
    _attach,
    _detach,
)
