"""Imports a dump or another database: checks its schema, loads a staging database, compares the rows, and swaps it in.

Invariants:

- The source's statements run only in a session of the application's role. The superuser creates only the staging
  database, roles without a login, and the allowed extensions.
- No row is loaded until the whole schema has loaded without rows.
- The application's database is unchanged until the row counts have matched (see ``import_staging``).
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

from swarmbus.features.databases.core import dump_script
from swarmbus.features.databases.core.dump_script import (
    DumpScript,
    Kind,
    Setting,
    Statement,
    TableName,
    summarize_statement,
)
from swarmbus.features.databases.core.extensions import ALLOWED_EXTENSIONS
from swarmbus.features.databases.core.import_roles import RolePlan, is_internal_grant, restore_public_grant
from swarmbus.features.databases.core.import_selection import Obstacle, Selection, format_names
from swarmbus.features.databases.core.import_source import (
    SortOrder,
    compare_row_counts,
    find_sort_order,
    parse_locale,
)
from swarmbus.features.databases.core.inheritance import UNLOGGED_TABLES
from swarmbus.features.databases.core.server_tuning import READER_ROLE
from swarmbus.features.databases.programs.server.configuration import lock_configuration
from swarmbus.features.databases.programs.server.connection import Connection, SqlError, quote_name, quote_text
from swarmbus.features.databases.programs.server.import_access import (
    UNDEFINED_STATES,
    apply_privileges,
    apply_settings,
    create_roles,
    fill_views,
)
from swarmbus.features.databases.programs.server.import_sources import COUNTED_ROWS, TABLES, Source, open_source
from swarmbus.features.databases.programs.server.import_staging import (
    IMPORTED_ROLES,
    STAGING_DATABASE,
    discard_staging,
    drop_imported_roles,
    list_extensions,
    lock_imports,
    replace_app_database,
    require_empty_database,
)
from swarmbus.features.databases.programs.server.postgres_admin import has_limited_roles
from swarmbus.features.databases.programs.server.postgres_logins import grant_access
from swarmbus.features.databases.programs.server.postgres_readers import restrict_readers
from swarmbus.features.databases.programs.server.postgres_setup import (
    create_database,
    create_extension,
    refresh_collations,
)
from swarmbus.features.databases.programs.server.task import ServerTask, log
from swarmbus.features.databases.records import APP_ROLE
from swarmbus.features.databases.task_contract import ImportOptions, ImportResult
from swarmbus.kit.errors import InvalidArgument, SwarmError

_REFRESH: Final = b"REFRESH MATERIALIZED VIEW "
_LARGE_OBJECT_TYPES: Final = frozenset({"BLOB", "BLOBS", "BLOB METADATA"})
_DEPENDENT_TYPES: Final = frozenset({"COMMENT", "INDEX ATTACH", "SEQUENCE SET", "STATISTICS DATA"})
"""The entries that are skipped with the object that they describe."""


class _Plan(NamedTuple):
    schema: list[Statement]
    """The statements that are neither excluded nor data."""
    selection: Selection
    roles: RolePlan
    sort_order: SortOrder


def import_database(task: ServerTask, locale: str, options: ImportOptions) -> ImportResult:
    """Import standard input. ``locale`` replaces the source's."""
    sort_order = parse_locale(locale) if locale else None
    with lock_imports(task):
        try:
            with Connection(task) as admin:
                discard_staging(admin)
            if not options.replaces:
                require_empty_database(task)
            extensions = list_extensions(task)
            with open_source(task, sys.stdin.buffer) as source:
                log("checking the schema")
                plan = _plan_import(task, source, sort_order, options)
                _check_schema(task, plan)
                result = _fill_staging(task, source, plan, extensions)
            if options.replaces and not result.tables:
                raise InvalidArgument("the source has no tables; check that it names the right database")
            # The lock keeps a new role from getting an unprepared database.
            with lock_configuration(task) as wanted, Connection(task) as admin:
                if has_limited_roles(wanted.configuration):
                    with Connection(task, STAGING_DATABASE) as staging:
                        restrict_readers(staging)
                        grant_access(staging)
                replace_app_database(task, admin, drops_data=options.replaces)
        finally:
            # If this fails, the server's next status check repeats it.
            with suppress(SwarmError, OSError), Connection(task) as admin:
                discard_staging(admin)
    return result


