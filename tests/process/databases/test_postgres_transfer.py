"""The import and export programs, with real servers and without a cluster."""

from __future__ import annotations

import gzip
import shlex
import time
from collections.abc import Iterator
from urllib.parse import quote

import msgspec
import pytest

from swarmbus.features.databases.task_contract import ImportOptions, ImportResult
from swarmbus.features.databases.workflows.differences import COPY_FACTS
from tests.support.components.database_server import APP_PASSWORD, PROGRAM, DatabaseServer, kill_process_tree
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.ci, pytest.mark.system, pytest.mark.timeout(600)]

SOURCE = r"""
create schema heroku_ext authorization app;
create extension citext schema heroku_ext;
create extension pg_stat_statements schema heroku_ext;
create function public.on_ddl() returns event_trigger language plpgsql as 'begin end';
create event trigger audit on ddl_command_end execute function public.on_ddl();
set role app;
create extension vector;
create table people (id serial primary key, mail heroku_ext.citext unique, name text, embedding vector(2));
insert into people (mail, name) values ('A@x', 'b'), ('b@x', 'A'), ('c@x', 'C'), ('d@x', E'é;\n\\.\n\\! true');
create table "Odd ""name"";" (a text default 'x OWNER TO y');
insert into "Odd ""name"";" values ('\.');
create table events (n int) partition by range (n);
create table low partition of events for values from (0) to (500);
create table high partition of events default;
insert into events select generate_series(1, 1000);
create table child () inherits ("Odd ""name"";");
insert into child values ('1'), ('2');
create table nothing ();
create function sign_of(n int) returns text language sql
    begin atomic select 1; select case when n > 0 then 'end;' else '-' end; end;
create function only_as_app() returns int immutable language plpgsql as $body$
begin
    if (select rolsuper from pg_roles where rolname = user) then raise 'ran as the superuser'; end if;
    return 1; -- it's $$ fine;
end
$body$;
create index on low ((n + public.only_as_app()));
create rule twice as on delete to nothing do also (select 1; select 2);
create materialized view names as select name from people;
comment on table people is E'first;\n\\! false\n-- PostgreSQL database dump complete';
select lo_from_bytea(4242, 'large');
grant select on people to archiver;
alter database app set timezone = 'Asia/Tokyo';
"""
ROWS = {'public.Odd "name";': 1, "public.child": 2, "public.events": 1000, "public.nothing": 0, "public.people": 4}
DATABASES = "select string_agg(datname, ' ' order by datname) from pg_database where not datistemplate"


def as_dump(statements: str) -> bytes:
    return f"--\n-- PostgreSQL database dump\n--\n{statements}\n-- PostgreSQL database dump complete\n".encode()


def import_into(server: DatabaseServer, data: bytes, *arguments: str) -> ImportResult:
    return msgspec.json.decode(server.run_program("import", *arguments, stdin=data), type=ImportResult)


def get_url(server: DatabaseServer, password: str = APP_PASSWORD) -> bytes:
    return f"postgres://app:{quote(password, safe='')}@127.0.0.1:{server.port}/app?sslmode=prefer\n".encode()


def dump(server: DatabaseServer, options: str, database: str = "app") -> bytes:
    pg_dump = f'"$SWARMBUS_RUNTIME_DATABASE/bin/pg_dump" -h /proc/self/cwd -p $PORT -U app {options} {database}'
    result = server.run("sh", "-c", f"cd database-run && {pg_dump}")
    assert result.returncode == 0, result.stderr
    return result.stdout


def assert_is_empty(server: DatabaseServer) -> None:
    assert server.query("select count(*) from pg_class where relnamespace = 'public'::regnamespace") == "0"
    assert server.query(DATABASES) == "app postgres"


@pytest.fixture(scope="module")
def source() -> Iterator[DatabaseServer]:
    with DatabaseServer(major=17) as server:
        import_into(server.create(), as_dump(""), "en_US.UTF-8")
        server.query_as_superuser(SOURCE)
        yield server


@pytest.fixture(scope="module")
def shared_target() -> Iterator[DatabaseServer]:
    with DatabaseServer(extensions=("hstore",)) as server:
        server.create().query_as_superuser("alter system set fsync = off; select pg_reload_conf()")
        yield clear(server)


@pytest.fixture
def target(shared_target: DatabaseServer) -> Iterator[DatabaseServer]:
    yield shared_target
    clear(shared_target)


def clear(server: DatabaseServer) -> DatabaseServer:
    recreate = "drop database app with (force); create database app owner app template template0 strategy file_copy"
    server.query_as_superuser(recreate, "postgres")
    return server


