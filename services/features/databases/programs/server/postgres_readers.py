"""Keeps the roles with the access ``read`` from writing.

Such a role gets no privilege to write, but it has every privilege of PUBLIC, and PostgreSQL can't exempt a role from
those. A read-only transaction doesn't help, because any session can turn it off. So an event trigger moves each
privilege that can write from PUBLIC to the other roles, in the transaction that grants it. A grant that names a reader
is the application's choice, and remains, but a second trigger rejects a reader's DDL commands.

Invariants:

- While the triggers exist, no committed table, sequence, schema, or function lets PUBLIC write.
- The triggers run as the superuser, so they read only catalogs, and run none of the application's code.
"""

from __future__ import annotations

from typing import Final

from swarmbus.features.databases.core.logins import LOGIN_GROUP, PUBLIC_GROUP, READ_GROUP, WRITE_GROUP
from swarmbus.features.databases.programs.server.connection import Connection, quote_text
from swarmbus.features.databases.records import APP_ROLE
from swarmbus.kit.errors import Unavailable

WRITING_FUNCTIONS: Final = """
pronamespace = 'pg_catalog'::regnamespace AND proname IN ('lo_creat', 'lo_create', 'lo_from_bytea', 'lo_put', 'lowrite',
    'lo_truncate', 'lo_truncate64', 'lo_unlink', 'pg_logical_emit_message')
"""
_TRANSACTION_WAIT_S: Final = 10
_CHECKS_PER_S: Final = 10
_FIRST_USER_OID: Final = 16384
_OWNERS: Final = f"""
SELECT oid FROM pg_roles WHERE pg_has_role('{APP_ROLE}', oid, 'MEMBER') AND rolname !~ '^pg_' AND rolname <> '{PUBLIC_GROUP}'
"""
_OBJECT_FIXES: Final = f"""
WITH others AS (SELECT string_agg(oid::regrole::text, ', ') AS names FROM ({_OWNERS}) AS owners),
acls (prefix, target, acl) AS (
    SELECT '', format('ON DATABASE %I', datname), coalesce(datacl, acldefault('d', datdba)) FROM pg_database
    WHERE datname = current_database()
    UNION ALL SELECT '', format('ON SCHEMA %I', nspname), nspacl FROM pg_namespace
    WHERE checks_tables AND nspname !~ '^pg_(toast_)?temp'
    UNION ALL SELECT '', format('ON %s', oid::regclass), relacl FROM pg_class
    WHERE checks_tables AND relacl IS NOT NULL AND relpersistence <> 't' AND relnamespace <> 'pg_catalog'::regnamespace
        AND 0 IN (SELECT (aclexplode(relacl)).grantee)
    UNION ALL SELECT '', format('(%I) ON %s', attname, oid::regclass), attacl FROM pg_attribute JOIN pg_class ON oid = attrelid
    WHERE checks_tables AND attacl IS NOT NULL AND NOT attisdropped AND relpersistence <> 't'
    UNION ALL SELECT format('ALTER DEFAULT PRIVILEGES FOR ROLE %s %s', defaclrole::regrole,
            'IN SCHEMA ' || nullif(defaclnamespace, 0)::regnamespace),
        CASE defaclobjtype WHEN 'r' THEN 'ON TABLES' WHEN 'S' THEN 'ON SEQUENCES' ELSE 'ON SCHEMAS' END, defaclacl
    FROM pg_default_acl WHERE checks_tables AND defaclobjtype IN ('r', 'S', 'n')
)
SELECT format('%1$s REVOKE %2$s %3$s FROM PUBLIC; %1$s GRANT %2$s %3$s TO %4$s%5$s', prefix, privilege_type, target, names,
    CASE WHEN privilege_type IN ('INSERT', 'UPDATE', 'DELETE', 'USAGE', 'TEMPORARY') THEN ', {WRITE_GROUP}' END)
FROM acls, aclexplode(acl), others WHERE grantee = 0 AND privilege_type NOT IN ('SELECT', 'CONNECT')
    AND NOT (privilege_type = 'USAGE' AND target LIKE 'ON SCHEMA%')
UNION ALL SELECT format('REVOKE ALL ON ROUTINE %1$s FROM PUBLIC; GRANT ALL ON ROUTINE %1$s TO {WRITE_GROUP}, %2$s',
    oid::regprocedure, names)
FROM pg_proc, others WHERE {WRITING_FUNCTIONS} AND has_function_privilege('public', oid, 'EXECUTE')
"""
"""Moves the privileges on everything but the application's functions.

A later REVOKE ... FROM PUBLIC doesn't take these from the other roles. The marker of ``_FUNCTION_FIXES`` can't show
which of several privileges was revoked, and PUBLIC's own entry usually remains, for reading. Returning all privileges
to PUBLIC before each REVOKE would write to unrelated objects, so concurrent migrations would fail.
"""
_IS_DEFINER: Final = """
prosecdef AND prorettype NOT IN ('trigger'::regtype, 'event_trigger'::regtype)
    AND pronamespace::regnamespace::text !~ '^pg_temp'
"""
_IS_MOVED: Final = f"proacl @> makeaclitem('{PUBLIC_GROUP}'::regrole, proowner, 'EXECUTE', false)"
_ALL_FUNCTIONS: Final = f"ARRAY(SELECT oid FROM pg_proc WHERE prosecdef OR {_IS_MOVED})"
_FUNCTION_FIXES: Final = f"""
WITH functions AS MATERIALIZED (
    SELECT oid, format('=/%s', proowner::regrole)::aclitem AS marker, proacl, {_IS_MOVED} AS is_moved,
        ({_IS_DEFINER}) OR (prokind = 'a' AND EXISTS (
            SELECT FROM pg_depend JOIN pg_proc ON oid = refobjid
            WHERE classid = 'pg_proc'::regclass AND objid = checked.oid AND refclassid = classid AND {_IS_DEFINER}
        )) AS is_guarded
    FROM pg_proc AS checked
    WHERE oid = ANY (function_ids || ARRAY(SELECT aggfnoid::oid FROM pg_aggregate WHERE aggfnoid >= {_FIRST_USER_OID}))
)
SELECT format(fix, oid::regprocedure, oid, marker) FROM functions, LATERAL (SELECT CASE
    WHEN is_guarded AND has_function_privilege('public', oid, 'EXECUTE')
        THEN 'REVOKE ALL ON ROUTINE %1$s FROM PUBLIC; GRANT ALL ON ROUTINE %1$s TO {PUBLIC_GROUP}'
    WHEN is_moved AND NOT proacl @> marker THEN CASE WHEN is_revocation
        THEN 'REVOKE ALL ON ROUTINE %1$s FROM {PUBLIC_GROUP}'
        ELSE 'UPDATE pg_proc SET proacl = proacl || %3$L::aclitem WHERE oid = %2$s' END
    WHEN is_moved AND NOT is_guarded
        THEN 'REVOKE ALL ON ROUTINE %1$s FROM {PUBLIC_GROUP}; GRANT ALL ON ROUTINE %1$s TO PUBLIC'
END) AS fixes (fix) WHERE fix IS NOT NULL
"""
"""Moves the privilege on SECURITY DEFINER functions, and on aggregates, which call theirs without checking the caller.

Migrations and dumps often follow CREATE FUNCTION with REVOKE ... FROM PUBLIC, which must then also take the privilege
from ``PUBLIC_GROUP``. An event trigger learns neither the object nor the role of a REVOKE. So the function gets a
marker: an entry for PUBLIC without privileges. No statement can create such an entry, and pg_dump ignores it, but
exactly that REVOKE deletes it.
"""
_MOVE_PRIVILEGES: Final = f"""
DECLARE statement text; replication_role text := current_setting('session_replication_role');
BEGIN
    FOR attempt IN 1..4 LOOP
        FOR statement IN ({_OBJECT_FIXES}) UNION ALL ({_FUNCTION_FIXES}) LOOP
            SET LOCAL session_replication_role = replica;
            EXECUTE statement;
            PERFORM set_config('session_replication_role', replication_role, true);
        END LOOP;
        IF NOT FOUND THEN RETURN; END IF;
        is_revocation := false;
    END LOOP;
    RAISE insufficient_privilege USING MESSAGE = 'a grant to PUBLIC would let read-only roles write',
        DETAIL = 'It must come from the object''s owner: ' || statement;
END
"""
"""Needs the variables ``checks_tables``, ``function_ids``, and ``is_revocation``.

The role ``replica`` keeps a statement from running the triggers again. It isn't a setting of the trigger's function,
because each change discards the session's query plans, and planning takes longer than checking.
"""
_MOVE_ALL_PRIVILEGES: Final = f"""
DECLARE checks_tables boolean := true; function_ids oid[] := {_ALL_FUNCTIONS}; is_revocation boolean := false;
BEGIN {_MOVE_PRIVILEGES}; END
"""
_MOVE_AFFECTED_PRIVILEGES: Final = f"""
DECLARE is_in_script boolean; checks_tables boolean; checks_all_functions boolean; function_ids oid[];
    is_revocation boolean := TG_TAG = 'REVOKE';
BEGIN
    SELECT bool_and(in_extension), bool_or(NOT is_function),
        bool_or(object_type = 'extension' OR (is_function AND objid IS NULL)), array_agg(objid) FILTER (WHERE is_function)
    INTO is_in_script, checks_tables, checks_all_functions, function_ids
    FROM pg_event_trigger_ddl_commands(),
        LATERAL (SELECT lower(object_type) IN ('function', 'procedure', 'routine', 'aggregate')) AS kinds (is_function);
    IF is_in_script AND NOT (is_revocation AND checks_all_functions) THEN RETURN; END IF;
    checks_tables := checks_tables IS NOT false;
    IF checks_all_functions IS NOT false THEN function_ids := {_ALL_FUNCTIONS}; END IF;
    {_MOVE_PRIVILEGES};
END
"""
"""Checks what a command may have changed, or everything if PostgreSQL reports nothing.

For GRANT and REVOKE, PostgreSQL reports only the kind of object. An extension's script is checked once, after its own
CREATE or ALTER EXTENSION. Only a REVOKE on functions can't wait, because a missing marker has a meaning only then.
"""
_REJECT_READER: Final = f"""
BEGIN
    IF pg_has_role(session_user, '{READ_GROUP}', 'MEMBER') AND NOT pg_has_role(session_user, '{WRITE_GROUP}', 'MEMBER') THEN
        RAISE insufficient_privilege USING MESSAGE = format('permission denied: role %s is read-only', session_user);
    END IF;
END
"""
"""No trigger runs after a grant on the database, which could let a reader create schemas and temporary tables."""
_GRANTING_COMMANDS: Final = """
'GRANT', 'REVOKE', 'ALTER DEFAULT PRIVILEGES', 'CREATE SCHEMA', 'CREATE FUNCTION', 'ALTER FUNCTION', 'CREATE PROCEDURE',
'ALTER PROCEDURE', 'ALTER ROUTINE', 'CREATE AGGREGATE', 'ALTER AGGREGATE', 'CREATE EXTENSION', 'ALTER EXTENSION'
"""
_TRIGGERS: Final = {
    "swarmbus_reject_reader": ("ddl_command_start", "", _REJECT_READER),
    "swarmbus_move_privileges": (
        f"ddl_command_end WHEN TAG IN ({_GRANTING_COMMANDS})",
        "SET jit = off SET plan_cache_mode = force_generic_plan",
        _MOVE_AFFECTED_PRIVILEGES,
    ),
}
"""The event, the settings, and the body of each trigger's function, by the name of both."""
_OWNING_READERS: Final = f"""
SELECT DISTINCT refobjid::regrole FROM pg_shdepend
WHERE deptype = 'o' AND dbid = (SELECT oid FROM pg_database WHERE datname = current_database())
    AND refobjid IN (SELECT member FROM pg_auth_members WHERE roleid = '{READ_GROUP}'::regrole
        INTERSECT SELECT member FROM pg_auth_members WHERE roleid = '{LOGIN_GROUP}'::regrole)
    AND (classid = 'pg_largeobject'::regclass
        OR (classid = 'pg_class'::regclass AND objid IN (SELECT oid FROM pg_class WHERE relpersistence <> 't')))
"""


