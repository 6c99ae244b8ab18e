"""Gives PostgreSQL's logins their passwords and their privileges.

Invariants:

- Only a configured login has a password, so the passwords of a copy's source don't open the copy.
- These statements read and write only catalogs, so they run none of the application's code.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import secrets
from contextlib import suppress
from typing import Final

from swarmbus.features.databases.core.logins import (
    CONSOLE_LOGIN,
    LOGIN_GROUP,
    PUBLIC_DDL_GROUP,
    PUBLIC_GROUP,
    READ_GROUP,
    SECOND_LOGIN,
    WRITE_GROUP,
    choose_login,
    is_role_name,
)
from swarmbus.features.databases.programs.server.configuration import (
    CONSOLE_PASSWORD_FILE,
    TaskConfiguration,
    derive_role_password,
)
from swarmbus.features.databases.programs.server.connection import Connection, SqlError, quote_name, quote_text
from swarmbus.features.databases.programs.server.postgres_readers import WRITING_FUNCTIONS
from swarmbus.features.databases.programs.server.task import ServerTask
from swarmbus.features.databases.records import APP_ROLE, Access
from swarmbus.kit.runtime.files import read_text_or_empty, write_atomic

_SCRAM_ITERATIONS: Final = 4096
_GROUPS: Final = {Access.READ: READ_GROUP, Access.WRITE: WRITE_GROUP, Access.OWNER: APP_ROLE}
_LOGIN_IDS: Final = f"SELECT member FROM pg_auth_members WHERE roleid = to_regrole('{LOGIN_GROUP}')"
_LOGINS: Final = f"""
SELECT rolname, (SELECT min(roleid::regrole::text) FROM pg_auth_members
    WHERE member = r.oid AND roleid::regrole::text IN ('{READ_GROUP}', '{WRITE_GROUP}', '{APP_ROLE}'))
FROM pg_roles r WHERE oid IN ({_LOGIN_IDS})
"""
_COPY_SETTINGS: Final = f"""
WITH logins AS (SELECT member FROM pg_auth_members WHERE roleid = '{APP_ROLE}'::regrole AND member IN ({_LOGIN_IDS})),
source AS (SELECT setdatabase, setconfig FROM pg_db_role_setting WHERE setrole = '{APP_ROLE}'::regrole),
wanted AS (
    SELECT setdatabase, member, 'role={APP_ROLE}'::text || setconfig AS setconfig
    FROM logins, (SELECT 0::oid AS setdatabase) AS every FULL JOIN source USING (setdatabase)
)
SELECT format('DELETE FROM pg_db_role_setting WHERE setdatabase = %s AND setrole = %s', setdatabase, setrole)
FROM (SELECT * FROM pg_db_role_setting WHERE setrole IN (TABLE logins) EXCEPT TABLE wanted) AS outdated
UNION ALL SELECT format('INSERT INTO pg_db_role_setting VALUES (%s, %s, %L)', setdatabase, member, setconfig)
FROM (TABLE wanted EXCEPT TABLE pg_db_role_setting) AS missing ORDER BY 1
"""
"""Copies rows, because ALTER ROLE would need each value's own quoting. PostgreSQL has accepted them for ``APP_ROLE``."""
_MARK: Final = f"USAGE ON TYPES TO {READ_GROUP}"
"""Every role has this privilege anyway. As an owner's default, it records that the owner's objects have their grants."""
_NEW_OWNERS: Final = f"""
SELECT oid::regrole FROM pg_roles WHERE pg_has_role('{APP_ROLE}', oid, 'MEMBER') AND rolname !~ '^pg_'
    AND (rolname = '{APP_ROLE}' OR oid IN (SELECT relowner FROM pg_class UNION SELECT nspowner FROM pg_namespace))
EXCEPT SELECT defaclrole::regrole FROM pg_default_acl, aclexplode(defaclacl)
WHERE defaclobjtype = 'T' AND grantee = '{READ_GROUP}'::regrole
"""
"""Omits the roles without objects, which a running import must be able to drop."""
_DEFAULT_GRANTS: Final = (
    f"USAGE ON SCHEMAS TO {READ_GROUP}",
    f"SELECT ON TABLES TO {READ_GROUP}",
    f"SELECT ON SEQUENCES TO {READ_GROUP}",
    f"INSERT, UPDATE, DELETE ON TABLES TO {WRITE_GROUP}",
    f"USAGE ON SEQUENCES TO {WRITE_GROUP}",
)
_MISSING_GRANTS: Final = f"""
WITH new_owners AS ({_NEW_OWNERS}),
state AS (SELECT '{APP_ROLE}'::regrole IN (TABLE new_owners) AS is_first),
schemas AS (SELECT * FROM pg_namespace WHERE nspname !~ '^pg_(toast_)?temp')
SELECT format('GRANT USAGE ON SCHEMA %I TO {READ_GROUP}', nspname)
FROM schemas, state WHERE nspowner IN (TABLE new_owners) OR (is_first AND nspowner = 'pg_database_owner'::regrole)
UNION ALL SELECT format('GRANT SELECT ON %1$s TO {READ_GROUP}; GRANT %2$s %1$s TO {WRITE_GROUP}', oid::regclass,
    CASE relkind WHEN 'S' THEN 'USAGE ON SEQUENCE' ELSE 'INSERT, UPDATE, DELETE ON' END)
FROM pg_class WHERE relowner IN (TABLE new_owners) AND relkind IN ('r', 'p', 'v', 'm', 'S') AND relpersistence <> 't'
"""
"""A privilege that the owner has revoked stays revoked."""