def _is_data(statement: Statement) -> bool:
    entry = statement.entry
    is_large_object = entry.type in _LARGE_OBJECT_TYPES or entry.name.startswith("LARGE OBJECT")
    return statement.kind in {Kind.COPY, Kind.INSERT} or is_large_object or entry.type == "MATERIALIZED VIEW DATA"


def _plan_import(task: ServerTask, source: Source, sort_order: SortOrder | None, options: ImportOptions) -> _Plan:
    catalog, schema = source.catalog, []
    selection = Selection(options, catalog)
    script = source.open_script(False, selection.list_unread_tables())
    for statement in script:
        if statement.kind is Kind.META_COMMAND:
            command = summarize_statement(statement.text.split()[0])
            raise InvalidArgument(f"the dump has the psql command {command}, which an import doesn't run")
        if statement.kind is Kind.COPY:
            script.skip_copy_data()
        elif not _is_data(statement):
            schema.append(statement)
    selection.read_schema(schema)
    schema = [
        each for each in map(restore_public_grant, schema) if not (selection.excludes(each) or is_internal_grant(each))
    ]
    creations = [each.text.decode(errors="replace") for each in schema if each.kind is Kind.CREATE_DATABASE]
    if len(creations) > 1:
        raise InvalidArgument("the dump has several databases; dump one database with pg_dump")
    with Connection(task) as admin:
        taken = admin.fetch_column(f"SELECT rolname FROM pg_roles EXCEPT {IMPORTED_ROLES}")
        try:
            is_plain = catalog is not None and catalog.sorts_by_code_point
            sort_order = sort_order or find_sort_order("".join(creations), sorts_by_code_point=is_plain)
            _check_sort_order(task, admin, sort_order)
        except InvalidArgument as error:
            selection.obstacles.append(Obstacle(str(error), "--locale=C"))
            sort_order = SortOrder()
    roles = RolePlan(schema, catalog, options.app_roles, taken, is_supabase=selection.is_supabase)
    return _Plan(schema, selection, roles, sort_order)


def _check_sort_order(task: ServerTask, admin: Connection, sort_order: SortOrder) -> None:
    if sort_order.icu_locale and not admin.fetch_value("SELECT 1 FROM pg_collation WHERE collname = 'und-x-icu'"):
        raise InvalidArgument(
            f"this build of PostgreSQL {task.settings.major_version} has no ICU, so it can't sort text by locale "
            f"{sort_order.icu_locale!r}; import into a later version, or set the locale C for the import"
        )


@contextmanager
def _create_staging(task: ServerTask, plan: _Plan) -> Iterator[tuple[Connection, Connection]]:
    """Yield the sessions of the superuser and of the application in a new staging database."""
    with Connection(task) as admin:
        discard_staging(admin)
        drop_imported_roles(admin)
        admin.execute("SET icu_validation_level = error")
        create_database(admin, STAGING_DATABASE, plan.sort_order.icu_locale, plan.sort_order.icu_rules)
        create_roles(admin, plan.roles)
    with Connection(task, STAGING_DATABASE) as admin, Connection(task, STAGING_DATABASE, APP_ROLE) as app:
        # The template has the versions from the time of initdb.
        refresh_collations(admin)
        yield admin, app


def _check_schema(task: ServerTask, plan: _Plan) -> None:
    """Load the schema without rows. Raises InvalidArgument after it has logged every obstacle."""
    with _create_staging(task, plan) as (admin, app):
        loader = _Loader(plan, admin, app)
        for statement in plan.schema:
            loader.check(statement)
        if not (obstacles := [*plan.roles.obstacles, *plan.selection.obstacles]):
            loader.require_commit()
            apply_privileges(admin, app, plan.roles, plan.schema)
            return
    summary = obstacles[0].reason
    if len(obstacles) > 1:
        summary = f"the source has the {len(obstacles)} obstacles above"
        for each in obstacles:
            log(f"obstacle: {each.reason}" + (f" ({each.flag})" if each.flag else ""))
    flags = " ".join(each.flag for each in obstacles if each.flag)
    raise InvalidArgument(f"no rows were loaded: {summary}" + (f"; to import the rest, add {flags}" if flags else ""))


