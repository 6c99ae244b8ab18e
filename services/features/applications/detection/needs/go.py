"""Finds what a Go application needs besides its code."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterator, Mapping
from itertools import islice
from pathlib import Path
from typing import Final

from swarmbus.features.applications.detection.command_tokens import list_command_tokens
from swarmbus.features.applications.detection.go import GO_MOD, list_go_programs
from swarmbus.features.applications.detection.needs.compose_hints import list_compose_databases
from swarmbus.features.applications.detection.needs.data_risks import list_remote_kinds
from swarmbus.features.applications.detection.needs.model import AppNeeds
from swarmbus.features.applications.detection.needs.source_text import read_server_files, read_source_text
from swarmbus.features.applications.detection.needs.sqlite_paths import list_sqlite_files
from swarmbus.features.applications.detection.needs.variable_names import find_database_field, find_host_template
from swarmbus.features.applications.detection.needs.variable_reads import (
    READS_MAX,
    Driver,
    Usage,
    VariableRead,
    choose_databases,
    list_required_variables,
    merge_reads,
)
from swarmbus.features.applications.detection.node import PACKAGE_JSON
from swarmbus.features.applications.detection.python import DEPENDENCY_FILES
from swarmbus.features.releases.interface.attachments import DatabaseKind

_DRIVERS: Final = {
    DatabaseKind.POSTGRES: r"github\.com/(?:jackc/pgx|lib/pq|go-pg/pg|uptrace/bun/driver/pgdriver)|gorm\.io/driver/postgres",
    DatabaseKind.REDIS: r"github\.com/(?:redis/go-redis|go-redis/redis|gomodule/redigo|redis/rueidis|hibiken/asynq)",
    DatabaseKind.MYSQL: r"github\.com/go-sql-driver/mysql|gorm\.io/driver/mysql",
    DatabaseKind.MONGODB: r"go\.mongodb\.org/mongo-driver",
}
_LIBPQ_DRIVERS: Final = ("pgx", "lib/pq", "driver/postgres")
_NAME: Final = r"([A-Z][A-Z0-9_]{1,127})"
_CALL: Final = re.compile(rf'(\w{{1,40}})\("{_NAME}"(?:, *(?:"([^"\n]{{0,200}})"|([^\s)])))?\)?')
_READING_FUNCTION: Final = re.compile(r"(?i)(?!set|unset)\w*env\w*|get(?:string|int|bool)?|setdefault")
_TAG: Final = re.compile(rf'`[^`\n]{{0,200}}?\b(?:env|envconfig|mapstructure):"{_NAME}([^`\n]{{0,300}})`')
_TAG_DEFAULT: Final = re.compile(r'(?:\b(?:envDefault|env-default|default):"|\bdefault=)([^",]*)')
_EMPTY_CHECK: Final = re.compile(r'[^\n]{0,40}?\s*(?:if )?(?:\w* *== ""|!ok|len\(\w+\) == 0) \{\s*([^\n]{0,200})')
_FIXED_ADDRESS: Final = re.compile(r'"postgres(?:ql)?://|\bhost=[\w%]|\bdbname=|flag\.String(?:Var)?\([^\n]{0,40}dsn')


def detect_go_needs(directory: Path, processes: Mapping[str, str], env: Mapping[str, str]) -> AppNeeds:
    """Return the needs of a Go application, which are empty for any other application."""
    modules = re.sub(r"(?m)^.*// indirect\s*$", "", read_source_text(directory / GO_MOD))
    if not modules or not _runs_go(directory, processes):
        return AppNeeds()
    sources = {path: re.sub(r"(?m)^[ \t]*//.*", "", text) for path, text in read_server_files(directory, (".go",))}
    code = "\n".join(sources.values())
    reads = merge_reads(read for path, text in sources.items() for read in _find_variable_reads(path, text))
    has_sqlite = "sqlite" in modules
    drivers = [
        Driver(
            kind,
            f"{found[0]} in {GO_MOD}",
            str(kind),
            reads_libpq_variables=found[0].endswith(_LIBPQ_DRIVERS)
            and not has_sqlite
            and not _FIXED_ADDRESS.search(code),
            is_configured=f'"{found[0]}' in code,
        )
        for kind, pattern in _DRIVERS.items()
        # The file may list a driver as indirect although the code imports it.
        if (found := re.search(pattern, modules) or re.search(rf'(?<=")(?:{pattern})', code))
    ]
    databases = choose_databases(drivers, reads, list_compose_databases(directory), env)
    files = list_sqlite_files(sources, reads, env) if has_sqlite or 'sqlite3"' in code or '/sqlite"' in code else ()
    remote = list_remote_kinds(databases, {name: read.default for name, read in reads.items()})
    return AppNeeds(databases, list_required_variables(reads, databases), None, files, remote_kinds=remote)


def _runs_go(directory: Path, processes: Mapping[str, str]) -> bool:
    if not any((directory / name).exists() for name in (*DEPENDENCY_FILES, PACKAGE_JSON)):
        return True
    names = set(map(posixpath.basename, list_command_tokens(directory, processes.values())))
    return any(each.name in names for each in list_go_programs(directory))


def _find_variable_reads(path: str, text: str) -> Iterator[VariableRead]:
    if not re.search(rf'"{_NAME}[",]', text):
        return
    for found in islice(_CALL.finditer(text), READS_MAX) if '("' in text else ():
        if _READING_FUNCTION.fullmatch(found[1]):
            yield _describe_call(path, text, found)
    for name, options in _TAG.findall(text):
        default = _TAG_DEFAULT.search(options)
        is_required = not default and re.search(r', ?(?:required|notEmpty)|required:"true"', options)
        usage = Usage.REQUIRED if is_required else Usage.OPTIONAL if default else Usage.UNCHECKED
        yield VariableRead(name, path, usage, default[1] if default else "")
    # A program with its own table of options has the names only as keys or constants.
    for name in dict.fromkeys(re.findall(rf'"{_NAME}"', text)[:READS_MAX]):
        if "_" in name and (find_database_field(name) or "MIGRAT" in name):
            yield VariableRead(name, path)
        elif find_host_template(name) and (default := re.search(rf'"{name}"[^}}]{{0,200}}?"(http://localhost)', text)):
            yield VariableRead(name, path, Usage.OPTIONAL, default[1])


def _describe_call(path: str, text: str, call: re.Match[str]) -> VariableRead:
    function, name, default, expression = call.groups()
    if default is not None or expression:
        return VariableRead(name, path, Usage.OPTIONAL, default or "")
    check = _EMPTY_CHECK.match(text, call.end())
    before = text[max(0, call.start() - 60) : call.start()]
    template = (
        "{url}"
        if re.search(r"(?:\bsqlx?\.(?:Open|Connect)\(\"\w+\",|postgres\.Open\(|pgx\w*\.\w+\(.*,) ?os\.\Z", before)
        else ""
    )
    if function.lower().startswith(("must", "require")) or (check and re.search(r"Fatal|panic\(", check[1])):
        return VariableRead(name, path, Usage.REQUIRED, template=template)
    if check and (fallback := re.match(r'(?:[\w.]+ =|return) "([^"]*)"', check[1])):
        return VariableRead(name, path, Usage.OPTIONAL, fallback[1], template)
    is_tested = function == "LookupEnv" or '!= ""' in text[call.end() : call.end() + 40]
    return VariableRead(name, path, Usage.OPTIONAL if is_tested else Usage.UNCHECKED, template=template)
