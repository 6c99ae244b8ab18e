"""``swarmctl stack``: deploys and removes the services of a Compose file together."""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path

from msgspec.structs import replace

from swarmbus.cli.formatting.filters import SERVICE_KEYS, add_task_list_flags, make_list_flags_adder
from swarmbus.cli.formatting.listing import show_list
from swarmbus.cli.framework.command_context import Context, print_error_with_hints
from swarmbus.cli.framework.command_registry import Command, declare_command
from swarmbus.cli.framework.error_mapping import exit_code_for_error
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.parser import (
    CommandParser,
    add_boolean_flag,
    add_json_flag,
    add_list_output_flags,
    add_repeatable_flag,
    argument,
    boolean_flag,
    ignored_flags,
)
from swarmbus.cli.stack.build_flags import add_build_flags, with_build_flags
from swarmbus.cli.stack.history import add_history_arguments, show_stack_history
from swarmbus.cli.subcommands.image_resolution import add_image_arguments, parse_image_resolve_mode
from swarmbus.cli.subcommands.service import add_restore_volumes_flag, print_service_tasks, print_services
from swarmbus.kit.errors import InvalidArgument, NotFound
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.retained_objects import (
    outlives_stack,
)
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.stack_expiry import expires_with_stack
from swarmbus.kit.model.workloads.system_tasks import is_supporting_service
from swarmbus.operations.stacks import (
    list_stack_expiries,
    list_stack_services,
)
from swarmbus.releases.workflows.deploying.stack_removal import remove_stack
from swarmbus.releases.workflows.stack.options import (
    DeployOptions,
    load_stack,
    open_stack_variables,
    read_stack_file,
)
from swarmbus.spec.stack.file import render_merged_stack_file

STACK_HEADER = ("NAME", "SERVICES", "EXPIRES")


class StackSummary(Value):
    """A stack as ``stack ls`` shows it."""

    name: str
    services: tuple[str, ...]
    """Without archivers and backup jobs."""
    ends: str = ""
    """The time at which the stack expires, or empty if it is permanent."""

    @property
    def id(self) -> str:
        """A stack's ID is its name."""
        return self.name


def _add_stack_name_argument(parser: CommandParser) -> None:
    parser.add_argument("stack", metavar="STACK", help="name of the stack")


def _add_compose_file_arguments(parser: CommandParser) -> None:
    parser.add_argument(
        "-c",
        "--compose-file",
        action="append",
        required=True,
        metavar="FILE",
        help="stack file, or - for standard input; if repeated, later files override earlier ones",
    )
    add_repeatable_flag(parser, "--env-file", metavar="FILE", help="file of variables for the stack file")
    add_boolean_flag(
        parser,
        "--no-environment",
        help="ignore this shell's environment, and interpolate only variables from --env-file",
    )
    _add_unset_variables_flag(parser)


def _add_unset_variables_flag(parser: CommandParser) -> None:
    add_boolean_flag(
        parser,
        "--allow-unset-variables",
        help="replace an unset variable in a stack file with an empty string and warn, instead of failing",
    )


def _add_stack_option_arguments(parser: CommandParser) -> None:
    _add_compose_file_arguments(parser)
    add_repeatable_flag(
        parser,
        "--profile",
        metavar="PROFILE",
        help="include the services of this Compose profile, or * for all profiles",
    )
    add_boolean_flag(parser, "--prune", help="remove the stack's services that are no longer in the file")
    add_image_arguments(parser)
    _add_ttl_flag(parser)
    _add_drop_settings_flag(parser)
    _add_dashboard_flags(parser)
    parser.add_argument("--name", metavar="NAME", help="name of the stack (alternative to the STACK argument)")
    parser.add_argument(
        "stack", nargs="?", default="", metavar="STACK", help="name of the stack (default: from the file)"
    )


def _add_ttl_flag(parser: CommandParser) -> None:
    parser.add_argument(
        "--ttl",
        metavar="DURATION",
        help="deploy as a temporary preview environment, which needs its own name and is removed with its "
        "volumes after this time",
    )


