"""``swarmctl import``: imports workloads from another orchestrator.

It shows a plan, and applies it with ``--apply``. With ``--stack``, it also stops the old services, or restores them.
"""

from __future__ import annotations

import argparse
import os

from swarmbus.cli.formatting.waiting import WaitOptions, wait_and_report_convergence
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.error_mapping import exit_code_for_error
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.parser import (
    CommandParser,
    UsageError,
    add_boolean_flag,
)
from swarmbus.features.swarm_migration.cli.output import ImportPrinter
from swarmbus.features.swarm_migration.core.firewalls import ALLOW_FLAG
from swarmbus.features.swarm_migration.core.migration_plan import DISCARD_FLAG
from swarmbus.features.swarm_migration.core.steps import check_not_blocked
from swarmbus.features.swarm_migration.core.trust import TRUST_FLAG
from swarmbus.features.swarm_migration.workflows import migration, service_import, stack_return
from swarmbus.features.swarm_migration.workflows.clusters import OwnSocket
from swarmbus.features.swarm_migration.workflows.reporting import Outcome
from swarmbus.features.swarm_migration.workflows.source import DOCKER_SOCKET, UNIX, DockerSwarm
from swarmbus.features.swarm_migration.workflows.stack_move import MoveOptions, StackMove
from swarmbus.kit.model.parsing import parse_duration_s, parse_optional
from swarmbus.kit.model.releases.verify_settings import parse_check_path
from swarmbus.kit.model.status.remedy import host_command, suggest
from swarmbus.kit.model.stored_operations import OperationScope
from swarmbus.operations.stored.progress import record_progress


def _add_arguments(parser: CommandParser) -> None:
    parser.add_argument(
        "services",
        nargs="*",
        metavar="SERVICE",
        help="services to import, with their dependencies (default: all services)",
    )
    parser.add_argument(
        "-H",
        "--host",
        metavar="SOCKET",
        help=f"socket of a Docker Swarm manager (default $DOCKER_HOST, then {DOCKER_SOCKET})",
    )
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--apply", action="store_true", help="perform the import, instead of only showing the plan")
    mode.add_argument("--dry-run", action="store_true", help="show the plan without changing anything (default)")
    add_boolean_flag(parser, "-d", "--detach", help="exit immediately instead of waiting for the services to start")
    parser.add_argument("--stack", metavar="NAME", help="migrate a stack: stop it in Docker Swarm, and start it here")
    add_boolean_flag(parser, "--rollback", help="return a migrated stack to Docker Swarm")
    parser.add_argument(
        "--stable",
        metavar="DURATION",
        help="how long tasks must keep running before the command succeeds (default 15s)",
    )
    parser.add_argument(
        "--check-path", metavar="PATH", help="path to request from each web service after the move, or none (default /)"
    )
    add_boolean_flag(parser, DISCARD_FLAG, help="migrate even if that deletes the data in anonymous volumes")
    add_boolean_flag(
        parser,
        TRUST_FLAG,
        help="let admin-only services use existing objects that an operator could have written",
    )
    add_boolean_flag(
        parser, "--with-registry-auth", help="send the registry credentials from `docker login` to the nodes"
    )
    add_boolean_flag(parser, ALLOW_FLAG, help="migrate even if a host's firewall blocks a published port")
    parser.declare_requirement("--detach", requires="--apply")
    forward_flags = "--with-registry-auth", ALLOW_FLAG
    for flag in "--rollback", "--stable", "--check-path", DISCARD_FLAG, *forward_flags:
        parser.declare_requirement(flag, requires="--stack")
    parser.declare_ignored(*forward_flags, with_flag="--rollback")


