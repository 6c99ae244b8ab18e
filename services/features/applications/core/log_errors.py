"""Recognizes the errors of database drivers and of configuration libraries in an application's output.

The output is untrusted, so every name that is extracted from it has a limited length and no shell syntax. The leader
runs these patterns, so a repetition that can start at many places in a line has an upper limit.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Final

from swarmbus.features.applications.detection.needs.variable_names import is_variable_name
from swarmbus.releases.core.database_needs import DatabaseKind

MISSING_VARIABLES_MAX: Final = 20

_REMOVED_FROM_PYTHON: Final = {
    re.compile(
        r"No module named '(?:imp|distutils|asyncore|asynchat|smtpd)'|has no attribute '(?:ImpImporter|SafeConfigParser)'"
    ): "3.11",
    re.compile(
        r"No module named '(?:cgi|cgitb|crypt|imghdr|sndhdr|audioop|pipes|telnetlib|uu|xdrlib|lib2to3)'"
    ): "3.12",
    re.compile(r"module '(?:pkgutil|ast)' has no attribute|cannot import name '\w+' from '(?:pkgutil|ast)'"): "3.12",
    re.compile(
        r"No module named 'sre_(?:compile|constants|parse)'"
        r"|(?:has no attribute|cannot import name) '(?:CGIHTTPRequestHandler|no_type_check_decorator|load_module)'"
    ): "3.14",
}
"""The errors about removed parts of the standard library, each with a version that has them."""
_PORTS: Final = {
    DatabaseKind.POSTGRES: "5432",
    DatabaseKind.REDIS: "6379",
    DatabaseKind.MYSQL: "3306",
    DatabaseKind.MONGODB: "27017",
}
_CONNECTION_FAILURE: Final = re.compile(
    r"(?i)ECONNREFUSED|ENOTFOUND|EAI_AGAIN|connection refused|connect call failed|can't (?:reach|connect)"
    r"|could not connect|connection (?:to server .{0,400})?failed|error -?\d+ connecting|cannot assign requested address"
    r"|no such host|name or service not known|failure in name resolution|no such file or directory"
)
_NAME: Final = r"([A-Z][A-Z0-9_]{1,63})"
_MISSING_VARIABLE: Final = (
    re.compile(rf"""(?m)^.{{0,80}}KeyError: ['"]{_NAME}['"]"""),
    re.compile(rf"UndefinedValueError: {_NAME} not found"),
    re.compile(rf"Set the {_NAME} environment variable"),
    re.compile(
        rf"""(?i:environment variable not found|missing (?:required )?env(?:ironment)? var(?:iable)?):? ["'`]?{_NAME}\b"""
    ),
    re.compile(rf"""(?i:environment variable) ["'`]?{_NAME}["'`]? (?:is )?(?:not set|not defined|missing|required)"""),
    re.compile(
        rf"""\b{_NAME}["'`]? (?:env(?:ironment)? var(?:iable)? )?(?:is not set|is required|must be set|is missing)"""
    ),
    re.compile(rf"The {_NAME} setting must not be empty"),
    re.compile(rf'Configuration key "{_NAME}" does not exist'),
    re.compile(rf"property {_NAME} has failed the following constraints"),
    re.compile(rf"Cannot resolve environment variable: {_NAME}"),
    re.compile(rf"env must have required property '{_NAME}'"),
    re.compile(rf"""\b{_NAME}"?: \[\s*['"](?:Required|Invalid input: expected \w+, received undefined)"""),
    re.compile(rf"""(?:received"?: ['"]undefined['"],|"invalid_type",)\s*"?path"?: \[\s*['"]{_NAME}['"]"""),
)
_PYDANTIC_FIELD: Final = re.compile(r"(?m)^([A-Za-z]\w{1,63})\n +[Ff]ield required")
_ENVALID_SECTION: Final = re.compile(r"Missing environment variables:\n((?: +\w+: .*\n?)+)")
_ENVALID_NAME: Final = re.compile(rf"(?m)^ +{_NAME}:")
_FAILED_MIGRATION: Final = re.compile(
    r"""File "[^"]{0,400}/(?:management/commands/migrate|alembic/command|flask_migrate/__init__)\.py", line"""
    r"|^Error: P30\d\d$|^migration failed with error: |^FAILED: (?:Can't locate revision|Multiple head|Target database)"
    r"|^CommandError: Conflicting migrations|^ERROR \[flask_migrate\] Error: "
)
ERROR_LINE: Final = re.compile(
    r"Traceback \(most recent call last\)|[\w.]{0,100}(?:Error|ERROR|FAILED)(?: \[\w{1,60}\])?: |npm (?:ERR!|error) "
    r"|\w{0,2}sh: .{0,200}not found$|\S{0,200}: can't open file "
)
_SERVER_START: Final = re.compile(
    r"(?i)listening|running (?:on|at)|serving|start(?:ing|ed) \S{0,20} ?(?:server|gunicorn)"
)
_MIGRATE_COMMAND: Final = re.compile(r"migrat|(?:db|alembic)[ :](?:upgrade|push)|(?:init|create)[_-]?db")
_DENIED_EXTENSION: Final = re.compile(r'permission denied to create extension "(\w[\w-]{0,62})"')
_UNAVAILABLE_EXTENSION: Final = re.compile(r'extension \\?"([\w-]{1,63})\\?" is not available')
_EXTENSION_OBJECTS: Final = {
    r'type "(?:public\.)?vector"': "vector",
    r'type "(?:public\.)?citext"': "citext",
    r'type "(?:public\.)?hstore"': "hstore",
    r'type "(?:public\.)?ltree"': "ltree",
    r"function (?:public\.)?uuid_generate_v\w+\(\)": "uuid-ossp",
    r'operator class "gi(?:n|st)_trgm_ops"|function similarity\([^()]*\)': "pg_trgm",
    r"function (?:gen_salt|gen_random_bytes|digest)\([^()]*\)": "pgcrypto",
    r"function unaccent\([^()]*\)": "unaccent",
}
_MISSING_OBJECTS: Final = {re.compile(f"(?:{each}) does not exist"): name for each, name in _EXTENSION_OBJECTS.items()}


