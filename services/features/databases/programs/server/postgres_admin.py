"""Applies the configuration of a running PostgreSQL server, and reports what its clients do.

Invariant: a status has only numbers about sessions, because viewers can read it.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import msgspec

from swarmbus.features.databases.core.logins import SECOND_LOGIN, choose_login, hash_password
from swarmbus.features.databases.core.report_remedies import build_report_remedies
from swarmbus.features.databases.core.server_tuning import READER_ROLE, find_activity_warnings
from swarmbus.features.databases.core.settings import select_valid_settings
from swarmbus.features.databases.programs.server.configuration import (
    TaskConfiguration,
    lock_configuration,
    measure_rotation_s,
)
from swarmbus.features.databases.programs.server.connection import Connection, SqlError, quote_text
from swarmbus.features.databases.programs.server.postgres_logins import (
    copy_app_settings,
    end_sessions,
    grant_access,
    list_imported_roles,
    set_up_logins,
)
from swarmbus.features.databases.programs.server.postgres_process import RELOADED_SETTINGS, choose_settings
from swarmbus.features.databases.programs.server.postgres_readers import (
    has_triggers,
    move_privileges,
    reassign_objects_of_readers,
    restrict_readers,
    wait_for_open_transactions,
)
from swarmbus.features.databases.programs.server.task import ServerTask
from swarmbus.features.databases.records import APP_DATABASE, APP_ROLE, SUPERUSER, Access, Configuration, Engine
from swarmbus.features.databases.task_contract import CONNECTIONS_FACT
from swarmbus.kit.errors import InvalidArgument, Unavailable
from swarmbus.kit.model.workloads.task_reports import StatusWarning

_TIMEOUT_S: Final = 30.0
_LOCK_NOT_AVAILABLE: Final = "55P03"
_CLIENTS: Final = f"backend_type = 'client backend' AND datname = '{APP_DATABASE}' AND usename <> '{SUPERUSER}'"
_MEASUREMENTS: Final = f"""
SELECT to_json(measured) FROM (SELECT
    (SELECT count(*) - 1 FROM pg_stat_activity WHERE backend_type = 'client backend') AS connections_used,
    current_setting('max_connections')::int - current_setting('reserved_connections')::int
        - current_setting('superuser_reserved_connections')::int AS connections_usable,
    (SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock') AS sessions_blocked,
    (SELECT coalesce(extract(epoch FROM now() - min(xact_start)), 0)::bigint FROM pg_stat_activity
        WHERE {_CLIENTS} AND usename <> '{READER_ROLE}' AND query !~* '^\\s*vacuum') AS longest_transaction_seconds,
    (SELECT max(greatest(age(datfrozenxid), mxid_age(datminmxid))) FROM pg_database) AS transaction_id_age,
    (SELECT coalesce(extract(epoch FROM max(replay_lag)), 0)::bigint FROM pg_stat_replication
        WHERE replay_lsn IS NOT NULL) AS standby_lag_seconds,
    xact_commit AS commits_total, xact_rollback AS rollbacks_total, deadlocks AS deadlocks_total,
    blks_hit AS cache_hits_total, blks_read AS cache_misses_total, temp_bytes AS temporary_bytes_total
FROM pg_stat_database WHERE datname = '{APP_DATABASE}') AS measured
"""
_SESSIONS: Final = f"""
SELECT pid AS id, usename AS role, application_name AS application, state,
    extract(epoch FROM now() - xact_start)::bigint AS transaction_s,
    CASE wait_event_type WHEN 'Lock' THEN pg_blocking_pids(pid) ELSE '{{}}' END AS blocked_by, waits_for, query
FROM pg_stat_activity LEFT JOIN (
    SELECT pid, mode || ' on ' || coalesce(relation::regclass::text, locktype) AS waits_for FROM pg_locks WHERE NOT granted
) AS locks USING (pid)
WHERE {_CLIENTS} ORDER BY xact_start, pid
"""
_SLOW_QUERIES: Final = f"""
SELECT round(sum(total_exec_time)::numeric, 1) AS total_ms, sum(calls) AS calls,
    round((sum(total_exec_time) / sum(calls))::numeric, 1) AS mean_ms, round(max(max_exec_time)::numeric, 1) AS max_ms,
    left(min(query), 4000) AS query
FROM public.pg_stat_statements JOIN pg_database d ON d.oid = dbid
WHERE datname = '{APP_DATABASE}' AND userid <> '{SUPERUSER}'::regrole AND calls > 0 GROUP BY queryid ORDER BY 1 DESC LIMIT 20
"""


def apply_settings(task: ServerTask, admin: Connection, configuration: Configuration) -> list[str]:
    """Store and reload the settings that differ, and return the errors. A rejected setting keeps its value."""
    wanted = choose_settings(task) | select_valid_settings(Engine.POSTGRES, configuration.settings)
    query = "SELECT lower(name), setting FROM pg_file_settings WHERE sourcefile LIKE '%/postgresql.auto.conf'"
    stored, errors = {row[0]: row[1] for row in admin.execute(query).rows}, []
    changed = sorted(name for name in RELOADED_SETTINGS if wanted.get(name) != stored.get(name))
    for name in changed:
        try:
            admin.execute(f"ALTER SYSTEM SET {name} = {quote_text(wanted[name]) if name in wanted else 'DEFAULT'}")
        except SqlError as error:
            errors.append(f"cannot set {name}: {error}")
    if len(changed) > len(errors):
        admin.execute("SELECT pg_reload_conf()")
    return errors


def configure(task: ServerTask, old: TaskConfiguration, new: TaskConfiguration) -> None:
    # Each new primary repeats these commits, so they don't wait for a standby.
    with Connection(task, timeout_s=_TIMEOUT_S, is_local=True) as admin:
        if errors := apply_settings(task, admin, new.configuration) + _find_taken_names(admin, new.configuration):
            raise InvalidArgument("; ".join(errors))
        if _is_standby(admin):
            return
        # An import stores its source's settings in the database, where they would override the new values.
        for name in RELOADED_SETTINGS:
            if new.configuration.settings.get(name) not in {None, old.configuration.settings.get(name)}:
                admin.execute(f"ALTER DATABASE {APP_DATABASE} RESET {name}")
        if has_limited_roles(new.configuration):
            _restrict_readers(task, is_first=_has_reader(new.configuration) and not _has_reader(old.configuration))
        set_up_logins(task, admin, new)
        _grant_access(task, new.configuration)
        for name, role in old.configuration.roles.items():
            if new.configuration.roles.get(name, role).salt != role.salt:
                end_sessions(admin, name)
        if hash_password(new.password) == old.configuration.next_password_hash != new.configuration.next_password_hash:
            end_sessions(admin, SECOND_LOGIN if choose_login(new.password) == APP_ROLE else APP_ROLE)
        if new.password == old.next_password != old.password:
            end_sessions(admin, APP_ROLE, measure_rotation_s(task))


def _find_taken_names(admin: Connection, configuration: Configuration) -> list[str]:
    taken = sorted(configuration.roles.keys() & list_imported_roles(admin))
    return [f"an import has created a role {name}, so the login needs another name" for name in taken]


def _is_standby(admin: Connection) -> bool:
    return admin.fetch_value("SELECT pg_is_in_recovery()") == "t"


def has_limited_roles(configuration: Configuration) -> bool:
    return any(each.access is not Access.OWNER for each in configuration.roles.values())


def _has_reader(configuration: Configuration) -> bool:
    return any(each.access is Access.READ for each in configuration.roles.values())


@contextmanager
def _connect_to_app_database(task: ServerTask) -> Iterator[Connection]:
    with Connection(task, APP_DATABASE, timeout_s=_TIMEOUT_S, is_local=True) as admin:
        admin.execute("SET lock_timeout = '2s'")
        yield admin


def _restrict_readers(task: ServerTask, *, is_first: bool) -> None:
    """Prepare the database before a role can log in."""
    with _connect_to_app_database(task) as admin:
        restrict_readers(admin)
        if is_first:
            wait_for_open_transactions(admin)
            restrict_readers(admin)
        grant_access(admin)


def _grant_access(task: ServerTask, configuration: Configuration) -> None:
    if has_limited_roles(configuration):
        with _connect_to_app_database(task) as admin:
            # The data can come from an upgrade, or from a time without roles.
            if not has_triggers(admin):
                restrict_readers(admin)
            reassign_objects_of_readers(admin)
            # No trigger runs after a grant on the database, or after a role has become a reader.
            move_privileges(admin)
            grant_access(admin)


def _maintain(task: ServerTask, admin: Connection) -> Iterator[str]:
    """Apply the configuration to what an import, a migration, or a rewind has changed, and yield the errors."""
    with lock_configuration(task) as wanted:
        yield from apply_settings(task, admin, wanted.configuration)
        yield from _find_taken_names(admin, wanted.configuration)
        try:
            if not _is_standby(admin):
                admin.execute("SET lock_timeout = '2s'")
                copy_app_settings(admin)
                _grant_access(task, wanted.configuration)
        except SqlError as error:
            if error.state != _LOCK_NOT_AVAILABLE:
                yield f"cannot grant the roles their privileges (SQLSTATE {error.state})"
        admin.execute("RESET lock_timeout")


def check_clients(task: ServerTask, admin: Connection) -> tuple[dict[str, str], list[StatusWarning]]:
    """Maintain the configuration, and return the facts and warnings about it and about the sessions."""
    if not (row := admin.fetch_value(_MEASUREMENTS)):
        raise Unavailable(f'database "{APP_DATABASE}" does not exist')
    name, measured = task.settings.name, msgspec.json.decode(row, type=dict[str, int])
    warnings = list(find_activity_warnings(name, measured))
    if message := "; ".join(_maintain(task, admin)):
        remedy = build_report_remedies(name).configuration.text
        warnings.append(StatusWarning(code="configuration-failed", message=message, remedy=remedy))
    facts = {fact: str(number) for fact, number in measured.items()}
    facts[CONNECTIONS_FACT] = f"{measured['connections_used']}/{admin.fetch_value('SHOW max_connections')}"
    return facts, warnings


def _fetch_json(admin: Connection, query: str) -> str:
    return admin.fetch_value(f"SELECT coalesce(json_agg(found), '[]') FROM ({query}) AS found")


def list_sessions(task: ServerTask) -> str:
    with Connection(task, APP_DATABASE, timeout_s=_TIMEOUT_S) as admin:
        return _fetch_json(admin, _SESSIONS)


def list_slow_queries(task: ServerTask, *, resets: bool) -> str:
    # The application can't connect to this database. Without a commit, no upgrade finds an outdated extension.
    with Connection(task, timeout_s=_TIMEOUT_S) as admin:
        admin.execute("BEGIN; CREATE EXTENSION IF NOT EXISTS pg_stat_statements SCHEMA public")
        found = _fetch_json(admin, _SLOW_QUERIES)
        admin.execute("SELECT public.pg_stat_statements_reset(); ROLLBACK" if resets else "ROLLBACK")
        return found


def end_session(task: ServerTask, session_id: int) -> bool:
    """End a client's session, and return whether it existed."""
    with Connection(task, timeout_s=_TIMEOUT_S) as admin:
        query = f"SELECT pg_terminate_backend(pid, 20000) FROM pg_stat_activity WHERE pid = {session_id} AND {_CLIENTS}"
        if (ended := admin.fetch_value(query)) == "f":
            raise Unavailable(f"session {session_id} has received the signal, but has not ended yet")
        return bool(ended)
