"""``swarmctl deploy``: deploys the application in the current directory to the cluster."""

from __future__ import annotations

import argparse
import os
import shlex
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmbus.cli.framework.command_context import Context, print_error_with_hints
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.error_mapping import exit_code_for_error
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.parser import (
    SETTING,
    CommandParser,
    add_boolean_flag,
    argument,
)
from swarmbus.cli.stack.build_flags import with_build_flags
from swarmbus.cli.stack.deploy_command import create_deployment, show_plan
from swarmbus.cli.stack.stack import add_source_deploy_flags
from swarmbus.cli.subcommands.image_resolution import parse_image_resolve_mode
from swarmbus.features.applications.core.build_hints import retrying_with
from swarmbus.features.applications.core.setup.model import DeployCommands
from swarmbus.features.applications.detection.procfile import PROCFILE
from swarmbus.features.applications.workflows.app_lookup import choose_deploy_name
from swarmbus.features.applications.workflows.source.app_setup import SetupOffer
from swarmbus.features.applications.workflows.source.app_stack_file import find_stack_file
from swarmbus.features.applications.workflows.source.directory_deploy import (
    Checkout,
    check_app_name,
    deploy_app,
    load_app_directory,
    roll_back,
)
from swarmbus.features.applications.workflows.source.variable_copies import copy_variables
from swarmbus.kit.errors import InvalidArgument, SwarmError, Unavailable
from swarmbus.releases.workflows.stack.options import DeployOptions

_REPEATED_FLAGS: Final = (
    "name", "ttl", "replace", "prune", "allow-unset-variables", "with-registry-auth", "drop-settings",
    "check-path", "timeout", "stable", "failure-action", "update-runtimes", "build", "build-memory",
)  # fmt: skip  # several items per line
"""The flags that the suggested ``deploy --setup`` keeps."""


def add_deploy_arguments(parser: CommandParser) -> None:
    parser.add_argument(
        "--name",
        metavar="NAME",
        help="application name (default: from the stack file, then the Git remote, then the directory name)",
    )
    parser.add_argument(
        "-c",
        "--compose-file",
        action="append",
        default=[],
        metavar="FILE",
        help="stack file to use instead of the directory's own; if repeated, later files override earlier ones",
    )
    parser.add_argument(
        "--setup",
        nargs="?",
        const="true",
        choices=("true", "false"),
        metavar=SETTING,
        help="first provide the databases, variables, migration, and volume that the application lacks (default: ask "
        "in a terminal, and otherwise only list them)",
    )
    add_boolean_flag(parser, "--print", help="print the application's generated stack file, without deploying")
    parser.add_argument("--output", metavar="FILE", help="with --print, write to this file, which must not exist")
    add_boolean_flag(parser, "--rollback", help="restore the previous release")
    parser.add_argument("--to", metavar="VERSION", help="restore the release with this number or version")
    add_boolean_flag(parser, "--prune", help="remove the application's services that are no longer in the file")
    add_boolean_flag(
        parser,
        "--replace",
        help="deploy even if a different application already has this name, and replace that application",
    )
    add_source_deploy_flags(parser)
    parser.epilog = "To deploy with `git push`, first run `git remote add swarmbus swarmbus::APP`."
    for other in ("--dry-run", "--print"):
        parser.declare_ignored("--detach", "--quiet", "--timeout", "--stable", "--failure-action", with_flag=other)
    for other in ("--print", "--rollback", "--to"):
        parser.declare_ignored("--with-registry-auth", "--resolve-image", "--no-resolve-image", with_flag=other)
        parser.declare_ignored("--env-file", "--allow-unset-variables", "--setup", with_flag=other)
        parser.declare_ignored("--build", "--build-memory", "--build-secret", "--no-cache", with_flag=other)


def _validate_flags(flags: argparse.Namespace) -> None:
    """Reject invalid flag combinations before reading files or contacting the cluster."""
    if flags.name is not None:
        check_app_name(flags.name)
    if flags.to == "":
        raise InvalidArgument.at("--to", "requires a version", hint="--rollback restores the previous version")
    if flags.output is not None and not flags.print:
        raise InvalidArgument.at("--output", "only applies to --print", hint="add --print, or remove this flag")
    for name in ("exit_code", "format", "json"):
        if getattr(flags, name) and not flags.dry_run:
            reason = "only applies to --dry-run"
            raise InvalidArgument.at(f"--{name.replace('_', '-')}", reason, hint="add --dry-run, or remove this flag")
    if flags.rollback:
        rollback_flag = "--rollback"
    elif flags.to:
        rollback_flag = "--to"
    else:
        rollback_flag = ""
    if flags.dry_run and (rollback_flag or flags.print):
        raise InvalidArgument.at(
            "--dry-run", f"cannot be combined with {rollback_flag or '--print'}", hint="remove one of them"
        )
    for other in ("print", "prune", "replace", "ttl", "compose_file", "update_runtimes"):
        if getattr(flags, other) and (rollback_flag or (flags.print and other != "print")):
            name = f"--{other.replace('_', '-')}"
            raise InvalidArgument.at(
                name, f"cannot be combined with {rollback_flag or '--print'}", hint="remove one of them"
            )


async def _print_without_cluster(context: Context, flags: argparse.Namespace) -> None:
    _validate_flags(flags)
    await _print_stack_file(context, flags, is_offline=True)
    context.output.print_to_stderr("warning: using 1 replica for each process")


