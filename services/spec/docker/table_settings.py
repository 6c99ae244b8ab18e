"""Converts simple settings to and from Docker's JSON, using the tables in settings.py.

The ``own`` keyword arguments have the fields that the caller converts itself. Fields that Docker can't express are
preserved.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from swarmbus.spec.json import EMPTY, Json, JsonObjectReader
from swarmbus.spec.settings import PartT, SpecSectionSettings


def parse_spec_section(
    table: SpecSectionSettings[PartT], body: JsonObjectReader, old: PartT, *, defaults: PartT | None = None, **own: Any
) -> PartT:
    """Parse one section of a spec from a Docker object. Missing fields get their defaults."""
    fallback = table.defaults if defaults is None else defaults
    found = dict(own)
    for each in table.settings:
        if each.docker and each.field not in own:
            parent_body, name = _resolve_field_path(body, each.docker)
            value = each.kind.read(parent_body, name) if parent_body.has(name) else ""
            found[each.field] = getattr(fallback, each.field) if value == "" else value
    return replace(old, **found)


def _resolve_field_path(body: JsonObjectReader, path: str) -> tuple[JsonObjectReader, str]:
    parent, dot, name = path.rpartition(".")
    return (body.get_object(parent) if dot else body), name


def spec_section_to_json(table: SpecSectionSettings[PartT], part: PartT, *, whole: bool = False, **own: Any) -> Json:
    """Convert one section of a spec to Docker's JSON. Unless ``whole`` is set, empty default values are omitted."""
    output: Json = {}
    for each in table.settings:
        if not each.docker:
            continue
        value, default = getattr(part, each.field), getattr(table.defaults, each.field)
        if each.field in own:
            written, value = own[each.field], default
        else:
            written = None if value is None else each.kind.write(value)
        if written not in EMPTY or (written is not None and (whole or value != default)):
            parent, dot, name = each.docker.rpartition(".")
            (output.setdefault(parent, {}) if dot else output)[name] = written
    return output
