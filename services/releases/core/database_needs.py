"""The values that a feature that needs databases exchanges with the one that provides them (``SetupProvider``)."""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import Final, NamedTuple


class DatabaseKind(StrEnum):
    POSTGRES = "postgres"
    REDIS = "redis"
    MYSQL = "mysql"
    MONGODB = "mongodb"


RECIPE_KINDS: Final = (DatabaseKind.MYSQL, DatabaseKind.MONGODB)
"""The servers that swarmbus doesn't manage, but has a stack file for."""


class DatabaseNeed(NamedTuple):
    """A database server that an application uses."""

    kind: DatabaseKind
    source: str
    """The evidence, as shown to the user, such as ``psycopg in requirements.txt``."""
    variables: Mapping[str, str] = frozendict()
    """The variables in which the application expects the address, each with a template for ``db attach --env``.

    A template can contain ``{url}``, ``{host}``, ``{port}``, ``{name}``, ``{user}``, and ``{password}``. One without
    them is a literal that selects this database, such as ``postgres`` for ``DB_ENGINE``. Empty if no name is known.
    """
    is_optional: bool = False
    """Whether the application works without it, and loses no data, as with a cache or a driver that it doesn't use."""
    name: str = ""
    """The name in a manifest, which distinguishes several databases of one kind."""
    major_version: int = 0
    extensions: tuple[str, ...] = ()
    settings: Mapping[str, str] = frozendict()
    """The engine's settings that a manifest specifies, or that are its platform's defaults."""


class KnownDatabase(NamedTuple):
    """A managed database that exists, or that the deployment creates anyway."""

    name: str
    kind: DatabaseKind
    prefix: str = ""
    """The prefix of its variables, or an empty string if the application isn't attached to it."""
    variables: tuple[str, ...] = ()
    """The names of the variables that the attachment sets."""
    is_own: bool = False
    """Whether it belongs to the application's stack."""
    is_trusted: bool = False
    """Whether it can be attached without the user naming it. An operator may have prepared one for an admin."""
    is_for_preview: bool = False
    """Whether the deployment of a preview creates it, or attaches a database of the preview in its place."""


class DatabaseSetup(NamedTuple):
    """A database to attach, which is first created unless it exists."""

    name: str
    need: DatabaseNeed
    prefix: str = ""
    """The prefix of an existing attachment, which only gets more variables."""
