"""``swarmctl app promote``: releases one application's build to another."""

from __future__ import annotations

import argparse
from functools import partial

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.parser import UsageError, argument
from swarmbus.cli.stack.deploy_command import create_deployment
from swarmbus.cli.stack.stack import add_deploy_wait_flags
from swarmbus.features.applications.cli.app_argument import add_app_argument, resolve_app
from swarmbus.features.applications.workflows.build_inputs import NeedsRebuild
from swarmbus.features.applications.workflows.promotion import promote_app
from swarmbus.releases.workflows.rollback.rollback_target import report_rejection
from swarmbus.releases.workflows.stack.options import DeployOptions


@declare_command(
    "promote",
    "release an application's build to another one, such as production",
    partial(add_app_argument, positional=True),
    argument("target", nargs="?", metavar="TARGET", help="application that receives the build of APP"),
    argument("--to", metavar="TARGET", help="application that receives the build"),
    partial(add_deploy_wait_flags, is_app=True),
)
async def _promote(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    if bool(flags.to) == bool(flags.target):
        raise UsageError(
            "specify one application that receives the build", "use `swarmctl app promote APP --to TARGET`"
        )
    target = flags.to or flags.target
    deployment = create_deployment(context, flags, DeployOptions(name=target), is_app=True)
    async with report_rejection(deployment, target):
        try:
            await promote_app(deployment, await resolve_app(context, flags), target)
        except NeedsRebuild as needed:
            from swarmbus.features.applications.git.rebuild import rebuild_app  # noqa: PLC0415 - slow to import, because it loads the builders

            await rebuild_app(deployment, target, needed, {})
    return await deployment.report(target, context.output.print_to_stderr)


COMMANDS = (_promote,)
