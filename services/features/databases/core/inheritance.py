"""Decides which settings a copy of a database gets, and describes how it differs from its source."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from swarmbus.features.databases.records import Database

UNLOGGED_TABLES: Final = (
    "SELECT oid::pg_catalog.regclass FROM pg_catalog.pg_class WHERE relpersistence = 'u' AND relkind = 'r'"
)
"""Selects the tables whose rows are in neither the WAL nor a base backup."""


def inherit_settings(source: Database, target: Database) -> Database:
    """Return ``target`` with the settings that belong to the source's data. Access and placement aren't among them."""
    return replace(
        target,
        memory_bytes=source.memory_bytes,
        extensions=source.extensions,
        history_days=source.history_days,
        roles=source.roles,
        settings=source.settings,
        locale=source.locale,
    )


def describe_differences(source: Database | None, copy: Database) -> Iterator[str]:
    """Yield a warning for the settings that a copy lacks. ``source`` is None if its definition is unknown."""
    remedy = f"`swarmctl db update {copy.name}` changes that"
    if source is None:
        yield f"{copy.name} has the default settings, because the data doesn't include the original's: {remedy}"
        return
    lacks = {
        "standbys": source.is_highly_available and not copy.is_highly_available,
        "public port": source.is_public and not copy.is_public,
        "constraints": not set(source.constraints) <= set(copy.constraints),
        "remote copies": source.remote_backup is not None and copy.remote_backup is None,
    }
    if missing := [name for name, is_missing in lacks.items() if is_missing]:
        yield f"unlike {source.name}, {copy.name} has no {', no '.join(missing)}: {remedy}"


def describe_dump(source: Database) -> Iterator[str]:
    """Yield a warning for each part of a definition that a dump doesn't have."""
    for noun, names in (("logins, and their grants,", source.roles), ("server settings", source.settings)):
        if names:
            yield f"a dump lacks the {noun} of {source.name}: {', '.join(sorted(names))}"
