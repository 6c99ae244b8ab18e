"""Takes the application's code out of a copy of its database during pg_upgrade, and puts it back afterward.

pg_upgrade recreates the schema as the superuser, and PostgreSQL runs code while it does so. It evaluates immutable
functions with constant arguments in generated columns, and the CHECK of a domain for literals and statistics. An
application could use either to become the superuser. So each of its functions gets a body that does nothing, and each
of its domains loses its checks. The upgrade stores no result of either, and it doesn't read or write rows.
A partition key that becomes constant without such a function's result fails the upgrade.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from swarmbus.features.databases.programs.server.connection import Connection
from swarmbus.features.databases.records import APP_ROLE

_FUNCTIONS: Final = f"""
prokind IN ('f', 'p', 'w') AND pg_has_role('{APP_ROLE}', proowner, 'MEMBER')
    AND pronamespace::regnamespace::text !~ '^pg_temp'
"""
_CHECKS: Final = f"""
FROM pg_constraint c JOIN pg_type t ON t.oid = contypid
WHERE contype = 'c' AND pg_has_role('{APP_ROLE}', typowner, 'MEMBER') AND typnamespace::regnamespace::text !~ '^pg_temp'
"""
_EXACT_LITERALS: Final = """
SET DateStyle = 'ISO, MDY'; SET IntervalStyle = postgres; SET extra_float_digits = 3; SET array_nulls = on;
SET xmloption = content; SET transform_null_equals = off; SET check_function_bodies = off
"""


class ApplicationCode(NamedTuple):
    definitions: list[str]
    """The statements that put the code back, in a session of the application."""
    validations: list[str]
    """The statements that mark checks as valid again. VALIDATE would fail for a domain that is used in an array."""


def remove_application_code(admin: Connection) -> ApplicationCode:
    admin.execute(_EXACT_LITERALS)
    functions = admin.fetch_column(f"SELECT pg_get_functiondef(oid) FROM pg_proc WHERE {_FUNCTIONS} ORDER BY oid")
    checks = admin.fetch_column(
        "SELECT format('ALTER DOMAIN %1$s ADD CONSTRAINT %2$I %3$s%4$s; COMMENT ON CONSTRAINT %2$I ON DOMAIN %1$s IS %5$L', "
        "contypid::regtype, conname, pg_get_constraintdef(c.oid), CASE WHEN convalidated THEN ' NOT VALID' END, "
        f"obj_description(c.oid, 'pg_constraint')) {_CHECKS} ORDER BY c.oid"
    )
    # pg_upgrade preserves the OIDs of types.
    validations = admin.fetch_column(
        "SELECT format('UPDATE pg_constraint SET convalidated = true WHERE contypid = %s AND conname = %L', "
        f"contypid, conname) {_CHECKS} AND convalidated"
    )
    for statement in admin.fetch_column(
        f"SELECT format('ALTER DOMAIN %s DROP CONSTRAINT %I', contypid::regtype, conname) {_CHECKS}"
    ):
        admin.execute(statement)
    admin.execute(
        "UPDATE pg_proc SET prolang = (SELECT oid FROM pg_language WHERE lanname = 'plpgsql'), "
        f"prosrc = 'BEGIN RETURN NULL; END', prosqlbody = NULL WHERE {_FUNCTIONS}"
    )
    return ApplicationCode([*functions, *checks], validations)


def restore_application_code(code: ApplicationCode, admin: Connection, app: Connection) -> None:
    app.execute(_EXACT_LITERALS)
    # The roles from an import can own code, and the application doesn't inherit their privileges.
    owners = admin.fetch_column(
        f"SELECT roleid::regrole FROM pg_auth_members WHERE member = '{APP_ROLE}'::regrole AND NOT inherit_option"
    )
    admin.execute(";".join(f"GRANT {each} TO {APP_ROLE} WITH INHERIT TRUE" for each in owners))
    for statement in code.definitions:
        app.execute(statement)
    admin.execute(";".join(f"GRANT {each} TO {APP_ROLE} WITH INHERIT FALSE" for each in owners))
    for statement in code.validations:
        admin.execute(statement)