def find_unreachable_servers(text: str) -> list[DatabaseKind]:
    """Return the kinds of servers at whose default port a connection failed."""
    return [kind for kind, port in _PORTS.items() if has_connection_failure(text, port)]


def has_connection_failure(text: str, host_or_port: str) -> bool:
    pattern = re.compile(rf"""[:.`"' ]{re.escape(host_or_port)}(?![\w-]|\.\w)""")
    return any(pattern.search(line) and _CONNECTION_FAILURE.search(line) for line in text.splitlines())


def find_missing_variables(text: str) -> list[str]:
    names = [*pattern.findall(text) for pattern in _MISSING_VARIABLE]
    if re.search(r"validation errors? for \w*(?:Settings|Config)", text):
        names += map(str.upper, _PYDANTIC_FIELD.findall(text))
    for section in _ENVALID_SECTION.findall(text):
        names += _ENVALID_NAME.findall(section)
    return [*filter(is_variable_name, dict.fromkeys(names))][:MISSING_VARIABLES_MAX]


def has_missing_table(text: str) -> bool:
    """Return whether a database server lacks a table. SQLite's error doesn't count."""
    return bool(
        re.search(
            r"""relation \\?"\S+" does not exist|The table `\S+` does not exist|Table '\S+' doesn't exist""", text
        )
    )


def has_failed_migration(command: str, lines: Sequence[str]) -> bool:
    """Return whether a task's output shows that a migration failed, although its shell ``command`` has continued."""
    if re.search(r"\b(?:until|while)\b", command):  # A later attempt has succeeded.
        return False
    if any(map(_FAILED_MIGRATION.search, lines)):
        return True
    *ignored, _ = re.split(r";|\|\|", command)
    start = next((index for index, line in enumerate(lines) if _SERVER_START.search(line)), len(lines))
    return any(map(_MIGRATE_COMMAND.search, ignored)) and any(map(ERROR_LINE.match, lines[:start]))


def find_unavailable_extension(text: str) -> str:
    return found[1] if (found := _UNAVAILABLE_EXTENSION.search(text)) else ""


def find_missing_extensions(text: str) -> Iterator[str]:
    text = text.replace('\\"', '"')
    yield from _DENIED_EXTENSION.findall(text)
    yield from (name for pattern, name in _MISSING_OBJECTS.items() if pattern.search(text))


def find_older_python(text: str) -> str:
    """Return a Python version that has the part of the standard library that an error lacks, or an empty string."""
    return next((each for pattern, each in _REMOVED_FROM_PYTHON.items() if pattern.search(text)), "")