def _fill_staging(task: ServerTask, source: Source, plan: _Plan, existing_extensions: list[list[str]]) -> ImportResult:
    with _create_staging(task, plan) as (admin, app), Connection(task, STAGING_DATABASE, READER_ROLE) as reader:
        loader = _Loader(plan, admin, app)
        loader.load(source.open_script(True, plan.selection.list_unread_tables()))
        loader.finish([*existing_extensions, *([name, "public"] for name in task.settings.extensions)])
        log("comparing row counts")
        tables = _count_rows(reader)
        expected = {name: loader.rows[oid] for oid, (name, _) in tables.items()}
        imported = compare_row_counts(expected, dict(tables.values()))
        if source.count_rows is not None and source.catalog is not None:
            counts = dict.fromkeys(expected, 0)
            for each in source.catalog.tables:
                if each.root and not plan.selection.excludes_table(each.name):
                    counts[each.root] = counts.get(each.root, 0) + source.count_rows(each.name)
            compare_row_counts(counts, dict(tables.values()))
        warnings = [plan.sort_order.warning, *plan.selection.describe(), *loader.describe(), *plan.roles.describe()]
        warnings += apply_privileges(admin, app, plan.roles, plan.schema)
        warnings += apply_settings(admin, app, plan.roles, list(_list_settings(admin, source, plan)))
        warnings += fill_views(task, admin, loader.unfilled_views)
        return ImportResult(
            tables=imported,
            extensions=tuple(
                admin.fetch_column("SELECT extname FROM pg_extension WHERE extname <> 'plpgsql' ORDER BY 1")
            ),
            locale=plan.sort_order.icu_locale,
            warnings=tuple(filter(None, warnings)),
            # A restore includes its whole second.
            loaded_at=float(admin.fetch_value("SELECT floor(extract(epoch FROM clock_timestamp())) - 1")),
        )


def _list_settings(admin: Connection, source: Source, plan: _Plan) -> Iterator[Setting]:
    # These providers have their schema for extensions in the search path, and applications rely on that.
    schema = "extensions" if plan.selection.is_supabase else "heroku_ext"
    if _has_schema(admin, schema):
        yield Setting("", "search_path", f'"$user", public, {schema}')
    yield from source.catalog.settings if source.catalog else ()
    yield from (dump_script.parse_database_setting(x.text) for x in plan.schema if x.kind is Kind.DATABASE_SETTING)


def _has_schema(admin: Connection, schema: str) -> bool:
    return bool(admin.fetch_value(f"SELECT 1 FROM pg_namespace WHERE nspname = {quote_text(schema)}"))


def _count_rows(reader: Connection) -> dict[str, tuple[TableName, int]]:
    """Return the name and the number of rows of each table, by its OID."""
    return {
        oid: ((schema, table), int(reader.fetch_value(f"SELECT count(*) FROM {rows}")))
        for oid, schema, table, rows in reader.execute(f"SELECT c.oid, nspname, relname, {COUNTED_ROWS} {TABLES}").rows
    }


def _describe_failure(statement: Statement, error: SwarmError) -> InvalidArgument:
    return InvalidArgument(f"the statement `{summarize_statement(statement.text)}` failed: {error}")


