"""Splits the SQL script that pg_dump or pg_restore writes into statements, and decides what an import does with each.

Nothing here is a security boundary. Every statement runs in a session of the application's role, and no meta-command
runs at all, so a script that is split incorrectly can only fail.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from enum import Enum, auto
from typing import Final, NamedTuple
from urllib.parse import quote, unquote_to_bytes

from swarmbus.kit.errors import InvalidArgument

HEADER: Final = re.compile(rb"^-- PostgreSQL database (cluster )?dump\r?$", re.MULTILINE)
_TRAILER: Final = b"-- PostgreSQL database dump complete"
_EMBEDDED: Final = b"-- For swarmctl db import: "
_COPY_ENDS: Final = (b"\\.\n", b"\\.\r\n")
_STATEMENT_BYTES_MAX: Final = 1 << 30
"""PostgreSQL's own limit."""
_TOKEN: Final = re.compile(
    rb"""--|/\*|[()'"]|(?<![\w$\x80-\xff])(?:[Ee]'|\$(?:[A-Za-z_\x80-\xff][\w\x80-\xff]*)?\$|(?:BEGIN ATOMIC|CASE|END)\b)"""
)
_ESCAPED_TEXT_END: Final = re.compile(rb"(?:[^'\\]|\\.|'')*+'", re.DOTALL)
_NAME: Final = rb'(?:"(?:[^"]|"")+"|[^\s".;(]+)'
_ROWS: Final = re.compile(rb"(?:COPY|INSERT INTO) (%b(?:\.%b)?)" % (_NAME, _NAME))
_EXTENSION: Final = re.compile(rb"CREATE EXTENSION (?:IF NOT EXISTS )?(%b)(?: WITH SCHEMA (%b))?;" % (_NAME, _NAME))
_SETTING: Final = re.compile(
    rb'ALTER (?:ROLE (%b) IN )?DATABASE %b SET "?([^\s"]+)"? (?:TO|=) (.*);' % (_NAME, _NAME), re.DOTALL
)
_ENTRY: Final = re.compile(
    rb"-- (?:Data for |Statistics for )?Name: (.*); Type: ([A-Z ]+); Schema: (.*); Owner: ?(.*?)(?:; Tablespace:.*)?"
)
_CLEANUP: Final = re.compile(rb"DROP |ALTER .* DROP |CREATE OR REPLACE VIEW |SELECT pg_catalog\.lo_unlink\(", re.DOTALL)
"""Matches what ``pg_dump --clean`` writes before the first object. The view is a stub that removes a dependency."""
_ONE_NAME: Final = re.compile(rb'"(?:[^"]|"")+"|[^\s".;(,]+')
_PARTS: Final = {b"name": _NAME, b"role": b"(?:%b)" % _ONE_NAME.pattern, b"words": rb"""(?:"[^"]*"|[^'"])*?"""}
_TABLE: Final = re.compile(
    rb"(?:COPY|INSERT INTO|(?:CREATE|ALTER|REFRESH) (?:OR REPLACE |UNLOGGED |FOREIGN |MATERIALIZED )?(?:TABLE|VIEW)"
    rb"|CREATE (?:UNIQUE |CONSTRAINT )?(?:INDEX|TRIGGER|POLICY) %(words)b ON|CREATE RULE %(words)b TO"
    rb"|CREATE STATISTICS %(words)b FROM|ALTER SEQUENCE %(words)b OWNED BY|CREATE (?:UNLOGGED )?SEQUENCE)"
    rb" (?:ONLY )?(%(name)b)\.(%(name)b)(?: ATTACH PARTITION (%(name)b)\.(%(name)b))?" % _PARTS
)
_ROLE_CLAUSES: Final = re.compile(
    rb"ALTER %(words)b OWNER TO (?P<owner>%(role)b);\Z"
    rb"|(?:(?:ALTER DEFAULT PRIVILEGES FOR ROLE (?P<creator>%(role)b)|GRANT|REVOKE) %(words)b (?:TO|FROM)"
    rb"|CREATE POLICY %(name)b ON %(name)b(?:\.%(name)b)?(?: AS \w+)?(?: FOR \w+)? TO)"
    rb" (?P<grantees>%(role)b(?:, %(role)b)*)" % _PARTS
)

TableName = tuple[str, str]
"""A schema and a table."""


class Entry(NamedTuple):
    """The object that a statement belongs to, from the comment that pg_dump writes before it. A field can be empty."""

    name: str = ""
    type: str = ""
    schema: str = ""
    owner: str = ""


class Setting(NamedTuple):
    role: str
    """Empty for all roles."""
    name: str
    value: str
    is_sql: bool = False
    """Whether the value is written as in a SET statement, and not as SHOW prints it."""


class Kind(Enum):
    OTHER = auto()
    IGNORED = auto()
    """Refers to the source's tablespaces or name, or is an instruction for psql that has no purpose here."""
    OMITTED = auto()
    """Needs privileges that the application doesn't have. The user gets a warning."""
    SESSION_SETTING = auto()
    CREATE_DATABASE = auto()
    DATABASE_SETTING = auto()
    OWNER = auto()
    PRIVILEGE = auto()
    CREATE_EXTENSION = auto()
    COPY = auto()
    INSERT = auto()
    META_COMMAND = auto()


