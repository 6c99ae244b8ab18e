"""Redacts cluster objects by user role. Only admins see join tokens and registry logins, and viewers don't see
potentially sensitive values.

The gateway applies this module to every response to a non-admin user. The web process applies it to everything that it
reads for an anonymous client, who sees no more than a viewer.

Invariant: a viewer never receives secrets, the contents of configs and resources, the values of environment variables,
driver options, and HTTP headers, metric and status commands, command arguments, or a hash of any of these. Names, other
labels, numbers, and states remain visible.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Container, Mapping
from functools import cache, partial
from typing import Any, get_args

import msgspec

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.messages.control import Filters, ObjectEvent, ObjectEvents
from swarmbus.kit.model.apps.app import AttachmentRequest, Variable
from swarmbus.kit.model.extensions import ResourceSpec
from swarmbus.kit.model.networking.ingress import HEADER_OPTIONS, LABELS
from swarmbus.kit.model.objects import JoinTokens
from swarmbus.kit.model.objects_part import list_public_resource_kinds, list_sensitive_labels
from swarmbus.kit.model.scaling_specs import METRIC_LABEL
from swarmbus.kit.model.security.credential_text import redact_credentials
from swarmbus.kit.model.security.secret_fingerprints import (
    FINGERPRINT,
    REDACTED_FINGERPRINT,
    REDACTED_VALUE,
    REJECTED_FINGERPRINT_LABEL,
    without_fingerprints,
)
from swarmbus.kit.model.security.system_secrets import has_system_label
from swarmbus.kit.model.security.users import KIND, UserRole
from swarmbus.kit.model.spec_edits import without_keys
from swarmbus.kit.model.specs import SecretSpec
from swarmbus.kit.model.stacks import DEPLOYED_LABEL
from swarmbus.kit.model.task_declarations import DECLARATION_LABEL
from swarmbus.kit.model.workloads.task_reports import STATUS_COMMAND_LABEL
from swarmbus.kit.state.tables import Table, decode_object, encode_object

_RECORD_MODULE = re.compile(r"swarmbus\.(kit\.model\.|features\.\w+\.(?!messages\b))")
"""Matches the modules whose types can have sensitive fields: the model, and all of a feature except its messages."""
SENSITIVE_FIELDS = frozenset(
    {
        "env", "command", "test", "args", "options", "driver_options", "volume_driver_options", "mount_flags",
        "context", "metrics", "request_headers", "response_headers", "data", "payload", "registry_auth", "before",
        "after",
    }
)  # fmt: skip
"""The names of the model fields whose values are hidden from viewers."""
_HASH_LABELS = frozenset({FINGERPRINT, REJECTED_FINGERPRINT_LABEL, DEPLOYED_LABEL, DECLARATION_LABEL})
"""The labels with a hash of sensitive values, which a viewer could use to guess a weak password.

A system task's declaration also repeats its arguments, such as a backup's destination.
"""


def redact_field(name: str, value: Any, placeholder: str = REDACTED_VALUE) -> Any:
    """Return the redacted value of a non-empty sensitive field, which can also be in its JSON form."""
    match name, value:
        case _, dict():
            return dict.fromkeys(value, placeholder)
        case "env", [*lines]:
            redacted = [f"{line.partition('=')[0]}={placeholder}" for line in lines]
        case "command" | "test", [executable, *arguments]:
            redacted = [executable, placeholder] if arguments else [executable]
        case "request_headers" | "response_headers", [*rules]:
            parts = (rule.partition(":") for rule in rules)
            redacted = [f"{header}: {placeholder}" if text.strip() else header + colon for header, colon, text in parts]
        case _, [*_]:
            redacted = [placeholder]
        case _:
            return value[:0] if name in {"data", "payload", "registry_auth"} else placeholder
    return type(value)(redacted)


def check_viewer_filters(filters: Filters) -> None:
    """Reject a filter on the value of a sensitive label, because the result would confirm a guess."""
    for key, value in (*filters.labels.items(), *filters.node_labels.items()):
        if value and is_sensitive_label(key):
            raise InvalidArgument.at("filters.labels", "cannot match a sensitive value", key, "filter by the key alone")


def is_sensitive_label(key: str) -> bool:
    """Return whether a label's value is hidden from viewers, on any type of object."""
    is_header = key.startswith(LABELS) and key.rpartition(".")[2] in HEADER_OPTIONS
    is_command = key.startswith(METRIC_LABEL) or key == STATUS_COMMAND_LABEL
    return is_header or is_command or key in _HASH_LABELS or key in list_sensitive_labels()


def _redact_labels(labels: dict[str, str]) -> dict[str, str]:
    redacted = without_keys(labels, *_HASH_LABELS)
    for key in filter(is_sensitive_label, redacted):
        field = "request_headers" if key.startswith(LABELS) else "metrics"
        redacted[key] = "\n".join(redact_field(field, redacted[key].split("\n")))
    return redacted


_EXEC_CAUSE_PREFIX = "exec: runs "
"""The prefix of an event cause that contains a command. See the dispatcher's ``describe_exec_action``."""


def redact_exec_command(cause: str) -> str:
    return f"{_EXEC_CAUSE_PREFIX}a command" if cause.startswith(_EXEC_CAUSE_PREFIX) else cause


