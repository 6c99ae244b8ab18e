"""Defines what an application needs besides its code."""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple

from swarmbus.releases.core.database_needs import DatabaseKind, DatabaseNeed


class VariableRole(StrEnum):
    SECRET = "secret"
    """Any long random value works, such as a session key. A credential for another service is never this."""
    HOST = "host"
    """The value contains the site's host name or URL."""
    PRODUCTION = "production"
    """A fixed value makes the application run in production, such as ``DEBUG=False``."""
    OTHER = "other"
    """Only the user knows the value."""


class VariableNeed(NamedTuple):
    """An environment variable that an application reads."""

    name: str
    role: VariableRole
    source: str
    """The file that reads or lists it."""
    value: str = ""
    """For ``PRODUCTION``, the value. For ``HOST``, a template with ``{host}`` or ``{url}``. For ``SECRET``, the format:
    empty for hexadecimal digits, or ``fernet``. It never comes from an example file, whose values are for development.
    """
    is_required: bool = True
    """Whether the application fails or is unsafe without it."""
    is_automatic: bool = True
    """Whether a setup may set it for the user."""


class Migration(NamedTuple):
    command: str
    """A shell command that runs in the application's directory, without input, and is safe to repeat."""
    source: str
    is_automatic: bool = True


class AppNeeds(NamedTuple):
    databases: tuple[DatabaseNeed, ...] = ()
    variables: tuple[VariableNeed, ...] = ()
    migration: Migration | None = None
    """None if there is none, or if one of the application's commands already runs it."""
    sqlite_files: tuple[str, ...] = ()
    """The SQLite files that the application uses if it gets none of ``databases``, relative to its directory."""
    remote_kinds: tuple[DatabaseKind, ...] = ()
    """The kinds of databases that the code may find on another computer if it gets no address."""
    has_queue: bool = False
    """Whether it has a task queue, which makes Redis more than a cache."""
