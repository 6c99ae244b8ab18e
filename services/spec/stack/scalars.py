"""Parses simple values in a stack file: strings, booleans, durations, commands, variables, and labels."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping

from swarmbus.kit.model import parsing
from swarmbus.spec.error_collector import Parse, ValueT
from swarmbus.spec.stack.yaml_nodes import YamlElement
from swarmbus.spec.value_types import parse_bool

_TOKEN_PART = r"""\\.|'[^']*'|"(?:\\.|[^"\\])*"|[^\s\\'"]"""
_TOKEN_OR_COMMENT = re.compile(rf"(?P<word>(?!\#)(?:{_TOKEN_PART})+)|\#[^\n]*", re.DOTALL)
NAMING_KEYS = frozenset({"name", "external"})
"""Keys that identify a cluster object instead of configuring it."""
_REWRITTEN_NUMBER = re.compile(r"0\d+|\d+\.\d*0")
"""Matches the numbers that Docker converts, such as 0644 to 420, and 1.10 to 1.1."""


def get_text_or_empty(element: YamlElement | None) -> str:
    return "" if element is None else element.as_text()


def parse_octal_mode(value: str, path: str) -> int:
    """Parse permission bits: an octal number with an optional 0 or 0o prefix."""
    digits = value.removeprefix("0o")
    if not re.fullmatch(r"[0-7]+", digits):
        parsing.reject_value(path, "is not an octal number", value, "for example, 0440")
    return int(digits, 8)


def parse_file_mode(element: YamlElement | None, default: int) -> int:
    """Parse permission bits. YAML reads a number without a leading 0 as decimal, so ambiguous values are rejected."""
    if element is None:
        return default
    digits = element.as_text()
    if not element.is_number or not re.fullmatch(r"[1-9]\d{0,8}", digits):
        return element.parse_or_default(parse_octal_mode, default)
    if set(digits) <= set("01234567"):
        element.add_error(
            "is a decimal number in YAML", digits, f"use 0{digits}, or 0{int(digits):o} if you meant decimal"
        )
    return int(digits)


def reconcile_legacy_limit(element: YamlElement, value: int, known: int) -> int:
    """Return the value of a legacy Compose limit key, such as ``pids_limit``.

    It is an error if the deploy section sets a different value (``known``).
    """
    if known not in {0, value}:
        element.add_error("conflicts with deploy.resources", hint="remove one of them")
    return value


def read_command(element: YamlElement | None) -> tuple[str, ...]:
    """Parse a command. A list is used unchanged. A string is split with shell rules, and comments are removed."""
    if element is None or element.is_null:
        return ()
    if element.is_list:
        return tuple(item.as_text() for item in element.items())
    try:
        return tuple(shlex.split(_TOKEN_OR_COMMENT.sub(lambda part: part["word"] or "", element.as_text())))
    except ValueError as error:
        element.add_error(f"cannot be split into arguments: {error}", element.as_text(), "use a list")
        return ()


def parse_string_list(element: YamlElement | None) -> tuple[str, ...]:
    if element is None or element.is_null:
        return ()
    return tuple(item.as_text() for item in element.items()) if element.is_list else (element.as_text(),)


def read_labels(element: YamlElement | None) -> dict[str, str]:
    """Return labels written as a mapping or as a list of ``key=value``."""
    if element is None:
        return {}
    if element.is_mapping:
        return {key: value.as_text() for key, value in element.as_mapping().items()}
    return dict(item.parse_or_default(_label, ("", "")) for item in element.items())


def _label(value: str, path: str) -> tuple[str, str]:
    """Split a label into key and value. As in Compose, whitespace is preserved."""
    key, _, rest = value.partition("=")
    if not key.strip():
        parsing.reject_value(path, "must have a key", value, "for example, key=value")
    return key, rest


def read_environment(element: YamlElement | None) -> dict[str, str]:
    """Parse environment variables. A name without a value is read from the caller's environment, if it is set."""
    if element is None:
        return {}
    found: dict[str, str] = {}
    if element.is_mapping:
        for name, value in element.as_mapping().items():
            if not value.is_null:
                found[name] = value.as_text()
                if value.node.tag.endswith((":int", ":float")) and _REWRITTEN_NUMBER.fullmatch(value.node.value):
                    value.stack.differences.append(f"{value.source_location} keeps its leading or trailing zeros")
            elif name in value.environment:
                found[name] = value.environment[name]
        return found
    for item in element.items():
        name, equals, value_text = item.as_text().partition("=")
        if equals:
            found[name] = value_text
        elif name in item.environment:
            found[name] = item.environment[name]
    return found


def parse_field(fields: Mapping[str, YamlElement], key: str, parse: Parse[ValueT], default: ValueT) -> ValueT:
    """Parse one field. Returns ``default`` if it is missing or invalid."""
    return fields[key].parse_or_default(parse, default) if key in fields else default


def parse_name_and_external(
    key: str, element: YamlElement, fields: Mapping[str, YamlElement], stack: str
) -> tuple[str, bool]:
    """Return an object's name in the cluster, and whether the object is external.

    The default name is ``{stack}_{key}``.
    """
    external = fields.get("external")
    if external is None:
        return get_text_or_empty(fields.get("name")) or f"{stack}_{key}", False
    if external.is_mapping:  # This is the legacy syntax, ``external: {name: NAME}``.
        given, outside = external.as_mapping(("name",)).get("name"), True
        if given is not None and "name" in fields:
            given.add_error("is specified twice", hint="use name: with external: true")
    else:
        given, outside = fields.get("name"), external.parse_or_default(parse_bool, False)
    if outside and {field for field in fields if not field.startswith("x-")} - NAMING_KEYS:
        element.add_error("is external, so it can only have a name", hint="remove either external or the other keys")
    return get_text_or_empty(given) or (key if outside else f"{stack}_{key}"), outside
