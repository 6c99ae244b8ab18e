"""A server that starts as an upgraded copy of another, with the real engines and without a cluster."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus.features.databases.records import Access, Role, UpgradeOrigin
from swarmbus.features.databases.task_contract import SOURCE_VARIABLE, UNRECOVERABLE_EXIT_CODE
from tests.support.components.database_server import APP_PASSWORD, DatabaseServer
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.ci, pytest.mark.system, pytest.mark.timeout(600)]
ORIGIN = UpgradeOrigin(data_volume="old", major_version=17)


@pytest.fixture
def old(request: pytest.FixtureRequest) -> Iterator[DatabaseServer]:
    with DatabaseServer(major=getattr(request, "param", 17), extensions=("vector", "pg_stat_statements")) as server:
        yield server.create()


@pytest.fixture
def new(old: DatabaseServer) -> Iterator[DatabaseServer]:
    with DatabaseServer() as server:
        server.variables = {SOURCE_VARIABLE: str(old.volume), "SWARMBUS_RUNTIME_PREVIOUS": str(old.runtime)}
        yield server


def hash_files(directory: Path) -> dict[Path, bytes]:
    return {each: hashlib.sha256(each.read_bytes()).digest() for each in directory.rglob("*") if each.is_file()}


def test_killed_upgrade_is_repeated_and_leaves_old_database_usable(old: DatabaseServer, new: DatabaseServer) -> None:
    old.query("""
        create table t as select n, n::text collate "en-US-x-icu" word, '[1]'::vector v from generate_series(1, 1000) n;
        create index by_word on t (word);
        alter database app set role = app;
    """)
    old.query_as_superuser("set role none; update pg_collation set collversion = '1.0' where collname = 'en-US-x-icu'")
    assert "another server is still using the volume" in new.fail_program("serve", origin=ORIGIN)[1]
    old.kill()
    before = hash_files(old.volume)

    new.launch(ORIGIN)
    wait_until(lambda: "upgrading the copy" in new.log, lambda: new.log, 90)
    new.kill()
    new.start(ORIGIN)

    assert new.query("select count(*), sum(v <-> '[2]') from t") == "1000|1000"
    assert new.status.facts["version"].startswith("18.")
    assert "rebuilding index public.by_word" in new.log
    assert new.query("select slot_name from pg_replication_slots") == "archiver"
    assert [each.name for each in new.volume.iterdir()] == ["postgres"]
    new.query("delete from t")
    assert hash_files(old.volume) == before
    assert old.start().query("select count(*) from t") == "1000"


@pytest.mark.parametrize("old", [16], indirect=True)
def test_upgrade_from_version_without_builtin_locale(old: DatabaseServer, new: DatabaseServer) -> None:
    old.query("create table t as select unnest('{é,a,B}'::text[]) word")
    query = "select string_agg(upper(word), '' order by word) from t"
    assert old.query(query) == "BAÉ"
    old.configure(roles={"analyst": Role(access=Access.READ)})
    old.query("create function earlier() returns int security definer return 1")
    old.query("create table hidden (); revoke all on hidden from swarmbus_read, swarmbus_write")
    reader = {"user": "analyst", "password": old.run_program("password", "analyst").decode().strip()}
    # This function belongs to the login, and not to the application's role.
    old.run_program(
        "sql",
        stdin=b"""
        set role none;
        create function guard() returns int immutable return 1 / (user <> 'postgres')::int;
        create table guarded (n int generated always as (guard()) stored);
    """,
    )
    old.stop()
    new.input |= old.input
    assert new.start(UpgradeOrigin(data_volume="old", major_version=16)).query(query, **reader) == "BAÉ"
    assert b"permission denied" in new.connect("select lo_create(0)", **reader).stderr
    assert b"permission denied" in new.connect("table hidden", **reader).stderr
    new.query("create function later() returns int security definer return 1")
    for sql in ("select earlier()", "select later()"):
        assert b"permission denied" in new.connect(sql, **reader).stderr


def test_rejected_upgrade_leaves_volume_empty(old: DatabaseServer, new: DatabaseServer) -> None:
    old.query("create table t (f regproc)")
    old.stop()
    code, line = new.fail_program("serve", origin=ORIGIN)
    assert "public.t.f" in line
    assert (code, list(new.volume.iterdir())) == (UNRECOVERABLE_EXIT_CODE, [])


def test_upgrade_preserves_application_code_without_running_it_as_superuser(
    old: DatabaseServer, new: DatabaseServer
) -> None:
    # Each use of these functions fails the upgrade if the superuser evaluates it.
    old.query("""
        create function guard() returns int immutable language plpgsql as $$ begin
            if (select rolsuper from pg_roles where rolname = user) then raise 'ran as the superuser'; end if;
            return 1;
        end $$;
        create function standard() returns int immutable return 1 / (user = 'app')::int;
        create function inlined(n int) returns int immutable language sql set work_mem = '5MB' as 'select n + public.guard()';
        create domain checked as int constraint as_app check (1 / (user = 'app')::int = 1) check (value > 0);
        alter domain checked add constraint later check (value < 100) not valid;
        comment on constraint as_app on domain checked is 'it''s checked';
        create table t (
            a checked, many checked[] default '{1}',
            b int generated always as (inlined(a) + guard() + standard()) stored check (b > guard())
        );
        create index on t ((a + guard())) where a > standard();
        create table parts (n int) partition by list (greatest(inlined(n), guard()));
        create table part partition of parts for values in (2);
        create function count_t(out n bigint) begin atomic select count(*) from t where a < 1.5e300::float8; end;
        create procedure add_row() language sql as 'insert into public.t values (3)';
        create function keep() returns trigger language plpgsql security definer as 'begin return new; end';
        create trigger keep before insert on t for each row execute function keep();
        create view v as select count_t(), '{2}'::checked[];
        comment on function guard is 'a comment';
        revoke all on function keep from public;
        alter function standard owner to pg_database_owner;
        insert into t values (1), (1), (2);
        insert into parts values (1);
        analyze t;
    """)

    def dump_schema(server: DatabaseServer) -> list[bytes]:
        url = f"postgres://app@127.0.0.1:{server.port}/app"
        command = (new.runtime / "bin/pg_dump", "--schema-only", "--restrict-key=k", url)
        result = server.run(*command, variables={"PGPASSWORD": APP_PASSWORD})
        assert result.returncode == 0, result.stderr
        return [line for line in result.stdout.splitlines() if not line.startswith(b"--")]

    old.query_as_superuser("create role imported; grant imported to app with inherit false")
    old.query_as_superuser("alter procedure add_row owner to imported")
    before = dump_schema(old)
    old.stop()
    assert dump_schema(new.start(ORIGIN)) == before
    assert new.query("select pg_has_role('imported', 'usage'), pg_has_role('imported', 'set')") == "f|t"
    assert new.query("call add_row(); select count_t, sum(b) from v, t group by 1") == "4|19"
    assert new.query("select * from parts where greatest(inlined(n), guard()) = 2") == "1"
    assert new.query("set enable_seqscan = off; select a from t where a > standard() and a + guard() = 3") == "2"
    assert b"violates check constraint" in new.connect("insert into t values (0)").stderr