def build_password_clause(password: str) -> str:
    return f"PASSWORD '{build_verifier(password, secrets.token_bytes(16))}'" if password else "PASSWORD NULL"


def build_verifier(password: str, salt: bytes) -> str:
    """Return a password's SCRAM verifier (RFC 5803), so that the server never receives the password."""
    salted = hashlib.pbkdf2_hmac("sha256", password.encode(), salt, _SCRAM_ITERATIONS)
    stored_key = hashlib.sha256(hmac.digest(salted, b"Client Key", "sha256")).digest()
    server_key = hmac.digest(salted, b"Server Key", "sha256")
    salt_text, stored_text, server_text = (base64.b64encode(each).decode() for each in (salt, stored_key, server_key))
    return f"SCRAM-SHA-256${_SCRAM_ITERATIONS}:{salt_text}${stored_text}:{server_text}"


def set_up_logins(task: ServerTask, admin: Connection, wanted: TaskConfiguration) -> None:
    """Set every login's password and group in one transaction, and end the sessions that have lost access."""
    path = task.run_directory / CONSOLE_PASSWORD_FILE
    console_password = read_text_or_empty(path) or secrets.token_hex(24)
    imported = list_imported_roles(admin)
    roles = {
        name: role for name, role in wanted.configuration.roles.items() if is_role_name(name) and name not in imported
    }
    groups = {SECOND_LOGIN: APP_ROLE, CONSOLE_LOGIN: APP_ROLE} | {name: _GROUPS[x.access] for name, x in roles.items()}
    # During a rotation, the other login keeps the password that PostgreSQL has stored.
    passwords = {} if wanted.configuration.next_password_hash else {APP_ROLE: wanted.password, SECOND_LOGIN: ""}
    passwords |= {choose_login(each): each for each in (wanted.next_password, wanted.password) if each}
    passwords |= {name: derive_role_password(task, name, role) for name, role in roles.items()}
    passwords[CONSOLE_LOGIN] = console_password
    existing, before = (
        admin.fetch_column("SELECT rolname FROM pg_roles"),
        {x[0]: x[1] for x in admin.execute(_LOGINS).rows},
    )
    changed = [name for name in {**before, **groups} if before.get(name) != groups.get(name)]
    statements = ["SET LOCAL log_min_messages = error"]
    # Every server has all groups, because a dump of another server can name them.
    needed = (LOGIN_GROUP, READ_GROUP, WRITE_GROUP, PUBLIC_GROUP, PUBLIC_DDL_GROUP, *groups)
    statements += (f"CREATE ROLE {quote_name(x)}" for x in needed if x not in existing)
    for name in changed:
        statements += _build_access_statements(quote_name(name), groups.get(name))
    statements += (f"ALTER ROLE {quote_name(name)} {build_password_clause(x)}" for name, x in passwords.items())
    statements += (
        f"GRANT {READ_GROUP} TO {WRITE_GROUP}",
        f"GRANT pg_use_reserved_connections TO {CONSOLE_LOGIN}",
    )
    admin.execute(";".join(statements))
    copy_app_settings(admin)
    if not path.exists():
        write_atomic(path, console_password.encode())
    for name in filter(before.__contains__, changed):
        end_sessions(admin, name)
        if name not in groups:
            # A role that a policy or a grant names remains, without a login.
            with suppress(SqlError):
                admin.execute(f"DROP ROLE {quote_name(name)}")


