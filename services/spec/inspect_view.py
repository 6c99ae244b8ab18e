"""Formats non-default settings for ``inspect``, using the tables in settings.py."""

from __future__ import annotations

from typing import Any

from swarmbus.spec.settings import PartT, SettingDefinition, SpecSectionSettings
from swarmbus.spec.value_types import ValueShape


def format_section_settings(table: SpecSectionSettings[PartT], part: PartT, **own: object) -> list[tuple[str, object]]:
    """Return (label, value) pairs. ``own`` has values that the caller formatted. Empty settings are omitted."""
    return [
        (each.page, own[each.field] if each.field in own else _format_value(each, value))
        for each in table.settings
        if (value := getattr(part, each.field)) or value != getattr(table.defaults, each.field)
    ]


def _format_value(setting: SettingDefinition, value: Any) -> object:
    match setting.kind.shape:
        case ValueShape.LIST:
            return tuple(value)
        case ValueShape.MAP:
            return tuple(setting.kind.show(pair) for pair in sorted(value.items()))
        case _:
            return setting.kind.show(value)
