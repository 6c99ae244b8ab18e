"""``swarmctl env``: manages the environment variables of an application."""

from __future__ import annotations

import argparse
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from msgspec.structs import replace

from swarmbus.cli.formatting.json_view import to_json
from swarmbus.cli.formatting.output import replace_control_chars
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import Command
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.parser import CommandParser, UsageError, add_json_flag, add_repeatable_flag
from swarmbus.features.applications.workflows import environment
from swarmbus.features.applications.workflows.source.directory_deploy import check_app_name
from swarmbus.features.releases.interface.commands import add_deploy_wait_flags, create_deployment
from swarmbus.features.releases.interface.deploying import DeployOptions
from swarmbus.kit.errors import InvalidArgument, NotFound
from swarmbus.kit.model.attachments import list_attachments
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.problems import format_variable_name
from swarmbus.kit.model.security.secret_fingerprints import REDACTED_VALUE
from swarmbus.kit.model.workloads.app_variables import Changes, is_app_process
from swarmbus.operations.stacks import list_stack_services
from swarmbus.operations.variables_record import AppVariables, fetch_variables
from swarmbus.spec.error_collector import ErrorCollector
from swarmbus.spec.stack.local_files import LOCAL_FILES
from swarmbus.spec.stack.variables import read_literal_env_file


def _add_app_argument(parser: CommandParser) -> None:
    parser.add_argument("app", metavar="APP", help="name of the application")


def _check_app_argument(name: str) -> None:
    try:
        check_app_name(name)
    except InvalidArgument as error:
        raise InvalidArgument.of(tuple(replace(each, path="APP") for each in error.problems)) from None


def _add_set_arguments(parser: CommandParser) -> None:
    _add_app_argument(parser)
    parser.add_argument(
        "variables", nargs="*", metavar="NAME=VALUE", help="variable to set; without =VALUE, use the local value"
    )
    add_repeatable_flag(parser, "--env-file", metavar="FILE", help="set the variables in this .env file")
    add_deploy_wait_flags(parser, is_app=True)


async def _set_variables(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    if "=" in flags.app:
        raise UsageError("the application's name is required", "use `swarmctl env set APP NAME=VALUE`")
    reading = ErrorCollector()
    changes: dict[str, str] = {}
    for path in flags.env_file:
        values, warnings = read_literal_env_file(LOCAL_FILES, Path(path), "--env-file", os.environ, reading)
        context.output.print_warnings(warnings)
        changes |= values
    reading.raise_if_errors()
    given: dict[str, str] = {}
    for index, entry in enumerate(flags.variables):
        name, equals, value = entry.partition("=")
        if not equals and name not in os.environ:
            # A later argument can be the rest of the preceding value.
            where = f"variable {index + 1}" if index else format_variable_name(name) or "NAME"
            hint = "use NAME=VALUE, and quote a value that has spaces"
            raise InvalidArgument.at(where, "has no value, and is not set locally", hint=hint)
        value = value if equals else os.environ[name]
        if given.setdefault(name, value) != value:
            raise InvalidArgument.at(name, "is given twice with different values", hint="remove one of them")
    if not changes and not given:
        raise UsageError("no variables to set", "use `swarmctl env set APP NAME=VALUE`, or --env-file FILE")
    return await _apply_changes(context, flags, changes | given)


def _add_unset_arguments(parser: CommandParser) -> None:
    _add_app_argument(parser)
    parser.add_argument("names", nargs="+", metavar="NAME", help="variable to remove")
    add_deploy_wait_flags(parser, is_app=True)


async def _unset_variables(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    return await _apply_changes(context, flags, dict.fromkeys(flags.names))


async def _apply_changes(context: Context, flags: argparse.Namespace, changes: Changes) -> CommandExitCode:
    _check_app_argument(flags.app)
    deployment = create_deployment(context, flags, DeployOptions(name=flags.app), is_app=True)
    if not await environment.change_variables(deployment, flags.app, changes):
        return CommandExitCode.OK
    return await deployment.report(flags.app, context.output.print_to_stderr)


def _add_list_arguments(parser: CommandParser) -> None:
    _add_app_argument(parser)
    add_json_flag(parser)


async def _list_variables(context: Context, flags: argparse.Namespace) -> None:
    _check_app_argument(flags.app)
    variables, services = (
        await fetch_variables(context.client, flags.app),
        await list_stack_services(context, flags.app),
    )
    values, processes = variables.environment, [each for each in services if is_app_process(each.spec)]
    attached = list(_describe_attachments(variables, services))
    if not values and not processes and not attached:
        raise NotFound(f"application {flags.app!r} is not deployed and has no variables")
    if flags.json:
        context.output.print_line(to_json(values))
    else:
        for name, value in sorted(values.items()):
            context.output.print_line(replace_control_chars(f"{name}={value}"))
        for line in attached:  # As comments, these lines keep the output valid for --env-file.
            context.output.print_line(replace_control_chars(f"# {line}"))
    if REDACTED_VALUE not in values.values() and (
        outdated := environment.find_outdated_processes(processes, AppVariables(values=values))
    ):
        names = ", ".join(each.name for each in outdated)
        context.output.print_to_stderr(f"warning: these processes have other variables until the next deploy: {names}")


def _describe_attachments(variables: AppVariables, services: Sequence[Service]) -> Iterator[str]:
    """Yield the origin of the variables that attachments give to services."""
    receivers: dict[str, list[str]] = {}
    applied = set()
    for service in services:
        for each in list_attachments(service.spec):
            replaced = variables.environment if is_app_process(service.spec) else {}
            names = ", ".join(name for name in each.variables if name not in replaced) or "no variable"
            origin = "depends_on" if each.is_declared else "attached by command"
            receivers.setdefault(f"{each.noun} {each.name} ({origin}) sets {names}", []).append(service.name)
            applied.add((each.noun, each.name, each.prefix))
    yield from (f"{text} in {', '.join(sorted(names))}" for text, names in sorted(receivers.items()))
    for request in (each for each in variables.requests if (each.noun, each.name, each.prefix) not in applied):
        names = ", ".join(dict.fromkeys((f"{request.prefix}_URL", *request.templates)))
        yield f"{request.noun} {request.name} (attached by command) sets {names} from the next deployment"


COMMANDS = (
    Command(
        name="set",
        summary="set variables for all processes of an application, and update them",
        arguments=_add_set_arguments,
        run=_set_variables,
    ),
    Command(
        name="unset",
        summary="remove variables from all processes of an application, and update them",
        arguments=_add_unset_arguments,
        run=_unset_variables,
        aliases=("rm",),
    ),
    Command(
        name="ls",
        summary="list the variables that were set for an application",
        arguments=_add_list_arguments,
        run=_list_variables,
        aliases=("list",),
    ),
)
