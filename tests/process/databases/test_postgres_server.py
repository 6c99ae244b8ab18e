"""The PostgreSQL server's program, with the real engine and without a cluster."""

from __future__ import annotations

import os
import re
import shutil
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.features.databases.core.extensions import ALLOWED_EXTENSIONS, TRUSTED_EXTENSIONS
from swarmbus.features.databases.records import EmptyOrigin
from swarmbus.features.databases.task_contract import (
    APP_PASSWORD_FILE,
    CRASHES_FACT,
    RUN_DIRECTORY,
    UNRECOVERABLE_EXIT_CODE,
)
from tests.support.components.database_server import APP_PASSWORD, ARCHIVER_PASSWORD, PROGRAM, DatabaseServer
from tests.support.hosts import small_disk
from tests.support.hosts.file_ownership import UNPRIVILEGED_UID
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.ci, pytest.mark.system, pytest.mark.timeout(600)]
ARCHIVER = {"user": "archiver", "password": ARCHIVER_PASSWORD, "database": "postgres"}


@pytest.fixture(scope="module")
def shared() -> Iterator[DatabaseServer]:
    with DatabaseServer(extensions=("citext", "earthdistance")) as server:
        yield server.create()


@pytest.fixture
def server() -> Iterator[DatabaseServer]:
    with DatabaseServer() as server:
        yield server


def test_server_has_safe_defaults_and_follows_memory_limit(shared: DatabaseServer) -> None:
    names = ("data_checksums", "wal_level", "synchronous_standby_names", "shared_buffers", "listen_addresses", "fsync")
    values = shared.query("".join(f"show {name};" for name in names), **ARCHIVER)
    assert values.split("\n") == ["on", "replica", "", "64MB", "127.0.0.1", "on"]
    assert shared.query("select datlocprovider, datlocale from pg_database where datname = 'app'") == "b|C.UTF-8"
    assert shared.query("select upper('é'), to_tsvector('simple', 'École')") == "É|'école':1"
    assert shared.query("select slot_name, restart_lsn is not null from pg_replication_slots") == "archiver|t"
    limit_mib = int(shared.query("select setting from pg_settings where name = 'max_slot_wal_keep_size'"))
    assert 0 < limit_mib << 20 <= shutil.disk_usage(shared.volume).total // 10
    assert shared.status.facts["version"].startswith("18.")
    assert int(shared.status.facts["size_bytes"]) > 0


def test_server_accepts_tls_without_requiring_it(shared: DatabaseServer) -> None:
    query = "select ssl from pg_stat_ssl where pid = pg_backend_pid()"
    assert [shared.query(query, database=f"dbname=app sslmode={x}") for x in ("require", "disable")] == ["t", "f"]
    assert (shared.work_dir / RUN_DIRECTORY / "server.pem").stat().st_mode & 0o777 == 0o600
    assert "/cryptography/" not in Path(f"/proc/{shared.process.pid}/maps").read_text()


def test_status_check_without_app_database_fails_with_handled_error(server: DatabaseServer) -> None:
    """The database can disappear between two queries of a check. An error of another type would stop the server."""
    check = """
from swarmbus.features.databases.programs.server import connection, postgres_admin, task
from swarmbus.kit.errors import SwarmError
try:
    postgres_admin.check_clients(task.ServerTask(), connection.Connection(task.ServerTask()))
except SwarmError as error:
    print(error)
"""
    server.create().query_as_superuser("drop database app with (force)", "postgres")
    result = server.run(sys.executable, "-P", "-c", check)
    assert result.stdout == b'database "app" does not exist\n', result.stderr.decode()


def test_roles_have_only_their_own_access(shared: DatabaseServer) -> None:
    assert shared.query("select rolsuper or rolcreaterole or rolreplication from pg_roles where rolname = user") == "f"
    for user, password, database in (
        ("app", "wrong", "app"),
        ("app", APP_PASSWORD, "postgres"),
        ("archiver", ARCHIVER_PASSWORD, "app"),
        ("postgres", APP_PASSWORD, "postgres"),
        ("swarmbus_reader", APP_PASSWORD, "app"),
    ):
        assert b"FATAL" in shared.connect("select 1", user, password, database).stderr
    assert shared.query("select pg_switch_wal() is not null; checkpoint", **ARCHIVER) == "t"
    assert shared.query("IDENTIFY_SYSTEM", **ARCHIVER | {"database": "replication=true"})
    assert (shared.work_dir / "database-run").stat().st_mode & 0o777 == 0o700


