"""The registry of features, through which the core finds them.

A feature is a package in ``swarmbus.features``. It extends the core with *parts*. A part is a module with a fixed name,
which exports one typed value as ``PART``. The layer that uses a part defines its type, and loads only that module, so a
process never imports what a feature has for another process.
"""

from __future__ import annotations

from importlib import import_module
from importlib.util import find_spec
from typing import ClassVar, Final, cast

from msgspec import Struct

FEATURES: Final[tuple[str, ...]] = (
    "applications",
    "alerts",
    "volume_moves",
    "volume_backups",
    "swarm_migration",
    "databases",
    "dashboard_access",
    "recovery",
)
"""The names of the features, in the order in which their parts apply."""


class FeaturePart(Struct, frozen=True, kw_only=True):
    """The base class of the types of part."""

    MODULE: ClassVar[str]
    """The name of the module that exports such a part."""


_parts: dict[type, tuple[FeaturePart, ...]] = {}


def load_parts[PartT: FeaturePart](kind: type[PartT]) -> tuple[PartT, ...]:
    """Return the parts of one type, from the features that have one.

    A part that fails to import raises its error. Skipping it could turn off a permission check.
    """
    if kind not in _parts:
        names = (f"swarmbus.features.{feature}.{kind.MODULE}" for feature in FEATURES)
        parts = tuple(import_module(name).PART for name in names if find_spec(name) is not None)
        assert all(isinstance(each, kind) for each in parts), f"each {kind.MODULE}.py exports a {kind.__name__}"
        _parts[kind] = parts
    return cast("tuple[PartT, ...]", _parts[kind])
