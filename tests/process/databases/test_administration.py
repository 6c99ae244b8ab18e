"""Roles, rotations, settings, and sessions, with the real engines and without a cluster."""

from __future__ import annotations

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from swarmbus.features.databases.core.logins import hash_password
from swarmbus.features.databases.core.settings import ALLOWED_SETTINGS, START_SETTINGS
from swarmbus.features.databases.records import Access, Engine, Role
from swarmbus.features.databases.task_contract import APP_PASSWORD_FILE, ARCHIVER_PASSWORD_FILE
from tests.support.components.database_server import APP_PASSWORD, ARCHIVER_PASSWORD, PROGRAM, DatabaseServer
from tests.support.waiting import scaled, wait_until

pytestmark = [pytest.mark.ci, pytest.mark.system, pytest.mark.timeout(600)]
NEXT = "n" * 51
ROLES = {each.value: Role(access=each) for each in Access}


@pytest.fixture(scope="module")
def server() -> Iterator[DatabaseServer]:
    with DatabaseServer(start_settings={"max_connections": "30"}) as server:
        server.input["configuration"] = {"locale": "en-US"}
        yield server.create()


def fetch_login(server: DatabaseServer, role: str) -> dict[str, str]:
    return {"user": role, "password": server.run_program("password", role).decode().strip()}


def test_server_starts_with_locale_and_connection_limit(server: DatabaseServer) -> None:
    assert server.query("select 'apple' < 'Zebra', current_setting('max_connections')") == "t|30"
    assert server.status.facts["connections_usable"] == "22"


def test_roles_have_their_access_to_present_and_future_tables(server: DatabaseServer) -> None:
    server.query(
        "create table early (id serial); create function add() returns void security definer language sql "
        "as 'insert into early default values'; create table hidden ()"
    )
    server.configure(roles=ROLES)
    reader, writer, owner = (fetch_login(server, each) for each in ROLES)
    server.query("create schema s; create table s.late (id serial); revoke all on hidden from swarmbus_read", **owner)
    server.query("select add(); insert into s.late default values; create temp table t ()", **writer)
    assert server.query("select * from early, s.late", **reader) == "1|1"
    assert b"must be owner" in server.connect("drop table early", **writer).stderr
    server.configure(roles={"read": ROLES["read"], "owner": ROLES["read"]})
    for sql in (
        "delete from s.late", "select add()", "select nextval('early_id_seq')", "create table t ()", "table hidden",
        "create temp table t ()", "select lo_create(0)", "set role app", "table pg_authid",
    ):  # fmt: skip  # several items per line
        assert b"permission denied" in server.connect(sql, **reader).stderr, sql
    assert b"permission denied" in server.connect("delete from early", **owner).stderr
    assert b"FATAL" in server.connect("select", **writer).stderr
    assert server.query("select lo_create(0) > 0; drop table s.late") == "t"


@pytest.mark.parametrize(
    "role", [Role(access=Access.WRITE, salt="1"), Role(access=Access.READ)], ids=["rotated", "demoted"]
)
def test_session_ends_when_its_role_changes(server: DatabaseServer, role: Role) -> None:
    server.configure(roles=ROLES)
    writer = fetch_login(server, "write")
    with ThreadPoolExecutor() as pool:
        session = pool.submit(server.connect, f"select pg_sleep({scaled(10)})", **writer)
        wait_until(
            lambda: server.query_as_superuser("select 1 from pg_stat_activity where wait_event = 'PgSleep'"),
            "a session",
        )
        server.configure(roles={**ROLES, "write": role})
        assert b"terminating connection" in session.result().stderr
    assert (b"FATAL" in server.connect("select", **writer).stderr) == bool(role.salt)


def test_hidden_objects_stay_hidden_when_upgrade_resets_their_privileges(server: DatabaseServer) -> None:
    server.configure(roles=ROLES)
    server.query("create table salaries (); create schema private create table t ()")
    # pg_upgrade stores nothing for an object on which only the owner has privileges.
    server.query_as_superuser(
        "update pg_class set relacl = null where relname = 'salaries'; "
        "update pg_namespace set nspacl = null where nspname = 'private'"
    )
    server.configure(roles=ROLES)
    access = (
        "select has_table_privilege('write', 'salaries', 'select'), has_schema_privilege('read', 'private', 'usage')"
    )
    assert server.query(access) == "f|f"


