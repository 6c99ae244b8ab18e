"""Generates docs/internals/protocol.md from the message classes. tests/tidy/pages.py writes the file."""

from __future__ import annotations

import inspect
import textwrap
from pathlib import Path
from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin, get_type_hints

from swarmbus.kit.bus.api import Meta
from swarmbus.kit.messages.method import ANYONE, MANAGER, PROTOCOL, WORKER, Call, Feed, Owner
from swarmbus.kit.messages.registry import METHODS
from swarmbus.kit.model.value import Value
from swarmbus.supervisor.core.plan import FEATURE_PROCESSES, get_process_package

PAGE = Path(__file__).parents[2] / "docs" / "internals" / "protocol.md"

HEAD = f"""# Protocol bus/{PROTOCOL}

This page lists every message that is sent between processes. `make docs` generates it from `services/kit/messages`
and from each feature's `methods.py`, and a test checks that it is up to date.

Each ZeroMQ frame is one msgpack array, `[type, …]`. A message body is a msgpack map of the fields listed below. A field
that equals its default is omitted. If a required field is missing, the message is rejected with that field's path.
Unknown fields are ignored, except in a user's write request, because ignoring a field there would change what the user
requested.

A connection starts with HELLO and WELCOME frames, which carry the certificates. Over TCP, no other request is handled
until the peer's certificate has been checked against the CURVE key of the connection.

A busy connection combines up to 64 frames, and up to 32 KiB, in one BATCH frame (type 7). A peer receives batches only
after it has sent one. A client that supports them sends an empty batch after WELCOME, and the listener responds with
another. Older listeners ignore it, like every unknown type below 16.

In the tables below:

- The *callers* column shows who can call a method over the network. *Managers*, *workers*, and *nodes* are identified
  by their certificates. *Anyone* includes a host that is joining. *Local* methods are available only between the
  processes of one node.
- The *leader* column marks methods that only the leader handles. Other managers forward or redirect them.
- A response marked *in parts* can be larger than one frame. If the caller specifies a flow control window, as it does
  for a stream, it receives several responses, each with some of the entries. Other callers receive a single response,
  provided that it fits in a frame.

A long message in a stream is also split, and every part except the last sets `more_follows`.
"""


CALLER_LABELS = (
    (frozenset({ANYONE}), "anyone"),
    (frozenset({MANAGER, WORKER}), "nodes"),
    (frozenset({MANAGER}), "managers"),
    (frozenset({WORKER}), "workers"),
    (frozenset(), "local"),
)
COLUMNS = 118


def render() -> str:
    """Return the whole page."""
    parts = [HEAD]
    values: dict[type[Value], None] = {Meta: None}
    protocols: dict[str, list[str]] = {}
    for method in METHODS:
        protocols.setdefault(method.name.split(".")[0], []).append(_row(method))
        for kind in _types(method):
            _collect(kind, values)
    for name, rows in protocols.items():
        parts.append(f"\n## {name}\n\n| method | kind | request | response | owner | callers | leader |")
        parts += ["|---|---|---|---|---|---|---|", *rows]
    parts.append("\n## Messages and values\n")
    parts.extend(_value(kind) for kind in sorted(values, key=lambda kind: kind.__name__))
    return "\n".join(parts).rstrip() + "\n"


def _types(method: Any) -> tuple[type[Value], ...]:
    if isinstance(method, Call):
        return method.request, method.reply
    if isinstance(method, Feed):
        return method.request, method.item
    return (method.message,)


def _row(method: Any) -> str:
    kind = type(method).__name__.lower()
    types = [f"{kind.__name__}" for kind in _types(method)]
    response = f"stream of {types[1]}" if isinstance(method, Feed) else types[1] if len(types) > 1 else "none"
    if getattr(method, "in_parts", False):
        response += " in parts"
    callers = next(label for roles, label in CALLER_LABELS if roles <= method.roles)
    leader = "yes" if getattr(method, "leader", False) else ""
    return (
        f"| `{method.name}` | {kind} | {types[0]} | {response} | {_get_process_name(method)} | {callers} | {leader} |"
    )


def _get_process_name(method: Any) -> str:
    if method.owner is not Owner.FEATURE:
        return method.owner
    module = _types(method)[0].__module__
    return next(name for name in FEATURE_PROCESSES if module.startswith(f"{get_process_package(name)}."))


def _collect(kind: Any, values: dict[type[Value], None]) -> None:
    if isinstance(kind, type) and issubclass(kind, Value):
        if kind in values and kind is not Meta:
            return
        values[kind] = None
        for hint in get_type_hints(kind).values():
            _collect(hint, values)
        return
    for argument in get_args(kind):
        _collect(argument, values)


def _value(kind: type[Value]) -> str:
    doc = " ".join((inspect.getdoc(kind) or "").split())
    hints, names = get_type_hints(kind), zip(kind.__struct_fields__, kind.__struct_encode_fields__, strict=True)
    fields = [f"`{wire_name}`: {_format_type(hints[name])}" for name, wire_name in names]
    listed = "; ".join(fields) or "no fields"
    entry = f"**{kind.__name__}**: {doc} {listed}."
    return textwrap.fill(
        entry, COLUMNS, initial_indent="- ", subsequent_indent="  ", break_long_words=False, break_on_hyphens=False
    )


def _format_type(hint: Any) -> str:
    if hint is Ellipsis:
        return "..."
    if isinstance(hint, type) and not get_args(hint):
        return hint.__name__
    # format unions explicitly, because their text differs between Python versions
    if get_origin(hint) in {Union, UnionType}:
        return " | ".join("None" if part is NoneType else _format_type(part) for part in get_args(hint))
    return str(hint).replace("typing.", "").replace("swarmbus.kit.", "").split("[")[0].split(".")[-1] + (
        "[" + ", ".join(_format_type(argument) for argument in get_args(hint)) + "]" if get_args(hint) else ""
    )
