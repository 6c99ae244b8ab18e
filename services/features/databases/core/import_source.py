"""Interprets the source of an import: its URL, its sort order, and its row counts."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final, NamedTuple
from urllib.parse import unquote, urlsplit

from swarmbus.features.databases.core.dump_script import Setting, TableName
from swarmbus.features.databases.task_contract import ImportedTable
from swarmbus.kit.errors import DataLoss, InvalidArgument
from swarmbus.kit.model.text import format_names

URL_PREFIXES: Final = (b"postgres://", b"postgresql://")
_PARAMETERS: Final = {
    "application_name": "PGAPPNAME",
    "channel_binding": "PGCHANNELBINDING",
    "connect_timeout": "PGCONNECT_TIMEOUT",
    "options": "PGOPTIONS",
    "password": "PGPASSWORD",
    "sslmode": "PGSSLMODE",
    "sslnegotiation": "PGSSLNEGOTIATION",
    "target_session_attrs": "PGTARGETSESSIONATTRS",
    "user": "PGUSER",
}
"""libpq's other parameters name files or sockets in the server's task, such as the superuser's socket."""
_CLIENT_PARAMETERS: Final = frozenset(
    {
        "connection_limit", "max_connection_lifetime", "max_idle_connection_lifetime", "pgbouncer", "pool", "pool_timeout",
        "schema", "socket_timeout", "sslaccept", "statement_cache_size", "supa", "uselibpqcompat",
    }
)  # fmt: skip  # several items per line
"""The parameters of Prisma and other clients, which don't affect a dump."""
_HOST: Final = re.compile(r"[A-Za-z0-9_:][A-Za-z0-9_.:-]*")
_CODE_POINT_LOCALE: Final = re.compile(r"(C|POSIX)(\..*)?")
_LIBC_LOCALE: Final = re.compile(r"([a-z]{2,3})(?:_([A-Z]{2}))?(?:[.@].*)?")
_ICU_LOCALE: Final = re.compile(r"[a-z]{2,3}(-[A-Za-z0-9]{1,8})+")
_DATABASE_OPTION: Final = re.compile(r" ([A-Z_]+) = (?:'((?:[^']|'')*)'|(\w+))")


class SourceRole(NamedTuple):
    name: str
    can_log_in: bool
    is_superuser: bool
    bypasses_policies: bool
    inherits: tuple[str, ...]
    """The other roles whose privileges it has, directly or not."""


class SourceTable(NamedTuple):
    """A table or a sequence that pg_dump locks or reads."""

    name: TableName
    root: TableName | None
    """The table whose row count includes it. None if it has no rows of its own."""
    is_readable: bool
    is_in_extension: bool


class SourceCatalog(NamedTuple):
    """The facts about a running source that a dump doesn't have."""

    user: str
    sorts_by_code_point: bool
    roles: tuple[SourceRole, ...]
    tables: tuple[SourceTable, ...]
    settings: tuple[Setting, ...]
    """Those that aren't specific to the database. A later one overrides an earlier one."""


class SortOrder(NamedTuple):
    icu_locale: str = ""
    """Empty to sort by code point."""
    icu_rules: str = ""
    warning: str = ""


UNKNOWN_SORT_ORDER: Final = SortOrder(
    warning="the dump doesn't record the source's locale, so text is sorted by code point; to keep a language's order, "
    "set a locale for the import, or use a dump in the custom format"
)


