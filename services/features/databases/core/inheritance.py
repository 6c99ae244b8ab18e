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
    remedy = "to add them, see `swarmctl db update --help`"
    if source is None:
        yield f"{copy.name} has none of the original's roles, server settings, memory limit, or standbys: {remedy}"
        return
    lacks = {
        "standbys": source.is_highly_available and not copy.is_highly_available,
        "public port": source.is_public and not copy.is_public,
        "constraints": not set(source.constraints) <= set(copy.constraints),
        "remote copies": source.remote_backup is not None and copy.remote_backup is None,
    }
    if missing := [name for name, is_missing in lacks.items() if is_missing]:
        yield f"unlike {source.name}, {copy.name} has no {', no '.join(missing)}: {remedy}"


def describe_promotion(candidate: Database, old: Database) -> Iterator[str]:
    """Yield the changes for the clients of either database, apart from the data."""
    names = sorted({*candidate.settings, *old.settings})
    differing = [f"setting {x}" for x in names if candidate.settings.get(x) != old.settings.get(x)]
    access = {name: role.access for name, role in old.roles.items()}
    differing += (f"role {name}" for name, role in candidate.roles.items() if access.get(name) != role.access)
    if candidate.memory_bytes != old.memory_bytes:
        differing.append("memory limit")
    if differing:
        yield f"{old.name} keeps its configuration, which differs from that of {candidate.name}: {', '.join(differing)}"
    if candidate.locale != old.locale:
        yield f"the locale of {old.name} changes from {old.locale or 'C'} to {candidate.locale or 'C'}"
    before, after = old.instance.major_version, candidate.instance.major_version
    if before != after:
        yield f"the version of {old.name} changes from {before} to {after}"


def describe_dump(source: Database) -> Iterator[str]:
    """Yield a warning for each part of a definition that a dump doesn't have."""
    for noun, names in (("logins, and their grants,", source.roles), ("server settings", source.settings)):
        if names:
            yield f"a dump lacks the {noun} of {source.name}: {', '.join(sorted(names))}"
