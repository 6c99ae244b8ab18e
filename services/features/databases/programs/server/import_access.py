"""Gives the staging database of an import the source's roles, owners, privileges, and settings.

Invariant: the superuser's statements contain only quoted names from the source.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Final

from swarmbus.features.databases.core.dump_script import Kind, Setting, Statement, summarize_statement
from swarmbus.features.databases.core.import_roles import RolePlan
from swarmbus.features.databases.core.import_selection import format_names
from swarmbus.features.databases.core.server_tuning import READER_ROLE
from swarmbus.features.databases.programs.server.connection import Connection, SqlError, quote_name, quote_text
from swarmbus.features.databases.programs.server.import_sources import quote_table
from swarmbus.features.databases.programs.server.import_staging import (
    IMPORTED_ROLE_COMMENT,
    IMPORTED_ROLES,
    STAGING_DATABASE,
)
from swarmbus.features.databases.programs.server.task import ServerTask
from swarmbus.features.databases.records import APP_ROLE
from swarmbus.kit.errors import InvalidArgument

UNDEFINED_STATES: Final = frozenset({"3F000", "42P01", "42704", "42883"})
"""The SQLSTATEs for a schema, a table, another object, or a function that doesn't exist."""
_OMITTED_SETTINGS: Final = frozenset({"default_transaction_read_only", "role", "session_authorization"})
"""Users make the source read-only to stop its writers during the import."""
_IS_BYPASSED: Final = (
    f"SELECT pg_has_role('{APP_ROLE}', relowner, 'USAGE') AND NOT relforcerowsecurity "
    "FROM pg_class WHERE oid = {}::regclass"
)
_STORED_SETTINGS: Final = """
SELECT split_part(unnest(setconfig), '=', 1) FROM pg_db_role_setting JOIN pg_database d ON d.oid = setdatabase
WHERE datname = current_database()
"""
_RESERVED_PREFIXES: Final = """
SELECT split_part(name, '.', 1) FROM pg_settings UNION SELECT name FROM pg_available_extensions
UNION VALUES ('auto_explain'), ('swarmbus')
"""


def create_roles(admin: Connection, plan: RolePlan) -> None:
    """Create the roles. Until ``apply_privileges`` has finished, ``app`` has the privileges of all of them."""
    existing = admin.fetch_column("SELECT rolname FROM pg_roles")
    # The data that an import replaces can have the same roles. Inheriting an owner would bypass its row security.
    reusable = [] if plan.list_table_owners() else admin.fetch_column(f"{IMPORTED_ROLES} AND NOT rolbypassrls")
    for name, role in plan.list_created_roles().items():
        quoted = quote_name(name)
        if name in reusable and not role.bypasses_policies:
            continue
        if name in existing:
            raise InvalidArgument(
                f"cannot create role {name!r}, because it is in use; import into a new database, and then give this "
                "one its data with `swarmctl db promote`"
            )
        admin.execute(
            f"CREATE ROLE {quoted} NOLOGIN {'BYPASSRLS' * role.bypasses_policies}; "
            f"COMMENT ON ROLE {quoted} IS '{IMPORTED_ROLE_COMMENT}'; GRANT {quoted} TO {APP_ROLE}, {READER_ROLE}"
        )


def apply_privileges(admin: Connection, app: Connection, plan: RolePlan, schema: Sequence[Statement]) -> list[str]:
    """Set the owners and then the privileges, and return warnings. The statements about absent objects are skipped."""
    for table in plan.tables_to_force:
        app.execute(f"ALTER TABLE {quote_table(table)} FORCE ROW LEVEL SECURITY")
    # A new owner needs this privilege.
    schemas = admin.fetch_value(
        "SELECT string_agg(quote_ident(nspname), ',') FROM pg_namespace "
        "WHERE nspname !~ '^pg_' AND nspname <> 'information_schema'"
    )
    app.execute(f"GRANT CREATE ON SCHEMA {schemas} TO PUBLIC")
    for text, error in _run_statements(app, plan, [each for each in schema if each.kind is Kind.OWNER]):
        raise InvalidArgument(f"the statement `{text}` failed: {error}")
    app.execute(f"REVOKE CREATE ON SCHEMA {schemas} FROM PUBLIC")
    # The schema public keeps its owner, whose privileges the source's statements must not revoke.
    privileges = [x for x in schema if x.kind is Kind.PRIVILEGE and not x.text.endswith(b" FROM pg_database_owner;")]
    failed = [f"`{text}`" for text, _ in _run_statements(app, plan, privileges)]
    app.execute("RESET ALL")
    for owner in map(quote_name, plan.list_table_owners()):
        app.execute(f"GRANT CREATE ON DATABASE {STAGING_DATABASE} TO {owner}")
        if app.fetch_value("SELECT pg_catalog.to_regnamespace('public')"):
            app.execute(f"GRANT ALL ON SCHEMA public TO {owner}")
    for name in plan.list_created_roles():
        admin.execute(f"GRANT {quote_name(name)} TO {APP_ROLE} WITH INHERIT FALSE")
    for name, member in plan.list_memberships():
        admin.execute(f"GRANT {quote_name(name)} TO {quote_name(member)} WITH INHERIT TRUE")
    for name in map(quote_table, plan.restricted_tables):
        if admin.fetch_value(_IS_BYPASSED.format(quote_text(name))) == "t":
            raise InvalidArgument(f"row security on {name} would not apply to the application; import from a URL")
    return [f"omitted {format_names(failed)}"] if failed else []


