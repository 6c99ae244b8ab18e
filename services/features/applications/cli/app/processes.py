"""``swarmctl app scale`` and ``swarmctl app restart``."""

from __future__ import annotations

import argparse
from functools import partial

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.parser import (
    UsageError,
    argument,
    repeatable_flag,
)
from swarmbus.cli.stack.deploy_command import create_deployment
from swarmbus.cli.stack.stack import add_deploy_wait_flags
from swarmbus.features.applications.cli.app_argument import add_app_argument, get_named_app, resolve_app
from swarmbus.features.applications.workflows.settings import restart_app, scale_app
from swarmbus.kit.model.workloads.one_off_tasks import is_detached
from swarmbus.operations.scaling import parse_service_size
from swarmbus.operations.stacks import list_stack_services
from swarmbus.releases.workflows.stack.options import DeployOptions


@declare_command(
    "scale",
    "set the number of tasks of an application's processes",
    argument(
        "sizes",
        nargs="+",
        metavar="PROCESS=REPLICAS",
        help="number of tasks, MIN..MAX to autoscale, or auto to resume autoscaling",
    ),
    add_app_argument,
    partial(add_deploy_wait_flags, is_app=True),
)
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
    app = get_named_app(flags) or await resolve_app(context, flags)
    services = await list_stack_services(context, app, with_one_off=True)
    runs = {service.name.removeprefix(f"{app}_"): service for service in services if is_detached(service.spec)}
    if all(name in runs and size.replicas == 0 for name, size in sizes.items()):
        for name in sizes:
            await context.client.services.remove(runs[name].id)
            context.output.print_to_stderr(f"stopping {runs[name].name}")
        return CommandExitCode.OK
    await resolve_app(context, flags)
    deployment = create_deployment(context, flags, DeployOptions(name=app), is_app=True)
    if not await scale_app(deployment, app, sizes):
        context.output.print_to_stderr(f"{app} already has this scale")
        return CommandExitCode.OK
    return await deployment.report(app, context.output.print_to_stderr)


@declare_command(
    "restart",
    "restart an application with a rolling update",
    partial(add_app_argument, positional=True),
    repeatable_flag(
        "--process",
        metavar="TYPE",
        help="restart only this process type, such as web, or start this scheduled job now, replacing a run in progress",
    ),
    partial(add_deploy_wait_flags, is_app=True),
)
async def _restart(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    app = await resolve_app(context, flags)
    deployment = create_deployment(context, flags, DeployOptions(name=app), is_app=True)
    await restart_app(deployment, app, flags.process)
    return await deployment.report(app, context.output.print_to_stderr)


COMMANDS = (
    _restart,
    _scale,
)
