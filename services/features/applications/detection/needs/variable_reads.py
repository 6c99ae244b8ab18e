"""Decides what an application needs, given its database drivers and the variables that its code reads."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from enum import IntEnum
from typing import Final, NamedTuple

from swarmbus.features.applications.detection.needs.model import VariableNeed, VariableRole
from swarmbus.features.applications.detection.needs.variable_names import (
    classify_variable,
    find_host_template,
    is_variable_name,
    map_database_variables,
)
from swarmbus.features.releases.interface.attachments import DatabaseKind, DatabaseNeed

READS_MAX: Final = 1000
_LIBPQ_VARIABLES: Final = {
    "PGHOST": "{host}",
    "PGPORT": "{port}",
    "PGDATABASE": "{name}",
    "PGUSER": "{user}",
    "PGPASSWORD": "{password}",
}
_SCHEMES: Final = {
    "postgres": DatabaseKind.POSTGRES,
    "postgresql": DatabaseKind.POSTGRES,
    "redis": DatabaseKind.REDIS,
    "mysql": DatabaseKind.MYSQL,
    "mongodb": DatabaseKind.MONGODB,
}
_SELECTOR: Final = re.compile(
    r"(?:\w+_)?(?:DB|DATABASE|TYPEORM)_(?:CLIENT|TYPE|DIALECT|DRIVER|CONNECTION|ENGINE|PROVIDER)"
)
_REDIS_SWITCH: Final = re.compile(r"(?:\w+_)?(?:REDIS_ENABLED?|(?:USE|ENABLE)_REDIS)")
_MIGRATION_SWITCH: Final = re.compile(r"(?:\w+_)?(?:RUN|AUTO)_?MIGRAT(?:E|IONS?)")
_SSL_MODE: Final = re.compile(r"(?:\w+_)?(?:DB|DATABASE|POSTGRES|PG)_?SSL_?MODE")
_LOCAL_HOST: Final = re.compile(r"localhost|127\.0\.0\.1")


class Usage(IntEnum):
    """How code treats a missing variable. If several places read one, the highest value applies."""

    UNCHECKED = 0
    OPTIONAL = 1
    """The code tests the variable, or has a default."""
    REQUIRED = 2
    """The code rejects a missing value."""


class VariableRead(NamedTuple):
    name: str
    source: str
    usage: Usage = Usage.UNCHECKED
    default: str = ""
    """The fallback value, if it is a literal."""
    template: str = ""
    """The part of the main database's address that the code uses the value for, whatever the variable's name is."""


class Driver(NamedTuple):
    kind: DatabaseKind
    source: str
    selector: str
    """The value that selects this driver in a variable such as ``DB_CLIENT``."""
    reads_libpq_variables: bool = False
    """Whether the driver takes the parts of the address that the code leaves out from ``PGHOST`` and the like."""
    verifies_tls: bool = False
    """Whether the driver is node-postgres with TLS options, which may reject a database's self-signed certificate."""
    is_configured: bool = False
    """Whether the code names this kind of database, as opposed to only installing its driver."""
    is_certain: bool = False
    """Whether the server imports the driver and has no alternative, so that it needs the database in any case."""


def merge_reads(reads: Iterable[VariableRead]) -> dict[str, VariableRead]:
    """Return one entry for each variable."""
    merged: dict[str, VariableRead] = {}
    for read in reads:
        if is_variable_name(read.name) and (read.name in merged or len(merged) < READS_MAX):
            first = merged.get(read.name, read)
            merged[read.name] = max(first, read, key=_rank_read)._replace(
                default=first.default or read.default, template=first.template or read.template
            )
    return merged


def _rank_read(read: VariableRead) -> int:
    # A host name that one place tests is still needed if another place builds links from it.
    is_only_tested = read.usage is Usage.OPTIONAL and not read.default
    return -1 if is_only_tested and find_host_template(read.name) else read.usage


def list_required_variables(
    reads: Mapping[str, VariableRead], databases: Iterable[DatabaseNeed]
) -> tuple[VariableNeed, ...]:
    """Return the variables without which an application fails or is unsafe, except for those of its databases."""
    attached = {name for each in databases for name in each.variables}
    needs = (classify_variable(name, read.source) for name, read in reads.items() if name not in attached)
    return tuple(each for each in needs if _is_required(each.role, reads[each.name]))


