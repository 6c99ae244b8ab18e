"""Rejects the changes to a stack file that would give an application an empty database instead of its data."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Final

from swarmbus.features.databases.core.declarations import DeclaredDatabase
from swarmbus.features.databases.records import Database, Engine
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.attachments import list_attachments
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.storage.databases import POSTGRESQL, recognize_database
from swarmbus.kit.model.workloads.writers import locate_database, map_written_data

_RECOGNIZED_AS: Final = {Engine.POSTGRES: POSTGRESQL, Engine.VALKEY: "Redis"}


def check_same_engine(database: Database, declared: DeclaredDatabase) -> None:
    """Raise FailedPrecondition if a file requests another engine or major version than a database has."""
    name, current, wanted = database.name, database.instance.major_version, declared.major_version
    if declared.engine is not database.engine:
        raise _build_error(
            f"database {name} is {database.engine}, but the file has {declared.engine}, and the engine cannot change",
            f"give the new database another name in the file; `swarmctl db upgrade {name}` changes only the version",
        )
    if wanted not in {0, current}:
        upgrade = f"run `swarmctl db upgrade {name} --version {wanted}` first"
        raise _build_error(
            f"database {name} has {database.engine}:{current}, but the file has {database.engine}:{wanted}, and a "
            "deployment never changes the major version",
            f"{upgrade if wanted > current else '`swarmctl db upgrade` cannot downgrade it'}; to keep the current "
            f"version, write {database.engine}:{current} or {database.engine}",
        )


def check_not_renamed(
    new: Database, existing: Iterable[Database], used: Collection[str], current: Mapping[str, ServiceSpec]
) -> None:
    """Raise FailedPrecondition if a new database may be meant to be one that the stack already has.

    ``used`` names the databases that the file declares or that a command attached.
    """
    similar = [each for each in existing if (each.stack, each.engine) == (new.stack, new.engine)]
    attached = {each.name for spec in current.values() for each in list_attachments(spec) if each.is_declared}
    keeps_one = any(each.name in used for each in similar)
    # Next to a database that stays in use, one that no file ever declared is a copy, such as a restore.
    left = [x for x in similar if x.name not in used and (x.declared_as or x.name in attached or not keeps_one)]
    if left:
        old = min(left, key=lambda each: (each.name not in attached, not each.declared_as, each.is_stopped, each.name))
        raise _build_error(
            f"{new.declared_as} would be a new, empty database, but stack {new.stack} has the database {old.name}, "
            "which is not in the file",
            f"to keep using its data, write `x-database: {{engine: {old.engine}, name: {old.name.removeprefix(f'{new.stack}_')}}}`",
            f"to start with an empty database, keep both in the file, or first run `swarmctl db rm {old.name}`",
        )


def check_not_converted(
    new: Database, current: Mapping[str, ServiceSpec], specs: Collection[ServiceSpec], dependents: Collection[str]
) -> None:
    """Raise FailedPrecondition if a new database would replace an ordinary service that has data.

    ``specs`` are the file's services, and ``dependents`` names those that depend on the new database.
    """
    listed = {each.annotations.name for each in specs}
    mounted = {*map_written_data(each) for each in specs}
    needed = {need.service for name in dependents if name in current for need in current[name].depends_on}
    for name, spec in sorted(current.items()):
        engine, has_data = recognize_engine(spec), bool(map_written_data(spec).keys() - mounted)
        # A PostgreSQL server without a volume has data too. A script can hide which server a service runs.
        is_similar = is_same_engine(spec, new.engine) and (has_data or new.engine is Engine.POSTGRES)
        is_replaced = name not in listed and (is_similar or (not engine and has_data and name in needed))
        if is_replaced or name in {new.name, f"{new.stack}_{new.declared_as}"} - listed:
            raise _build_conversion_error(new, name)


def recognize_engine(spec: ServiceSpec) -> str:
    """Return the name of the database server that an ordinary service runs, or an empty string."""
    found = recognize_database(spec.task) or locate_database(spec)
    return "" if found is None else found.engine


def is_same_engine(spec: ServiceSpec, engine: Engine) -> bool:
    return recognize_engine(spec) == _RECOGNIZED_AS[engine]


def _build_conversion_error(new: Database, service: str) -> FailedPrecondition:
    name = f"{new.stack}_{new.engine}" if service == new.name else new.name
    name = f"{name}-data" if name == service else name
    copy = (
        f"to keep the data, run `swarmctl db create {name} --stack {new.stack}` and `swarmctl db import {name} "
        f"--from-service {service}`, and write `x-database: {{engine: {new.engine}, name: {name.removeprefix(f'{new.stack}_')}}}`"
    )
    return _build_error(
        f"{new.declared_as} would be a new, empty database, and would replace the service {service}",
        copy if new.engine is Engine.POSTGRES else "`swarmctl db import` copies only PostgreSQL data",
        f"to start with an empty database, first run `swarmctl service rm {service}`",
    )


def _build_error(message: str, *hints: str) -> FailedPrecondition:
    error = FailedPrecondition(message)
    for hint in hints:
        error.add_note(hint)
    return error
