"""``swarmctl app rm``: deletes an application with its data."""

from __future__ import annotations

import argparse
from functools import partial

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.parser import argument
from swarmbus.features.applications.cli.app_argument import add_app_argument, get_named_app, require_directory_app


@declare_command(
    "rm",
    "delete an application, with its databases, files, and settings",
    partial(add_app_argument, positional=True),
    argument("--confirm", metavar="APP", help="the application's name, to confirm without a prompt"),
    argument(
        "--no-backup", action="store_true", help="skip the last backup, and lose the writes since the previous one"
    ),
    aliases=("remove",),
)
async def _remove_app(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    from swarmbus.features.applications.workflows import removal  # noqa: PLC0415 - slow to import

    named, output = get_named_app(flags), context.output
    app = await require_directory_app(context) if named is None else named
    plan = await removal.plan_removal(context, app, backs_up=not flags.no_backup)
    output.print_to_stderr(f"This permanently deletes {app}:")
    for line in removal.describe_removal(plan, context.clock.wall()):
        output.print_to_stderr(f"  {line}")
    context.confirm_name(app, flags.confirm)
    output.on_interrupt = f"interrupted: to finish, run `swarmctl app rm {app}` again"
    await removal.remove_app(context, plan)
    output.print_line(f"deleted {app}")
    return CommandExitCode.OK


COMMANDS = (_remove_app,)