def _is_required(role: VariableRole, read: VariableRead) -> bool:
    if role is VariableRole.SECRET:
        return True  # A fallback is either committed, or changes with each restart.
    if role is VariableRole.HOST:
        return read.usage is not Usage.OPTIONAL or bool(_LOCAL_HOST.search(read.default))
    return read.usage is Usage.REQUIRED


def choose_databases(
    drivers: Sequence[Driver],
    reads: Mapping[str, VariableRead],
    composed: Mapping[DatabaseKind, DatabaseNeed],
    env: Mapping[str, str],
) -> tuple[DatabaseNeed, ...]:
    """Return the main database and Redis, if they are certain, or if variables can point the application to them."""
    selectors = [name for name, read in reads.items() if _SELECTOR.fullmatch(name) and not _find_template(read)]
    selected = {env[name].lower() for name in selectors if name in env}
    needs: list[DatabaseNeed] = []
    servers = [each for each in drivers if each.kind is not DatabaseKind.REDIS]
    if any("sqlite" in each for each in selected):
        servers = []
    servers.sort(
        key=lambda each: (
            not any(value.startswith((each.selector, each.kind)) for value in selected),
            not (selectors and each.kind is DatabaseKind.POSTGRES),
            not each.is_configured,
            each.kind not in composed,
            list(DatabaseKind).index(each.kind),
        )
    )
    for driver in servers[:1]:
        variables = _map_main_variables(driver, reads, selectors)
        needs.append(
            composed.get(driver.kind, DatabaseNeed(driver.kind, ""))._replace(source=driver.source, variables=variables)
        )
    needs += [_describe_redis(each, reads) for each in drivers if each.kind is DatabaseKind.REDIS][:1]
    certain = {each.kind for each in drivers if each.is_certain}
    return tuple(each for each in needs if each.kind in certain or has_address(each))


def has_address(need: DatabaseNeed) -> bool:
    """Return whether one of a database's variables selects the server."""
    return any("{url}" in each or "{host}" in each for each in need.variables.values())


def _find_template(read: VariableRead) -> str:
    return "{url}" if read.default.partition("://")[0] in _SCHEMES and "://" in read.default else read.template


def _map_variables(kind: DatabaseKind, reads: Mapping[str, VariableRead]) -> dict[str, str]:
    variables = map_database_variables(kind, reads)
    for name, read in reads.items():
        scheme, separator, _ = read.default.partition("://")
        if separator and _SCHEMES.get(scheme) is kind:
            variables[name] = "{url}"
        elif read.template and kind is not DatabaseKind.REDIS and "REDIS" not in name:
            variables[name] = read.template
        elif variables.get(name) == "{host}" and re.fullmatch(r"[\w.-]*:\d+", read.default):
            variables[name] = "{host}:{port}"
    return variables


def _map_main_variables(
    driver: Driver, reads: Mapping[str, VariableRead], selectors: Collection[str]
) -> dict[str, str]:
    variables = _map_variables(driver.kind, reads)
    if driver.reads_libpq_variables and "{url}" not in variables.values():
        mapped = "".join(variables.values())
        variables |= {name: template for name, template in _LIBPQ_VARIABLES.items() if template not in mapped}
    if driver.verifies_tls:
        variables |= {name: "{url}?sslmode=no-verify" for name, template in variables.items() if template == "{url}"}
    for name, read in reads.items():
        if name in selectors:
            variables[name] = driver.selector
        elif _MIGRATION_SWITCH.fullmatch(name):
            variables[name] = "true"
        elif _SSL_MODE.fullmatch(name) and driver.kind is DatabaseKind.POSTGRES and not read.default:
            variables[name] = "disable"
    return variables


def _describe_redis(driver: Driver, reads: Mapping[str, VariableRead]) -> DatabaseNeed:
    variables = _map_variables(DatabaseKind.REDIS, reads)
    switches = dict.fromkeys(filter(_REDIS_SWITCH.fullmatch, reads), "true")
    addresses = [reads[name] for name, template in variables.items() if template.startswith(("{url}", "{host}"))]
    is_tested = all(each.usage is Usage.OPTIONAL and not each.default for each in addresses)
    return DatabaseNeed(driver.kind, driver.source, variables | switches, is_optional=bool(switches) or is_tested)
