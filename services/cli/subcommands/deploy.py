"""``swarmctl deploy``: deploys the application in the current directory to the cluster."""

from __future__ import annotations

import argparse
import os
from collections.abc import Mapping, Sequence
from pathlib import Path

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import Command
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.parser import CommandParser, add_boolean_flag, add_hidden_flag_alias
from swarmbus.cli.stack.deploy_command import create_deployment, get_deploy_exit_code, show_plan
from swarmbus.cli.subcommands.stack import add_deploy_wait_flags, add_shared_plan_flags, add_ttl_flag
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.languages.image_names import is_in_builtin_registry
from swarmbus.kit.model.objects import Service
from swarmbus.operations.stack.apply import get_manager_address, list_stack_services
from swarmbus.operations.stack.deploy_output import list_published_urls
from swarmbus.operations.stack.directory_deploy import check_app_name, find_stack_file, load_app_directory, roll_back
from swarmbus.operations.stack.options import DeployOptions
from swarmbus.operations.stack.versions import format_short_image
from swarmbus.spec.stack.procfile import PROCFILE


def _add_arguments(parser: CommandParser) -> None:
    parser.add_argument(
        "--name", metavar="NAME", help="application name (default: from the stack file, then the directory name)"
    )
    add_boolean_flag(parser, "--print", help="print the stack file generated from the Procfile, without deploying")
    add_boolean_flag(
        parser, "--rollback", help="roll back to the previous version; settings, secrets, and databases are unchanged"
    )
    add_hidden_flag_alias(parser, "--back", "--rollback")
    parser.add_argument(
        "--to", metavar="VERSION", help="roll back to this version, which must be one of the last three"
    )
    add_boolean_flag(parser, "--prune", help="remove the application's services that are no longer in the file")
    add_boolean_flag(
        parser,
        "--replace",
        help="deploy even if a different application already has this name, and replace that application",
    )
    add_hidden_flag_alias(parser, "--take-over", "--replace")
    add_ttl_flag(parser)
    add_deploy_wait_flags(parser)
    add_boolean_flag(parser, "--plan", help="show what would change, without deploying")
    add_shared_plan_flags(parser)


def _validate_flags(flags: argparse.Namespace) -> None:
    """Reject invalid flag combinations before reading files or contacting the cluster."""
    if flags.name is not None:
        check_app_name(flags.name)
    if flags.to == "":
        raise InvalidArgument.at("--to", "requires a version", hint="--rollback restores the previous version")
    for name in ("exit_code", "format", "json"):
        if getattr(flags, name) and not flags.plan:
            reason = "only applies to --plan"
            raise InvalidArgument.at(f"--{name.replace('_', '-')}", reason, hint="add --plan, or remove this flag")
    rollback_flag = "--rollback" if flags.rollback else "--to" if flags.to else ""
    if flags.plan and (rollback_flag or flags.print):
        raise InvalidArgument.at(
            "--plan", f"cannot be combined with {rollback_flag or '--print'}", hint="remove one of them"
        )
    for other in ("print", "prune", "replace", "ttl"):
        if getattr(flags, other) and (rollback_flag or (flags.print and other != "print")):
            name = f"--{other.replace('_', '-')}"
            raise InvalidArgument.at(
                name, f"cannot be combined with {rollback_flag or '--print'}", hint="remove one of them"
            )


async def _deploy_application(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    _validate_flags(flags)
    context.output.on_interrupt = "interrupted: no service was changed"
    if flags.print:
        found = await find_stack_file(context, Path(), flags.name or "")
        if not found.programs:
            raise InvalidArgument.at(
                "--print", f"requires a {PROCFILE}", found.file, "this directory already has a stack file"
            )
        context.output.out.write(found.text)
        return CommandExitCode.OK
    options = DeployOptions(
        name=flags.name or "", environment=os.environ, prune=flags.prune, take_over=flags.replace, ttl=flags.ttl
    )
    if flags.plan:
        file, _ = await load_app_directory(context, Path(), options)
        return await show_plan(context, flags, file, options, repeats_jobs=True)
    deployment = create_deployment(context, flags, options, is_app=True)
    if flags.rollback or flags.to:
        await roll_back(deployment, Path(), flags.to or "")
        return get_deploy_exit_code(deployment)
    plan = await deployment.run(*await load_app_directory(context, Path(), options))
    if not deployment.failures:
        services = await list_stack_services(context, plan.stack)
        context.output.print_line(
            _format_deploy_summary(plan.stack, services, await get_manager_address(context), flags)
        )
    return get_deploy_exit_code(deployment)


def _format_deploy_summary(name: str, services: Sequence[Service], address: str, flags: argparse.Namespace) -> str:
    """Return a summary of the running version and the addresses of its published ports."""
    images = {each.spec.task.container.image for each in services}
    versions = sorted(format_short_image(image) for image in images if is_in_builtin_registry(image))
    ports = [(each.name, where) for each in services for where in list_published_urls(each, address)]
    verb, runs = ("will be available", "is starting") if flags.detach else ("is available", "is running")
    summary = f"{versions[0] if len(versions) == 1 else name} {runs}"
    subjects: Mapping[str, str] = (
        {} if len({service for service, _ in ports}) > 1 else {ports[0][0]: "It"} if ports else {}
    )
    return ". ".join((summary, *(f"{subjects.get(service, service)} {verb} at {where}" for service, where in ports)))


COMMANDS = (
    Command(
        name="deploy",
        summary="deploy the application in this directory from its Procfile or stack.yaml",
        arguments=_add_arguments,
        run=_deploy_application,
    ),
)