def fill_views(task: ServerTask, admin: Connection, views: Sequence[str]) -> Iterator[str]:
    """Refresh the materialized views with these OIDs as their owners, and yield warnings."""
    filled = []
    for oid in views:
        query = f"SELECT oid::regclass, relowner::regrole FROM pg_class WHERE oid = {quote_text(oid)}"
        for name, owner in admin.execute(query).rows:
            refresh = f"SET ROLE {owner}; REFRESH MATERIALIZED VIEW {name}"
            # A new session has the imported settings, which policies can read.
            with Connection(task, STAGING_DATABASE, APP_ROLE) as app:
                app.execute("SET statement_timeout = 0; SET row_security = on")
                try:
                    app.execute(f"{refresh}; ANALYZE {name}")
                    filled.append(name)
                except SqlError as error:
                    yield f"materialized view {name} is not populated, because `{refresh}` failed: {error}"
    if filled:
        yield f"row security can give these materialized views other rows than in the source: {format_names(filled)}"


def _run_statements(app: Connection, plan: RolePlan, statements: Sequence[Statement]) -> Iterator[tuple[str, SqlError]]:
    """Yield the summary and the error of each statement that fails."""
    for each in statements:
        try:
            app.execute(plan.rewrite(each))
        except SqlError as error:
            if error.state not in UNDEFINED_STATES:
                yield summarize_statement(each.text), error


def apply_settings(admin: Connection, app: Connection, plan: RolePlan, settings: Sequence[Setting]) -> list[str]:
    """Store the settings of the application's sessions with the database, so that exports have them. Returns warnings."""
    role, reserved = plan.app_roles[0], admin.fetch_column(_RESERVED_PREFIXES)
    effective = {each.name.lower(): each for scope in ("", role) for each in settings if each.role == scope}
    if role != APP_ROLE and admin.fetch_value(f"SELECT 1 FROM pg_namespace WHERE nspname = {quote_text(role)}"):
        path = effective.get("search_path", Setting("", "search_path", '"$user", public'))
        value = re.sub(r"""["']\$user["']""", lambda _: quote_name(role), path.value)
        effective[path.name] = path._replace(value=value)
    omitted = {*effective} & _OMITTED_SETTINGS
    for name in sorted({*effective} - omitted):
        setting, quoted = effective[name], quote_name(name)
        change = f"ALTER DATABASE {STAGING_DATABASE} SET {quoted}"
        try:
            if "." in name and name.partition(".")[0] not in reserved:
                # Any role can set an application's own parameter for a session, but needs a grant to store it.
                admin.execute(f"GRANT SET ON PARAMETER {quoted} TO {APP_ROLE}")
            if setting.is_sql:
                app.execute(f"{change} TO {setting.value}")
            elif setting.role or setting.value != app.fetch_value(f"SELECT current_setting({quote_text(name)}, true)"):
                assignment = f"set_config({quote_text(name)}, {quote_text(setting.value)}, true)"
                app.execute(f"SELECT {assignment}; {change} FROM CURRENT")
        except SqlError:
            omitted.add(name)
    warnings = [f"omitted the settings {format_names(omitted)}"] if omitted else []
    if stored := app.fetch_column(_STORED_SETTINGS):
        warnings.append(f"these settings override the server's until ALTER DATABASE app RESET: {format_names(stored)}")
    others = {each.name for each in plan.list_created_roles().values()} - {role}
    if unused := [f"{each.name} of {each.role}" for each in settings if each.role in others]:
        warnings.append(f"app has the settings of {role} (see --app-role), and not {format_names(unused)}")
    return warnings