def test_reader_cannot_write_through_grants_to_public(server: DatabaseServer) -> None:
    server.query(
        "create table open (id serial); create table partly (a int); grant update (a) on partly to public; "
        "grant all on open, open_id_seq to public; grant all on schema public to public; grant all on database app to public"
    )
    server.configure(roles=ROLES)
    reader = fetch_login(server, "read")
    for sql in (
        "create table t ()",
        "create schema t",
        "truncate open",
        "update partly set a = 1",
        "select nextval('open_id_seq')",
    ):
        assert b"permission denied" in server.connect(sql, **reader).stderr, sql
    assert server.query("insert into open default values returning id", **fetch_login(server, "write")) == "1"


def test_reader_gets_new_tables_of_imported_owner_and_granted_functions(server: DatabaseServer) -> None:
    server.query_as_superuser("create role migrator; grant migrator to app; create schema m authorization migrator")
    server.query(
        "set role migrator; alter default privileges grant select on tables to app; "
        "create function m.f() returns int security definer return 2; grant execute on function m.f to swarmbus_read"
    )
    server.configure(roles=ROLES)
    server.query("set role migrator; create table m.added as select 1")
    assert server.query("select *, m.f() from m.added", **fetch_login(server, "read")) == "1|2"


def test_imported_role_does_not_become_login(server: DatabaseServer) -> None:
    server.query_as_superuser("create role web; grant web to app")
    change = b'{"configuration": {"roles": {"web": {"access": "read"}}}}'
    assert "another name" in server.fail_program("configure", stdin=change)[1]
    assert server.query("select rolcanlogin from pg_roles where rolname = 'web'") == "f"


def test_settings_are_reloaded_or_rejected_together(server: DatabaseServer) -> None:
    rules = {name: rule for name, rule in ALLOWED_SETTINGS[Engine.POSTGRES].items() if name not in START_SETTINGS}
    for limit in ("least", "most"):
        server.configure(settings={name: str(getattr(x, limit)) for name, x in rules.items() if hasattr(x, limit)})
    server.query("alter database app set statement_timeout = '30s'")
    server.configure(settings={"work_mem": "9MB", "statement_timeout": "1min", "log_statement": "ddl"})
    for name, text in {"timezone": "Mars/Olympus", "fsync": "off"}.items():
        change = {"configuration": {"settings": {"work_mem": "7MB", name: text}}}
        assert name in server.fail_program("configure", stdin=json.dumps(change).encode())[1]
    assert server.query("show work_mem; show statement_timeout; show timezone").split() == ["9MB", "1min", "UTC"]
    assert (
        server.query("show statement_timeout", user="archiver", password=ARCHIVER_PASSWORD, database="postgres") == "0"
    )
    server.configure()
    assert server.query("show work_mem; show statement_timeout").split() == ["1MB", "0"]
    assert "SCRAM-SHA-256$" not in server.log


def test_blocking_session_is_listed_and_ended(server: DatabaseServer) -> None:
    server.query("create table busy ()")
    with server.spawn(*PROGRAM, "sql", "-Atq") as holder:
        holder.stdin.write(b"begin; lock busy; select pg_backend_pid();\n")
        holder.stdin.flush()
        pid = int(holder.stdout.readline())
        with server.spawn(*PROGRAM, "sql", "-c", "select count(*), pg_sleep(0.1) from busy") as waiter:
            try:
                wait_until(lambda: server.query("select 1 from pg_locks where not granted"), "a blocked session")
                blocked = json.loads(server.run_program("sessions"))[1]
                server.run_program("end-session", str(pid))
                assert server.query(f"select count(*) from pg_stat_activity where pid = {pid}") == "0"
            finally:
                holder.kill()
            assert waiter.wait() == 0
    assert (blocked["blocked_by"], blocked["waits_for"]) == ([pid], "AccessShareLock on public.busy")
    assert b"from busy" in server.run_program("slow-queries", "reset")
    assert json.loads(server.run_program("slow-queries")) == []
    internal = server.query_as_superuser("select pid from pg_stat_activity where backend_type ~ 'launcher' limit 1")
    assert "not found" in server.fail_program("end-session", internal)[1]