_KINDS: Final = tuple(
    (re.compile(pattern, re.DOTALL), kind)
    for pattern, kind in (
        (rb"INSERT INTO ", Kind.INSERT),
        (rb"COPY .* FROM stdin;\Z", Kind.COPY),
        (rb"\\(restrict|unrestrict|connect|encoding) ", Kind.IGNORED),
        (rb"\\", Kind.META_COMMAND),
        (rb"((GRANT|REVOKE) [A-Z, ]+ ON DATABASE|(RE)?SET SESSION AUTHORIZATION|DROP DATABASE)\b", Kind.IGNORED),
        (rb"(GRANT|REVOKE|ALTER DEFAULT PRIVILEGES) ", Kind.PRIVILEGE),
        (rb'ALTER (LARGE OBJECT \d+|SCHEMA "?public"?) OWNER TO ', Kind.IGNORED),
        (_SETTING.pattern, Kind.DATABASE_SETTING),
        (rb'SET (default_tablespace|transaction_timeout) |CREATE SCHEMA "?public"?;', Kind.IGNORED),
        (rb"COMMENT ON (EXTENSION|DATABASE|EVENT TRIGGER|PUBLICATION|SUBSCRIPTION) ", Kind.IGNORED),
        (rb"ALTER (EVENT TRIGGER|PUBLICATION|SUBSCRIPTION) ", Kind.IGNORED),
        (rb"CREATE (EVENT TRIGGER|PUBLICATION|SUBSCRIPTION) |SECURITY LABEL |ALTER ROLE ", Kind.OMITTED),
        (rb"ALTER DATABASE ", Kind.IGNORED),
        (rb"ALTER %(words)b OWNER TO %(name)b;\Z" % _PARTS, Kind.OWNER),
        (rb"CREATE DATABASE ", Kind.CREATE_DATABASE),
        (_EXTENSION.pattern, Kind.CREATE_EXTENSION),
        (rb"SET |SELECT pg_catalog\.set_config\(", Kind.SESSION_SETTING),
    )
)


class Statement(NamedTuple):
    text: bytes
    kind: Kind
    entry: Entry


class DumpScript:
    """Reads a script as a stream. ``read_lines`` returns the next whole lines, or none at the end."""

    def __init__(self, read_lines: Callable[[], list[bytes]]) -> None:
        self._read_lines = read_lines
        self._lines: list[bytes] = []
        self._next = 0
        self._entry = Entry()

    def __iter__(self) -> Iterator[Statement]:
        """Like ``read_statements``, with the kind and the object of each. An import has nothing to clean up."""
        has_objects = False
        for text in self.read_statements():
            has_objects |= bool(self._entry.type) or text.startswith((b"CREATE TABLE", b"COPY", b"INSERT"))
            if has_objects or not _CLEANUP.match(text):
                yield Statement(text, classify_statement(text), self._entry)

    def read_statements(self) -> Iterator[bytes]:
        """Yield each statement and meta-command. After a COPY, the caller must consume ``read_copy_data``.

        Raises InvalidArgument if the script is truncated, which may not be apparent from its statements.
        """
        is_complete = False
        while line := self._read_line():
            text = line.strip()
            if text.startswith(b"\\"):
                yield text
            elif text and not text.startswith(b"--"):
                is_complete = False
                yield self._read_statement(line)
            elif text == _TRAILER:
                is_complete = True
            elif match := _ENTRY.fullmatch(text):
                self._entry = Entry(*("" if each == b"-" else each.decode(errors="replace") for each in match.groups()))
            elif text.startswith(_EMBEDDED):
                yield unquote_to_bytes(text.removeprefix(_EMBEDDED))
        if not is_complete:
            raise _describe_truncation()

    def read_copy_data(self) -> Iterator[list[bytes]]:
        """Yield the rows that follow a COPY statement, in batches."""
        while self._fill():
            batch = self._lines[self._next :]
            ends = [batch.index(end) for end in _COPY_ENDS if end in batch]
            if ends:
                self._next += min(ends) + 1
                yield batch[: min(ends)]
                return
            self._next = len(self._lines)
            yield batch
        raise _describe_truncation()

    def skip_copy_data(self) -> None:
        for _ in self.read_copy_data():
            pass

    def _fill(self) -> bool:
        if self._next == len(self._lines):
            self._lines, self._next = self._read_lines(), 0
        return bool(self._lines)

    def _read_line(self) -> bytes:
        if not self._fill():
            return b""
        self._next += 1
        return self._lines[self._next - 1]

    def _read_statement(self, line: bytes) -> bytes:
        statement, scanner = bytearray(), _StatementScanner()
        while line:
            statement += line
            if scanner.ends_statement(line):
                return bytes(statement).strip()
            if len(statement) > _STATEMENT_BYTES_MAX:
                raise InvalidArgument("the dump has a statement of more than 1 GiB")
            line = self._read_line()
        raise _describe_truncation()


