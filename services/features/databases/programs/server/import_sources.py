"""Turns each kind of input of an import into an SQL script that can be read twice: to check it, and to load it."""

from __future__ import annotations

import gzip
import shutil
import subprocess
import tempfile
import threading
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import IO, Final, NamedTuple, NoReturn, cast

from swarmbus.features.databases.core.dump_script import HEADER, DumpScript, TableName
from swarmbus.features.databases.core.import_source import URL_PREFIXES, SourceCatalog, parse_source_url
from swarmbus.features.databases.programs.server.connection import quote_name
from swarmbus.features.databases.programs.server.task import ServerTask, build_environment, summarize_output
from swarmbus.features.databases.programs.server.volume import require_free_space
from swarmbus.features.databases.programs.stop_signals import allow_interrupted_waits
from swarmbus.kit.errors import InvalidArgument, Unavailable
from swarmbus.kit.model.syntax.json_decoding import decode_json

TABLES: Final = """
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE relkind IN ('r', 'p') AND nspname !~ '^pg_' AND nspname <> 'information_schema'
    AND NOT EXISTS (SELECT 1 FROM pg_depend WHERE classid = c.tableoid AND objid = c.oid AND deptype = 'e')
    AND NOT EXISTS (SELECT 1 FROM pg_inherits JOIN pg_class p ON p.oid = inhparent WHERE inhrelid = c.oid AND p.relkind = 'p')
"""
"""Selects the tables whose rows are compared. A partition counts as part of its table."""
COUNTED_ROWS: Final = "format('%s %I.%I', CASE relkind WHEN 'r' THEN 'ONLY' END, nspname, relname)"
_HEAD_BYTES: Final = 8192
"""Also the maximum length of a URL."""
_BATCH_BYTES: Final = 256 << 10
_ARCHIVE_FORMATS: Final = {b"PGDMP": "custom", b"toc.dat\0": "tar"}
_GZIP_ERRORS: Final = (EOFError, zlib.error, gzip.BadGzipFile)
_SCRIPT_OPTIONS: Final = {
    True: ("--create", "--no-tablespaces"),
    False: ("--create", "--no-tablespaces", "--schema-only"),
}
"""By whether the rows are needed. With --create, the script has the source's locale and settings."""
_FREE_BYTES_MIN: Final = 256 << 20
_SERVER_SETTINGS: Final = """
SELECT coalesce(json_agg(json_build_array('', name, setting)), '[]') AS server_settings FROM pg_catalog.pg_settings
WHERE source IN ('configuration file', 'command line') AND lower(name) IN (
    'bytea_output', 'datestyle', 'default_text_search_config', 'default_transaction_isolation', 'intervalstyle',
    'idle_in_transaction_session_timeout', 'lock_timeout', 'search_path', 'statement_timeout', 'timezone',
    'transaction_timeout'
)
"""
"""Selects the server's settings that change the results of queries. The others depend on its hardware."""
_OPEN_SNAPSHOT: Final = f"""
BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY;
{_SERVER_SETTINGS} \\gset
SET LOCAL search_path = pg_catalog;
SET LOCAL row_security = off;
SELECT set_config(name, '0', true) FROM pg_settings
WHERE name IN ('statement_timeout', 'lock_timeout', 'transaction_timeout', 'idle_in_transaction_session_timeout')
\\g /dev/null
WITH RECURSIVE roots (oid, root) AS (
    SELECT c.oid, ARRAY[nspname, relname] {TABLES}
    UNION ALL SELECT inhrelid, root FROM roots JOIN pg_class USING (oid) JOIN pg_inherits ON inhparent = roots.oid
    WHERE relkind = 'p'
)
SELECT jsonb_build_array(pg_export_snapshot(), jsonb_build_array(
    current_user,
    'B' < 'a'::text,
    ARRAY(
        SELECT jsonb_build_array(rolname, rolcanlogin, rolsuper, rolsuper OR rolbypassrls, ARRAY(
            SELECT rolname FROM pg_roles g WHERE NOT r.rolsuper AND g.oid <> r.oid
                AND g.oid IN (SELECT roleid FROM pg_auth_members) AND pg_has_role(r.oid, g.oid, 'USAGE')
        )) FROM pg_roles r
    ),
    ARRAY(
        SELECT jsonb_build_array(
            ARRAY[nspname, relname],
            CASE relkind WHEN 'r' THEN root END,
            has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT') AND NOT row_security_active(c.oid),
            EXISTS (SELECT 1 FROM pg_depend WHERE classid = c.tableoid AND objid = c.oid AND deptype = 'e')
        ) FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace LEFT JOIN roots ON roots.oid = c.oid
        WHERE relkind IN ('r', 'p', 'S') AND nspname !~ '^pg_' AND nspname <> 'information_schema'
    ),
    :'server_settings'::jsonb || to_jsonb(ARRAY(
        SELECT jsonb_build_array(coalesce(rolname, ''), split_part(pair, '=', 1), substr(pair, strpos(pair, '=') + 1))
        FROM pg_db_role_setting LEFT JOIN pg_roles r ON r.oid = setrole, unnest(setconfig) AS pair WHERE setdatabase = 0
    ))
));
"""
"""Prints the snapshot's name and a ``SourceCatalog`` as one line of JSON."""


