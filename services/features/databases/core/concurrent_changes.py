"""Combines a command's change to a database with the settings that other commands have stored in the meantime."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from swarmbus.features.databases.records import Database
from swarmbus.kit.errors import Conflict

_SETTINGS: Final = (
    "declared_as",
    "variable_prefix",
    "is_highly_available",
    "lacks_host_name",
    "is_public",
    "memory_bytes",
    "constraints",
    "history_days",
    "roles",
    "settings",
    "alternates_logins",
    "next_password_hash",
    "remote_backup",
)


def merge_settings(base: Database, wanted: Database, stored: Database) -> Database:
    """Return ``wanted``, which was derived from ``base``, with the settings that have changed since then.

    Raises Conflict if both have changed the same setting.
    """
    changed = {name: value for name in _SETTINGS if (value := getattr(stored, name)) != getattr(base, name)}
    for name, value in changed.items():
        if getattr(wanted, name) not in (getattr(base, name), value):
            raise Conflict(f"another command has changed the settings of database {wanted.name}: try again")
    added = (each for each in stored.extensions if each not in base.extensions)
    return replace(wanted, extensions=tuple(dict.fromkeys((*wanted.extensions, *added))), **changed)