class _Loader:
    """Runs a script's statements in the staging database."""

    def __init__(self, plan: _Plan, admin: Connection, app: Connection) -> None:
        self._plan, self._admin, self._app = plan, admin, app
        self.rows: Counter[str] = Counter()
        """The number of rows in the script, by the OID of their table."""
        self.unfilled_views: list[str] = []
        """The OIDs of the materialized views whose rows can depend on their owners, in the script's order."""
        self._last_table = (b"", "")
        self._lacks_grants = False
        app.execute("SET synchronous_commit = off")
        # The script may hold a lock in an open transaction while the superuser creates an extension.
        admin.execute("SET lock_timeout = '60s'")

    def check(self, statement: Statement) -> None:
        """Run a statement of the schema, and record its failure as an obstacle."""
        try:
            if not self._plan.selection.excludes(statement):
                self._define(statement)
        except (SqlError, InvalidArgument) as error:
            if self._app.is_in_transaction or statement.kind is Kind.SESSION_SETTING:
                raise _describe_failure(statement, error) from None
            self._plan.selection.reject(statement, str(error))

    def load(self, script: DumpScript) -> None:
        for statement in script:
            text = statement.text
            try:
                if self._plan.selection.excludes(statement):
                    if statement.kind is Kind.COPY:
                        script.skip_copy_data()
                elif statement.kind is Kind.COPY:
                    log(f"loading {summarize_statement(dump_script.parse_table_name(text))}")
                    self._app.execute(text, self._count_copied_rows(script, self._find_table(text)))
                elif statement.kind is Kind.INSERT:
                    table = self._find_table(text)
                    count = self._app.execute(text).tag.rpartition(" ")[2]
                    self.rows[table] += int(count) if count.isdigit() else 0
                else:
                    self._define(statement)
            except SqlError as error:
                raise _describe_failure(statement, error) from None
        self.require_commit()

    def require_commit(self) -> None:
        if self._app.is_in_transaction:
            raise InvalidArgument("the dump starts a transaction that it doesn't commit")

    def finish(self, extensions: list[list[str]]) -> None:
        for name, schema in extensions:
            if not self._admin.fetch_value(f"SELECT 1 FROM pg_extension WHERE extname = {quote_text(name)}"):
                self._create_extension(name, schema)
        log("collecting statistics")
        self._app.execute("ANALYZE")

    def describe(self) -> Iterator[str]:
        schema = self._plan.schema
        if omitted := [f"`{summarize_statement(each.text)}`" for each in schema if each.kind is Kind.OMITTED]:
            yield f"omitted {format_names(omitted)}"
        if self._lacks_grants:
            yield "omitted the grants on large objects, which belong to app"
        if unlogged := self._admin.fetch_column(UNLOGGED_TABLES):
            yield f"unlogged tables are empty after a crash, a failover, a fork, or a restore: {format_names(unlogged)}"

    def _define(self, statement: Statement) -> None:
        """Run a statement other than rows. Owners, privileges, and settings follow after the last one."""
        if statement.kind is Kind.CREATE_EXTENSION:
            self._create_extension(*dump_script.parse_extension(statement.text))
        elif statement.kind is Kind.PRIVILEGE:
            self._lacks_grants |= _is_data(statement)
        elif statement.text.startswith(_REFRESH) and self._admin.fetch_value(
            "SELECT 1 FROM pg_class WHERE relrowsecurity"
        ):
            name = quote_text(statement.text.removeprefix(_REFRESH).removesuffix(b";").decode("latin-1"))
            query = f"SELECT {name}::pg_catalog.regclass::pg_catalog.oid"
            self.unfilled_views.append(self._app.fetch_value(query.encode("latin-1")))
        elif statement.kind in {Kind.SESSION_SETTING, Kind.OTHER}:
            self._last_table = (b"", "")
            try:
                self._app.execute(self._plan.roles.rewrite(statement))
            except SqlError as error:
                is_dependent = statement.entry.type in _DEPENDENT_TYPES and error.state in UNDEFINED_STATES
                if not (is_dependent and self._plan.selection.has_exclusions):
                    raise

    def _create_extension(self, name: str, schema: str) -> None:
        if name not in ALLOWED_EXTENSIONS:
            raise InvalidArgument(f"extension {name!r} is not supported")
        if not _has_schema(self._admin, schema):
            self._admin.execute(f"CREATE SCHEMA {quote_name(schema)} AUTHORIZATION {APP_ROLE}")
        create_extension(self._admin, name, schema)

    def _find_table(self, statement: bytes) -> str:
        """Return the OID of the table that a statement fills, or of the table that it is a partition of."""
        name = dump_script.parse_table_name(statement)
        if name != self._last_table[0]:
            # Latin-1 preserves the bytes of any encoding.
            table = f"{quote_text(name.decode('latin-1'))}::pg_catalog.regclass"
            query = f"SELECT coalesce(pg_catalog.pg_partition_root({table}), {table})::pg_catalog.oid"
            self._last_table = (name, self._app.fetch_value(query.encode("latin-1")))
        return self._last_table[1]

    def _count_copied_rows(self, script: DumpScript, table: str) -> Iterator[bytes]:
        for lines in script.read_copy_data():
            self.rows[table] += len(lines)
            yield b"".join(lines)