def _add_drop_settings_flag(parser: CommandParser) -> None:
    add_boolean_flag(
        parser,
        "--drop-settings",
        help="allow removing a port's access controls, a persistent path, or a reservation that autoscaling needs; also "
        "confirms the other risks that an error names",
    )


def _add_update_runtimes_flag(parser: CommandParser) -> None:
    add_boolean_flag(parser, "--update-runtimes", help="update runtimes to their newest patch, and unpinned packages")


def _add_dashboard_flags(parser: CommandParser) -> None:
    """Add the flags that only the dashboard uses. See ``print_plan`` and ``DeployOptions.follows``."""
    add_boolean_flag(parser, "--for-dashboard", help=argparse.SUPPRESS)
    parser.add_argument("--follows", type=int, help=argparse.SUPPRESS)


def _add_deploy_arguments(parser: CommandParser) -> None:
    _add_stack_option_arguments(parser)
    add_deploy_wait_flags(parser)
    add_boolean_flag(parser, "--dry-run", help="show what would change, as stack plan does, without deploying")
    add_build_flags(parser)
    _add_update_runtimes_flag(parser)
    parser.declare_ignored("--detach", "--quiet", "--timeout", "--stable", "--failure-action", with_flag="--dry-run")
    parser.set_defaults(exit_code=False, format=None, json=False)  # Only `stack plan` has these flags.


def add_source_deploy_flags(parser: CommandParser) -> None:
    """Add the flags that load, plan, and release a stack that is deployed from its source directory."""
    add_repeatable_flag(parser, "--env-file", metavar="FILE", help="file of variables for the stack file")
    _add_unset_variables_flag(parser)
    add_image_arguments(parser)
    _add_ttl_flag(parser)
    add_deploy_wait_flags(parser, is_app=True)
    _add_drop_settings_flag(parser)
    add_boolean_flag(parser, "--dry-run", help="show what would change, without deploying")
    add_build_flags(parser)
    _add_update_runtimes_flag(parser)
    _add_shared_plan_flags(parser)
    parser.set_defaults(for_dashboard=False)


def add_deploy_wait_flags(parser: CommandParser, *, is_app: bool = False) -> None:
    when = "after any release command, such as a migration" if is_app else "early"
    add_boolean_flag(parser, "-d", "--detach", help=f"exit {when}; the cluster finishes and verifies the release")
    add_boolean_flag(parser, "-q", "--quiet", help="wait without showing progress")
    parser.add_argument(
        "--timeout",
        metavar="DURATION",
        help="fail if a service takes longer than this to converge, or to pass its checks",
    )
    parser.add_argument(
        "--stable",
        metavar="DURATION",
        help="how long tasks must keep running before the release succeeds (default 15s)",
    )
    parser.add_argument(
        "--check-path",
        metavar="PATH",
        help="path that must not return a server error; none skips the check, and default resets it (default: that of "
        "the last deployment)",
    )
    parser.add_argument(
        "--failure-action",
        metavar="ACTION",
        choices=("rollback", "pause"),
        help="action after a failed release: 'rollback' restores all services, and 'pause' leaves that to each "
        f"service's own failure action (default {'rollback' if is_app else 'pause'})",
    )


def _add_plan_arguments(parser: CommandParser) -> None:
    _add_stack_option_arguments(parser)
    _add_shared_plan_flags(parser)
    add_build_flags(parser)
    parser.set_defaults(update_runtimes=False)


def _add_shared_plan_flags(parser: CommandParser) -> None:
    """Add the flags that all plan commands share."""
    add_boolean_flag(
        parser,
        "--exit-code",
        help=f"exit with code {CommandExitCode.CHANGES.value} if there are changes, and 0 otherwise",
    )
    parser.add_argument(
        "--format",
        metavar="FORMAT",
        choices=("markdown", "json"),
        help="format of the plan: 'json', or 'markdown' for a pull request comment that omits values "
        "that might be secret",
    )
    add_json_flag(parser)
    parser.declare_conflict("--json", "--format")