@pytest.mark.parametrize(
    ("options", "knows_locale"),
    [
        ("url", True),
        ("-Fc", True),
        ("-Ft", True),
        ("--create --clean --if-exists", True),
        ("", False),
        ("--clean --rows-per-insert=7", False),
    ],
)
def test_import_copies_everything(
    source: DatabaseServer, target: DatabaseServer, options: str, knows_locale: bool
) -> None:
    data = get_url(source) if options == "url" else dump(source, options)
    result = import_into(target, gzip.compress(data) if options in {"-Ft", ""} else data)

    assert {each.name: each.rows for each in result.tables} == ROWS
    assert result.extensions == ("citext", "hstore", "pg_stat_statements", "vector")
    assert result.locale == ("en-US" if knows_locale else "")
    assert any("CREATE EVENT TRIGGER audit" in each for each in result.warnings)
    assert any("locale" in each for each in result.warnings) != knows_locale
    order = target.query("select string_agg(name, '' order by name) from names where length(name) = 1")
    assert order == ("AbC" if knows_locale else "ACb")
    assert target.query("show timezone") == ("Asia/Tokyo" if knows_locale else "UTC")
    assert target.query("select id, sign_of(id), lo_get(4242) from people where mail = 'a@X'") == r"1|end;|\x6c61726765"
    assert target.query("insert into people default values returning id") == "5"
    names = "select md5(string_agg(name, '' order by id)), obj_description('people'::regclass) from people"
    assert target.query(names) == source.query(names)
    assert target.query(DATABASES) == "app postgres"
    assert "is not empty (it has " in target.fail_program("import", stdin=data)[1]


