"""Generates docs/reference/drivers.md, which lists the fields and options that each driver supports."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from swarmbus.agent.drivers import BUILT_IN, create_driver
from swarmbus.kit.model.specs import ContainerSpec, Mount, Privileges, ResourceRequirements, TaskSpec
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.driver_fields import SUPPORTED_FIELDS, Honoured
from tests.tidy.reference_pages import RENDERED, page, table

GROUPS: tuple[tuple[str, type[Value], Callable[[Honoured], frozenset[str]]], ...] = (
    ("container", ContainerSpec, lambda known: known.container),
    ("container.privileges", Privileges, lambda known: known.privileges),
    ("resources", ResourceRequirements, lambda known: known.resources),
    ("task template", TaskSpec, lambda known: known.task),
)


def drivers_page() -> str:
    """Return the tables of fields, mounts, and options."""
    parts = [
        "# Driver options",
        f"{RENDERED} To choose a driver, see [Task drivers](../concepts/drivers.md).",
        "The `fake` driver accepts and ignores every field. `process sandbox` and `process confined` are the `process` driver with that `isolation`.",
    ]
    header = ("Field", *SUPPORTED_FIELDS)
    for title, spec, supported in GROUPS:
        rows = [
            (f"`{name}`", *_marks(name in supported(known) for known in SUPPORTED_FIELDS.values()))
            for name in spec.__struct_fields__
            if name != "isolation"
        ]
        parts += [f"## Supported fields: {title}", table(header, rows)]
    parts.append("## Supported mount fields")
    for kind in (MountType.BIND, MountType.VOLUME, MountType.TMPFS):
        rows = [
            (f"`{name}`", *_marks(name in known.mounts.get(kind, ()) for known in SUPPORTED_FIELDS.values()))
            for name in Mount.__struct_fields__
            if any(name in known.mounts.get(kind, ()) for known in SUPPORTED_FIELDS.values())
        ]
        parts += [f"### {kind.value}", table(header, rows)]
    for name in BUILT_IN:
        options = [(f"`{each.name}`", each.kind, each.default, each.meaning) for each in create_driver(name).options()]
        parts += [f"## Options: {name} driver", table(("Option", "Type", "Default", "Description"), options)]
    return page(parts)


def _marks(supported: Iterable[bool]) -> tuple[str, ...]:
    return tuple("yes" if each else "" for each in supported)
