"""Keeps the roles with the access ``read`` from writing.

Such a role gets no privilege to write, but it has every privilege of PUBLIC, and PostgreSQL can't exempt a role from
those. A read-only transaction doesn't help, because any session can turn it off. So an event trigger moves each
privilege that can write from PUBLIC to a group of the other roles, in the transaction that grants it. It also
revokes such a privilege from a reader. Only a grant on a function remains, because a policy or a view can need it.

Invariants:

- While the triggers exist, no committed table, sequence, schema, or function lets PUBLIC write.
- The triggers run as the superuser, so they read only catalogs, and run none of the application's code.
"""

from __future__ import annotations

from typing import Final

from swarmbus.features.databases.core.logins import LOGIN_GROUP, PUBLIC_DDL_GROUP, PUBLIC_GROUP, READ_GROUP, WRITE_GROUP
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
_SCHEMAS_SETTING: Final = "swarmbus.caller_schemas"
_OWNERS: Final = f"""
SELECT oid::regrole FROM pg_roles WHERE pg_has_role('{APP_ROLE}', oid, 'MEMBER') AND rolname !~ '^(pg_|{PUBLIC_GROUP})'
"""
_READERS: Final = f"""
SELECT member FROM pg_auth_members WHERE roleid = '{READ_GROUP}'::regrole AND member <> '{WRITE_GROUP}'::regrole
"""
_WORDS: Final = """CAST(regexp_split_to_array(lower(' ' || {} COLLATE "C"), '[^a-z0-9_]+') AS name[])"""
_OBJECT_FIXES: Final = f"""
WITH readers AS ({_READERS} UNION SELECT '{READ_GROUP}'::regrole),
relations AS NOT MATERIALIZED (
    SELECT oid, relacl, ARRAY[format('%s %s', schema, relname), format('all in schema %s', schema),
        CASE WHEN relnamespace = ANY (caller_schemas) THEN relname END] AS names
    FROM pg_class, format('%s', relnamespace::regnamespace) AS schema
    WHERE checks_tables AND relpersistence <> 't' AND relnamespace <> 'pg_catalog'::regnamespace
),
acls (prefix, target, names, acl) AS (
    SELECT '', format('ON DATABASE %I', datname), NULL::text[], coalesce(datacl, acldefault('d', datdba)) FROM pg_database
    WHERE datname = current_database()
    UNION ALL SELECT '', format('ON ROUTINE %s', oid::regprocedure), NULL, coalesce(proacl, acldefault('f', proowner))
    FROM pg_proc WHERE {WRITING_FUNCTIONS}
    UNION ALL SELECT '', format('ON SCHEMA %I', nspname), ARRAY['schema ' || nspname], nspacl FROM pg_namespace
    WHERE checks_tables AND nspname !~ '^pg_(toast_)?temp'
    UNION ALL SELECT '', format('ON %s', oid::regclass), names, relacl FROM relations
    WHERE EXISTS (
        SELECT FROM aclexplode(relacl)
        WHERE privilege_type <> 'SELECT' AND (grantee = ANY (holders) OR grantee = ANY (ARRAY(TABLE readers)))
    )
    UNION ALL SELECT '', format('(%I) ON %s', attname, oid::regclass), names, attacl
    FROM pg_attribute JOIN relations ON oid = attrelid WHERE attacl IS NOT NULL AND NOT attisdropped
    UNION ALL SELECT format('ALTER DEFAULT PRIVILEGES FOR ROLE %s %s', defaclrole::regrole, scope),
        CASE defaclobjtype WHEN 'r' THEN 'ON TABLES' WHEN 'S' THEN 'ON SEQUENCES' ELSE 'ON SCHEMAS' END,
        ARRAY['default ' || scope], defaclacl
    FROM pg_default_acl, concat('IN SCHEMA ' || nullif(defaclnamespace, 0)::regnamespace) AS scope
    WHERE checks_tables AND defaclobjtype IN ('r', 'S', 'n')
),
revoked (words) AS MATERIALIZED (SELECT {_WORDS.format("revocation")} FROM unnest(revocations) AS revocation),
objects AS MATERIALIZED (
    SELECT prefix, target, acl, revocations IS NOT NULL AND EXISTS (
        SELECT FROM unnest(names) AS object_name, {_WORDS.format("object_name")} AS needed
        WHERE EXISTS (SELECT FROM revoked WHERE words IS NULL OR words @> needed)
    ) AS is_named FROM acls
),
grants AS (
    SELECT * FROM objects, aclexplode(acl)
    WHERE privilege_type NOT IN ('SELECT', 'CONNECT') AND NOT (privilege_type = 'USAGE' AND target LIKE 'ON SCHEMA%')
)
SELECT format('%1$s REVOKE %2$s %3$s FROM %4$s; %1$s GRANT %2$s %3$s TO %5$s', prefix, privilege_type, target, holder, wanted)
FROM grants, LATERAL (SELECT coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'), CASE
    WHEN is_named THEN 'PUBLIC'
    WHEN privilege_type IN ('INSERT', 'UPDATE', 'DELETE', 'USAGE', 'TEMPORARY', 'EXECUTE') THEN '{PUBLIC_GROUP}'
    ELSE '{PUBLIC_DDL_GROUP}'
END) AS roles (holder, wanted) WHERE grantee = ANY (holders) AND holder <> wanted
UNION ALL SELECT format('%s REVOKE %s %s FROM %s CASCADE', prefix, privilege_type, target, grantee::regrole)
FROM grants WHERE grantee IN (TABLE readers)
"""
"""Moves the privileges on everything but the application's functions, or returns them to PUBLIC for ``revocations``.

``names`` has the sets of words with which a statement can name the object. A null revocation names every object.
Readers lose CREATE and TEMPORARY too, because no trigger runs for EXPLAIN ANALYZE CREATE TABLE AS.
"""
_IS_DEFINER: Final = """
prosecdef AND prorettype NOT IN ('trigger'::regtype, 'event_trigger'::regtype)
    AND pronamespace::regnamespace::text !~ '^pg_temp'
"""
_IS_MOVED: Final = f"proacl @> makeaclitem('{PUBLIC_GROUP}'::regrole, proowner, 'EXECUTE', false)"
_ALL_FUNCTIONS: Final = f"ARRAY(SELECT oid FROM pg_proc WHERE prosecdef OR ({_IS_MOVED} AND oid >= {_FIRST_USER_OID}))"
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
_VARIABLES: Final = """
checks_tables boolean := true; function_ids oid[]; is_revocation boolean := false; revocations text[]; caller_schemas oid[];
"""
_MOVE_PRIVILEGES: Final = f"""
DECLARE statement text; replication_role text := current_setting('session_replication_role');
    holders oid[] := ARRAY[0, '{PUBLIC_GROUP}'::regrole, '{PUBLIC_DDL_GROUP}'::regrole];
BEGIN
    FOR attempt IN 1..4 LOOP
        FOR statement IN ({_OBJECT_FIXES}) UNION ALL ({_FUNCTION_FIXES}) LOOP
            SET LOCAL session_replication_role = replica;
            EXECUTE statement;
        END LOOP;
        IF NOT FOUND THEN RETURN; END IF;
        PERFORM set_config('session_replication_role', replication_role, true);
        is_revocation := false;
    END LOOP;
    RAISE insufficient_privilege USING MESSAGE = 'a grant would let read-only roles write',
        DETAIL = 'It must come from the object''s owner: ' || statement;
END
"""
"""Needs ``_VARIABLES``.

The role ``replica`` keeps a statement from running the triggers again. It isn't a setting of the trigger's function,
because each change discards the session's query plans, and planning takes longer than checking.
"""
_MOVE_ALL_PRIVILEGES: Final = "SET LOCAL jit = off; DO " + quote_text(
    f"DECLARE {_VARIABLES} BEGIN function_ids := {_ALL_FUNCTIONS}; {_MOVE_PRIVILEGES}; END"
)
_REVOKING_COMMANDS: Final = "'REVOKE', 'ALTER DEFAULT PRIVILEGES'"
_RECORD_SCHEMAS: Final = f"""
BEGIN PERFORM pg_catalog.set_config('{_SCHEMAS_SETTING}', pg_catalog.current_schemas(false)::pg_catalog.text, true); END
"""
"""Runs as the caller, because the superuser's functions have their own search path."""
_RETURN_PRIVILEGES: Final = rf"""
DECLARE {_VARIABLES} command text;
BEGIN
    GET DIAGNOSTICS command = PG_CONTEXT;
    IF command !~ '\n' THEN command := current_query(); END IF;
    revocations := CASE WHEN command !~* '\m(revoke|privileges)\M' THEN '{{NULL}}' ELSE ARRAY(
        SELECT DISTINCT regexp_substr(part, '\m(?:default|revoke)\M.*\mfrom\M', 1, 1, 'i')
        FROM string_to_table(command || ';' || regexp_replace(command, '--[^\n]*|/\*[^*]*\*/', ' ', 'g'), ';') AS part
        WHERE part ~* '\mrevoke\M.*\mfrom\M.*\mpublic\M'
    ) END;
    IF revocations = '{{}}' THEN RETURN; END IF;
    caller_schemas := ARRAY(SELECT oid FROM pg_namespace WHERE nspname = ANY (current_setting('{_SCHEMAS_SETTING}')::name[]));
    {_MOVE_PRIVILEGES};
END
"""
"""Returns the moved privileges to PUBLIC until the end of a REVOKE, so that PostgreSQL decides which of them remain.

Only the command's text shows its objects. An object too many keeps its privileges, but returning those of all objects
would fail concurrent migrations, so that happens only without a text, as in an SQL function.
"""
_MOVE_AFFECTED_PRIVILEGES: Final = f"""
DECLARE {_VARIABLES} is_in_script boolean; checks_all_functions boolean;
BEGIN
    is_revocation := TG_TAG = 'REVOKE';
    SELECT bool_and(in_extension), bool_or(NOT is_function),
        bool_or(object_type = 'extension' OR (is_function AND objid IS NULL)), array_agg(objid) FILTER (WHERE is_function)
    INTO is_in_script, checks_tables, checks_all_functions, function_ids
    FROM pg_event_trigger_ddl_commands(),
        LATERAL (SELECT lower(object_type) IN ('function', 'procedure', 'routine', 'aggregate')) AS kinds (is_function);
    IF is_in_script AND NOT (is_revocation AND checks_all_functions) THEN RETURN; END IF;
    checks_tables := TG_TAG IN ({_REVOKING_COMMANDS}) OR checks_tables IS NOT false;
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
_BEFORE_REVOKE: Final = f"ddl_command_start WHEN TAG IN ({_REVOKING_COMMANDS})"
_AS_SUPERUSER: Final = """
SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off SET plan_cache_mode = force_generic_plan
"""
_TRIGGERS: Final = {
    "swarmbus_record_schemas": (_BEFORE_REVOKE, "", _RECORD_SCHEMAS),
    "swarmbus_reject_reader": ("ddl_command_start", "SET search_path = pg_catalog, pg_temp", _REJECT_READER),
    "swarmbus_return_privileges": (_BEFORE_REVOKE, _AS_SUPERUSER, _RETURN_PRIVILEGES),
    "swarmbus_move_privileges": (
        f"ddl_command_end WHEN TAG IN ({_GRANTING_COMMANDS})",
        _AS_SUPERUSER,
        _MOVE_AFFECTED_PRIVILEGES,
    ),
}
"""The event, the options, and the body of each trigger's function, by the name of both. Triggers run in name order."""
_OWNING_READERS: Final = f"""
SELECT DISTINCT refobjid::regrole FROM pg_shdepend
WHERE deptype = 'o' AND dbid = (SELECT oid FROM pg_database WHERE datname = current_database())
    AND refobjid IN ({_READERS} INTERSECT SELECT member FROM pg_auth_members WHERE roleid = '{LOGIN_GROUP}'::regrole)
    AND (classid IN ('pg_largeobject'::regclass, 'pg_namespace'::regclass)
        OR (classid = 'pg_class'::regclass AND objid IN (SELECT oid FROM pg_class WHERE relpersistence <> 't')))
"""