def parse_source_url(url: str) -> dict[str, str]:
    """Return libpq's variables for a URL, so that no argument has it. The errors never quote the URL."""
    hint = "percent-encode special characters in the password"
    try:
        parts = urlsplit(url)
        port = parts.port or 5432
    except ValueError:
        raise InvalidArgument(f"the source's URL has an invalid host or port; {hint}") from None
    if not _HOST.fullmatch(parts.hostname or "") or parts.fragment or len(url.split()) > 1:
        raise InvalidArgument(
            f"the source's URL must have the form postgres://USER:PASSWORD@HOST:PORT/DATABASE; {hint}"
        )
    variables = {
        "PGHOST": parts.hostname or "",
        "PGPORT": str(port),
        "PGUSER": unquote(parts.username or "postgres"),
        "PGPASSWORD": unquote(parts.password or ""),
        "PGDATABASE": unquote(parts.path.removeprefix("/")),
        "PGCONNECT_TIMEOUT": "30",
    }
    parameters = parts.query.split("&")
    for parameter in filter(None, parameters):
        name, _, value = map(unquote, parameter.partition("="))
        if name in _PARAMETERS:
            variables[_PARAMETERS[name]] = value
        elif (name, value) == ("sslrootcert", "system"):
            variables["PGSSLROOTCERT"] = value
        elif name not in _CLIENT_PARAMETERS:
            supported = ", ".join((*_PARAMETERS, "sslrootcert=system"))
            raise InvalidArgument(f"the source's URL has an unsupported parameter; it can have only {supported}")
    if "sslaccept=strict" in parameters and variables.get("PGSSLMODE") != "disable":
        variables["PGSSLMODE"] = "verify-full"
    if variables.get("PGSSLMODE") == "verify-full":
        variables["PGSSLROOTCERT"] = "system"
    if any("\0" in value for value in variables.values()):
        raise InvalidArgument("the source's URL must not contain a null character")
    return {name: value for name, value in variables.items() if value}


def parse_locale(locale: str) -> SortOrder:
    """Return the order for a locale's name in libc or ICU. Raises InvalidArgument."""
    if _CODE_POINT_LOCALE.fullmatch(locale):
        return SortOrder()
    if match := _LIBC_LOCALE.fullmatch(locale):
        return SortOrder("-".join(filter(None, match.groups())))
    if _ICU_LOCALE.fullmatch(locale):
        return SortOrder(locale)
    raise InvalidArgument(f"locale {locale!r} is not supported; set a locale such as en-US or C for the import")


def find_sort_order(create_database: str, *, sorts_by_code_point: bool) -> SortOrder:
    """Return the order that is closest to that of a CREATE DATABASE statement from pg_dump.

    A libc locale becomes an ICU locale, because ICU is part of the runtime, and a node may not have the libc locale.
    ``sorts_by_code_point`` is for a libc that ignores the locale, as musl does.
    """
    options = {
        name: (quoted or bare).replace("''", "'") for name, quoted, bare in _DATABASE_OPTION.findall(create_database)
    }
    if options.get("LOCALE_PROVIDER") == "builtin":
        return SortOrder()
    if options.get("LOCALE_PROVIDER") == "icu":
        return SortOrder(options.get("ICU_LOCALE") or options.get("LOCALE", "und"), options.get("ICU_RULES", ""))
    locale = options.get("LC_COLLATE") or options.get("LOCALE")
    if not locale:
        return UNKNOWN_SORT_ORDER
    if sorts_by_code_point or not (language := parse_locale(locale).icu_locale):
        return SortOrder()
    # With this option, spaces and punctuation only break ties, as in glibc.
    closest = f"{language}-u-ka-shifted"
    return SortOrder(
        closest,
        warning=f"text is sorted by the ICU locale {closest} instead of the source's {locale}, so the order of text "
        "with punctuation or symbols can differ",
    )


def compare_row_counts(source: Mapping[TableName, int], copy: Mapping[TableName, int]) -> tuple[ImportedTable, ...]:
    """Return the tables if both have the same ones with the same counts. Raises DataLoss."""
    differences = [
        f"{'.'.join(name)} ({source.get(name, 'no table')} in the source, {copy.get(name, 'no table')} imported)"
        for name in sorted({*source, *copy})
        if source.get(name) != copy.get(name)
    ]
    if differences:
        raise DataLoss(f"the row counts differ: {format_names(differences)}")
    return tuple(ImportedTable(name=".".join(name), rows=rows) for name, rows in sorted(copy.items()))
