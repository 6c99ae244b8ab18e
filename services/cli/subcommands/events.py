"""``swarmctl events``: prints one line for each change to an object, until interrupted."""

from __future__ import annotations

import argparse
from collections.abc import Container, Mapping
from contextlib import aclosing

from swarmbus.cli.formatting.json_view import serialize_json_for_stdout, to_json_value
from swarmbus.cli.formatting.output import replace_control_chars
from swarmbus.cli.formatting.tables import format_task_name
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.parser import (
    add_json_flag,
    argument,
    boolean_flag,
    repeatable_flag,
)
from swarmbus.client.watch import ObjectChange
from swarmbus.kit.model import parsing
from swarmbus.kit.model.actors import format_actor
from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.objects import Node, Object, Service, Task
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.node_status_messages import format_node_state
from swarmbus.kit.model.storage.local_volumes import is_background_copy
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.state.tables import Table, get_unique_name
from swarmbus.spec.error_collector import ErrorCollector


@declare_command(
    "events",
    "stream changes to nodes, services, tasks, and other objects",
    repeatable_flag("--type", metavar="TYPE", help="show only events for this object type: node, service, task, …"),
    repeatable_flag("--service", metavar="SERVICE", help="show only events for this service and its tasks"),
    argument(
        "--since",
        default="0",
        metavar="WHEN",
        help="also show past events, since a duration ago (such as 10m) or after a version number of the cluster state",
    ),
    boolean_flag("--no-follow", help="exit after showing past events"),
    boolean_flag("--once", help="exit after the first event"),
    add_json_flag,
)
async def _stream_events(context: Context, flags: argparse.Namespace) -> None:
    reading = ErrorCollector()
    tables = reading.parse_each(parsing.make_enum_parser(Table), flags.type, "--type")
    version = int(flags.since) if flags.since.isdecimal() else 0
    since = 0.0
    if not flags.since.isdecimal():
        since = context.clock.wall() - reading.parse_or_default(parsing.parse_duration_s, flags.since, "--since", 0.0)
    reading.raise_if_errors()
    context.output.on_interrupt = "stopped following events"
    changes = context.client.watch(
        tables=tables,
        services=flags.service,
        version=version,
        since=since,
        follow=not flags.no_follow,
        with_old=not flags.json,
    )
    known = () if flags.json else await context.client.services.list(stale=True)
    nodes, services = {} if flags.json else await context.fetch_node_names(), {each.id: each.name for each in known}
    background = {each.id for each in known if is_background_copy(each.spec.task)}
    for_script = not context.output.out.isatty()
    async with context.until_output_closed(), aclosing(changes):
        async for change in changes:
            _update_name_lookups(change.object, nodes, services)
            if isinstance(change.object, Service) and is_background_copy(change.object.spec.task):
                background.add(change.object.id)
            if not (flags.json or flags.service) and is_routine_run(change, background):
                continue
            context.output.print_message(
                serialize_json_for_stdout(to_json_value(change))
                if flags.json
                else format_event_line(change, nodes, services, for_script=for_script)
            )
            context.output.out.flush()
            if flags.once:
                break


def is_routine_run(change: ObjectChange, background: Container[ServiceId]) -> bool:
    """Return whether a change is only the progress of one of these jobs, which run as often as every minute."""
    match change.object:
        case Task() as task:
            return task.service_id in background and task.status.state not in {TaskState.FAILED, TaskState.REJECTED}
        case Service() as job:
            return job.id in background and isinstance(change.old, Service) and change.old.spec == job.spec
        case _:
            return False


def _update_name_lookups(changed: Object, nodes: dict[NodeId, str], services: dict[ServiceId, str]) -> None:
    """Update the name lookup tables from a changed object.

    The object may be missing from them, because it is new or was removed before this command started.
    """
    if isinstance(changed, Service):
        services[changed.id] = changed.name
    elif isinstance(changed, Node) and changed.description.hostname:
        nodes[changed.id] = changed.name


def format_event_line(
    change: ObjectChange, nodes: Mapping[NodeId, str], services: Mapping[ServiceId, str], *, for_script: bool
) -> str:
    """Format an event: version, time, object, action, and resulting state."""
    changed, actor = change.object, format_actor(change.actor, nodes, change.account, for_script=for_script)
    parts = (
        str(change.version),
        # Prefer the time of the event to the object's update time, which for a removed object is earlier than the
        # removal.
        format_timestamp(change.at or changed.meta.updated_at),
        change.table.value,
        change.action,
        changed.id,
        format_task_name(changed, services[changed.service_id], nodes)
        if isinstance(changed, Task) and changed.service_id in services
        else "",
        _format_object_state(changed),
        f"by {actor}" + (f" ({change.cause})" if change.cause else "") if change.actor else "",
    )
    return replace_control_chars("  ".join(part for part in parts if part))


def _format_object_state(changed: Object) -> str:
    match changed:
        case Task():
            error = f": {changed.status.error}" if changed.status.error else ""
            return f"{changed.status.state.name.lower()}, desired {changed.desired_state.name.lower()}{error}"
        case Node():
            name, state = changed.description.hostname, format_node_state(changed).lower()
            return f"{name} {state}, {changed.spec.availability.value}"
        case _:
            return get_unique_name(changed)


COMMANDS = (_stream_events,)
