"""``swarmctl app scale`` and ``swarmctl app restart``."""

from __future__ import annotations

import argparse

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import Command, declare_command
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.parser import (
    CommandParser,
    UsageError,
    add_repeatable_flag,
)
from swarmbus.features.applications.cli.app_argument import add_app_argument, resolve_app
from swarmbus.features.applications.workflows.settings import restart_app, scale_app
from swarmbus.features.releases.interface.commands import add_deploy_wait_flags, create_deployment
from swarmbus.features.releases.interface.deploying import DeployOptions
from swarmbus.operations.scaling import parse_service_size


def _add_scale_arguments(parser: CommandParser) -> None:
    parser.add_argument(
        "sizes",
        nargs="+",
        metavar="PROCESS=REPLICAS",
        help="number of tasks, MIN..MAX to autoscale, or auto to resume autoscaling",
    )
    add_app_argument(parser)
    add_deploy_wait_flags(parser, is_app=True)


@declare_command("scale", "set the number of tasks of an application's processes", _add_scale_arguments)
async def _scale(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    sizes = {}
    for entry in flags.sizes:
        name, equals, size = entry.partition("=")
        if not (name and equals):
            raise UsageError(
                f"{entry!r} must have the form PROCESS=REPLICAS", "for example, `swarmctl app scale -a APP web=2`"
            )
        if name in sizes:
            raise UsageError(f"process {name!r} is specified twice", "remove one of them")
        sizes[name] = parse_service_size(size, name)
    app = await resolve_app(context, flags)
    deployment = create_deployment(context, flags, DeployOptions(name=app), is_app=True)
    if not await scale_app(deployment, app, sizes):
        context.output.print_to_stderr(f"{app} already has this scale")
        return CommandExitCode.OK
    return await deployment.report(app, context.output.print_to_stderr)


def _add_restart_arguments(parser: CommandParser) -> None:
    add_app_argument(parser, positional=True)
    add_repeatable_flag(parser, "--process", metavar="TYPE", help="restart only this process type, such as web")
    add_deploy_wait_flags(parser, is_app=True)


async def _restart(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    app = await resolve_app(context, flags)
    deployment = create_deployment(context, flags, DeployOptions(name=app), is_app=True)
    await restart_app(deployment, app, flags.process)
    return await deployment.report(app, context.output.print_to_stderr)


COMMANDS = (
    Command(
        name="restart",
        summary="restart an application with a rolling update",
        arguments=_add_restart_arguments,
        run=_restart,
    ),
    _scale,
)
