"""Defines what a stack file declares about a database, and how that changes the database's definition."""

from __future__ import annotations

import re
from collections.abc import Container, Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from swarmbus.features.databases.core.logins import build_roles
from swarmbus.features.databases.core.settings import START_SETTINGS
from swarmbus.features.databases.records import Access, Database, Engine, RemoteBackup
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.value import Value
from swarmbus.spec.suggestions import did_you_mean

NOUN: Final = "database"
"""The type of object in plans and attachments."""
URL_PREFIXES: Final[Mapping[Engine, str]] = {Engine.POSTGRES: "DATABASE", Engine.VALKEY: "REDIS"}
PREFIX_LENGTH_MAX: Final = 64


class DeclaredDatabase(Value):
    """The settings of an entry with ``x-database``. An empty value or 0 means that the file doesn't set the field."""

    engine: Engine
    major_version: int = 0
    name: str = ""
    prefix: str = ""
    extensions: tuple[str, ...] = ()
    remote_backup: RemoteBackup | None = None
    history_days: int = 0
    is_public: bool = False
    is_highly_available: bool | None = None
    memory_bytes: int = 0
    constraints: tuple[str, ...] = ()
    roles: dict[str, Access] | None = None
    settings: dict[str, str] | None = None
    locale: str | None = None


def parse_declared_engine(text: str, path: str) -> tuple[Engine, int]:
    """Return the engine and its major version, which is 0 if the text has none. Raises InvalidArgument."""
    name, colon, version = text.partition(":")
    if name not in set(Engine):
        similar = {"redis": "use valkey, which is compatible with Redis"}.get(name) or did_you_mean(name, [*Engine])
        raise InvalidArgument.at(
            path, "is not a supported engine", text or "nothing", similar or "use postgres or valkey"
        )
    if colon and not re.fullmatch(r"[1-9][0-9]{0,2}", version):
        hint = "write only the major version, as in postgres:18; swarmbus chooses the minor version"
        raise InvalidArgument.at(path, "has an invalid version", text, hint)
    return Engine(name), int(version or 0)


def parse_prefix(text: str, path: str) -> str:
    """Validate and return the start of an attachment's variable names. Raises InvalidArgument."""
    if not re.fullmatch(r"[A-Z][A-Z0-9_]*", text) or len(text) > PREFIX_LENGTH_MAX:
        reason = f"must be at most {PREFIX_LENGTH_MAX} uppercase letters, digits, and _, starting with a letter"
        raise InvalidArgument.at(path, reason, text or "nothing", "for example, ANALYTICS sets ANALYTICS_URL")
    if text.endswith(("_URL", "_")):
        raise InvalidArgument.at(
            path, "must not end with _URL or _", text, f"use {text.removesuffix('_URL').rstrip('_')}"
        )
    return text


def choose_prefix(engine: Engine, name: str, taken: Container[str]) -> str:
    """Return the engine's usual prefix if it is free, and otherwise one that derives from a name."""
    if URL_PREFIXES[engine] not in taken:
        return URL_PREFIXES[engine]
    prefix = re.sub(r"[^A-Z0-9]+", "_", name.upper())[: PREFIX_LENGTH_MAX // 2].strip("_")
    prefix = prefix if prefix[:1].isalpha() else f"DB_{prefix}".rstrip("_")
    # The name of a PostgreSQL database must not give it REDIS_URL.
    while prefix in taken or prefix in URL_PREFIXES.values() or prefix.endswith("_URL"):
        prefix += "_DB"
    return prefix


def apply_declaration(database: Database, declared: DeclaredDatabase, entry: str) -> Database:
    """Return a definition with the settings of the entry with this name. The instance never changes.

    Removing a key never removes an extension, a backup, the roles, the engine's settings, or the standbys. A
    database that a command created keeps the other settings too, until the file first changes it.
    """
    ha = declared.is_highly_available
    is_owned = bool(database.declared_as)
    changed = replace(
        database,
        extensions=tuple(dict.fromkeys((*database.extensions, *declared.extensions))),
        is_public=declared.is_public or (database.is_public and not is_owned),
        is_highly_available=database.is_highly_available if ha is None else ha,
        memory_bytes=declared.memory_bytes or (0 if is_owned else database.memory_bytes),
        constraints=declared.constraints or (() if is_owned else database.constraints),
        roles=database.roles if declared.roles is None else build_roles(declared.roles, database.roles),
        settings=database.settings if declared.settings is None else declared.settings,
        locale=database.locale if declared.locale is None else declared.locale,
        history_days=declared.history_days or database.history_days,
        remote_backup=declared.remote_backup or database.remote_backup,
    )
    return database if changed == database else replace(changed, declared_as=entry)


def describe_changes(old: Database, new: Database) -> Iterator[str]:
    """Yield the changed settings. A backup's destination is left out, because plans appear in pull requests."""
    if old.is_preview != new.is_preview:
        yield "becomes permanent"
    if old.is_highly_available != new.is_highly_available:
        yield describe_conversion(new)
    if added := [each for each in new.extensions if each not in old.extensions]:
        yield f"adds {', '.join(added)}"
    if old.is_public != new.is_public:
        yield f"{'opens' if new.is_public else 'closes'} port {new.port} to other hosts"
    if old.memory_bytes != new.memory_bytes:
        yield f"memory limit {_format_limit(old.memory_bytes)} → {_format_limit(new.memory_bytes)}"
    if old.constraints != new.constraints:
        yield f"constraints {', '.join(old.constraints) or 'none'} → {', '.join(new.constraints) or 'none'}"
    for name in sorted(x for x in {*old.roles, *new.roles} if old.roles.get(x) != new.roles.get(x)):
        yield f"role {name} gets {new.roles[name].access} access" if name in new.roles else f"removes role {name}"
    for name in sorted(x for x in {*old.settings, *new.settings} if old.settings.get(x) != new.settings.get(x)):
        effect = ", with a restart" if name in START_SETTINGS else ""
        yield f"{name} {old.settings.get(name, 'default')} → {new.settings.get(name, 'default')}{effect}"
    if old.history_days != new.history_days:
        yield f"history {old.history_days}d → {new.history_days}d"
    if old.remote_backup != new.remote_backup:
        yield "backup destination"


def describe_conversion(new: Database) -> str:
    return "becomes highly available" if new.is_highly_available else "becomes single, and deletes its standbys"


def _format_limit(size_bytes: int) -> str:
    return f"{size_bytes / (1 << 20):g} MiB" if size_bytes else "none"
