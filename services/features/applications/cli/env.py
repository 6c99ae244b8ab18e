"""``swarmctl env``: manages the environment variables of an application."""

from __future__ import annotations

import argparse
import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from swarmbus.cli.formatting.json_view import to_json
from swarmbus.cli.formatting.output import SafeText, replace_control_chars
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.parser import (
    CommandParser,
    UsageError,
    add_boolean_flag,
    add_json_flag,
    argument,
    repeatable_flag,
)
from swarmbus.cli.stack.deploy_command import create_deployment
from swarmbus.cli.stack.stack import add_deploy_wait_flags
from swarmbus.features.applications.cli.app_argument import (
    add_app_argument,
    get_named_app,
    require_directory_app,
)
from swarmbus.features.applications.workflows import environment
from swarmbus.features.applications.workflows.app_lookup import (
    fetch_app_processes,
    find_directory_app,
    list_processes_by_app,
)
from swarmbus.features.applications.workflows.build_inputs import (
    NeedsRebuild,
    describe_rebuild,
    list_changed_build_inputs,
)
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, NotFound, PermissionDenied
from swarmbus.kit.model.apps.app import App
from swarmbus.kit.model.attachments import list_attachments
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.problems import format_variable_name
from swarmbus.kit.model.security.secret_fingerprints import REDACTED_VALUE
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.workloads.app_variables import Changes, is_app_process
from swarmbus.operations.apps import fetch_app
from swarmbus.operations.stacks import check_stack_name, list_stack_services
from swarmbus.releases.workflows.stack.options import DeployOptions
from swarmbus.spec.error_collector import ErrorCollector
from swarmbus.spec.stack.local_files import LOCAL_FILES
from swarmbus.spec.stack.variables import format_env_entry, read_literal_env_file
from swarmbus.spec.suggestions import find_closest_name


async def _select_app(
    context: Context, flags: argparse.Namespace, positional: str | None, *, is_read_only: bool = False
) -> str:
    """Return the application. Only a positional name or the directory can select one that doesn't exist yet."""
    if positional is not None:
        check_stack_name(positional, "APP")
        return positional
    if flags.app is None:
        return await require_directory_app(context, is_read_only=is_read_only)
    check_stack_name(flags.app, "--app")
    if not await _is_known_app(context, flags.app):
        await fetch_app_processes(context, flags.app)
    return str(flags.app)


async def _is_known_app(context: Context, name: str) -> bool:
    return bool(await list_stack_services(context, name) or (await fetch_app(context.client, name)).entries)


async def _warn_about_typo(context: Context, app: str) -> None:
    apps = await list_processes_by_app(context)
    if app not in apps and (closest := find_closest_name(app, apps)):
        context.output.print_to_stderr(f"warning: {app} is a new name, so application {closest} is unchanged")


async def _is_directory_variable(context: Context, name: str) -> bool:
    """Return whether a name is a variable of the directory's application, and can't be an application."""
    if not await _is_known_app(context, name):
        with suppress(FailedPrecondition):
            app = await find_directory_app(context, is_read_only=True)
            return bool(app) and name in (await fetch_app(context.client, app)).environment
    return False


def _add_leading_app(parser: CommandParser) -> None:
    """Add the optional first argument. If the application is omitted, it receives the first variable."""
    add_app_argument(parser)
    parser.add_argument("first", nargs="?", metavar="APP", help="name of the application, instead of --app")


def _add_change_flags(parser: CommandParser) -> None:
    add_boolean_flag(parser, "--stage", help="only store the change, for the next deployment")
    add_deploy_wait_flags(parser, is_app=True)
    parser.declare_ignored(
        "--detach", "--quiet", "--timeout", "--stable", "--failure-action", "--check-path", with_flag="--stage"
    )


def _list_positionals(first: str | None, others: Sequence[str]) -> list[str]:
    return [*others] if first is None else [first, *others]


