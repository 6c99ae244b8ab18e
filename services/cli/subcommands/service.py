"""``swarmctl service``: manages services."""

from __future__ import annotations

import argparse
import contextlib
from collections.abc import Iterable
from contextlib import aclosing

from msgspec.structs import replace

from swarmbus.cli.formatting import waiting
from swarmbus.cli.formatting.filters import SERVICE_KEYS, apply_filters, filtered_listing, task_keys, task_listing
from swarmbus.cli.formatting.inspect_views import service_page
from swarmbus.cli.formatting.listing import show_list, show_page
from swarmbus.cli.formatting.output import clean
from swarmbus.cli.formatting.tables import (
    SERVICE_HEADER,
    TASK_HEADER,
    service_rows,
    sort_tasks,
    task_rows,
    unreachable_nodes,
)
from swarmbus.cli.formatting.waiting import WaitOptions
from swarmbus.cli.framework.command_context import Context, report
from swarmbus.cli.framework.error_mapping import outcome_of
from swarmbus.cli.framework.exit_codes import Outcome
from swarmbus.cli.framework.groups import Command, Tail
from swarmbus.cli.framework.parser import (
    Parser,
    UsageError,
    add_flag,
    add_inspect_flags,
    add_list,
    add_resolve,
    add_waiting,
)
from swarmbus.client import parsing
from swarmbus.client.failure_details import newest_failure
from swarmbus.kit.errors import NotFound, SwarmError
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.specs import Replicated
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.images_in_use import different_images


def _service(parser: Parser) -> None:
    parser.add_argument("service", metavar="SERVICE", help="service ID, name, or ID prefix")


def _services(parser: Parser) -> None:
    parser.add_argument("services", nargs="+", metavar="SERVICE", help="service ID, name, or ID prefix")


def _create_arguments(parser: Parser) -> None:
    from swarmbus.cli.subcommands.service_flags import create_arguments  # noqa: PLC0415 - slow to import, because it defines about a hundred flags

    create_arguments(parser)


async def _create(context: Context, flags: argparse.Namespace) -> Outcome:
    from swarmbus.cli.subcommands.image_resolution import resolve_image_mode  # noqa: PLC0415 - slow to import
    from swarmbus.operations.images.resolution import ALWAYS, with_images  # noqa: PLC0415 - slow to import
    from swarmbus.spec.flags.service import created_spec  # noqa: PLC0415 - loads the spec validation rules
    from swarmbus.spec.flags.swarm import fetch_known_ids  # noqa: PLC0415

    wait_options = WaitOptions(flags)
    known = await fetch_known_ids(context.client, flags)
    (spec,) = await with_images(context, [created_spec(flags, known)], {}, resolve_image_mode(flags, ALWAYS))
    notices = await context.client.volumes.notices(spec)
    service = await context.client.services.create(spec)
    return await waiting.report_change(context, service, wait_options, notices=notices)


def _update_arguments(parser: Parser) -> None:
    from swarmbus.cli.subcommands.service_flags import update_arguments  # noqa: PLC0415 - slow to import

    _service(parser)
    update_arguments(parser)


async def _update(context: Context, flags: argparse.Namespace) -> Outcome:
    from swarmbus.cli.subcommands.image_resolution import updated_image  # noqa: PLC0415 - slow to import
    from swarmbus.spec.flags.service import updated_spec  # noqa: PLC0415 - slow to import
    from swarmbus.spec.flags.swarm import fetch_known_ids  # noqa: PLC0415

    wait_options = WaitOptions(flags)
    known = await fetch_known_ids(context.client, flags)
    services = context.client.services
    notices: tuple[str, ...] = ()
    if flags.rollback:
        before = await services.get(flags.service)
        if updated_spec(before.spec, flags, known) != before.spec:
            raise UsageError("--rollback restores the previous spec and cannot be combined with other changes")
        service = await services.rollback(before.id)
    else:
        before = await services.get(flags.service)
        with_its_image = await updated_image(context, before.spec, updated_spec(before.spec, flags, known), flags)
        notices = await context.client.volumes.notices(updated_spec(before.spec, flags, known))
        service = await services.update(flags.service, lambda spec: with_its_image(updated_spec(spec, flags, known)))
    return await waiting.report_change(context, service, wait_options, rollback=flags.rollback, notices=notices)


def _rollback_arguments(parser: Parser) -> None:
    _service(parser)
    add_waiting(parser)


async def _rollback(context: Context, flags: argparse.Namespace) -> Outcome:
    wait_options = WaitOptions(flags)
    service = await context.client.services.rollback(flags.service)
    return await waiting.report_change(context, service, wait_options, rollback=True)


async def _list(context: Context, flags: argparse.Namespace) -> None:
    await print_services(context, await context.client.services.list(), flags)


