"""``swarmctl service``: manages services."""

from __future__ import annotations

import argparse
import contextlib
import math
from collections.abc import Iterable
from contextlib import aclosing
from typing import TYPE_CHECKING

from swarmbus.cli.formatting import filters, tables
from swarmbus.cli.formatting.listing import print_object_details, show_list, show_list_with_issues
from swarmbus.cli.formatting.output import replace_control_chars
from swarmbus.cli.framework.command_context import Context, print_error_with_hints
from swarmbus.cli.framework.command_registry import Command, TrailingArgumentsMode, declare_command
from swarmbus.cli.framework.error_mapping import exit_code_for_error
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.parser import (
    CommandParser,
    UsageError,
    add_boolean_flag,
    add_convergence_wait_flags,
    add_inspect_flags,
    add_no_resolve_flag,
    add_repeatable_flag,
    argument,
    boolean_flag,
)
from swarmbus.client.services import fetch_listed_statuses
from swarmbus.kit.errors import NotFound, SwarmError
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.objects import Service, SpecVersion, Task, get_allocated_ports
from swarmbus.kit.model.states import TaskState

if TYPE_CHECKING:
    from swarmbus.cli.formatting import waiting
    from swarmbus.operations.scaling import ServiceSize


def _add_service_argument(parser: CommandParser) -> None:
    parser.add_argument("service", metavar="SERVICE", help="service ID, name, or ID prefix")


_SERVICES_ARGUMENT = argument("services", nargs="+", metavar="SERVICE", help="service ID, name, or ID prefix")


def _add_create_arguments(parser: CommandParser) -> None:
    from swarmbus.cli.subcommands.service_flags import add_service_create_flags  # noqa: PLC0415 - slow to import, because it defines about a hundred flags

    add_service_create_flags(parser)
    _add_drop_settings_flag(parser)


