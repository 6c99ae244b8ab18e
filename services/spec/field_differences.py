"""Compares two service specs by the fields of their JSON form."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.syntax.flatten import flatten_json, to_json_value
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.scaling import get_active_autoscale


class FieldDifference(Value):
    """A changed field of a spec. None means that the field is unset."""

    field: str
    old: Any = None
    new: Any = None


def diff_specs(old: ServiceSpec, new: ServiceSpec) -> tuple[FieldDifference, ...]:
    if get_active_autoscale(new) is not None:
        old = replace(old, mode=new.mode)  # The number in the mode only repeats the maximum of the range.
    before, after = dict(flatten_json(to_json_value(old))), dict(flatten_json(to_json_value(new)))
    return tuple(
        FieldDifference(field=field, old=before.get(field), new=after.get(field))
        for field in sorted({*before, *after})
        if (before.get(field) or None) != (after.get(field) or None)
    )