async def print_services(context: Context, services: tuple[Service, ...], flags: argparse.Namespace) -> None:
    services = apply_filters(services, flags.filter, SERVICE_KEYS)
    ids = tuple(service.id for service in services)
    needed = ids and not (flags.json or flags.quiet)
    statuses = await context.client.services.statuses(ids) if needed else ()
    if flags.format:  # Hide the count of tasks on unreachable nodes, because scripts compare the output literally.
        statuses = tuple(replace(status, unknown=0) for status in statuses)
    show_list(context, flags, services, SERVICE_HEADER, service_rows(services, statuses, no_trunc=flags.no_trunc))


def _ps_arguments(parser: Parser) -> None:
    _services(parser)
    task_listing(parser)


async def _ps(context: Context, flags: argparse.Namespace) -> Outcome:
    services: list[Service] = []
    outcome = Outcome.OK
    for ref in flags.services:
        try:
            services.append(await context.client.services.get(ref))
        except NotFound as error:
            report(context.output, error)
            outcome = outcome or outcome_of(error)
    if services:
        await print_tasks_of(context, services, flags)
    return outcome


async def print_tasks_of(context: Context, services: Iterable[Service], flags: argparse.Namespace) -> None:
    """Print the services' tasks, and warn if a service's tasks run different images."""
    services = tuple(services)
    found = await context.client.tasks.list_with_specs(Filters(service_ids=tuple(service.id for service in services)))
    await print_tasks(context, services, found.tasks, flags)
    if flags.json or flags.quiet or flags.format:
        return
    for service in services:
        images = different_images((task for task in found.tasks if task.service_id == service.id), found.specs)
        if images:
            context.output.note(f"tasks of {service.name} run different images: {images}")
    failed = newest_failure(found.tasks)
    for line in await context.client.last_log_lines(failed) if failed else ():
        context.output.note(clean(f"last log line of {failed}: {line}"))


async def print_tasks(
    context: Context, services: Iterable[Service], tasks: tuple[Task, ...], flags: argparse.Namespace
) -> None:
    names: dict[ServiceId, str] = {}
    if not flags.no_resolve:
        names = {service.id: service.name for service in services}
    all_nodes = () if flags.json or flags.quiet else await context.nodes()
    nodes = {} if flags.no_resolve else {node.id: node.name for node in all_nodes}
    # With --format, don't annotate the states, because scripts compare them literally.
    node_states = {} if flags.format else unreachable_nodes(all_nodes)
    if flags.filter:
        all_names = {service.id: service.name for service in services}
        tasks = apply_filters(tasks, flags.filter, task_keys(all_names, nodes or await context.node_names()))
    ordered = sort_tasks(tasks, names)
    now = context.clock.wall()
    rows = task_rows(ordered, names=names, nodes=nodes, now=now, no_trunc=flags.no_trunc, node_states=node_states)
    show_list(context, flags, ordered, TASK_HEADER, rows)


def _inspect_arguments(parser: Parser) -> None:
    _service(parser)
    add_flag(parser, "-a", "--all", help="include stopped tasks")
    add_inspect_flags(parser)
    add_resolve(parser)


async def _inspect(context: Context, flags: argparse.Namespace) -> None:
    service = await context.client.services.get(flags.service)
    if not show_page(context, flags, service, lambda: service_page(service)):
        return
    tasks = await context.client.tasks.list(Filters(service_ids=(service.id,)))
    listed = tuple(task for task in tasks if flags.all or task.status.state <= TaskState.RUNNING)
    if listed:
        context.output.line()
        flags.quiet, flags.no_trunc, flags.filter = False, False, []
        await print_tasks(context, [service], listed, flags)


def _scale_arguments(parser: Parser) -> None:
    parser.add_argument(
        "scales", nargs="+", metavar="SERVICE=REPLICAS", help="service name and its new number of replicas"
    )
    add_waiting(parser)


async def _scale(context: Context, flags: argparse.Namespace) -> Outcome:
    wait_options = WaitOptions(flags)
    wanted = [_parse_scale(argument) for argument in flags.scales]
    scaled: list[tuple[Service, tuple[str, ...]]] = []
    outcome = Outcome.OK
    for ref, replicas in wanted:
        try:
            spec = (await context.client.services.get(ref)).spec
            notices = await context.client.volumes.notices(replace(spec, mode=Replicated(replicas=replicas)))
            scaled.append((await context.client.services.scale(ref, replicas), notices))
        except SwarmError as error:
            report(context.output, error)
            outcome = outcome or outcome_of(error)
    for service, notices in scaled:
        result = await waiting.report_change(context, service, wait_options, notices=notices)
        outcome = outcome or result
    return outcome


def _parse_scale(argument: str) -> tuple[str, int]:
    ref, equals, replicas = argument.rpartition("=")
    if not equals or not ref:
        raise UsageError(f"{argument!r} is not SERVICE=REPLICAS", "for example, web=6")
    return ref, parsing.parse_int(replicas, argument)