_CAUSE: Mapping[str, Callable[[Any], object]] = {"cause": redact_exec_command}
_VALUES: Mapping[str, Callable[[Any], object]] = {
    **{name: partial(redact_field, name) for name in SENSITIVE_FIELDS},
    "labels": _redact_labels,
    "url": redact_credentials,
}
_LOGINS: Mapping[str, Callable[[Any], object]] = {"registry_auth": _VALUES["registry_auth"]}
_APP_VALUES: Mapping[str, Callable[[Any], object]] = {
    "value": partial(redact_field, "value"),
    "templates": partial(redact_field, "templates"),
    "derivation": lambda _: None,
}
_ALWAYS_INSPECTED = frozenset({JoinTokens, ObjectEvent})
"""The record types that are inspected for every non-admin user."""


def redact_for_role[ValueT](role: UserRole, value: ValueT) -> ValueT:
    return value if role is UserRole.ADMIN else _redact(value, role is UserRole.VIEWER)


def needs_no_redaction(role: UserRole, kind: type[msgspec.Struct]) -> bool:
    """Return whether responses of this type never need redaction for a role."""
    return role is UserRole.ADMIN or not _may_need_redaction(kind, role is UserRole.VIEWER)


def may_have_fingerprints(body: bytes) -> bool:
    """Return whether an encoded reply may contain a fingerprint (a hash of a secret's data), without decoding it."""
    return FINGERPRINT.encode() in body or REJECTED_FINGERPRINT_LABEL.encode() in body


def without_system_fingerprints(value: Any, system: Container[str]) -> Any:
    """Return a reply without the fingerprints of system secrets.

    A fingerprint is a hash of the secret's data, so an operator could use it to guess a weak value.
    """
    match value:
        case SecretSpec(annotations=annotations):
            if annotations.name.lower() not in system and not has_system_label(annotations.labels):
                return value
            placeholder = {FINGERPRINT: REDACTED_FINGERPRINT} if FINGERPRINT in annotations.labels else {}
            labels = {**without_fingerprints(annotations.labels), **placeholder}
            return msgspec.structs.replace(value, annotations=msgspec.structs.replace(annotations, labels=labels))
        case ObjectEvent() if Table(value.table) is Table.SECRET:
            new, old = (
                data and encode_object(without_system_fingerprints(decode_object(Table.SECRET, data), system))
                for data in (value.object, value.old)
            )
            return msgspec.structs.replace(value, object=new, old=old)
        case msgspec.Struct():
            fields = {
                name: without_system_fingerprints(getattr(value, name), system) for name in value.__struct_fields__
            }
            return msgspec.structs.replace(value, **fields)
        case tuple():
            return tuple(without_system_fingerprints(each, system) for each in value)
        case _:
            return value


def _redact(value: Any, without_values: bool) -> Any:
    match value:
        case JoinTokens():
            return msgspec.structs.replace(value, worker="", manager="")
        case ObjectEvent():
            redact_encoded = partial(_redact_encoded_object, Table(value.table), without_values=without_values)
            return msgspec.structs.replace(value, object=redact_encoded(value.object), old=redact_encoded(value.old))
        case ResourceSpec(kind=kind) if kind == KIND or kind in list_public_resource_kinds():
            # Users need no redaction, because a public key or token digest grants no access.
            return value
        case msgspec.Struct():
            return _redact_fields(value, without_values)
        case tuple():
            return tuple([_redact(each, without_values) for each in value])
        case dict():
            return {key: _redact(each, without_values) for key, each in value.items()}
        case _:
            return value


def _redact_fields(value: msgspec.Struct, without_values: bool) -> msgspec.Struct:
    changed = {}
    for name, change in _field_redactors(type(value), without_values):
        old = getattr(value, name)
        if old and (new := change(old)) is not old:
            changed[name] = new
    return msgspec.structs.replace(value, **changed) if changed else value


@cache
def _field_redactors(
    kind: type[msgspec.Struct], without_values: bool
) -> tuple[tuple[str, Callable[[Any], object]], ...]:
    """Return the fields of a record type that may need redaction, each with the function that redacts it.

    The result is cached, which speeds up long task lists.
    """
    hidden = _get_sensitive_field_redactors(kind, without_values)
    redact_nested = partial(_redact, without_values=without_values)
    return tuple(
        (field.name, hidden.get(field.name, redact_nested))
        for field in msgspec.structs.fields(kind)
        if field.name in hidden or _may_need_redaction(field.type, without_values)
    )


def _get_sensitive_field_redactors(
    kind: type[msgspec.Struct], without_values: bool
) -> Mapping[str, Callable[[Any], object]]:
    if kind in {Variable, AttachmentRequest}:
        return _APP_VALUES if without_values else {}
    if _RECORD_MODULE.match(kind.__module__):
        return _VALUES if without_values else _LOGINS
    return _CAUSE if without_values and kind is ObjectEvents else {}


@cache
def _may_need_redaction(kind: Any, without_values: bool) -> bool:
    if kind in _ALWAYS_INSPECTED:
        return True
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        return bool(_field_redactors(kind, without_values))
    return any(_may_need_redaction(part, without_values) for part in get_args(kind))


def _redact_encoded_object(table: Table, data: bytes, *, without_values: bool) -> bytes:
    return encode_object(_redact(decode_object(table, data), without_values)) if data else data