def test_import_replaces_data_only_with_complete_source(source: DatabaseServer, target: DatabaseServer) -> None:
    target.query("create table mine as select 1 as id")
    options, data = ("", '{"replaces": true}'), dump(source, "--clean --if-exists")
    assert "has no tables" in target.fail_program("import", *options, stdin=as_dump(""))[1]
    assert "truncated" in target.fail_program("import", *options, stdin=data[: len(data) // 2])[1]
    assert target.query("select id from mine") == "1"
    result = import_into(target, data, *options)
    assert {each.name: each.rows for each in result.tables} == ROWS
    assert result.loaded_at + 1 <= time.time(), "a restore of that whole second would have the imported data"
    assert target.query("select to_regclass('mine') is null") == "t"
    assert target.query(DATABASES) == "app postgres"


def test_repeated_import_reuses_roles(target: DatabaseServer) -> None:
    data = as_dump("CREATE TABLE public.t (id integer);\nGRANT SELECT ON TABLE public.t TO reporting;")
    for _ in range(2):
        import_into(target, data, "", '{"replaces": true}')
        assert target.query("select has_table_privilege('reporting', 't', 'select')") == "t"


def test_import_compares_rows_of_one_snapshot_while_source_changes(
    source: DatabaseServer, target: DatabaseServer
) -> None:
    with source.spawn(*PROGRAM, "sql", "-Atq") as writer:
        writer.stdin.write(b"begin; lock nothing; insert into nothing default values; select 'locked';\n")
        writer.stdin.flush()
        assert writer.stdout.readline() == b"locked\n"
        with target.spawn(*PROGRAM, "import") as importer:
            try:
                importer.stdin.write(get_url(source))
                importer.stdin.close()
                wait_until(
                    lambda: source.query("select count(*) from pg_locks where not granted") == "1", "pg_dump", 60
                )
            finally:
                writer.communicate(b"commit;\n")
            output = importer.stdout.read()
    assert source.query("with gone as (select from nothing) select count(*) from gone; truncate nothing") == "1"
    assert {each.name: each.rows for each in msgspec.json.decode(output, type=ImportResult).tables} == ROWS


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"", "the input is empty"),
        (b"create table t ();", "neither a postgres:// URL nor the output of pg_dump"),
        (b"--\n-- PostgreSQL database cluster dump\n", "pg_dumpall"),
        (b"PGDMP and then garbage", "cannot read the source: pg_restore"),
        (gzip.compress(as_dump("CREATE TABLE public.t ();"))[:-4], "damaged or truncated"),
        (as_dump("CREATE TABLE public.t ();")[:-12], "the dump is truncated"),
        (as_dump("CREATE TABLE public.t (a text);\nCOPY public.t (a) FROM stdin;\nx"), "the dump is truncated"),
        (as_dump("CREATE TABLE public.t (a int);\nCOPY public.t (a) FROM stdin;\nx\n\\."), "invalid input syntax"),
        (as_dump("\\! touch escaped"), "the psql command \\!"),
        (as_dump("SELECT 1 \\! touch escaped\n;"), "syntax error"),
        (as_dump("\\connect - postgres\nRESET ROLE;\nCOPY (SELECT 1) TO PROGRAM 'true';"), "permission denied"),
        (as_dump("CREATE EXTENSION IF NOT EXISTS dblink WITH SCHEMA public;"), "extension 'dblink' is not supported"),
        (as_dump("BEGIN;\nCREATE TABLE public.t ();"), "doesn't commit"),
        (
            as_dump("CREATE TABLE public.t (a int);\nCOPY public.t (a) FROM stdin;\n1\n\\.\nDELETE FROM public.t;"),
            "the row counts differ: public.t (1 in the source, 0 imported)",
        ),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_failed_import_leaves_database_empty(shared_target: DatabaseServer, data: bytes, message: str) -> None:
    assert message in shared_target.fail_program("import", stdin=data)[1]
    assert not (shared_target.work_dir / "escaped").exists()
    assert_is_empty(shared_target)


def test_import_rejects_truncated_archive_and_wrong_password(source: DatabaseServer, target: DatabaseServer) -> None:
    assert "cannot read the source" in target.fail_program("import", stdin=dump(source, "-Fc")[:-60])[1]
    line = target.fail_program("import", stdin=get_url(source, "wrong-password"))[1]
    assert "password authentication failed" in line
    assert "wrong-password" not in line
    assert_is_empty(target)


@pytest.mark.parametrize("interference", ["kill", "write"])
def test_interrupted_import_changes_nothing(target: DatabaseServer, interference: str) -> None:
    rows = "1\n" * 300_000
    # The last row waits for as long as the blocker's session exists.
    wait = """CREATE FUNCTION public.wait() RETURNS bool LANGUAGE plpgsql AS $$ BEGIN
        WHILE EXISTS (SELECT FROM pg_locks WHERE locktype = 'advisory') LOOP PERFORM pg_sleep(0.05); END LOOP;
        RETURN true; END $$;"""
    table = "CREATE TABLE public.t (a int CHECK (a = 1 OR public.wait()));"
    data = as_dump(f"{wait}\n{table}\nCOPY public.t (a) FROM stdin;\n{rows[2:]}2\n\\.")
    with target.spawn(*PROGRAM, "import") as importer, target.spawn(*PROGRAM, "sql", "-Atq") as blocker:
        blocker.stdin.write(b"select pg_try_advisory_lock(1);\n")
        blocker.stdin.flush()
        assert blocker.stdout.readline() == b"t\n"
        importer.stdin.write(data)
        importer.stdin.close()
        wait_until(lambda: target.query("select count(*) from pg_stat_progress_copy") == "1", "the import's COPY", 60)
        assert "another import" in target.fail_program("import", stdin=data)[1]
        if interference == "kill":
            kill_process_tree(importer)
            assert target.query("select to_regclass('t') is null") == "t"
        else:
            target.query("create table mine as select 7 n")
            blocker.communicate()
            assert b"is not empty (it has table public.mine)" in importer.stderr.read()
            assert target.query("select n from mine; drop table mine") == "7"
    assert import_into(target, data).tables[0].rows == 300_000


@pytest.mark.parametrize("dump_format", ["custom", "plain"])
def test_export_includes_rows_that_row_security_hides(target: DatabaseServer, dump_format: str) -> None:
    target.query("""
        create table secret as select generate_series(1, 3) n;
        alter table secret enable row level security, force row level security;
        create policy one on secret using (n = 1);
    """)
    data = target.run_program("export", dump_format)
    assert data.startswith(b"PGDMP") == (dump_format == "custom")
    target.query("drop table secret")
    assert import_into(target, data).tables[0].rows == 3
    assert target.query("select count(*) from secret") == "1"


def test_export_fails_when_dump_is_incomplete(target: DatabaseServer) -> None:
    target.query_as_superuser("create table unreadable as select 1")
    assert "is incomplete: pg_dump failed" in target.fail_program("export")[1]
    assert "must be custom or plain" in target.fail_program("export", "tar")[1]


# -- roles, settings, and providers

TENANTS = """
create role owner login password 'pw'; create role web login; create role analyst login; create role staff role web;
create database tenants owner owner;
alter role web set search_path = billing, public; alter role web set statement_timeout = '30s';
alter role owner in database tenants set search_path = billing;
alter database tenants set timezone = 'Europe/Berlin'; alter database tenants set app.tenant = 3;
\\c tenants
create schema _heroku; create table _heroku.state (id serial);
create function _heroku.create_ext() returns event_trigger language plpgsql as 'begin end';
create event trigger log_create_ext on ddl_command_end execute function _heroku.create_ext();
create role rdsadmin; grant all on schema public to rdsadmin; grant execute on function pg_read_file(text) to owner;
set role owner;
create schema billing;
create table billing.invoices (id serial primary key, tenant int);
insert into billing.invoices (tenant) select n % 10 from generate_series(1, 100) n;
alter table billing.invoices enable row level security;
create policy own on billing.invoices to staff using (tenant = current_setting('app.tenant')::int);
create policy everything on billing.invoices to analyst, postgres using (true);
create view billing.report as select * from billing.invoices;
create function billing.total() returns bigint security definer return (select count(*) from billing.invoices);
create unlogged table cache ();
grant usage on schema billing to staff, analyst; grant select on billing.invoices to analyst;
grant all on all tables in schema billing to web; grant all on all sequences in schema billing to web;
alter default privileges in schema billing grant select on tables to web;
reset role;
alter database tenants set default_transaction_read_only = on;
"""
VISIBLE = "select (select count(*) from billing.invoices), (select count(*) from billing.report), billing.total()"
SETTINGS = "show search_path; show statement_timeout; show timezone; show default_transaction_read_only"
OBSTACLES = """
create database obstacles owner owner;
\\c obstacles
create extension postgres_fdw; create server other foreign data wrapper postgres_fdw;
create foreign table remote (a int) server other; create view over_remote as select * from remote;
create table hidden (id int generated always as identity primary key); comment on column hidden.id is 'x';
grant references on hidden to owner;
create function quiet() returns trigger language plpgsql set log_min_messages = fatal as 'begin return new; end';
set role owner;
create table kept (id int references hidden); insert into kept values (null);
create trigger quiet before insert on kept for each row execute function quiet();
create table "Old logs" (id serial primary key) partition by range (id);
create table logs_rest partition of "Old logs" default; insert into "Old logs" default values;
create table parts (n int primary key) partition by list (n);
create table part_1 partition of parts for values in (1); create table part_2 partition of parts default;
insert into parts values (1), (2), (3);
create schema scratch create table t (a serial);
reset role;
"""
SIDE_LOGIN = """
create role etl login; create database side owner owner;
\\c side
set role owner;
create table notes as select generate_series(1, 3) n; create table feed (); grant insert on feed to etl;
alter table notes enable row level security; create policy one on notes using (n = 1); grant select on notes to analyst;
create materialized view "Mine" as table notes; create materialized view denied as table notes;
reset role;
alter table "Mine" owner to analyst; refresh materialized view "Mine"; alter table denied owner to etl;
"""
SUPABASE = """
create role supabase_admin superuser; create role supabase_auth_admin login;
create role anon; create role authenticated; create role service_role bypassrls;
create database supabase;
\\c supabase
create schema extensions; create extension pgcrypto schema extensions;
create schema realtime authorization supabase_admin;
create function realtime.list_changes() returns int set log_min_messages = fatal return 1;
create schema auth authorization supabase_auth_admin create table users (id int primary key);
create function auth.uid() returns int stable return current_setting('request.jwt.claim.sub')::int;
create table todos (author int references auth.users);
insert into auth.users values (1), (2); insert into todos values (1), (2);
alter table auth.users enable row level security; alter table todos enable row level security;
create policy "Access TO own rows" on todos for select to authenticated using (author = auth.uid());
grant all on todos to anon, authenticated, service_role;
alter default privileges for role supabase_admin in schema public grant all on tables to postgres, anon;
create publication supabase_realtime;
"""


@pytest.fixture(scope="module")
def hosted(source: DatabaseServer) -> DatabaseServer:
    with (source.data / "pg_hba.conf").open("a") as rules:
        rules.write("host all owner 127.0.0.1/32 scram-sha-256\n")
    source.query_as_superuser(f"select pg_reload_conf(); {TENANTS}{OBSTACLES}{SUPABASE}", "postgres")
    return source


def read_hosted(server: DatabaseServer, database: str, options: str) -> bytes:
    if options == "url":
        return f"postgresql://owner:pw@127.0.0.1:{server.port}/{database}?schema=public&connection_limit=1".encode()
    return dump(server, f"-U postgres {options}", database)


def encode_options(**options: list[str]) -> tuple[str, str]:
    return "", msgspec.json.encode(ImportOptions(**options)).decode()


def test_import_keeps_row_security_and_settings_through_exports(hosted: DatabaseServer, target: DatabaseServer) -> None:
    data = read_hosted(hosted, "tenants", "url")
    for dump_format in ("custom", "plain", ""):
        result = import_into(target, data)
        assert {each.name: each.rows for each in result.tables} == {"billing.invoices": 100, "public.cache": 0}
        assert all(each in str(result.warnings) for each in ("SET ROLE owner", "public.cache"))
        assert target.query(VISIBLE) == "10|100|100"
        assert target.query(SETTINGS).splitlines() == ["billing, public", "30s", "Europe/Berlin", "off"]
        if dump_format:
            data = target.run_program("export", dump_format)
            clear(target)
    assert target.query("insert into invoices (tenant) values (3) returning id") == "101"
    assert target.query("set role owner; create table added as select 1; reset role; table added") == "1"
    assert msgspec.json.decode(target.run_program("sql", stdin=COPY_FACTS.encode())) == ["", ["cache"]]
    assert msgspec.json.decode(hosted.run_program("sql", stdin=COPY_FACTS.encode())) == ["en-US", []]
    reachable = "select rolname from pg_roles where pg_has_role(oid, 'member') and (rolsuper or rolcanlogin)"
    assert target.query(reachable) == "app"
    assert b"permission denied" in target.connect("set role owner; select pg_read_file('PG_VERSION')").stderr


@pytest.mark.parametrize(
    ("options", "roles", "visible", "warning"),
    [
        ("-Fc", ["web", "staff"], "10|100|100", "row security applies to it on billing.invoices"),
        ("-Fc", ["owner"], "100|100|100", "app bypasses row security on billing.invoices"),
        ("--create --no-owner --no-acl", ["staff"], "10|10|10", "row security is forced on billing.invoices"),
    ],
)
def test_import_of_dump_with_row_security_follows_app_role(
    hosted: DatabaseServer, target: DatabaseServer, options: str, roles: list[str], visible: str, warning: str
) -> None:
    data = read_hosted(hosted, "tenants", options)
    assert f"--app-role={roles[0]}" in target.fail_program("import", stdin=data)[1]
    assert target.query("select to_regrole('staff') is null") == "t"
    assert warning in str(import_into(target, data, *encode_options(app_roles=roles)).warnings)
    assert target.query(VISIBLE) == visible


@pytest.mark.parametrize("options", ["url", ""])
def test_import_lists_all_obstacles_with_flags_that_resolve_them(
    hosted: DatabaseServer, target: DatabaseServer, options: str
) -> None:
    data = read_hosted(hosted, "obstacles", options)
    flags = {"excluded_schemas": ["scratch"], "excluded_tables": ["Old logs", "public.part_1"]}
    if options != "url":
        flags["excluded_tables"].append("hidden")
    errors = target.run(*PROGRAM, "import", *encode_options(**flags), stdin=data).stderr.decode()
    assert "loading" not in errors
    for flag in shlex.split(errors.partition("to import the rest, add ")[2]):
        noun, _, name = flag.removeprefix("--exclude-").partition("=")
        flags.setdefault(f"excluded_{noun}s", []).append(name)
    assert "TRIGGER public.kept quiet" in flags.get("excluded_objects", ()), errors
    result = import_into(target, data, *encode_options(**flags))
    assert {each.name: each.rows for each in result.tables} == {"public.kept": 1, "public.parts": 2}
    assert "excluded extension postgres_fdw" in str(result.warnings)


def test_import_from_supabase_keeps_its_roles(hosted: DatabaseServer, target: DatabaseServer) -> None:
    vault = "CREATE EXTENSION IF NOT EXISTS supabase_vault WITH SCHEMA vault;\nCOPY vault.secrets (id) FROM stdin;\n\\."
    result = import_into(target, as_dump(vault) + read_hosted(hosted, "supabase", ""))
    assert "omitted the provider's extension supabase_vault, schema realtime, schema vault" in result.warnings
    assert target.query("select count(*), length(gen_random_bytes(4)) from auth.users") == "2|4"
    counts = "".join(f"set role {x}; select count(*) from todos;" for x in ("anon", "authenticated", "service_role"))
    assert target.query(f"set request.jwt.claim.sub = 1; {counts}").split() == ["0", "1", "2"]


def test_import_requires_app_role_for_side_login_and_fills_views_as_owners(
    hosted: DatabaseServer, target: DatabaseServer
) -> None:
    hosted.query_as_superuser(SIDE_LOGIN, "postgres")
    data = read_hosted(hosted, "side", "url")
    assert "--app-role=etl" in target.fail_program("import", stdin=data)[1]
    warnings = str(import_into(target, data, *encode_options(app_roles=["owner"])).warnings)
    assert target.query('set role analyst; table "Mine"') == "1"
    assert all(each in warnings for each in ('public."Mine"', "public.denied is not populated"))