def test_rotation_survives_restart_and_leaves_no_password_to_copy(server: DatabaseServer) -> None:
    def list_accepted() -> set[tuple[str, str]]:
        logins = ((user, password) for user in ("app", "app_2") for password in (APP_PASSWORD, NEXT))
        return {each for each in logins if server.connect("select", *each).returncode == 0}

    def restart(password: str) -> None:
        server.stop()
        server.set_secret(APP_PASSWORD_FILE, password)
        server.start()

    server.query('alter role app set search_path = "a b", public')
    server.configure(NEXT, next_password_hash=hash_password(NEXT), roles=ROLES)
    reader = fetch_login(server, "read")
    assert (
        server.query("select user, current_setting('search_path')", user="app_2", password=NEXT) == 'app|"a b", public'
    )
    restart(NEXT)
    assert list_accepted() == {("app", APP_PASSWORD), ("app_2", NEXT)}
    with ThreadPoolExecutor() as pool:
        session = pool.submit(server.connect, f"select pg_sleep({scaled(10)})")
        wait_until(lambda: server.query("select 1 from pg_stat_activity where wait_event = 'PgSleep'"), "a session")
        server.configure(adopted_hash=hash_password(NEXT), roles=ROLES)
        assert b"terminating connection" in session.result().stderr
    assert list_accepted() == {("app", NEXT), ("app_2", NEXT)}
    assert server.query("select 1", **reader) == "1"
    # A copy has the same data and roles, and other secrets.
    server.set_secret(ARCHIVER_PASSWORD_FILE, "other")
    restart(APP_PASSWORD)
    server.set_secret(ARCHIVER_PASSWORD_FILE, ARCHIVER_PASSWORD)
    assert list_accepted() == {("app", APP_PASSWORD)}
    assert b"FATAL" in server.connect("select", **reader).stderr
    restart(APP_PASSWORD)


def test_valkey_reloads_settings_and_accepts_two_passwords_during_rotation() -> None:
    def list_accepted() -> list[str]:
        ping = (server.runtime / "bin/valkey-cli", "-p", str(server.port), "ping")
        return [x for x in (APP_PASSWORD, NEXT) if b"PONG" in server.run(*ping, variables={"REDISCLI_AUTH": x}).stdout]

    with DatabaseServer(Engine.VALKEY, 9) as server:
        settings = {"maxmemory-policy": "allkeys-lru", "slowlog-log-slower-than": "0"}
        server.create().configure(NEXT, next_password_hash=hash_password(NEXT), settings=settings)
        assert list_accepted() == [APP_PASSWORD, NEXT]
        server.stop()
        server.set_secret(APP_PASSWORD_FILE, NEXT)
        assert b"policy:allkeys-lru" in server.start().run_program("sql", "info")
        assert list_accepted() == [APP_PASSWORD, NEXT]
        assert "ping" in [each["query"] for each in json.loads(server.run_program("slow-queries"))]
        server.configure(adopted_hash=hash_password(NEXT))
        assert list_accepted() == [NEXT]
        server.configure(APP_PASSWORD, next_password_hash=hash_password(APP_PASSWORD))
        wait = (server.runtime / "bin/valkey-cli", "-p", str(server.port), "blpop", "jobs", str(scaled(10)))
        with server.spawn(*wait, variables={"REDISCLI_AUTH": NEXT}) as client:
            wait_until(lambda: b"blpop" in server.run_program("sessions"), "a session with the old password")
            server.configure(adopted_hash=hash_password(APP_PASSWORD))
            assert client.wait() != 0
        assert list_accepted() == [APP_PASSWORD]
        assert b"policy:noeviction" in server.run_program("sql", "info")
        with server.spawn(*PROGRAM, "sql", "blpop", "jobs", "60") as client:
            wait_until(lambda: b"blpop" in server.run_program("sessions"), "a waiting client")
            server.run_program("end-session", str(json.loads(server.run_program("sessions"))[0]["id"]))
            assert client.wait() != 0