def test_application_creates_exactly_the_trusted_extensions(shared: DatabaseServer) -> None:
    trusted = shared.query(
        "select name from pg_available_extension_versions v join pg_available_extensions e using (name) "
        "where v.version = e.default_version and (trusted or not superuser)"
    )
    assert set(trusted.split()) == TRUSTED_EXTENSIONS
    assert set(shared.query("select name from pg_available_extensions").split()) >= ALLOWED_EXTENSIONS
    assert shared.query("create extension vector; select '[1,2]'::vector <-> '[1,4]'") == "2"
    assert shared.query("select 'A'::citext = 'a', earth() > 0; drop extension citext") == "t|t"
    assert b"permission denied" in shared.connect("create extension file_fdw").stderr


def test_sql_runs_as_application_and_stops_at_first_error(shared: DatabaseServer) -> None:
    assert shared.run_program("sql", "-At", stdin="select user, 'é';".encode()) == "app|é\n".encode()
    result = shared.run(*PROGRAM, "sql", "-At", stdin=b"select 1/0;\nselect 'later';")
    assert (result.returncode, result.stdout) == (3, b"")


def test_position_follows_asynchronous_commit(shared: DatabaseServer) -> None:
    before = shared.query("set synchronous_commit = off; create table early (); select pg_current_wal_insert_lsn()")
    position = shared.run_program("position").decode().strip()
    assert shared.query(f"select '{position}' between '{before}'::pg_lsn and pg_current_wal_flush_lsn()") == "t"


def test_second_server_does_not_start_on_volume_in_use(shared: DatabaseServer, server: DatabaseServer) -> None:
    server.volume = shared.volume
    assert "another server is still using the volume" in server.fail_program("serve")[1]
    assert shared.query("select 1") == "1"


def test_health_check_and_archiver_work_when_connections_are_used_up(shared: DatabaseServer) -> None:
    with ExitStack() as stack:
        script = stack.enter_context(
            shared.spawn(
                shared.runtime / "bin/python",
                "-c",
                "import psycopg2, os, sys\nheld = []\ntry:\n"
                "    while True: held.append(psycopg2.connect(host='127.0.0.1', port=os.environ['PORT'], user='app'))\n"
                "except psycopg2.Error as error: print(repr(error), flush=True)\nsys.stdin.read()",
                variables={"PGPASSWORD": APP_PASSWORD},
            )
        )
        assert b"remaining connection slots" in script.stdout.readline()
        assert shared.is_healthy()
        assert shared.run_program("sql", "-Atc", "select user, current_setting('is_superuser')") == b"app|off\n"
        assert b"FATAL" in shared.run(*PROGRAM, "sql", "-w", stdin=b"\\connect - postgres").stderr
        assert shared.query("select 1", **ARCHIVER) == "1"
    wait_until(lambda: shared.connect("select 1").returncode == 0, "a free connection")


def test_empty_volume_without_origin_is_an_error(server: DatabaseServer) -> None:
    code, line = server.fail_program("serve")
    assert code == UNRECOVERABLE_EXIT_CODE
    assert "is empty" in line
    assert "swarmctl db restore shop" in line
    assert list(server.volume.iterdir()) == []


def test_volume_with_other_files_is_not_filled(server: DatabaseServer) -> None:
    (server.volume / "PG_VERSION").write_text("15\n")
    assert "has other files" in server.fail_program("serve", origin=EmptyOrigin())[1]


def test_failed_creation_leaves_volume_empty(server: DatabaseServer) -> None:
    server.settings = replace(server.settings, extensions=("dblink",))
    code, line = server.fail_program("serve", origin=EmptyOrigin())
    assert (code, list(server.volume.iterdir())) == (UNRECOVERABLE_EXIT_CODE, [])
    assert "extension 'dblink' is not supported" in line


def test_server_survives_kills_and_applies_new_password(server: DatabaseServer) -> None:
    server.launch(EmptyOrigin())
    wait_until(lambda: list(server.volume.glob("staging-*/data/PG_VERSION")) or server.data.exists(), "initdb")
    server.kill()
    server.create().query("create table t as select 42 n")
    assert [each.name for each in server.volume.iterdir()] == ["postgres"]
    pid_file = server.data / "postmaster.pid"

    # A crashed backend makes the server recover, which the health check must accept.
    os.kill(
        int(server.query("select pid from pg_stat_activity where backend_type = 'walwriter'", **ARCHIVER)),
        signal.SIGKILL,
    )
    # Before its recovery, the server stops all of its backends, which can include the one that responds to the check.
    wait_until(lambda: "reinitializing" in server.log, "the start of the recovery")
    assert server.is_healthy()
    wait_until(lambda: server.connect("select 1").returncode == 0, "the recovery")
    wait_until(
        lambda: len(server.status.facts.get(CRASHES_FACT, "").split()) == 1, "the report of the crash", timeout_s=30
    )

    server.kill()
    with server.spawn("cat") as unrelated:
        pid_file.write_text(re.sub(r"\A\d+", str(unrelated.pid), pid_file.read_text()))
        server.set_secret(APP_PASSWORD_FILE, "second-password")
        server.create()
    assert server.query("select n from t", password="second-password") == "42"
    assert b"authentication failed" in server.connect("select 1").stderr

    with server.spawn(*PROGRAM, "sql", "-At") as session:
        session.stdin.write(b"begin; select 'open';\n")
        session.stdin.flush()
        wait_until(lambda: session.stdout.readline() == b"open\n", "an open transaction")
        server.stop()
    assert re.search(rb"state: +shut down\n", server.run(server.runtime / "bin/pg_controldata", server.data).stdout)
    assert not server.is_healthy()
    assert not re.search("second-password|s3cret|SCRAM", server.log)

    server.settings = replace(server.settings, major_version=17)
    code, line = server.fail_program("serve", origin=EmptyOrigin())
    assert code == UNRECOVERABLE_EXIT_CODE
    assert "is from PostgreSQL 18, not 17" in line

    server.settings = replace(server.settings, major_version=18)
    (server.data / "postgresql.auto.conf").write_text("no_such_setting = 1\n")
    assert "contains errors" in server.fail_program("serve")[1]