@declare_command(
    "create",
    "create a service and wait until it converges",
    _add_create_arguments,
    tail=TrailingArgumentsMode.ARGUMENTS,
    usage="[IMAGE [COMMAND…] | -- COMMAND…]",
)
async def _create_service(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    from swarmbus.cli.formatting import waiting  # noqa: PLC0415 - slow to import
    from swarmbus.cli.subcommands.image_resolution import parse_image_resolve_mode  # noqa: PLC0415 - slow to import
    from swarmbus.operations.admin_only import list_volume_warnings  # noqa: PLC0415 - slow to import
    from swarmbus.operations.images.resolution import ALWAYS, resolve_image_digests  # noqa: PLC0415 - slow to import
    from swarmbus.operations.scaling import list_spec_notices  # noqa: PLC0415 - slow to import
    from swarmbus.spec.flags.ignored import find_ignored_flags  # noqa: PLC0415 - slow to import
    from swarmbus.spec.flags.service import build_spec_from_create_flags  # noqa: PLC0415 - loads the spec validation rules
    from swarmbus.spec.flags.swarm import fetch_known_ids  # noqa: PLC0415

    wait_options = waiting.WaitOptions(flags)
    known = await fetch_known_ids(context.client, flags)
    spec = build_spec_from_create_flags(flags, known)
    context.output.print_warnings(find_ignored_flags(None, spec, flags, known))
    (spec,) = await resolve_image_digests(context, [spec], {}, parse_image_resolve_mode(flags, ALWAYS))
    notices = await list_spec_notices(context.client, spec)
    context.output.print_warnings(await list_volume_warnings(context, spec))
    service = await context.client.services.create(spec, drop_settings=flags.drop_settings)
    code = await waiting.report_change_and_wait(context, service, wait_options, notices=notices)
    return await _check_reachability(context, service, wait_options, code, has_new_ports=True)


async def _check_reachability(
    context: Context, service: Service, wait_options: waiting.WaitOptions, code: CommandExitCode, *, has_new_ports: bool
) -> CommandExitCode:
    if code is CommandExitCode.OK and service.spec.endpoint.ports:
        from swarmbus.operations.reachability import warn_about_unreachable_ports  # noqa: PLC0415 - loaded only for published ports

        await warn_about_unreachable_ports(
            context, service, is_running=not wait_options.detach, has_new_ports=has_new_ports
        )
    return code


def _add_update_arguments(parser: CommandParser) -> None:
    from swarmbus.cli.subcommands.service_flags import add_service_update_flags  # noqa: PLC0415 - slow to import

    _add_service_argument(parser)
    add_service_update_flags(parser)
    _add_drop_settings_flag(parser)


@declare_command(
    "update",
    "update a service and wait until it converges",
    _add_update_arguments,
    tail=TrailingArgumentsMode.DASHED,
    usage="SERVICE [-- COMMAND…]",
)
async def _update_service(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    from swarmbus.cli.formatting import waiting  # noqa: PLC0415 - slow to import
    from swarmbus.cli.subcommands.image_resolution import build_image_updater  # noqa: PLC0415 - slow to import
    from swarmbus.operations.admin_only import list_volume_warnings  # noqa: PLC0415 - slow to import
    from swarmbus.operations.scaling import list_spec_notices  # noqa: PLC0415 - slow to import
    from swarmbus.spec.flags.ignored import find_flags_ignored_by_rollback, find_ignored_flags  # noqa: PLC0415 - slow to import
    from swarmbus.spec.flags.service import apply_update_flags  # noqa: PLC0415 - slow to import
    from swarmbus.spec.flags.swarm import fetch_known_ids  # noqa: PLC0415

    wait_options = waiting.WaitOptions(flags)
    known = await fetch_known_ids(context.client, flags)
    services = context.client.services
    notices: tuple[str, ...] = ()
    before = await services.get(flags.service)
    if flags.rollback:
        if apply_update_flags(before.spec, flags, known) != before.spec:
            raise UsageError("--rollback restores the previous spec and cannot be combined with other changes")
        context.output.print_warnings(find_flags_ignored_by_rollback(flags))
        service = await _start_rollback(context, before, drop_settings=flags.drop_settings)
    else:
        wanted = apply_update_flags(before.spec, flags, known, get_allocated_ports(before))
        context.output.print_warnings(find_ignored_flags(before.spec, wanted, flags, known))
        with_its_image = await build_image_updater(context, before.spec, wanted, flags)
        notices = await list_spec_notices(context.client, wanted, before.spec)
        context.output.print_warnings(await list_volume_warnings(context, wanted, before.spec))
        # If the ports stay the same, only a flag that names the label of a protection can remove it.
        is_named = bool(flags.label_rm or flags.label_add) and wanted.endpoint == before.spec.endpoint
        service = await services.update(
            flags.service,
            lambda spec: with_its_image(apply_update_flags(spec, flags, known)),
            drop_settings=flags.drop_settings or is_named,
        )
    code = await waiting.report_change_and_wait(
        context, service, wait_options, rollback=flags.rollback, notices=notices
    )
    has_new_ports = service.spec.endpoint != before.spec.endpoint
    return await _check_reachability(context, service, wait_options, code, has_new_ports=has_new_ports)


def add_restore_volumes_flag(parser: CommandParser) -> None:
    add_boolean_flag(
        parser,
        "--restore-volumes",
        help="also return to the earlier version's volumes and directories, which lack the data written since",
    )


def _add_drop_settings_flag(parser: CommandParser) -> None:
    add_boolean_flag(parser, "--drop-settings", help="allow removing a port's protections, such as basic-auth or TLS")


def _add_wait_arguments(parser: CommandParser) -> None:
    _add_service_argument(parser)
    add_convergence_wait_flags(parser)


async def _start_rollback(
    context: Context, before: Service, *, restore_volumes: bool = False, drop_settings: bool
) -> Service:
    """Roll a service back, and warn if that changes its data, or keeps it instead."""
    from swarmbus.kit.model.port_protections import describe_kept_protections  # noqa: PLC0415 - slow to import
    from swarmbus.kit.model.rollback_data import describe_rollback_data  # noqa: PLC0415 - slow to import
    from swarmbus.operations.current_data import fetch_current_data  # noqa: PLC0415

    current, _ = await fetch_current_data(context, before, before.spec)
    service = await context.client.services.rollback(
        before.id, restore_volumes=restore_volumes, drop_settings=drop_settings
    )
    if not drop_settings and (notice := describe_kept_protections(before.previous_spec or before.spec, before.spec)):
        context.output.print_to_stderr(notice)
    remedy = "change its mounts with `swarmctl service update`"
    if warning := describe_rollback_data(current, before.previous_spec or service.spec, service.spec, remedy):
        context.output.print_to_stderr(f"warning: {warning}")
    return service


@declare_command(
    "rollback",
    "undo the last update of one service; for a stack, use `stack rollback`",
    add_restore_volumes_flag,
    _add_drop_settings_flag,
    _add_wait_arguments,
)
async def _roll_back_service(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    from swarmbus.cli.formatting import waiting  # noqa: PLC0415 - slow to import

    wait_options = waiting.WaitOptions(flags)
    before = await context.client.services.get(flags.service)
    service = await _start_rollback(
        context, before, restore_volumes=flags.restore_volumes, drop_settings=flags.drop_settings
    )
    return await waiting.report_change_and_wait(context, service, wait_options, rollback=True)


@declare_command(
    "promote",
    "advance a canary release to its next step and wait",
    boolean_flag("--full", help="skip all remaining canary steps, and replace the old tasks"),
    _add_wait_arguments,
)
async def _promote_canary(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    from swarmbus.cli.formatting import waiting  # noqa: PLC0415 - slow to import

    wait_options = waiting.WaitOptions(flags)
    service = await context.client.services.promote(flags.service, full=flags.full)
    return await waiting.report_change_and_wait(context, service, wait_options)


@declare_command("abort", "roll back an update that is in progress and wait", _add_wait_arguments)
async def _abort_update(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    from swarmbus.cli.formatting import waiting  # noqa: PLC0415 - slow to import

    wait_options = waiting.WaitOptions(flags)
    service = await context.client.services.abort(flags.service)
    return await waiting.report_change_and_wait(context, service, wait_options, rollback=True)


@declare_command("ls", "list services", filters.make_list_flags_adder(*filters.SERVICE_KEYS), aliases=("list",))
async def _list_services(context: Context, flags: argparse.Namespace) -> None:
    await print_services(context, await context.client.services.list(), flags)


async def print_services(context: Context, services: tuple[Service, ...], flags: argparse.Namespace) -> None:
    services = filters.apply_filters(services, flags.filter, filters.SERVICE_KEYS)
    ids = tuple(service.id for service in services)
    needed = ids and not (flags.json or flags.quiet)
    statuses = await fetch_listed_statuses(context.client.services, ids) if needed else ()
    rows = tables.build_service_rows(services, statuses, no_trunc=flags.no_trunc, is_plain=bool(flags.format))
    await show_list_with_issues(context, flags, services, tables.SERVICE_HEADER, rows)


@declare_command("ps", "list the tasks of services", _SERVICES_ARGUMENT, filters.add_task_list_flags)
async def _list_service_tasks(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    services: list[Service] = []
    outcome = CommandExitCode.OK
    for ref in flags.services:
        try:
            services.append(await context.client.services.get(ref))
        except NotFound as error:
            print_error_with_hints(context.output, error)
            outcome = outcome or exit_code_for_error(error)
    if services:
        await print_service_tasks(context, services, flags)
    return outcome


async def print_service_tasks(context: Context, services: Iterable[Service], flags: argparse.Namespace) -> None:
    """Print the services' tasks, and warn if a service's tasks run different images."""
    from swarmbus.client.failure_details import newest_failure  # noqa: PLC0415 - slow to import
    from swarmbus.kit.model.workloads.images_in_use import describe_running_images  # noqa: PLC0415 - slow to import

    services = tuple(services)
    found = await context.client.tasks.list_with_specs(Filters(service_ids=tuple(service.id for service in services)))
    await print_tasks(context, services, found.tasks, found.specs, flags)
    if flags.json or flags.quiet or flags.format:
        return
    for service in services:
        images = describe_running_images((task for task in found.tasks if task.service_id == service.id), found.specs)
        if images:
            context.output.print_to_stderr(f"tasks of {service.name} run different images: {images}")
    failed = newest_failure(found.tasks)
    if failed:
        for line in await context.client.last_log_lines(failed):
            context.output.print_to_stderr(replace_control_chars(f"last log line of {failed}: {line}"))


async def print_tasks(
    context: Context,
    services: Iterable[Service],
    tasks: tuple[Task, ...],
    versions: Iterable[SpecVersion],
    flags: argparse.Namespace,
) -> None:
    from swarmbus.operations.scaling import find_canary_task_ids  # noqa: PLC0415 - slow to import

    all_names = {service.id: service.name for service in services}
    names = {} if flags.no_resolve else all_names
    all_nodes = () if flags.json or flags.quiet else await context.list_nodes()
    nodes = {} if flags.no_resolve else {node.id: node.name for node in all_nodes}
    # With --format, don't annotate the states, because scripts compare them literally.
    node_states = {} if flags.format else tables.get_unready_node_states(all_nodes)
    if flags.filter:
        tasks = filters.apply_filters(
            tasks, flags.filter, filters.build_task_filter_keys(all_names, nodes or await context.fetch_node_names())
        )
    ordered = tables.sort_tasks(tasks, names)
    now = context.clock.wall()
    canaries = () if flags.format or flags.json or flags.quiet else await find_canary_task_ids(context.client, services)
    rows = tables.build_task_rows(
        ordered,
        versions,
        names=names,
        nodes=nodes,
        now=now,
        no_trunc=flags.no_trunc,
        node_states=node_states,
        canaries=canaries,
    )
    show_list(context, flags, ordered, tables.TASK_HEADER, rows)


def _add_inspect_arguments(parser: CommandParser) -> None:
    _add_service_argument(parser)
    add_boolean_flag(parser, "-a", "--all", help="include stopped tasks")
    add_inspect_flags(parser)
    for other in ("--json", "--format"):
        parser.declare_ignored("--all", with_flag=other)
    add_no_resolve_flag(parser)


@declare_command("inspect", "show a service and its tasks", _add_inspect_arguments)
async def _inspect_service(context: Context, flags: argparse.Namespace) -> None:
    from swarmbus.cli.formatting.inspect_views import format_service_details  # noqa: PLC0415 - slow to import

    service = await context.client.services.get(flags.service)
    if not print_object_details(context, flags, service, lambda: format_service_details(service)):
        return
    found = await context.client.tasks.list_with_specs(Filters(service_ids=(service.id,)))
    listed = tuple(task for task in found.tasks if flags.all or task.status.state <= TaskState.RUNNING)
    if listed:
        context.output.print_line()
        flags.quiet, flags.filter = False, []
        await print_tasks(context, [service], listed, found.specs, flags)


@declare_command(
    "scale",
    "set the number or range of replicas of services",
    argument(
        "scales",
        nargs="+",
        metavar="SERVICE=REPLICAS",
        help="service name and its number of replicas, which pins an autoscaled service; or a range such as 2..10; "
        "or auto to resume autoscaling",
    ),
    add_convergence_wait_flags,
)
async def _scale_services(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    from swarmbus.cli.formatting import waiting  # noqa: PLC0415 - slow to import
    from swarmbus.operations.scaling import scale_service  # noqa: PLC0415 - slow to import

    wait_options = waiting.WaitOptions(flags, ignore_canary=True)
    wanted = [_parse_scale_argument(argument) for argument in flags.scales]
    scaled: list[tuple[Service, tuple[str, ...]]] = []
    outcome = CommandExitCode.OK
    for ref, size in wanted:
        try:
            scaled.append(await scale_service(context.client, ref, size))
        except SwarmError as error:
            print_error_with_hints(context.output, error)
            outcome = outcome or exit_code_for_error(error)
    for service, notices in scaled:
        result = await waiting.report_change_and_wait(context, service, wait_options, notices=notices)
        outcome = outcome or result
    return outcome


def _parse_scale_argument(argument: str) -> tuple[str, ServiceSize]:
    from swarmbus.operations.scaling import parse_service_size  # noqa: PLC0415 - slow to import

    ref, equals, replicas = argument.rpartition("=")
    if not equals or not ref:
        raise UsageError(f"{argument!r} is not SERVICE=REPLICAS", "for example, web=6")
    return ref, parse_service_size(replicas, argument)


def _add_logs_arguments(parser: CommandParser) -> None:
    parser.add_argument("refs", nargs="*", metavar="SERVICE|TASK", help="ID, service name, or ID prefix")
    add_repeatable_flag(parser, "--node", metavar="NODE", help="show logs of all tasks on this node")
    add_boolean_flag(parser, "-f", "--follow", help="follow new lines until interrupted")
    parser.add_argument(
        "-n",
        "--tail",
        default="all",
        metavar="NUMBER",
        help="number of most recent lines to show, across all tasks (default all)",
    )
    parser.add_argument(
        "--since",
        metavar="WHEN",
        help="show only lines newer than a duration such as 10m, or a time such as 2026-01-31T12:00 (local "
        "time unless you specify a time zone)",
    )
    parser.add_argument("--until", metavar="WHEN", help="show only lines older than a duration or a time, like --since")
    parser.add_argument(
        "--grep",
        metavar="PATTERN",
        help="show only lines that match this regular expression; start it with (?i) to ignore case",
    )
    add_boolean_flag(
        parser, "--requests", help="show HTTP requests instead of task output, and record them for the next hour"
    )
    add_boolean_flag(parser, "--json", help="print each line as a JSON object, with its time and source")
    add_boolean_flag(parser, "-t", "--timestamps", help="show timestamps")
    add_boolean_flag(parser, "--raw", help="show lines without the task's name")
    add_boolean_flag(parser, "--no-resolve", help="show IDs instead of names")
    add_boolean_flag(
        parser,
        "--no-task-ids",
        help="accepted for Docker compatibility, with no effect: tasks are always shown by name",
    )


async def show_service_logs(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    from swarmbus.cli.formatting.log_view import TaskLogPrinter, sort_by_time  # noqa: PLC0415 - loaded only to read logs
    from swarmbus.kit.model import parsing  # noqa: PLC0415 - slow to import

    if not flags.refs and not flags.node:
        raise UsageError(
            "no log source was specified",
            "specify a service, a task, or --node NODE; `swarmctl logs` also accepts an application",
        )
    if flags.json and flags.raw:
        raise UsageError("--json cannot be combined with --raw", "use only one of them")
    tail = -1 if flags.tail == "all" else parsing.parse_int(flags.tail, "--tail")
    now = context.clock.wall()
    since = 0.0 if flags.since is None else parsing.moment(flags.since, "--since", now=now)
    until = math.inf if flags.until is None else parsing.moment(flags.until, "--until", now=now)
    if flags.until is not None and flags.follow:
        raise UsageError("--until cannot be combined with --follow", "use only one of them")
    if until <= since:
        raise UsageError("--until must be later than --since", "for yesterday, use --since 48h --until 24h")
    services: list[str] = []
    tasks: list[str] = []
    for ref in flags.refs:
        await _resolve_log_source(context, ref, services, tasks)
    if flags.requests and (tasks or flags.node):
        raise UsageError("--requests cannot select a task or a node", "specify an application or a service")
    nodes = [(await context.client.nodes.get(ref)).id for ref in flags.node]
    known = () if flags.no_resolve else await context.client.services.list(stale=True)
    view = TaskLogPrinter(
        context.output,
        services={service.id: service.name for service in known},
        nodes=await context.fetch_node_names(resolve=not flags.no_resolve),
        timestamps=flags.timestamps,
        raw=flags.raw,
        as_json=flags.json,
        requests=flags.requests,
        resolve=not flags.no_resolve,
    )
    batches = context.client.log_batches(
        services=services,
        tasks=tasks,
        nodes=nodes,
        follow=flags.follow,
        tail=tail if flags.until is None else -1,  # Nodes count from the end of a log.
        since=since,
        grep=flags.grep or "",
        include_removed=not flags.requests,
        requests=flags.requests,
    )
    context.output.on_interrupt = "stopped following logs"
    async with (
        context.until_output_closed(),
        aclosing(batches),
        aclosing(sort_by_time(batches, tail=tail, follow=flags.follow, until=until)) as ordered,
    ):
        async for batch in ordered:
            view.show(batch)
    return CommandExitCode.FAILED if view.incomplete else CommandExitCode.OK


async def _resolve_log_source(context: Context, ref: str, services: list[str], tasks: list[str]) -> None:
    """Resolve a reference as a service, or else as a task, and append its ID to the matching list.

    An unknown reference is appended to ``services`` unchanged, because nodes may still have its logs.
    """
    try:
        services.append((await context.client.services.get(ref)).id)
    except NotFound:
        with contextlib.suppress(NotFound):
            tasks.append((await context.client.tasks.get(ref)).task.id)
            return
        services.append(ref)


@declare_command("rm", "remove services and their tasks immediately", _SERVICES_ARGUMENT, aliases=("remove",))
async def _remove_services(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    return await context.apply_to_each(flags.services, context.client.services.remove)


@declare_command("pause", "pause service updates", _SERVICES_ARGUMENT)
async def _pause_service_updates(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    return await context.apply_to_each(flags.services, context.client.services.pause)


@declare_command("resume", "resume paused updates", _SERVICES_ARGUMENT)
async def _resume_service_updates(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    return await context.apply_to_each(flags.services, context.client.services.resume)


COMMANDS = (
    _create_service,
    _list_services,
    _list_service_tasks,
    _inspect_service,
    _update_service,
    _roll_back_service,
    _promote_canary,
    _abort_update,
    _pause_service_updates,
    _resume_service_updates,
    _scale_services,
    Command(
        name="logs",
        summary="show task logs",
        preferred="`swarmctl logs`",
        arguments=_add_logs_arguments,
        run=show_service_logs,
        aliases=("log",),
    ),
    _remove_services,
)