class Source(NamedTuple):
    open_script: Callable[[bool, Sequence[TableName]], DumpScript]
    """Takes whether the rows are needed, and the tables that aren't. The script can have them anyway."""
    catalog: SourceCatalog | None = None
    count_rows: Callable[[TableName], int] | None = None
    """For a running database: counts a table's own rows in the snapshot that the scripts are made from."""


class _Tool:
    """A running client program of PostgreSQL."""

    def __init__(self, task: ServerTask, stack: ExitStack, *command: str, variables: Mapping[str, str] = {}) -> None:
        self._errors = stack.enter_context(tempfile.TemporaryFile(dir=task.run_directory))  # noqa: SIM115 - the stack closes it
        self._process = subprocess.Popen(
            (task.runtime / "bin" / command[0], *command[1:]),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._errors,
            env=build_environment(variables),
        )
        allow_interrupted_waits(self._process)
        stack.callback(self._process.wait)
        stack.callback(self._process.kill)
        self.input, self.output = cast("IO[bytes]", self._process.stdin), cast("IO[bytes]", self._process.stdout)

    def read_lines(self) -> list[bytes]:
        """Return the next lines of the output. At its end, raises Unavailable unless the program succeeded."""
        lines = self.output.readlines(_BATCH_BYTES)
        if not lines and self._process.wait():
            self.raise_failure()
        return lines

    def query[T](self, sql: str, kind: type[T]) -> T:
        """Send statements to psql, and return the one line of JSON that they print."""
        with suppress(BrokenPipeError):
            self.input.write(sql.encode())
            self.input.flush()
        if not (line := self.output.readline()):
            with suppress(BrokenPipeError):
                self.input.close()
            self.raise_failure()
        return decode_json(line, kind, Unavailable, "cannot read the source's response")

    def raise_failure(self) -> NoReturn:
        code = self._process.wait()
        self._errors.seek(0)
        raise Unavailable(
            f"cannot read the source: {summarize_output(self._errors.read().decode(errors='replace'), code)}"
        )


@contextmanager
def open_source(task: ServerTask, stream: IO[bytes]) -> Iterator[Source]:
    """Recognize the input by its first bytes. Raises InvalidArgument and Unavailable, also while a script is read."""
    head = stream.read(_HEAD_BYTES)
    with ExitStack() as stack:
        try:
            if head.lstrip().startswith(URL_PREFIXES) and len(head) < _HEAD_BYTES:
                yield _open_database(task, stack, parse_source_url(head.decode(errors="replace").strip()))
            else:
                yield _open_dump(task, stack, head, stream)
        except _GZIP_ERRORS as error:
            raise InvalidArgument(f"the compressed dump is damaged or truncated: {error}") from None


