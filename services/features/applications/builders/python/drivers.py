"""Decides which database drivers a runtime needs in addition to the listed packages, or in their place."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from packaging.version import Version

POSTGRES_DRIVERS: Final = frozenset(
    {"psycopg", "psycopg2", "psycopg2-binary", "psycopg2cffi", "psycopg-binary", "asyncpg", "pg8000"}
)
_REDIS_DRIVERS: Final = frozenset({"redis", "django-redis", "valkey"})
_POSTGRES_URL: Final = re.compile(r"postgres(?:ql)?(?:\+(\w+))?://")
_PSYCOPG2: Final = "psycopg2-binary>=2.9,<3"
_OLD_PSYCOPG2: Final = "psycopg2-binary<2.9"
_BY_DIALECT: Final = {"psycopg": "psycopg[binary]", "asyncpg": "asyncpg", "pg8000": "pg8000"}


class Addition(NamedTuple):
    """A package to install if it has a wheel. Without one, the runtime stays as the dependency file describes it."""

    alternatives: tuple[str, ...]
    """Requirement lines, in order of preference."""
    reason: str
    replaces: str = ""


def list_driver_needs(env: Mapping[str, str]) -> Iterator[frozenset[str]]:
    """Yield the possible drivers for each type of database whose URL is among the variables."""
    if any(map(_POSTGRES_URL.match, env.values())):
        yield POSTGRES_DRIVERS
    if any(each.startswith(("redis://", "rediss://")) for each in env.values()):
        yield _REDIS_DRIVERS


def list_driver_additions(versions: Mapping[str, str], lacking: set[str], env: Mapping[str, str]) -> Iterator[Addition]:
    """Yield the drivers to add, given each package's version, which can be empty, and the packages without a wheel."""
    reason = "it needs neither a compiler nor libpq on the nodes"
    for name in sorted(lacking & {"psycopg2", "psycopg2-binary"}):
        same = [f"psycopg2-binary=={versions[name]}"] if versions[name] else []
        # Django before 3.1 rejects the time zones of psycopg2 2.9.
        newer = [] if _is_older(versions, "django", "3.1") else [_PSYCOPG2]
        yield Addition((*same, *newer), reason, name)
    if (
        versions.get("psycopg")
        and "psycopg-binary" not in versions
        and ("psycopg-c" in lacking or "psycopg-c" not in versions)
    ):
        yield Addition((f"psycopg-binary=={versions['psycopg']}",), reason, "psycopg-c")
    url = next(filter(None, map(_POSTGRES_URL.match, env.values())), None)
    is_psycopg_default = "sqlalchemy" in versions and not _is_older(versions, "sqlalchemy", "2.1.0a0")
    if url and POSTGRES_DRIVERS.isdisjoint(versions) and versions.keys() & {"django", "sqlalchemy", "peewee"}:
        line = _BY_DIALECT.get(url[1] or ("psycopg" if is_psycopg_default else ""), _PSYCOPG2)
        if _is_older(versions, "django", "3.1"):
            line = _OLD_PSYCOPG2
        yield Addition((line,), "the application has a PostgreSQL database, but lists no driver")
    # Django would switch to psycopg 3 if it were installed.
    elif url and not url[1] and is_psycopg_default and versions.keys().isdisjoint({"psycopg", "django"}):
        yield Addition((_BY_DIALECT["psycopg"],), "SQLAlchemy uses it by default since version 2.1")


def list_driver_limits(versions: Mapping[str, str]) -> list[str]:
    """Return the constraints for a driver that the user adds to these packages."""
    return [_OLD_PSYCOPG2] if _is_older(versions, "django", "3.1") and "psycopg2-binary" not in versions else []


def _is_older(versions: Mapping[str, str], name: str, version: str) -> bool:
    return bool(versions.get(name)) and Version(versions[name]) < Version(version)