@declare_command("docker", "import services from a Docker Swarm cluster", _add_arguments)
async def _import_docker_swarm(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    address = flags.host or os.environ.get("DOCKER_HOST") or DOCKER_SOCKET
    if not address.startswith(UNIX):
        raise UsageError(f"{address!r} is not a Unix socket address", f"use an address such as {DOCKER_SOCKET}")
    try:
        if flags.stack is None:
            return await _import_services(context, flags, DockerSwarm(address))
        return await _move_stack(context, flags, DockerSwarm(address))
    except OwnSocket:
        raise UsageError(f"{address} is a socket of this cluster", "pass Docker's own socket with --host") from None


async def _import_services(context: Context, flags: argparse.Namespace, source: DockerSwarm) -> CommandExitCode:
    printer = ImportPrinter(context.output)
    plan = await service_import.plan_service_import(
        context, source, flags.services, trusts_existing=flags.trust_existing
    )
    printer.on_plan(plan.steps)
    if not any(step.is_addition for step in plan.steps):
        context.output.print_line("nothing to do")
    elif not flags.apply:
        context.output.print_line("nothing was changed: use --apply to import")
    if not flags.apply:
        return CommandExitCode.OK
    outcome, started = await service_import.apply_service_import(context, printer, plan)
    exit_code = _get_exit_code(outcome)
    if flags.detach:
        return exit_code
    options = WaitOptions(argparse.Namespace(detach=False, quiet=False, json=False, timeout=None, stable="1s"))
    for name in started:
        result = await wait_and_report_convergence(context, await context.client.services.get(name), options)
        exit_code = exit_code or result
    return exit_code


async def _move_stack(context: Context, flags: argparse.Namespace, source: DockerSwarm) -> CommandExitCode:
    printer = ImportPrinter(context.output)
    move = StackMove(context=context, observer=printer, source=source, options=_parse_move_options(flags))
    if flags.rollback:
        plan = await stack_return.plan_return(move)
        differences = await stack_return.list_changes(move, plan)
    else:
        plan = await migration.plan_migration(move)
        differences = await migration.compare_clusters(move, plan)
    printer.on_plan(plan.steps, differences)
    check_not_blocked(plan.steps)
    if not flags.apply:
        context.output.print_line(f"nothing was changed: use --apply to {'roll back' if flags.rollback else 'migrate'}")
        return CommandExitCode.OK
    async with record_progress(context, "stack.migrate", _describe_move(flags)) as progress:
        if flags.rollback:
            await progress.start_step("moving the services")
            outcome = await stack_return.apply_return(move, plan)
            reminder = "Docker Swarm runs the stack without the changes that are listed above"
        else:
            outcome = await migration.apply_migration(move, plan, progress)
            reminder = "this cluster still differs from Docker Swarm; see the commands above"
        progress.has_failed = not outcome.is_ok
    if differences and outcome.is_ok:
        context.output.print_to_stderr(f"warning: {reminder}")
    return _get_exit_code(outcome)


def _describe_move(flags: argparse.Namespace) -> OperationScope:
    stack, host = flags.stack, ("--host", flags.host) if flags.host else ()
    migrate = host_command("swarmctl import docker", *host, "--stack", stack, "--apply")
    undo = host_command("swarmctl import docker", *host, "--stack", stack, "--rollback", "--apply")
    return OperationScope(
        title=f"return of stack {stack} to Docker Swarm" if flags.rollback else f"migration of stack {stack}",
        subjects=(f"stack:{stack}",),
        stack=stack,
        remedy=suggest("run ", migrate, " to start the stack here, or ", undo, " to start it in Docker Swarm"),
    )


def _parse_move_options(flags: argparse.Namespace) -> MoveOptions:
    if flags.services or flags.detach:
        raise UsageError("--stack cannot be combined with service names or --detach")
    return MoveOptions(
        stack=flags.stack,
        watch_s=parse_optional(parse_duration_s, flags.stable, "--stable"),
        check_path=None if flags.check_path is None else parse_check_path(flags.check_path or "/", "--check-path"),
        discards_anonymous_volumes=flags.discard_anonymous_volumes,
        trusts_existing=flags.trust_existing,
        sends_registry_auth=flags.with_registry_auth,
        allows_blocked_ports=flags.allow_blocked_ports,
    )


def _get_exit_code(outcome: Outcome) -> CommandExitCode:
    if outcome.is_ok:
        return CommandExitCode.OK
    return CommandExitCode.FAILED if outcome.cause is None else exit_code_for_error(outcome.cause)


COMMANDS = (_import_docker_swarm,)