@declare_command(
    "deploy",
    "build and deploy the application in this directory",
    add_deploy_arguments,
    argument(
        "--copy-env",
        metavar="APP",
        help="with --name, first copy that application's variables, except its keys, domains, and databases",
    ),
    offline_runs={"print": _print_without_cluster},
)
async def _deploy_application(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    _validate_flags(flags)
    context.output.on_interrupt = "interrupted: no service was changed"
    if flags.copy_env:
        if not flags.name or any((flags.print, flags.dry_run, flags.rollback, flags.to, flags.ttl)):
            raise InvalidArgument.at("--copy-env", "requires --name, and a deployment without --ttl or --dry-run")
        await copy_variables(context, flags.copy_env, flags.name)
    if flags.print:
        await _print_stack_file(context, flags)
        return CommandExitCode.OK
    if not (flags.name or flags.ttl or flags.compose_file or flags.replace):
        flags.name = await choose_deploy_name(context, Path())
    return await deploy_and_report(context, flags, create_options(flags), _create_offer(context, flags))


def create_options(flags: argparse.Namespace) -> DeployOptions:
    options = DeployOptions(
        name=flags.name or "",
        environment=os.environ,
        env_files=tuple(map(Path, flags.env_file)),
        allows_unset_variables=flags.allow_unset_variables,
        prune=flags.prune,
        updates_runtimes=flags.update_runtimes,
        take_over=flags.replace,
        ttl=flags.ttl,
        drops_settings=flags.drop_settings,
        with_registry_auth=flags.with_registry_auth,
        resolve_image=parse_image_resolve_mode(flags, "always"),
    )
    return with_build_flags(options, flags)


async def deploy_and_report(
    context: Context,
    flags: argparse.Namespace,
    options: DeployOptions,
    offer: SetupOffer,
    checkout: Checkout | None = None,
) -> CommandExitCode:
    """Deploy the current directory or a commit, and print the outcome."""
    directory, files = checkout.directory if checkout else Path(), [Path(each) for each in flags.compose_file]
    if flags.dry_run:
        file, _ = await load_app_directory(
            context, directory, options, offer, files, is_dry_run=True, checkout=checkout
        )
        return await show_plan(context, flags, file, options, offer.planned_steps)
    deployment = create_deployment(context, flags, options, is_app=True)
    if flags.rollback or flags.to:
        plan = await roll_back(deployment, Path(), flags.to or "")
        return await deployment.report(plan.stack, context.output.print_line)
    try:
        with retrying_with(offer.format_next_command):
            plan = await deploy_app(deployment, directory, offer, files, checkout=checkout)
        code = await deployment.report_outcome(plan.stack, context.output.print_line)
        hint = offer.format_failure_hint(deployment.failures.values())
    except SwarmError as error:
        hint = offer.format_failure_hint([error])
        if isinstance(error, Unavailable) or not (hint or offer.format_reminder(has_failed=True)):
            raise
        print_error_with_hints(context.output, error)
        code = exit_code_for_error(error)
    context.output.flush()
    await deployment.report_settings(deployment.stack)
    if reminder := offer.format_reminder(has_failed=code != CommandExitCode.OK):
        context.output.print_to_stderr(f"\n{reminder}")
    if hint:
        context.output.print_to_stderr(f"\n{hint}")
    return code


def _create_offer(context: Context, flags: argparse.Namespace) -> SetupOffer:
    arguments = [f"--compose-file={each}" for each in flags.compose_file]
    arguments += [f"--env-file={each}" for each in flags.env_file]
    arguments += [f"--build-secret={each}" for each in flags.build_secret]
    for name in _REPEATED_FLAGS:
        if value := getattr(flags, name.replace("-", "_")):
            arguments += [f"--{name}"] if value is True else [f"--{name}", value]

    def ask(question: str) -> bool:
        return context.confirm(question, "--setup", "is required")

    can_ask = flags.setup is None and _is_interactive(context)
    return SetupOffer(
        is_accepted=flags.setup == "true",
        ask=ask if can_ask else None,
        commands=DeployCommands(
            shlex.join(("swarmctl", "deploy", "--setup", *arguments)), shlex.join(("swarmctl", "deploy", *arguments))
        ),
    )


def _is_interactive(context: Context) -> bool:
    """Return whether a user can answer. Some CI systems have a terminal, and reading one stops a background job."""
    if os.environ.get("CI", "").lower() in {"", "0", "false"} and sys.stdin.isatty() and context.output.err.isatty():
        with suppress(OSError):
            return os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    return False


async def _print_stack_file(context: Context, flags: argparse.Namespace, *, is_offline: bool = False) -> None:
    name = flags.name or ""
    try:
        if not (name or is_offline):
            name = await choose_deploy_name(context, Path())
        found = await find_stack_file(context, Path(), name, is_offline=is_offline, build=flags.build or "auto")
    except Unavailable as error:
        context.output.print_to_stderr(f"warning: using 1 replica for each process: {error}")
        found = await find_stack_file(context, Path(), name, is_offline=True)
    if not found.programs:
        raise InvalidArgument.at(
            "--print", f"requires a {PROCFILE}", found.file, "this directory already has a stack file"
        )
    for note in found.notes:
        context.output.print_to_stderr(note)
    if flags.output is None:
        context.output.out.write(found.text)
    else:
        _write_new_file(flags.output, found.text)


def _write_new_file(path: str, text: str) -> None:
    try:
        with open(path, "x", encoding="utf-8") as file:
            file.write(text)
    except FileExistsError:
        raise InvalidArgument.at("--output", "already exists", path, "choose another file, or remove it") from None
    except OSError as error:
        raise InvalidArgument.at("--output", f"is not writable: {error.strerror}", path) from None


COMMANDS = (_deploy_application,)
