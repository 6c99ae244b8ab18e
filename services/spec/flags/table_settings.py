"""Applies flags for simple settings, using the tables in settings.py.

The ``own`` keyword arguments have the fields that the caller has already parsed itself.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterable
from typing import Any

from msgspec.structs import replace

from swarmbus.spec.error_collector import ErrorCollector
from swarmbus.spec.settings import PartT, SettingDefinition, SpecSectionSettings
from swarmbus.spec.value_types import ValueShape


def apply_flags_to_section(
    table: SpecSectionSettings[PartT],
    reading: ErrorCollector,
    old: PartT,
    flags: argparse.Namespace,
    prefix: str = "",
    **own: Any,
) -> PartT:
    """Return one section of a spec with the flags applied. An invalid flag is recorded as an error and ignored."""
    rows = [
        each for each in table.settings if each.flag and each.field not in own and each.kind.shape is not ValueShape.OWN
    ]
    return replace(
        old,
        **{each.field: _apply_setting_flag(each, reading, getattr(old, each.field), flags, prefix) for each in rows},
        **own,
    )


def _apply_setting_flag(
    setting: SettingDefinition, reading: ErrorCollector, old: Any, flags: argparse.Namespace, prefix: str
) -> Any:
    flag, parse = f"--{prefix}{setting.flag}", setting.kind.parse
    name = flag[2:].replace("-", "_")
    if setting.kind.shape is ValueShape.ONE:
        return reading.parse_or_default(parse, getattr(flags, name), flag, old)
    added, removed_items = reading.parse_each(parse, getattr(flags, f"{name}_add"), flag), getattr(flags, f"{name}_rm")
    if setting.kind.shape is ValueShape.LIST:
        return add_and_remove_items(old, added, removed_items)
    return {key: value for key, value in {**old, **dict(added)}.items() if key not in removed_items}


def add_and_remove_items[ItemT](
    old: tuple[ItemT, ...], added: Iterable[ItemT], removed: Iterable[ItemT]
) -> tuple[ItemT, ...]:
    removed_items = list(removed)
    remaining = [item for item in old if item not in removed_items]
    return (*remaining, *(item for item in dict.fromkeys(added) if item not in remaining))