def has_triggers(admin: Connection) -> bool:
    query = "SELECT evtname, prosrc FROM pg_event_trigger JOIN pg_proc p ON p.oid = evtfoid"
    bodies = {row[0]: row[1] for row in admin.execute(query).rows}
    return all(bodies.get(name) == body for name, (_, _, body) in _TRIGGERS.items())


def restrict_readers(admin: Connection) -> None:
    """Move the existing privileges of PUBLIC, and create the triggers, in one transaction."""
    statements = ["SET LOCAL session_replication_role = replica", "SET LOCAL log_min_messages = error"]
    owners = ", ".join(admin.fetch_column(_OWNERS))
    for group, members in ((PUBLIC_GROUP, f"{WRITE_GROUP}, {owners}"), (PUBLIC_DDL_GROUP, owners)):
        if not admin.fetch_value(f"SELECT to_regrole('{group}')"):
            statements.append(f"CREATE ROLE {group}")
        statements.append(f"GRANT {group} TO {members} WITH INHERIT TRUE")
    existing = admin.fetch_column("SELECT evtname FROM pg_event_trigger")
    for name, (event, options, body) in _TRIGGERS.items():
        statements.append(
            f"CREATE OR REPLACE FUNCTION pg_catalog.{name}() RETURNS event_trigger LANGUAGE plpgsql "
            f"{options} AS {quote_text(body)}"
        )
        if name not in existing:
            # Only the superuser can restore an event trigger, so it would break the application's own dumps. pg_dump
            # and pg_upgrade omit the members of a built-in extension.
            statements += (
                f"CREATE EVENT TRIGGER {name} ON {event} EXECUTE FUNCTION {name}()",
                f"ALTER EXTENSION plpgsql ADD EVENT TRIGGER {name}",
                f"ALTER EXTENSION plpgsql ADD FUNCTION {name}()",
            )
    admin.execute(";".join((*statements, _MOVE_ALL_PRIVILEGES)))


def move_privileges(admin: Connection) -> None:
    admin.execute(_MOVE_ALL_PRIVILEGES)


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
    """Give the application the schemas, tables, and large objects that a reader has created while it had more access."""
    for role in admin.fetch_column(_OWNING_READERS):
        admin.execute(f"REASSIGN OWNED BY {role} TO {APP_ROLE}")