def has_triggers(admin: Connection) -> bool:
    query = "SELECT evtname, prosrc FROM pg_event_trigger JOIN pg_proc p ON p.oid = evtfoid"
    bodies = {row[0]: row[1] for row in admin.execute(query).rows}
    return all(bodies.get(name) == body for name, (_, _, body) in _TRIGGERS.items())


def restrict_readers(admin: Connection) -> None:
    """Move the existing privileges of PUBLIC, and create the triggers, in one transaction."""
    statements = [
        f"SET LOCAL {x}" for x in ("session_replication_role = replica", "jit = off", "log_min_messages = error")
    ]
    if not admin.fetch_value(f"SELECT to_regrole('{PUBLIC_GROUP}')"):
        statements.append(f"CREATE ROLE {PUBLIC_GROUP}")
    members = (WRITE_GROUP, *admin.fetch_column(f"SELECT oid::regrole FROM ({_OWNERS}) AS owners"))
    statements.append(f"GRANT {PUBLIC_GROUP} TO {', '.join(members)}")
    existing = admin.fetch_column("SELECT evtname FROM pg_event_trigger")
    for name, (event, settings, body) in _TRIGGERS.items():
        statements.append(
            f"CREATE OR REPLACE FUNCTION pg_catalog.{name}() RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER "
            f"SET search_path = pg_catalog, pg_temp {settings} AS {quote_text(body)}"
        )
        if name not in existing:
            # Only the superuser can restore an event trigger, so it would break the application's own dumps. pg_dump
            # and pg_upgrade omit the members of a built-in extension.
            statements += (
                f"CREATE EVENT TRIGGER {name} ON {event} EXECUTE FUNCTION {name}()",
                f"ALTER EXTENSION plpgsql ADD EVENT TRIGGER {name}",
                f"ALTER EXTENSION plpgsql ADD FUNCTION {name}()",
            )
    statements.append(f"DO {quote_text(_MOVE_ALL_PRIVILEGES)}")
    admin.execute(";".join(statements))


def wait_for_open_transactions(admin: Connection) -> None:
    """Wait for the transactions that may have granted something before the triggers existed. Raises Unavailable."""
    writers = "FROM pg_stat_activity WHERE datname = current_database() AND backend_type = 'client backend'"
    ids = quote_text(admin.fetch_value(f"SELECT coalesce(array_agg(backend_xid), '{{}}') {writers}"))
    session = ""
    for _ in range(_TRANSACTION_WAIT_S * _CHECKS_PER_S):
        if not (session := admin.fetch_value(f"SELECT pid {writers} AND backend_xid = ANY ({ids})")):
            return
        admin.execute(f"SELECT pg_sleep({1 / _CHECKS_PER_S})")
    raise Unavailable(
        f"session {session} has an open transaction, which could let the first read-only role write: "
        "try again after it has finished"
    )


def reassign_objects_of_readers(admin: Connection) -> None:
    """Give the application the tables and large objects that a reader has created while it had more access."""
    for role in admin.fetch_column(_OWNING_READERS):
        admin.execute(f"REASSIGN OWNED BY {role} TO {APP_ROLE}")