class _StatementScanner:
    """Finds the line whose last semicolon is outside of quotes, parentheses, and the body of a function."""

    def __init__(self) -> None:
        self._opener = b""
        self._parentheses = 0
        self._blocks = 0

    def ends_statement(self, line: bytes) -> bool:
        position = 0
        while True:
            if self._opener and (position := self._skip_quoted(line, position)) < 0:
                return False
            match = _TOKEN.search(line, position)
            if match is None or match[0] == b"--":
                rest = line[position : match.start() if match else None]
                return self._parentheses <= 0 and not self._blocks and rest.rstrip().endswith(b";")
            position = match.end()
            if match[0] in {b"(", b")"}:
                self._parentheses += 1 if match[0] == b"(" else -1
            elif match[0] in {b"CASE", b"END"}:
                if self._blocks:
                    self._blocks += 1 if match[0] == b"CASE" else -1
            elif match[0] == b"BEGIN ATOMIC":
                self._blocks += 1
            else:
                self._opener = match[0]

    def _skip_quoted(self, line: bytes, position: int) -> int:
        """Return the position after the closing quote, or -1 if the line doesn't have it."""
        if self._opener in {b"E'", b"e'"}:
            end = match.end() if (match := _ESCAPED_TEXT_END.match(line, position)) else -1
        else:
            closer = b"*/" if self._opener == b"/*" else self._opener
            end = start + len(closer) if (start := line.find(closer, position)) >= 0 else -1
        if end >= 0:
            self._opener = b""
        return end


def classify_statement(statement: bytes) -> Kind:
    return next((kind for pattern, kind in _KINDS if pattern.match(statement)), Kind.OTHER)


def parse_table_name(statement: bytes) -> bytes:
    """Return the table of a COPY or INSERT, as it is written."""
    if (match := _ROWS.match(statement)) is None:
        raise InvalidArgument(f"the dump has a statement that pg_dump doesn't write: {summarize_statement(statement)}")
    return match[1]


def parse_extension(statement: bytes) -> tuple[str, str]:
    """Return the name and the schema of a CREATE EXTENSION."""
    match = _EXTENSION.match(statement)
    assert match is not None, "the statement was classified with this pattern"
    return _unquote(match[1]), _unquote(match[2] or b"public")


def parse_database_setting(statement: bytes) -> Setting:
    match = _SETTING.match(statement)
    assert match is not None, "the statement was classified with this pattern"
    return Setting(_unquote(match[1] or b""), _unquote(match[2]), match[3].decode(errors="replace"), is_sql=True)


def find_tables(statement: bytes) -> list[TableName]:
    """Return the table, view, or sequence that a statement defines or fills, and then any partition that it attaches."""
    names = [_unquote(each) for each in match.groups() if each] if (match := _TABLE.match(statement)) else []
    return list(zip(names[::2], names[1::2], strict=True))


def find_roles(statement: bytes) -> list[str]:
    """Return the roles that an owner, a privilege, or a policy refers to."""
    clauses = filter(None, match.groups()) if (match := _ROLE_CLAUSES.match(statement)) else ()
    return [_unquote(each) for clause in clauses for each in _ONE_NAME.findall(clause) if each != b"PUBLIC"]


def replace_roles(statement: bytes, replacements: Callable[[str], Sequence[str]]) -> bytes:
    """Replace each of those roles. Only the first replacement is used if the syntax allows only one."""
    if (match := _ROLE_CLAUSES.match(statement)) is None:
        return statement
    for group in filter(match.group, ("grantees", "creator", "owner")):
        roles: list[bytes] = []
        for role in _ONE_NAME.findall(match[group]):
            quoted = (b'"%b"' % each.replace('"', '""').encode() for each in replacements(_unquote(role)))
            roles += [role] if role == b"PUBLIC" else quoted
        text = b", ".join(dict.fromkeys(roles)) if group == "grantees" else roles[0]
        statement = statement[: match.start(group)] + text + statement[match.end(group) :]
    return statement


def embed_statement(statement: bytes) -> bytes:
    """Return a comment that psql ignores, and that an import reads as a statement."""
    return b"%b%b\n" % (_EMBEDDED, quote(statement, safe=" '\"=,;/$").encode())


def summarize_statement(statement: bytes) -> str:
    """Return the start of a statement. It stops before the first literal, which may be data or a password."""
    start = re.split(rb"['\n]| VALUES ", statement[:100], maxsplit=1)[0].decode(errors="replace")
    return "".join(filter(str.isprintable, start)).rstrip("; (")


def _unquote(written: bytes) -> str:
    name = written.decode(errors="replace")
    return name[1:-1].replace('""', '"') if name.startswith('"') else name


def _describe_truncation() -> InvalidArgument:
    return InvalidArgument("the dump is truncated: it doesn't end with the line that pg_dump writes last")