async def _show_stack_plan(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    from swarmbus.cli.stack.deploy_command import show_plan  # noqa: PLC0415 - loaded only to plan or deploy

    options = _build_deploy_options(flags)
    return await show_plan(
        context, flags, await load_stack(context, _read_compose_files(context, flags), options), options
    )


@declare_command(
    "config",
    "print the merged stack files with variables interpolated",
    _add_compose_file_arguments,
    boolean_flag("--skip-interpolation", help="don't interpolate variables"),
    ignored_flags("--env-file", "--allow-unset-variables", with_flag="--skip-interpolation"),
    needs_node=False,
)
async def _print_merged_stack_file(context: Context, flags: argparse.Namespace) -> None:
    options = _build_environment_options(flags)
    sources = _read_compose_files(context, flags)
    async with open_stack_variables(context, options, sources[0][0]) as (environment, unset):
        text = render_merged_stack_file(
            sources,
            environment,
            interpolates=not flags.skip_interpolation,
            is_unicode=context.output.supports_unicode,
            unset=unset,
        )
    context.output.out.write(text)


def _read_compose_files(context: Context, flags: argparse.Namespace) -> list[tuple[str, str]]:
    return [
        read_stack_file(context.output.input_name, sys.stdin.buffer) if name == "-" else read_stack_file(name)
        for name in flags.compose_file
    ]


def _build_environment_options(flags: argparse.Namespace) -> DeployOptions:
    return DeployOptions(
        environment={} if flags.no_environment else os.environ,
        env_files=tuple(map(Path, flags.env_file)),
        allows_unset_variables=flags.allow_unset_variables,
    )


def _build_deploy_options(flags: argparse.Namespace) -> DeployOptions:
    if flags.name and flags.stack and flags.name != flags.stack:
        raise InvalidArgument.at(
            "--name", f"conflicts with the stack name {flags.stack}", flags.name, "specify only one name"
        )
    return replace(
        with_build_flags(_build_environment_options(flags), flags),
        name=flags.name or flags.stack,
        profiles=tuple(flags.profile),
        prune=flags.prune,
        ttl=flags.ttl,
        drops_settings=flags.drop_settings,
        with_registry_auth=flags.with_registry_auth,
        resolve_image=parse_image_resolve_mode(flags, "always"),
        updates_runtimes=flags.update_runtimes,
        follows=flags.follows,
    )


@declare_command("deploy", "deploy a stack from a Compose file, and wait until it converges", _add_deploy_arguments)
async def _deploy_stack(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    from swarmbus.cli.stack.deploy_command import create_deployment  # noqa: PLC0415 - loaded only to plan or deploy
    from swarmbus.releases.workflows.rollback.rollback_target import deploy_sources, report_rejection  # noqa: PLC0415 - loaded only to plan or deploy

    if flags.dry_run:
        return await _show_stack_plan(context, flags)
    deployment = create_deployment(context, flags, _build_deploy_options(flags))
    async with report_rejection(deployment, flags.name or flags.stack):
        sources = _read_compose_files(context, flags)
    plan = await deploy_sources(deployment, sources)
    return await deployment.report(plan.stack, context.output.print_to_stderr, as_lines=True)


def _add_rollback_arguments(parser: CommandParser) -> None:
    _add_stack_name_argument(parser)
    parser.add_argument(
        "--to", metavar="RELEASE", help="restore the release with this number (default: the previous one)"
    )
    add_boolean_flag(parser, "--prune", help="remove the services that the release doesn't have")
    add_restore_volumes_flag(parser)
    _add_drop_settings_flag(parser)
    add_deploy_wait_flags(parser, is_app=True)
    add_boolean_flag(parser, "--dry-run", help="show the changes and warnings without rolling back")
    parser.declare_ignored("--detach", "--quiet", "--timeout", "--stable", "--failure-action", with_flag="--dry-run")
    _add_dashboard_flags(parser)


async def _roll_back_stack(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    from swarmbus.cli.stack.deploy_command import (  # noqa: PLC0415 - loaded only to plan or deploy
        choose_difference_formatter,
        create_deployment,
        print_plan,
    )
    from swarmbus.releases.workflows.planning.plan import format_plan  # noqa: PLC0415 - loaded only to plan or deploy
    from swarmbus.releases.workflows.rollback.rollback import roll_back_stack  # noqa: PLC0415 - loaded only to plan or deploy

    if flags.to == "":
        raise InvalidArgument.at("--to", "requires a release", hint="omit it to restore the previous release")
    options = DeployOptions(
        prune=flags.prune,
        drops_settings=flags.drop_settings,
        restores_volumes=flags.restore_volumes,
        follows=flags.follows,
    )
    deployment = create_deployment(context, flags, options, is_app=True)
    plan = await roll_back_stack(deployment, flags.stack, flags.to or "", is_dry_run=flags.dry_run)
    if flags.dry_run:
        formatter = choose_difference_formatter(context, flags)
        lines = ["nothing to do"] if plan.has_no_changes else format_plan(replace(plan, effects=None), formatter)
        print_plan(context, flags, plan, lines)
        return CommandExitCode.OK
    return await deployment.report(flags.stack, context.output.print_line)


async def _require_stack_services(context: Context, stack: str) -> tuple[Service, ...]:
    services = await list_stack_services(context, stack, with_one_off=True, with_retained=True)
    if not services:
        raise NotFound(f"there is no stack {stack!r}")
    return services


@declare_command(
    "rm",
    "remove stacks and their services immediately",
    argument("stacks", nargs="+", metavar="STACK", help="name of a stack"),
    boolean_flag(
        "-d", "--detach", help="accepted for Docker compatibility; the command never waits for the tasks to stop"
    ),
    aliases=("remove", "down"),
)
async def _remove_stacks(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    def print_id(service_id: str) -> None:
        if not context.output.out.isatty():
            context.output.print_line(service_id)

    outcome = CommandExitCode.OK
    for stack in flags.stacks:
        try:
            errors = await remove_stack(context, stack, on_removed=print_id)
        except NotFound as error:
            errors = [error]
        for each in errors:
            print_error_with_hints(context.output, each)
            outcome = outcome or exit_code_for_error(each)
    return outcome


@declare_command("services", "list a stack's services", make_list_flags_adder(*SERVICE_KEYS), _add_stack_name_argument)
async def _list_services(context: Context, flags: argparse.Namespace) -> None:
    await print_services(context, await _require_stack_services(context, flags.stack), flags)


@declare_command("ls", "list stacks", add_list_output_flags, aliases=("list",))
async def _list_stacks(context: Context, flags: argparse.Namespace) -> None:
    ends = await list_stack_expiries(context)
    by_stack: dict[str, list[str]] = {}
    for service in await context.client.services.list(Filters(labels={STACK_LABEL: ""})):
        labels = service.spec.annotations.labels
        names = by_stack.setdefault(labels[STACK_LABEL], [])
        if not is_supporting_service(service.spec):
            names.append(service.name)
        if not expires_with_stack(labels, labels[STACK_LABEL]) and not outlives_stack(service.spec.annotations):
            # The stack was redeployed as permanent by a tool that doesn't support expiry.
            ends.pop(labels[STACK_LABEL], None)
    stacks = [
        StackSummary(name=name, services=tuple(by_stack[name]), ends=ends[name].time if name in ends else "")
        for name in sorted(by_stack)
    ]
    rows = [(stack.name, str(len(stack.services)), stack.ends) for stack in stacks]
    show_list(context, flags, stacks, STACK_HEADER, rows)


@declare_command("ps", "list the tasks of a stack", add_task_list_flags, _add_stack_name_argument)
async def _list_stack_tasks(context: Context, flags: argparse.Namespace) -> None:
    await print_service_tasks(context, await _require_stack_services(context, flags.stack), flags)


COMMANDS = (
    _deploy_stack,
    Command(
        name="plan",
        summary="show what deploy would change, where tasks would run, and what would be disrupted",
        arguments=_add_plan_arguments,
        run=_show_stack_plan,
    ),
    _print_merged_stack_file,
    Command(
        name="history",
        summary="list the releases of a stack, or show one",
        arguments=add_history_arguments,
        run=show_stack_history,
    ),
    Command(
        name="rollback",
        summary="restore an earlier release of a stack; secrets and data are unchanged",
        arguments=_add_rollback_arguments,
        run=_roll_back_stack,
    ),
    _list_stacks,
    _list_stack_tasks,
    _list_services,
    _remove_stacks,
)
