"""The Valkey server's programs, with the real engine and without a cluster."""

from __future__ import annotations

import shutil
from collections.abc import Iterator

import pytest

from swarmbus.features.databases.records import Engine
from swarmbus.features.databases.task_contract import APP_PASSWORD_FILE, UNRECOVERABLE_EXIT_CODE
from swarmbus.features.volume_backups.programs.database_files import find_databases, replace_live_files
from tests.support.components.database_server import PROGRAM, DatabaseServer

pytestmark = [pytest.mark.ci, pytest.mark.system, pytest.mark.timeout(600)]


@pytest.fixture
def server() -> Iterator[DatabaseServer]:
    with DatabaseServer(Engine.VALKEY, 9, memory_bytes=100 << 20) as server:
        yield server


def send(server: DatabaseServer, *command: str) -> str:
    return server.run_program("sql", *command).decode().strip()


def test_valkey_allows_application_commands_and_rejects_administration(server: DatabaseServer) -> None:
    server.create()
    assert send(server, "eval", "return redis.call('incr', KEYS[1])", "1", "n") == "1"
    for command in (
        "client list",
        "client setname worker",
        "publish jobs x",
        "script flush",
        "xadd s * a b",
        "flushdb",
    ):
        send(server, *command.split())
    assert {"maxmemory:62914560", "maxmemory_policy:noeviction", "aof_enabled:1"} <= set(send(server, "info").split())
    for command in (
        "config get dir",
        "module list",
        "debug sleep 0",
        "replicaof no one",
        "acl list",
        "shutdown",
        "migrate 127.0.0.1 0 absent 0 1",
        "save",
    ):
        result = server.run(*PROGRAM, "sql", *command.split())
        assert result.returncode == 1
        assert b"NOPERM" in result.stderr or b"not allowed" in result.stderr
    assert f"name=tcp,bind=127.0.0.1,port={server.port}" in send(server, "info")
    assert b"NOAUTH" in server.run(server.runtime / "bin/valkey-cli", "-p", str(server.port), "get", "n").stdout
    assert server.status.facts["version"].startswith("9.")
    assert "supports only postgres" in server.fail_program("import")[1]


def test_valkey_keeps_data_across_kill_and_never_starts_empty(server: DatabaseServer) -> None:
    code, line = server.fail_program("serve")
    assert (code, "is empty" in line) == (UNRECOVERABLE_EXIT_CODE, True)
    server.create().run_program("sql", stdin=b"set key value\nwaitaof 1 0 0\n")
    server.kill()
    server.set_secret(APP_PASSWORD_FILE, "second-password")
    assert send(server.start(), "get", "key") == "value"
    server.stop()
    assert "second-password" not in server.log

    (server.data / "appendonlydir/appendonly.aof.1.incr.aof").write_text("garbage\r\n")
    assert "stopped unexpectedly" in server.fail_program("serve")[1]
    shutil.rmtree(server.data / "appendonlydir")
    assert "is incomplete" in server.fail_program("serve")[1]


def test_valkey_copy_is_restored_by_volume_backups(server: DatabaseServer) -> None:
    send(server.create(), "set", "key", "copied")
    send(server, "hsetex", "session", "ex", "100000", "fields", "1", "expiring", "field")
    assert server.run_program("export").startswith(b"VALKEY")
    server.run_program("write-copy")
    server.run_program("remove-copy")
    assert [each.copy for each in find_databases(server.volume, lambda _: False)] == [None]
    server.run_program("write-copy")
    send(server, "set", "key", "later")
    server.stop()

    [database] = find_databases(server.volume, lambda _: False)
    replace_live_files(database)
    assert send(server.start(), "get", "key") == "copied"
