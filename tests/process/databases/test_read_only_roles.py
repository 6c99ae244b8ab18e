"""A role with the access ``read`` never writes, with the real PostgreSQL and without a cluster."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote

import pytest

from swarmbus.features.databases.records import Access, Role
from tests.support.components.database_server import APP_PASSWORD, PROGRAM, DatabaseServer
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.ci, pytest.mark.system, pytest.mark.timeout(600)]
ROLES = {"analyst": Role(access=Access.READ), "editor": Role(access=Access.WRITE)}
BODY = "language sql as 'delete from public.t returning 1'"
WIPE = f"function wipe() returns int security definer {BODY}"
RESET = """
drop schema public cascade; create schema public; create table t (id serial); insert into t default values;
"""


@pytest.fixture(scope="module")
def shared() -> Iterator[DatabaseServer]:
    with DatabaseServer() as server:
        server.create().query_as_superuser(
            "create role web noinherit; comment on role web is 'swarmbus: imported'; grant web to app"
        )
        server.configure(roles=ROLES)
        yield server


@pytest.fixture
def server(shared: DatabaseServer) -> DatabaseServer:
    shared.query(RESET)
    return shared


@pytest.fixture(scope="module")
def reader(shared: DatabaseServer) -> dict[str, str]:
    return fetch_login(shared, "analyst")


@pytest.fixture(scope="module")
def writer(shared: DatabaseServer) -> dict[str, str]:
    return fetch_login(shared, "editor")


def fetch_login(server: DatabaseServer, role: str) -> dict[str, str]:
    return {"user": role, "password": server.run_program("password", role).decode().strip()}


def is_denied(server: DatabaseServer, sql: str, login: dict[str, str]) -> bool:
    return b"permission denied" in server.connect(f"set default_transaction_read_only = off; {sql}", **login).stderr


CASES = {
    "function": (f"create {WIPE}", "select wipe()"),
    "alter": (f"create function wipe() returns int {BODY}; alter routine wipe security definer", "select wipe()"),
    "replace": (f"create function wipe() returns int return 1; create or replace {WIPE}", "select wipe()"),
    "regrant": (f"create {WIPE}; grant all on all functions in schema public to public", "select wipe()"),
    "nested": (f"do $$ begin create {WIPE}; end $$", "select wipe()"),
    "procedure": (f"create procedure wipe() security definer {BODY}", "call wipe()"),
    "view": (f"create {WIPE}; create view v as select wipe()", "table v"),
    "aggregate": (
        f"create function step(int) returns int {BODY}; create aggregate wipe(*) (sfunc = step, stype = int, initcond = 0); "
        "alter function step security definer",
        "select wipe(*)",
    ),
    "new aggregate": (
        f"create function step(int) returns int security definer {BODY}; "
        "create aggregate wipe(*) (sfunc = step, stype = int, initcond = 0)",
        "select wipe(*)",
    ),
    "routine": (f"create {WIPE}; grant all on routine wipe to public", "select wipe()"),
    "function in schema": (
        f"create {WIPE}; create schema f grant all on function public.wipe to public",
        "select wipe()",
    ),
    "table": ("grant all on t to public", "delete from t"),
    "column": ("grant update (id) on t to public", "update t set id = 2"),
    "rule": (
        "create view v as select 1 n; create rule r as on insert to v do instead delete from t; grant all on v to public",
        "insert into v values (1)",
    ),
    "sequence": ("grant all on t_id_seq to public", "select setval('t_id_seq', 9)"),
    "defaults": (
        "alter default privileges in schema public grant all on tables to public; create table u (n int)",
        "insert into u values (1)",
    ),
    "schema": ("create schema s create table u (n int) grant all on u to public", "insert into s.u values (1)"),
    "large object": ("select lo_create(7); grant all on large object 7 to public", "select lo_put(7, 0, 'x')"),
    "named table": ("grant all on all tables in schema public to analyst with grant option", "delete from t"),
    "named column": ("grant update (id) on t to swarmbus_read", "update t set id = 2"),
    "named sequence": ("grant all on t_id_seq to analyst", "select nextval('t_id_seq')"),
    "named defaults": (
        "alter default privileges in schema public grant all on tables to analyst; create table u (n int)",
        "insert into u values (1)",
    ),
    "temporary table": ("grant all on database app to public", "create temp table u ()"),
}


@pytest.mark.parametrize(("migration", "write"), CASES.values(), ids=CASES)
def test_reader_cannot_write_right_after_migration(
    server: DatabaseServer, reader: dict[str, str], writer: dict[str, str], migration: str, write: str
) -> None:
    server.query(migration)
    assert is_denied(server, write, reader)
    assert server.query("table t", **reader) == "1"
    server.query(write, **writer)


def test_revocation_from_public_applies_to_other_roles(server: DatabaseServer, writer: dict[str, str]) -> None:
    server.query(f"create {WIPE}; revoke all on function wipe from swarmbus_read")
    assert not is_denied(server, "select wipe()", writer)
    server.query("revoke execute on function wipe from public")
    assert is_denied(server, "select wipe()", writer)
    server.query("grant all on function wipe to public, editor; revoke all on function wipe from public")
    assert not is_denied(server, "select wipe()", writer)


INSERT = "has_table_privilege('web', 't', 'insert')"
CREATE = "has_schema_privilege('web', 'public', 'create')"
REVOCATIONS = {
    "table": ("REVOKE INSERT ON t FROM PUBLIC", INSERT),
    "list": ('revoke all on table t_id_seq,"public"."t" from editor, public cascade', INSERT),
    "comment": ("revoke insert -- not select; see above\n on t from public", INSERT),
    "other path": ("set search_path = ''; revoke insert on public.t from public; reset search_path", INSERT),
    "all tables": ("revoke insert on all tables in schema public from public", INSERT),
    "dynamic": ("do $$ begin execute format('rev' || 'oke insert on %I from public', 't'); end $$", INSERT),
    "function": ("create procedure p() language sql as 'revoke insert on t from public'; call p()", INSERT),
    "odd name": (
        'alter table t rename to "É-t"; revoke all on "É-t" from public; alter table "É-t" rename to t',
        INSERT,
    ),
    "column": ("revoke update (id) on t from public", "has_column_privilege('web', 't', 'id', 'update')"),
    "sequence": ("revoke usage on sequence t_id_seq from public", "has_sequence_privilege('web', 't_id_seq', 'usage')"),
    "schema": ("revoke create on schema public from public", CREATE),
    "defaults": (
        "alter default privileges in schema public revoke insert on tables from public; drop table u; create table u ()",
        "has_table_privilege('web', 'u', 'insert')",
    ),
}


@pytest.mark.parametrize(("revocation", "check"), REVOCATIONS.values(), ids=REVOCATIONS)
def test_revocation_from_public_takes_moved_privilege(server: DatabaseServer, revocation: str, check: str) -> None:
    server.query(
        "grant all on schema public to public; grant all on t_id_seq to public; "
        "grant select, insert, update (id) on t to public; create table kept (); grant delete on kept to public; "
        "alter default privileges in schema public grant all on tables to public; create table u ()"
    )
    assert server.query(f"select {check}") == "t"
    assert server.query(f"{revocation}; select {check}") == "f"
    others = "has_table_privilege('web', 'kept', 'delete'), has_schema_privilege('web', 'public', 'usage')"
    assert server.query(f"select {others}") == "t|t"
    reader = "has_table_privilege('analyst', 'kept', 'delete'), has_any_column_privilege('analyst', 't', 'update')"
    assert server.query(f"select {reader}, has_schema_privilege('analyst', 'public', 'create')") == "f|f|f"


def test_revocation_does_not_wait_for_other_migration(server: DatabaseServer) -> None:
    def build_migration(schema: str) -> str:
        return (
            f"set lock_timeout = '1s'; set search_path = {schema}; revoke insert on t from public; "
            f"revoke all on all tables in schema {schema} from public; revoke create on schema {schema} from public; "
            f"alter default privileges in schema {schema} revoke insert on tables from public; "
            f"create {WIPE}; revoke all on function {schema}.wipe from public; alter table t add n int;"
        )

    for schema in ("public", "one", "two"):
        server.query(
            f"create schema if not exists {schema}; grant all on schema {schema} to public; "
            f"create table if not exists {schema}.t (); grant all on {schema}.t to public; "
            f"alter default privileges in schema {schema} grant all on tables to public"
        )
    with server.spawn(*PROGRAM, "sql", "-Atq") as migration:
        migration.stdin.write(f"begin; {build_migration('one')} select 1;\n".encode())
        migration.stdin.flush()
        assert migration.stdout.readline() == b"1\n"
        server.query(build_migration("two"))
        migration.communicate(b"commit;\n")
    assert server.query(f"drop schema one, two cascade; select {INSERT}, {CREATE}") == "t|t"


def test_reader_runs_no_ddl_despite_grants(
    server: DatabaseServer, reader: dict[str, str], writer: dict[str, str]
) -> None:
    grantees = "analyst, swarmbus_read, public"
    server.query(f"grant all on schema public to {grantees}; grant all on database app to {grantees}")
    assert is_denied(server, "create schema mine", reader)
    assert is_denied(server, "explain analyze create table u as select 1", reader)
    assert is_denied(server, "create table u ()", writer)
    temporary = "explain analyze create temp table u as select 1"
    wait_until(lambda: is_denied(server, temporary, reader), "the status check")
    server.query(temporary, **writer)


def test_reader_calls_function_that_has_its_own_privileges(server: DatabaseServer, reader: dict[str, str]) -> None:
    server.query(
        "create function f() returns int security definer return 1; alter function f security invoker; "
        "create extension pg_trgm"
    )
    assert server.query("select f(), similarity('a', 'a')", **reader) == "1|1"


@pytest.mark.parametrize(
    ("command", "scans"),
    [
        ("create extension btree_gist", 1),
        (f"create {WIPE}", 0),
        ("grant all on all routines in schema public to app", 0),
    ],
    ids=["extension", "function", "grant"],
)
def test_command_scans_columns_at_most_once(server: DatabaseServer, command: str, scans: int) -> None:
    count = "select pg_stat_get_xact_numscans('pg_attribute'::regclass)"
    before, after = server.query(f"begin; {count}; {command}; {count}; rollback").split()
    assert int(after) - int(before) == scans


def test_migration_keeps_its_triggers_after_move(server: DatabaseServer) -> None:
    assert server.query(f"begin; create {WIPE}; show session_replication_role; commit") == "origin"


def test_reader_cannot_write_through_extension(
    server: DatabaseServer, reader: dict[str, str], writer: dict[str, str]
) -> None:
    directory = server.directory / "extension"
    directory.mkdir()
    (directory / "wiper.control").write_text("default_version = '1'")
    (directory / "wiper--1.sql").write_text(f"create {WIPE}; grant all on t to public;")
    (directory / "wiper--1--2.sql").write_text(
        f"revoke all on function wipe from public; create procedure later() security definer {BODY};"
    )
    path = f"set extension_control_path = '{server.directory}'"
    server.query_as_superuser(f"{path}; create extension wiper")
    assert is_denied(server, "select wipe()", reader)
    assert is_denied(server, "delete from t", reader)
    assert server.query("select wipe()", **writer) == "1"
    server.query_as_superuser(f"{path}; alter extension wiper update to '2'")
    assert is_denied(server, "call later()", reader)
    assert is_denied(server, "select wipe()", writer)


def test_application_restores_its_own_dump(
    server: DatabaseServer, reader: dict[str, str], writer: dict[str, str]
) -> None:
    server.query(f"create {WIPE}; create function private() returns int security definer return 1")
    server.query("revoke all on function private from public; grant all on t to public")
    server.query("grant all on schema public to public")
    target = ("-h", "127.0.0.1", "-p", str(server.port), "-U", "app", "-d", "app")
    variables = {"PGPASSWORD": APP_PASSWORD}
    dump = server.run(server.runtime / "bin/pg_dump", "-Fc", *target, variables=variables).stdout
    options = ("--clean", "--if-exists", "--single-transaction")
    restore = server.run(server.runtime / "bin/pg_restore", *options, *target, stdin=dump, variables=variables)
    assert restore.returncode == 0, restore.stderr.decode()
    assert is_denied(server, "select wipe()", reader)
    assert is_denied(server, "select private()", writer)
    with DatabaseServer() as plain:
        target = ("-h", "127.0.0.1", "-p", str(plain.create().port), "-U", "app", "-d", "app")
        restore = plain.run(plain.runtime / "bin/pg_restore", *options, *target, stdin=dump, variables=variables)
        assert restore.returncode == 0, restore.stderr.decode()
        assert plain.query("select wipe()") == "1"
    assert server.query("select wipe()", **writer) == "1"


def test_demoted_role_loses_its_objects(server: DatabaseServer) -> None:
    server.configure(roles={**ROLES, "former": Role(access=Access.OWNER)})
    former = fetch_login(server, "former")
    server.query("set role none; create table own (n int); select lo_create(8)", **former)
    server.query("grant create on schema public to former")
    server.configure(roles={**ROLES, "former": Role(access=Access.READ)})
    assert is_denied(server, "insert into own values (1)", former)
    assert is_denied(server, "select lo_unlink(8)", former)
    assert is_denied(server, "explain analyze create table u as select 1", former)


def test_demoted_role_loses_its_schema(server: DatabaseServer) -> None:
    server.configure(roles={**ROLES, "former": Role(access=Access.OWNER)})
    former = fetch_login(server, "former")
    server.query("set role none; create schema own", **former)
    server.configure(roles={**ROLES, "former": Role(access=Access.READ)})
    assert is_denied(server, "explain analyze create table own.u as select 1", former)


@pytest.mark.parametrize("is_url", [False, True])
def test_imported_function_keeps_its_other_callers(server: DatabaseServer, is_url: bool) -> None:
    server.query(f"create {WIPE}; grant all on schema public to public; grant select on t to web")
    server.query("grant delete on t to public")
    server.query_as_superuser("select lo_unlink(oid) from pg_largeobject_metadata")
    url = f"postgres://app:{quote(APP_PASSWORD, safe='')}@127.0.0.1:{server.port}/app"
    with DatabaseServer() as copy:
        copy.create().configure(roles=ROLES)
        reader = fetch_login(copy, "analyst")
        copy.run_program("import", stdin=url.encode() if is_url else server.run_program("export", "custom"))
        assert is_denied(copy, "select wipe()", reader)
        assert copy.query("table t", **reader) == "1"
        assert copy.query("set role web; select wipe(); delete from t; create table u ()") == "1"
        assert copy.query("select rolname from pg_roles where rolname ~ '^imported_swarmbus'") == ""
    server.query_as_superuser("drop owned by web")


def test_first_reader_waits_for_running_migration() -> None:
    with DatabaseServer() as server, ThreadPoolExecutor() as pool:
        server.create().query(RESET)
        with server.spawn(*PROGRAM, "sql", "-Atq") as migration:
            migration.stdin.write(f"begin; create {WIPE}; select 1;\n".encode())
            migration.stdin.flush()
            migration.stdout.readline()
            change = pool.submit(server.configure, roles=ROLES)
            wait_until(lambda: change.done() or server.query("select 1 from pg_event_trigger"), "the triggers")
            migration.communicate(b"commit;\n")
        change.result()
        assert is_denied(server, "select wipe()", fetch_login(server, "analyst"))