def list_imported_roles(admin: Connection) -> list[str]:
    """Return the roles that the application can assume. They can own tables, so none of them becomes a login."""
    return admin.fetch_column(f"SELECT rolname FROM pg_roles WHERE pg_has_role('{APP_ROLE}', oid, 'MEMBER')")


def _build_access_statements(role: str, group: str | None) -> list[str]:
    statements = [f"REVOKE {LOGIN_GROUP}, {', '.join(_GROUPS.values())} FROM {role}", f"ALTER ROLE {role} RESET ALL"]
    if group is None:
        return [*statements, f"ALTER ROLE {role} NOLOGIN PASSWORD NULL"]
    if group == APP_ROLE:
        statements.append(f"ALTER ROLE {role} SET role = {APP_ROLE}")
    return [*statements, f"GRANT {LOGIN_GROUP}, {group} TO {role}", f"ALTER ROLE {role} LOGIN"]


def end_sessions(admin: Connection, login: str, older_than_s: int = 0) -> None:
    admin.execute(
        f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = {quote_text(login)} "
        f"AND client_addr IS NOT NULL AND backend_start <= now() - interval '{older_than_s} s'"
    )


def copy_app_settings(admin: Connection) -> None:
    """Give each login that acts as the application's role that role's settings, such as its search path."""
    if statements := admin.fetch_column(_COPY_SETTINGS):
        admin.execute(";".join(statements))


def grant_access(admin: Connection) -> None:
    """Give the groups their privileges on the present and future objects in the application's database."""
    defaults = [f"ALTER DEFAULT PRIVILEGES FOR ROLE {each} GRANT" for each in admin.fetch_column(_NEW_OWNERS)]
    for default in defaults:
        admin.execute(";".join(f"{default} {each}" for each in _DEFAULT_GRANTS))
    # One transaction for each object holds no lock for which a migration could wait.
    for statement in (*admin.fetch_column(_MISSING_GRANTS), *(f"{each} {_MARK}" for each in defaults)):
        admin.execute(statement)


def prepare_roles_for_upgrade(admin: Connection) -> None:
    """Give the application's role the objects that any other unprivileged role owns, as after SET ROLE NONE.

    Also reset the grants on built-in functions, which fail if a signature has changed. The new server repeats them.
    """
    admin.execute(f"UPDATE pg_proc SET proacl = NULL WHERE {WRITING_FUNCTIONS}")
    for role in admin.fetch_column(
        "SELECT DISTINCT quote_ident(rolname) FROM pg_shdepend JOIN pg_roles r ON r.oid = refobjid "
        f"WHERE deptype = 'o' AND NOT rolsuper AND NOT pg_has_role('{APP_ROLE}', r.oid, 'MEMBER')"
    ):
        admin.execute(f"REASSIGN OWNED BY {role} TO {APP_ROLE}")
