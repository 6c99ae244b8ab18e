"""Parses the simple settings in a stack file, using the tables in settings.py. Errors include the file and line."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from swarmbus.spec.settings import PartT, SettingDefinition, SpecSectionSettings
from swarmbus.spec.stack.scalars import parse_string_list, read_labels
from swarmbus.spec.stack.yaml_nodes import YamlElement
from swarmbus.spec.value_types import ValueShape


def get_section_keys(table: SpecSectionSettings[Any]) -> tuple[str, ...]:
    """Return the stack file keys of one section of a spec."""
    return tuple(each.compose for each in table.settings if each.compose)


def parse_spec_section(table: SpecSectionSettings[PartT], fields: Mapping[str, YamlElement], **own: Any) -> PartT:
    """Parse one section of a spec. ``own`` has the fields that the caller already parsed."""
    found = {
        each.field: _parse_setting_value(each, fields[each.compose], getattr(table.defaults, each.field))
        for each in table.settings
        if each.compose in fields and each.field not in own
    }
    return replace(table.defaults, **found, **own)


def _parse_setting_value(setting: SettingDefinition, element: YamlElement, default: Any) -> Any:
    match setting.kind.shape:
        case ValueShape.LIST:
            return parse_string_list(element)
        case ValueShape.MAP:
            return read_labels(element)
        case _ if element.is_null:
            return default
        case _:
            found = element.parse_or_default(setting.kind.parse, default)
            return default if found == "" else found
