"""``swarmctl app share``: lets a stack's operators manage an application that an admin deployed."""

from __future__ import annotations

import argparse
from functools import partial

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.stack.deploy_command import create_deployment
from swarmbus.cli.stack.stack import add_deploy_wait_flags
from swarmbus.features.applications.cli.app_argument import add_app_argument, resolve_app
from swarmbus.operations.admin_only import describe_operator_access
from swarmbus.releases.workflows.stack.options import DeployOptions


@declare_command(
    "share",
    "let the stack's operators deploy and manage an application",
    partial(add_app_argument, positional=True),
    partial(add_deploy_wait_flags, is_app=True),
)
async def _share_app(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    from swarmbus.features.applications.workflows.sharing import share_app  # noqa: PLC0415 - loads the leader's rules

    app, note = await resolve_app(context, flags), context.output.print_to_stderr
    deployment = create_deployment(context, flags, DeployOptions(name=app), is_app=True)
    if is_released := await share_app(deployment, app):
        code = await deployment.report(app, note)
        if deployment.failures:
            note(f"{app} is not shared; a confined process must listen on 0.0.0.0, and cannot use its node's files")
            return code
        if not (deployment.options.wait and deployment.is_complete):
            note(f"{app} will be shared when release {deployment.number} succeeds")
            return code
    context.output.print_line(f"{app} is {'now' if is_released else 'already'} shared with the stack's operators")
    if not await describe_operator_access(context, app):
        note(f"to add one, run `swarmctl user create NAME --role operator --stack {app}`")
    return CommandExitCode.OK


COMMANDS = (_share_app,)
