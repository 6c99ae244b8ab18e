"""The databases that an application needs to be attached to. Does no I/O."""

from __future__ import annotations

from swarmbus.features.releases.core.database_needs import (
    RECIPE_KINDS,
    DatabaseKind,
    DatabaseNeed,
    DatabaseSetup,
    KnownDatabase,
)

__all__ = [
    "RECIPE_KINDS",
    "DatabaseKind",
    "DatabaseNeed",
    "DatabaseSetup",
    "KnownDatabase",
]
