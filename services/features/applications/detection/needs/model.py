"""Defines what an application needs besides its code. Its source files and its platform manifests both yield these."""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from types import MappingProxyType
from typing import Final, NamedTuple

from swarmbus.features.releases.interface.attachments import DatabaseKind, DatabaseNeed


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
    """Whether the application fails or is unsafe without it. False for a name that only an example file lists.

    An optional ``PRODUCTION`` variable, such as ``SECURE_SSL_REDIRECT=False``, lets the application work without TLS.
    """
    warning: str = ""
    """For ``PRODUCTION``, a consequence that the user must know."""
    is_automatic: bool = True
    """For ``PRODUCTION``, whether a setup may set it for the user."""


class Migration(NamedTuple):
    command: str
    """A shell command that runs in the application's directory, without input, and is safe to repeat."""
    source: str
    warning: str = ""
    """The risk of a command that a setup must not choose for the user."""


class DataPath(NamedTuple):
    """A place where an application stores data."""

    path: str
    """An entry for ``PERSISTENT_PATHS``."""
    source: str
    variables: Mapping[str, str] = MappingProxyType({})
    """The variables that move the data there. Empty if the application already uses that place."""


class Site(NamedTuple):
    """The facts about a deployment besides its source and its variables."""

    is_image: bool = False
    """Whether Docker builds it, so that the build can't add anything."""
    host: str = ""
    has_worked: bool = False
    """Whether a deployed version may have stored data."""


UNKNOWN_SITE: Final = Site()


class AppNeeds(NamedTuple):
    databases: tuple[DatabaseNeed, ...] = ()
    variables: tuple[VariableNeed, ...] = ()
    migration: Migration | None = None
    """None if there is none, or if one of the application's commands already runs it."""
    sqlite_files: tuple[str, ...] = ()
    """The SQLite files that the application uses if it gets none of ``databases``, relative to its directory."""
    warnings: tuple[str, ...] = ()
    """Problems that only an edit can fix."""
    remote_kinds: tuple[DatabaseKind, ...] = ()
    """The kinds of databases that the code finds on another computer if it gets no address."""
    data_paths: tuple[DataPath, ...] = ()
    vulnerabilities: tuple[str, ...] = ()
    """Security problems that only an edit can fix."""
