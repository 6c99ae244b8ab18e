"""``swarmctl history``: shows an object's changes and the user or component that made each one."""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Mapping
from typing import Any

from swarmbus.cli.formatting.json_view import serialize_json_for_stdout, to_json, to_json_value
from swarmbus.cli.formatting.output import replace_control_chars
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command, with_extensions
from swarmbus.cli.framework.parser import (
    UsageError,
    add_json_flag,
    add_no_trunc_flag,
    argument,
    boolean_flag,
)
from swarmbus.kit.messages.control import ObjectEvent, ObjectEvents
from swarmbus.kit.model import parsing
from swarmbus.kit.model.actors import format_actor
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Object
from swarmbus.kit.model.status.short_references import SHORT_ID, shorten_references
from swarmbus.kit.model.status.status_text import format_status_message
from swarmbus.kit.model.syntax.flatten import flatten_json
from swarmbus.kit.model.syntax.image_names import format_image
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.model.text import truncate
from swarmbus.kit.state.tables import Table, decode_object, get_unique_name

CHANGES_MAX = 12
"""The maximum number of changed fields to show per event."""
VALUE_MAX = 60
EPOCH_MIN_S = 1e9
"""A number of seconds above this is displayed as a timestamp instead of a duration. It is about 30 years."""
_BOOKKEEPING = ("meta", "previous_spec", "previous_spec_version")
"""The fields to omit from the output, because they change only together with another field that is shown."""


@declare_command(
    "history",
    "show an object's change history, or an application's releases",
    argument(
        "ref",
        nargs="?",
        metavar="OBJECT",
        help="ID, name, or ID prefix of any object, including a removed one; or an application",
    ),
    boolean_flag("-r", "--related", help="include the tasks of a service or node"),
    argument(
        "--last",
        default="50",
        metavar="NUMBER",
        help="number of most recent changes (transactions) to show (default 50)",
    ),
    add_json_flag,
    add_no_trunc_flag,
)
async def _show_history(context: Context, flags: argparse.Namespace) -> None:
    if flags.ref is None:
        raise UsageError("missing: OBJECT", "see `swarmctl history --help`")
    limit = parsing.parse_int(flags.last, "--last", least=1)
    reply = await context.client.history(flags.ref, related=flags.related, limit=limit)
    if flags.json:
        context.output.print_line(to_json([transaction_to_json(step) for step in reply.steps]))
        return
    nodes = await context.fetch_node_names()
    is_short = context.output.should_shorten(context.output.out)
    for_script = not context.output.out.isatty()
    for step in reply.steps:
        for line in format_transaction_lines(
            step, nodes, is_short=is_short, no_trunc=flags.no_trunc, for_script=for_script
        ):
            context.output.print_message(replace_control_chars(line))
    if not reply.steps:
        context.output.print_to_stderr(f"no changes since version {reply.since}, where the audit log starts")


def format_transaction_lines(
    step: ObjectEvents,
    nodes: Mapping[NodeId, str],
    *,
    is_short: bool,
    no_trunc: bool,
    for_script: bool,
) -> Iterator[str]:
    """Yield the lines of one transaction: the time and actor, then each object's changes."""
    actor = format_actor(step.actor, nodes, step.account, for_script=for_script) or "unknown"
    yield f"{step.version}  {format_timestamp(step.at)}  {actor}: {step.cause or 'unknown'}"
    for event in step.events:
        changed_object = _decode_event_object(event, event.object)
        assert changed_object is not None
        yield f"    {event.action} {event.table} {get_unique_name(changed_object) or changed_object.id}"
        for change in format_field_changes(event, is_short=is_short, no_trunc=no_trunc)[:CHANGES_MAX]:
            yield f"        {change}"


def format_field_changes(event: ObjectEvent, *, is_short: bool, no_trunc: bool) -> list[str]:
    """Return one line for each field that an update changed, in the form ``path: before → after``."""
    old, new = _decode_event_object(event, event.old), _decode_event_object(event, event.object)
    if old is None or new is None or event.action != "update":
        return []
    before, after = dict(flatten_json(to_json_value(old))), dict(flatten_json(to_json_value(new)))
    paths = [path for path in dict.fromkeys((*before, *after)) if path.partition(".")[0] not in _BOOKKEEPING]
    changed = [
        (path, *_list_difference(before.get(path), after.get(path)))
        for path in paths
        if before.get(path) != after.get(path)
    ]
    lines = []
    for path, *values in changed:
        if all(map(_is_empty, values)):
            continue
        texts = [_format_value(_to_display_value(path, each)) for each in values]
        if is_short:
            texts = [_shorten_value(path, each, texts) for each in texts]
        if not no_trunc:
            texts = [truncate(each, VALUE_MAX) for each in texts]
        lines.append(f"{path}: {' → '.join(texts)}")
    return lines


def _shorten_value(path: str, text: str, others: list[str]) -> str:
    if path.endswith("container.image"):
        return format_image(text, *others)
    if path in {"node_id", "service_id"}:
        return text[:SHORT_ID]
    return shorten_references(text) if path.partition(".")[0] in {"reason", "status", "update_status"} else text


def _to_display_value(path: str, value: object) -> object:
    is_status_text = path in {"reason", "status.message", "update_status.message"}
    return format_status_message(value) if is_status_text and isinstance(value, str) else value


def transaction_to_json(step: ObjectEvents) -> dict[str, Any]:
    """Return a transaction for JSON, with its objects decoded."""
    events = [
        {
            "action": e.action,
            "table": e.table,
            "old": to_json_value(_decode_event_object(e, e.old)),
            "new": to_json_value(_decode_event_object(e, e.object)),
        }
        for e in step.events
    ]
    return {"version": step.version, "at": step.at, "actor": step.actor, "cause": step.cause, "events": events}


def _decode_event_object(event: ObjectEvent, data: bytes) -> Object | None:
    return decode_object(Table(event.table), data) if data else None


def _list_difference(old_value: Any, new_value: Any) -> tuple[Any, Any]:
    """Reduce two lists to their removed and added items, unless they differ only in order."""
    if isinstance(old_value, list) and isinstance(new_value, list):
        removed, added = (
            [each for each in old_value if each not in new_value],
            [each for each in new_value if each not in old_value],
        )
        return (removed, added) if removed or added else (old_value, new_value)
    return old_value, new_value


def _is_empty(value: Any) -> bool:
    return value is None or value in ("", [], {})


def _format_value(value: Any) -> str:
    if _is_empty(value):
        return "nothing"
    if isinstance(value, float) and value > EPOCH_MIN_S:
        return format_timestamp(value)
    if isinstance(value, list) and all(isinstance(each, dict) for each in value):
        value = ", ".join(
            " ".join(f"{name}={field_value}" for name, field_value in flatten_json(each) if field_value)
            for each in value
        )
    return value if isinstance(value, str) else serialize_json_for_stdout(value)


COMMANDS = (with_extensions(_show_history),)