@declare_command(
    "set",
    "set variables for all processes of an application, and update them",
    _add_leading_app,
    argument("variables", nargs="*", metavar="NAME=VALUE", help="variable to set; without =VALUE, use the local value"),
    repeatable_flag("--env-file", metavar="FILE", help="set the variables in this .env file"),
    _add_change_flags,
    usage="[APP] [NAME=VALUE…]",
)
async def _set_variables(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    entries, positional = _list_positionals(flags.first, flags.variables), None
    if flags.app is None and entries and "=" not in entries[0]:
        is_variable = entries[0].isupper() and entries[0] in os.environ and not await _is_known_app(context, entries[0])
        if is_variable and (entries[1:] or flags.env_file):
            raise UsageError(f"{entries[0]} can be a variable or a new application", "specify the application")
        positional = None if is_variable else entries.pop(0)
    reading = ErrorCollector()
    changes: dict[str, str] = {}
    for path in flags.env_file:
        values, warnings = read_literal_env_file(LOCAL_FILES, Path(path), "--env-file", os.environ, reading)
        context.output.print_warnings(warnings)
        changes |= values
    reading.raise_if_errors()
    given: dict[str, str] = {}
    for index, entry in enumerate(entries):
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
    return await _apply_changes(context, flags, await _select_app(context, flags, positional), changes | given)


@declare_command(
    "unset",
    "remove variables from all processes of an application, and update them",
    _add_leading_app,
    argument("names", nargs="+", metavar="NAME", help="variable to remove"),
    _add_change_flags,
    usage="[APP] NAME…",
    aliases=("rm",),
)
async def _unset_variables(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    names, positional = _list_positionals(flags.first, flags.names), None
    if flags.app is None and not names[1:] and await _is_known_app(context, names[0]):
        raise UsageError("missing: NAME", "use `swarmctl env unset APP NAME`")
    if flags.app is None and names[1:] and not await _is_directory_variable(context, names[0]):
        positional = names.pop(0)
    return await _apply_changes(context, flags, await _select_app(context, flags, positional), dict.fromkeys(names))


async def _apply_changes(context: Context, flags: argparse.Namespace, app: str, changes: Changes) -> CommandExitCode:
    await _warn_about_typo(context, app)
    if flags.stage:
        await environment.stage_changes(context, app, changes)
        context.output.print_to_stderr(
            f"the variables are stored; to apply them, {await describe_rebuild(context, app)}"
        )
        return CommandExitCode.OK
    deployment = create_deployment(context, flags, DeployOptions(name=app), is_app=True)
    try:
        if not await environment.change_variables(deployment, app, changes):
            return CommandExitCode.OK
    except NeedsRebuild as needed:
        from swarmbus.features.applications.git.rebuild import rebuild_app  # noqa: PLC0415 - slow to import, because it loads the builders

        await rebuild_app(deployment, app, needed, changes)
    return await deployment.report(app, context.output.print_to_stderr)


@declare_command(
    "ls",
    "list the variables that were set for an application",
    partial(add_app_argument, positional=True),
    add_json_flag,
    aliases=("list",),
)
async def _list_variables(context: Context, flags: argparse.Namespace) -> None:
    app = await _select_app(context, flags, get_named_app(flags), is_read_only=True)
    variables, services = (
        await fetch_app(context.client, app),
        await list_stack_services(context, app),
    )
    values, processes = variables.environment, [each for each in services if is_app_process(each.spec)]
    attached = list(_describe_attachments(variables, services))
    if not values and not processes and not attached:
        raise NotFound(f"application {app!r} is not deployed and has no variables")
    if flags.json:
        context.output.print_line(to_json(values))
    else:
        for name, value in sorted(values.items()):
            context.output.print_line(format_env_entry(name, value))
        for line in attached:  # As comments, these lines keep the output valid for --env-file.
            context.output.print_line(replace_control_chars(f"# {line}"))
    if REDACTED_VALUE in values.values() or await context.get_role() is UserRole.VIEWER:
        return
    if outdated := environment.find_outdated_processes(processes, values):
        names = ", ".join(each.name for each in outdated)
        context.output.print_to_stderr(f"warning: these processes have other variables until the next deploy: {names}")
    elif stale := await list_changed_build_inputs(context, app, values):
        context.output.print_to_stderr(
            f"warning: until the next deploy, the build lacks the current {', '.join(stale)}"
        )


@declare_command(
    "get",
    "print the value of a variable",
    partial(add_app_argument, positional=True),
    argument("name", metavar="NAME", help="variable to print"),
)
async def _print_variable(context: Context, flags: argparse.Namespace) -> None:
    app = await _select_app(context, flags, get_named_app(flags), is_read_only=True)
    if await context.get_role() is UserRole.VIEWER:
        raise PermissionDenied("viewers cannot read the values of variables")
    if (value := (await fetch_app(context.client, app)).environment.get(flags.name)) is None:
        await fetch_app_processes(context, app)
        raise NotFound(
            f"{format_variable_name(flags.name)} was not set with `swarmctl env set {app}`",
            hint=f"for the variables of databases and the stack file, run `swarmctl run {app} -- printenv`",
        )
    context.output.print_line(value if context.output.out.isatty() else SafeText(value))


def _describe_attachments(variables: App, services: Sequence[Service]) -> Iterator[str]:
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
    for request in (each for each in variables.attachments if (each.noun, each.name, each.prefix) not in applied):
        names = ", ".join(dict.fromkeys((f"{request.prefix}_URL", *request.templates)))
        yield f"{request.noun} {request.name} (attached by command) sets {names} from the next deployment"


COMMANDS = (
    _set_variables,
    _unset_variables,
    _print_variable,
    _list_variables,
)
