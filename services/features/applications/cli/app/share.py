"""``swarmctl app share``: lets operators manage an application that an admin deployed, and adds one."""

from __future__ import annotations

import argparse
from functools import partial

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.parser import UsageError, argument
from swarmbus.cli.stack.deploy_command import create_deployment
from swarmbus.cli.stack.stack import add_deploy_wait_flags
from swarmbus.cli.subcommands.user import add_credential_arguments, issue_credential
from swarmbus.features.applications.cli.app_argument import add_app_argument, resolve_app
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.stacks import may_access_stack
from swarmbus.kit.model.status.remedy import swarmctl
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.operations.admin_only import describe_operator_access
from swarmbus.releases.workflows.stack.options import DeployOptions


@declare_command(
    "share",
    "let teammates deploy and manage an application",
    partial(add_app_argument, positional=True),
    argument(
        "--with", dest="user", metavar="USER", help="make this user an operator of it; a new one gets a credential"
    ),
    add_credential_arguments,
    partial(add_deploy_wait_flags, is_app=True),
)
async def _share_app(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    from swarmbus.features.applications.workflows.sharing import share_app  # noqa: PLC0415 - loads the leader's rules

    app, note = await resolve_app(context, flags), context.output.print_to_stderr
    if flags.output and not flags.user:
        raise UsageError("--output requires --with")
    deployment = create_deployment(context, flags, DeployOptions(name=app), is_app=True)
    if is_released := await share_app(deployment, app):
        code = await deployment.report(app, note)
        if deployment.failures:
            note(f"{app} is not shared; a confined process must listen on 0.0.0.0, and cannot use its node's files")
            return code
        if not (deployment.options.wait and deployment.is_complete):
            note(f"{app} will be shared when release {deployment.number} succeeds")
            if flags.user:
                raise FailedPrecondition(f"{flags.user} was not added: run this command again after that release")
            return code
    if flags.user:
        await _add_operator(context, flags, app)
        return CommandExitCode.OK
    context.output.print_line(f"{app} is {'now' if is_released else 'already'} shared with its operators")
    if not await describe_operator_access(context, app):
        note(f"to add one, run {swarmctl('app share', app, '--with', 'NAME')}")
    return CommandExitCode.OK


async def _add_operator(context: Context, flags: argparse.Namespace, app: str) -> None:
    users, name = context.client.users, flags.user
    user = next((each for each in await users.list() if each.name.lower() == name.lower()), None)
    if user is None:
        await issue_credential(
            context, flags, lambda ttl_s: users.create(name, UserRole.OPERATOR, ttl_s=ttl_s, stacks=(app,))
        )
        return
    if user.role is UserRole.VIEWER:  # A new role would also apply to their other applications.
        raise FailedPrecondition(
            f"{user.name} is a viewer, and still cannot change {app}",
            hint=f"to change that role everywhere, run {swarmctl('user update', user.name, '--role', 'operator')}",
        )
    if not may_access_stack(app, user.stacks):
        await users.update(user.name, stacks=(*user.stacks, app))
    context.output.print_to_stderr(
        f"{user.name} can manage {app}. No credential was written: theirs is valid until "
        f"{format_timestamp(user.ends_at)}, and {swarmctl('user renew', user.name)} replaces it"
    )


COMMANDS = (_share_app,)