def _logs_arguments(parser: Parser) -> None:
    parser.add_argument("refs", nargs="*", metavar="SERVICE|TASK", help="ID, service name, or ID prefix")
    add_list(parser, "--node", metavar="NODE", help="show logs of all tasks on this node")
    add_flag(parser, "-f", "--follow", help="follow new lines until interrupted")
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
    add_flag(parser, "-t", "--timestamps", help="show timestamps")
    add_flag(parser, "--raw", help="show lines without the task's name")
    add_flag(parser, "--no-resolve", help="show IDs instead of names")
    add_flag(
        parser,
        "--no-task-ids",
        "--no-trunc",
        help="accepted for Docker compatibility, with no effect: tasks are always shown by name, and "
        "lines are never truncated",
    )


async def _logs(context: Context, flags: argparse.Namespace) -> Outcome:
    from swarmbus.cli.formatting.log_view import LogView, sort_by_time  # noqa: PLC0415 - loaded only to read logs

    if not flags.refs and not flags.node:
        raise UsageError("no log source was specified", "specify a service, a task, or --node NODE")
    tail = -1 if flags.tail == "all" else parsing.parse_int(flags.tail, "--tail")
    since = 0.0
    if flags.since is not None:
        since = parsing.moment(flags.since, "--since", now=context.clock.wall())
    services: list[str] = []
    tasks: list[str] = []
    for ref in flags.refs:
        await _resolve_log_source(context, ref, services, tasks)
    nodes = [(await context.client.nodes.get(ref)).id for ref in flags.node]
    known = () if flags.no_resolve else await context.client.services.list(stale=True)
    view = LogView(
        context.output,
        services={service.id: service.name for service in known},
        nodes=await context.node_names(resolve=not flags.no_resolve),
        timestamps=flags.timestamps,
        raw=flags.raw,
    )
    batches = context.client.log_batches(
        services=services, tasks=tasks, nodes=nodes, follow=flags.follow, tail=tail, since=since
    )
    context.output.on_interrupt = "stopped following logs"
    async with (
        context.until_output_closed(),
        aclosing(batches),
        aclosing(sort_by_time(batches, tail=tail, follow=flags.follow)) as ordered,
    ):
        async for batch in ordered:
            view.show(batch)
    return Outcome.FAILED if view.incomplete else Outcome.OK


async def _resolve_log_source(context: Context, ref: str, services: list[str], tasks: list[str]) -> None:
    """Resolve a reference as a service, or else as a task, and append its ID to the matching list."""
    try:
        services.append((await context.client.services.get(ref)).id)
    except NotFound:
        with contextlib.suppress(NotFound):
            tasks.append((await context.client.tasks.get(ref)).task.id)
            return
        raise


async def _remove(context: Context, flags: argparse.Namespace) -> Outcome:
    return await context.each(flags.services, context.client.services.remove)


async def _pause(context: Context, flags: argparse.Namespace) -> Outcome:
    return await context.each(flags.services, context.client.services.pause)


async def _resume(context: Context, flags: argparse.Namespace) -> Outcome:
    return await context.each(flags.services, context.client.services.resume)


COMMANDS = (
    Command(
        name="create",
        summary="create a service and wait until it converges",
        arguments=_create_arguments,
        run=_create,
        tail=Tail.ARGUMENTS,
        usage="[IMAGE [COMMAND…] | -- COMMAND…]",
    ),
    Command(
        name="ls", summary="list services", arguments=filtered_listing(*SERVICE_KEYS), run=_list, aliases=("list",)
    ),
    Command(name="ps", summary="list the tasks of services", arguments=_ps_arguments, run=_ps),
    Command(name="inspect", summary="show a service and its tasks", arguments=_inspect_arguments, run=_inspect),
    Command(
        name="update",
        summary="update a service and wait until it converges",
        arguments=_update_arguments,
        run=_update,
        tail=Tail.DASHED,
        usage="SERVICE [-- COMMAND…]",
    ),
    Command(
        name="rollback",
        summary="roll back a service to its previous spec and wait until it converges",
        arguments=_rollback_arguments,
        run=_rollback,
    ),
    Command(name="pause", summary="pause service updates", arguments=_services, run=_pause),
    Command(name="resume", summary="resume paused updates", arguments=_services, run=_resume),
    Command(name="scale", summary="set the number of replicas of services", arguments=_scale_arguments, run=_scale),
    Command(name="logs", summary="show task logs", arguments=_logs_arguments, run=_logs, aliases=("log",)),
    Command(
        name="rm",
        summary="remove services and their tasks immediately",
        arguments=_services,
        run=_remove,
        aliases=("remove",),
    ),
)