def test_changed_collation_version_rebuilds_indexes_without_running_application_code_as_superuser(
    server: DatabaseServer,
) -> None:
    server.create().query("""
        create function only_as_app(text) returns text immutable language plpgsql as
            $$ begin if user <> 'app' then raise 'ran as %', user; end if; return $1; end $$;
        create function public.pg_collation_actual_version(oid) returns text language sql as 'select (1/0)::text';
        create table words (n int primary key, word text collate "en-US-x-icu");
        insert into words values (1, 'b'), (2, 'A');
        create index by_word on words (word);
        create index by_function on words ((only_as_app(word) || only_as_app('')));
        create unique index damaged on words (word, n);
        alter database app set search_path = public, pg_catalog;
        alter database app set default_transaction_read_only = on;
        alter database app set role = app;
    """)
    files = (
        "select string_agg(relfilenode::text, ' ' order by relname) from pg_class where relname ~ '^by_|^words_pkey'"
    )
    version = "select collversion from pg_collation where collname = 'en-US-x-icu'"
    current = server.query(version)
    writable = "set role none; set default_transaction_read_only = off;"
    # A changed sort order can let duplicates into a unique index.
    server.query_as_superuser(f"""{writable}
        update pg_collation set collversion = '1.0' where collprovider = 'i';
        update pg_index set indisunique = false where indexrelid = 'damaged'::regclass;
        set role app; alter table words drop constraint words_pkey; insert into words values (1, 'b');
        set role none; update pg_index set indisunique = true where indexrelid = 'damaged'::regclass;
        set role app; create index words_pkey on words (n);
    """)
    before = server.query(files).split()
    server.stop()

    server.start()
    [warning] = [each for each in server.status.warnings if each.code == "reindex-failed"]
    assert re.findall(r"public\.\w+", warning.message) == ["public.damaged"]
    assert server.query(version) == "1.0"
    server.query(f"{writable} delete from words where n = 1")
    server.stop()

    server.start()
    assert [old != new for old, new in zip(before, server.query(files).split(), strict=True)] == [True, True, False]
    assert server.query(version) == current
    assert {each.code for each in server.status.warnings} <= {"disk-filling"}


def test_server_without_archiver_has_no_slot(server: DatabaseServer) -> None:
    server.create().stop()
    server.settings = replace(server.settings, has_archiver=False)
    server.start()
    assert server.query("select count(*) from pg_replication_slots") == "0"
    assert b"FATAL" in server.connect("select 1", **ARCHIVER).stderr


@pytest.mark.skipif(not small_disk.is_possible(), reason="mounting a file system requires root")
def test_small_disk_rejects_creation_and_limits_wal_after_warning(server: DatabaseServer) -> None:
    with small_disk.SmallDisk(server.volume, 100 << 20):
        os.chown(server.volume, UNPRIVILEGED_UID, UNPRIVILEGED_UID)
        assert "needs 192MiB of disk space" in server.fail_program("serve", origin=EmptyOrigin())[1]
    with small_disk.SmallDisk(server.volume, 300 << 20):
        os.chown(server.volume, UNPRIVILEGED_UID, UNPRIVILEGED_UID)
        fill_segment = "select pg_logical_emit_message(true, '', ''), pg_switch_wal(); checkpoint;"
        server.create().query_as_superuser(fill_segment * 3)
        wait_until(lambda: "wal-retained" in {each.code for each in server.status.warnings}, "the warning", 60)
        assert server.query("select wal_status from pg_replication_slots") != "lost"
        server.query_as_superuser(fill_segment * 25)
        assert server.query("select wal_status from pg_replication_slots") == "lost"
        server.stop()