def _open_dump(task: ServerTask, stack: ExitStack, head: bytes, rest: IO[bytes]) -> Source:
    is_gzipped = head.startswith(b"\x1f\x8b")
    archive_format = _detect_format(zlib.decompressobj(wbits=31).decompress(head, _HEAD_BYTES) if is_gzipped else head)
    # Much of the schema follows the rows. The file has no name, so a killed import leaves nothing behind.
    file = stack.enter_context(tempfile.TemporaryFile(dir=task.volume))  # noqa: SIM115 - the stack closes it
    file.write(head)
    while chunk := rest.read(_BATCH_BYTES):
        require_free_space(task, _FREE_BYTES_MIN, "store the rest of the dump for")
        file.write(chunk)

    def open_script(has_rows: bool, _: Sequence[TableName]) -> DumpScript:
        file.seek(0)
        stream = cast("IO[bytes]", gzip.GzipFile(fileobj=file, mode="rb")) if is_gzipped else file
        if not archive_format:
            return DumpScript(lambda: stream.readlines(_BATCH_BYTES))
        command = ("pg_restore", f"--format={archive_format}", "--file=-", *_SCRIPT_OPTIONS[has_rows])
        return _convert_archive(_Tool(task, stack, *command), stream)

    return Source(open_script)


def _detect_format(head: bytes) -> str:
    """Return the format for pg_restore, or an empty string for a script."""
    for start, archive_format in _ARCHIVE_FORMATS.items():
        if head.startswith(start):
            return archive_format
    if (header := HEADER.search(head)) is None:
        found = "is neither a postgres:// URL nor" if head else "is empty; it must be a postgres:// URL or"
        raise InvalidArgument(f"the input {found} the output of pg_dump (run other SQL with `swarmctl db connect`)")
    if header[1]:
        raise InvalidArgument("the input is from pg_dumpall; dump one database with pg_dump")
    return ""


def _convert_archive(converter: _Tool, stream: IO[bytes]) -> DumpScript:
    failures: list[Exception] = []

    def feed() -> None:
        with suppress(BrokenPipeError), converter.input:
            try:
                shutil.copyfileobj(stream, converter.input)
            except BrokenPipeError:
                raise
            except (OSError, ValueError, *_GZIP_ERRORS) as error:
                failures.append(error)

    def read_lines() -> list[bytes]:
        if not (lines := converter.read_lines()):
            feeder.join()
        if failures:
            raise failures[0]
        return lines

    feeder = threading.Thread(target=feed, name="dump input", daemon=True)
    feeder.start()
    return DumpScript(read_lines)


def _open_database(task: ServerTask, stack: ExitStack, variables: Mapping[str, str]) -> Source:
    variables = {**variables, "PGCLIENTENCODING": "UTF8"}
    session = _Tool(task, stack, "psql", "-XAtqw", "--set=ON_ERROR_STOP=1", variables=variables)
    snapshot, catalog = session.query(_OPEN_SNAPSHOT, tuple[str, SourceCatalog])

    def open_script(has_rows: bool, skipped: Sequence[TableName]) -> DumpScript:
        options = (*_SCRIPT_OPTIONS[has_rows], *(f"--exclude-table={quote_table(each)}" for each in skipped))
        dump = _Tool(task, stack, "pg_dump", "--no-password", f"--snapshot={snapshot}", *options, variables=variables)
        return DumpScript(dump.read_lines)

    def count_rows(table: TableName) -> int:
        # The source chooses the name. Escapes keep psql from reading a part of it as a meta-command.
        name = ".".join('U&"' + "".join(f"\\+{ord(each):06x}" for each in part) + '"' for part in table)
        return session.query(f"SELECT count(*) FROM ONLY {name};\n", int)

    return Source(open_script, catalog, count_rows)


def quote_table(table: TableName) -> str:
    return ".".join(map(quote_name, table))
