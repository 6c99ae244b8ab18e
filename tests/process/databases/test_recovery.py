"""Restores, forks, promotes, upgrades, exports, and imports databases on two real nodes."""

from __future__ import annotations

import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from swarmbus.client.client import Client
from swarmbus.features.databases.records import Engine
from swarmbus.features.databases.workflows.lifecycle import get_database
from swarmbus.features.databases.workflows.removal import discard_database
from swarmbus.kit.model.stored_operations import OperationState
from swarmbus.operations.context import CallbackReporter, Context
from tests.support.nodes.database_cluster import MARKS, database_cluster
from tests.support.nodes.database_commands import Databases
from tests.support.nodes.swarm import SwarmNode
from tests.support.running import run_async
from tests.support.third_party.database_runtimes import download_runtime, install_runtime
from tests.support.waiting import wait_until

pytestmark = MARKS
ORDERS = "select string_agg(id::text, ',' order by id) from orders"


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SwarmNode]:
    for version in (17, 18):
        download_runtime(Engine.POSTGRES, version)
    with database_cluster(tmp_path_factory.mktemp("recovery"), 2) as cluster:
        yield cluster.manager


@pytest.fixture
def db(node: SwarmNode) -> Iterator[Databases]:
    databases = Databases(node.control_socket)
    yield databases
    databases.stop_all()


def create_with_orders(db: Databases, name: str, *flags: str) -> None:
    db.run("create", name, *flags)
    db.query(name, "create table orders (id int primary key)", "insert into orders values (1)")
    wait_until(lambda: db.list()[name].get("restorable"), "the first base backup is complete", timeout_s=120)


@contextmanager
def paused_nodes(node: SwarmNode) -> Iterator[None]:
    """Keep new servers from starting, so that a command can't finish before the test kills it."""
    for name in ("n1", "n2"):
        node.swarmctl("node", "update", "--availability", "pause", name)
    try:
        yield
    finally:
        for name in ("n1", "n2"):
            node.swarmctl("node", "update", "--availability", "active", name)


def wait_for_operation(node: SwarmNode) -> OperationState:
    """Return the outcome of the latest operation, which no command follows."""
    with node.client() as client:
        wait_until(lambda: not client.operations.list()[-1].state.is_active, "the operation has ended", timeout_s=180)
        return client.operations.list()[-1].state


def list_objects(node: SwarmNode, prefix: str) -> set[str]:
    with node.client() as client:
        kinds = (client.services.list(), client.secrets.list(), client.configs.list(), client.networks.list())
        names = {each.name for kind in kinds for each in kind} | {x.volume.name for x in client.volumes.list_local()}
    return {name for name in names if name.startswith(prefix)}


def test_database_restore_is_exact_in_either_order_and_promotion_keeps_both_histories(
    node: SwarmNode, db: Databases
) -> None:
    create_with_orders(db, "shop", "--memory", "256MiB")
    early = db.read_time("shop")
    db.query("shop", "insert into orders values (2)")
    late = db.read_time("shop")
    db.query("shop", "delete from orders", "insert into orders values (3)")

    assert "covers only from" in db.run("restore", "shop", "--at", "2 days ago", "--as", "none", fails=True)
    assert "in the future" in db.run("restore", "shop", "--at", "2999-01-01", "--as", "none", fails=True)
    assert "must be a time" in db.run("restore", "shop", "--at", "soon", "--as", "none", fails=True)
    assert not list_objects(node, "none")

    assert "its last transaction is from" in db.run("restore", "shop", "--at", late, "--as", "late")
    db.query("late", "insert into orders values (20)")
    restore_early = ("restore", "shop", "--at", early, "--as", "early")
    with paused_nodes(node), db.killed_afterward(*restore_early):
        wait_until(lambda: "early" in list_objects(node, "early"), "the restore has started", timeout_s=60)
    assert wait_for_operation(node) is OperationState.SUCCEEDED
    assert "already exists" in db.run(*restore_early, fails=True)
    assert [db.query(each, ORDERS) for each in ("early", "late", "shop")] == ["1", "1,2,20", "3"]
    db.run("stop", "early")

    url = db.read("url", "shop")
    assert db.read("url", "late") != url
    assert "--force" in db.run("promote", "late", "--replace", "shop", fails=True)
    promote = ("promote", "late", "--replace", "shop", "--force")
    with paused_nodes(node):
        db.kill_at("switching shop", *promote)
        assert "promotion of late" in db.run("ls")
    assert wait_for_operation(node) is OperationState.SUCCEEDED
    assert db.list()["shop-old"]["state"] == "stopped"
    assert (db.read("url", "shop"), db.query("shop", ORDERS)) == (url, "1,2,20")
    assert db.list()["shop"]["definition"]["memory_bytes"] == 256 << 20
    assert "late" not in db.list()

    assert "stopped database shop-old-2\n" in db.run("promote", "shop-old", "--replace", "shop", "--force")
    db.run("start", "shop-old-2")
    assert [db.query(each, ORDERS) for each in ("shop", "shop-old-2")] == ["3", "1,2,20"]


def test_database_fork_has_every_commit_and_expires(node: SwarmNode, db: Databases) -> None:
    create_with_orders(db, "site")
    db.query("site", "set synchronous_commit = off", "insert into orders values (2)")
    assert "are deleted at" in db.run("fork", "site", "--as", "staging", "--ttl", "3d")
    assert db.query("staging", ORDERS) == "1,2"

    node.swarmctl("config", "update", "--label-add", "swarmbus.ends=2020-01-01 00:00:00 UTC", "staging.ends")
    wait_until(lambda: list_objects(node, "staging") <= {"staging.ends"}, "the fork has expired", timeout_s=90)
    assert db.query("site", ORDERS) == "1,2"


def test_database_adopts_volume_and_keeps_it_after_failure(node: SwarmNode, db: Databases) -> None:
    create_with_orders(db, "blog")
    volume = db.list()["blog"]["definition"]["instance"]["data_volume"]
    adopt = ("adopt", volume, "--as", "found", "--unconfined", "--engine")
    assert "it is used by blog" in db.run(*adopt, "postgres:18", fails=True)
    db.run("stop", "blog")

    async def lose_definition() -> None:
        """As after a cluster restore, the volumes have no database."""
        async with Client(node.control_socket) as client:
            context = Context(client, CallbackReporter(None))
            await discard_database(context, await get_database(context, "blog"), keep_volumes=True)

    run_async(lose_definition())

    assert "is from PostgreSQL 18" in db.run(*adopt, "postgres:17", fails=True)
    assert "found" not in db.list()
    db.run(*adopt, "postgres:18")
    db.run("create", "diary")
    db.run("stop", "diary")
    assert "if you keep backup files" in db.run("promote", "found", "--replace", "diary", "--force")
    assert db.query("diary", ORDERS) == "1"
    db.wait_for_current_backup("diary")


def test_database_upgrade_keeps_old_version_usable_after_kill(node: SwarmNode, db: Databases) -> None:
    create_with_orders(db, "wiki", "--engine", "postgres:17", "--extension", "vector")
    url, upgrade = db.read("url", "wiki"), ("upgrade", "wiki", "--version", "18")
    assert "must be newer" in db.run("upgrade", "wiki", "--version", "17", fails=True)

    # pg_upgrade rejects a column of this type.
    db.query("wiki", "create table blocker (name regproc)")
    assert "runs again with version 17" in db.run(*upgrade, fails=True)
    assert "wiki-v18" not in db.list()
    db.query("wiki", "drop table blocker", "insert into orders values (2)")

    with paused_nodes(node):
        db.kill_at("upgrading a copy", *upgrade)
        assert "upgrade of database wiki" in db.run("start", "wiki", fails=True)
        assert "is in progress" in db.run("promote", "wiki-v18", "--replace", "wiki", "--force", fails=True)
        with node.client() as client:
            client.operations.cancel(client.operations.list()[-1].id)
    assert wait_for_operation(node) is OperationState.FAILED
    assert not list_objects(node, "wiki-v18")
    db.query("wiki", "insert into orders values (3)")

    db.kill_at("upgrading a copy", *upgrade)
    assert wait_for_operation(node) is OperationState.SUCCEEDED
    assert db.read("url", "wiki") == url
    assert db.query("wiki", "show server_version", ORDERS, "select '[1]'::vector").split()[1:] == ["1,2,3", "[1]"]
    assert db.query("wiki", "show server_version").startswith("18.")
    db.run("start", "wiki-old")
    assert db.query("wiki-old", "show server_version").startswith("17.")


def test_database_import_accepts_export_url_and_service(node: SwarmNode, db: Databases, tmp_path: Path) -> None:
    for name in ("source", "target"):
        db.run("create", name)
    db.query("source", "create table orders as select id, md5(id::text) from generate_series(1, 50000) id")
    dump = tmp_path / "orders.dump"
    db.run("export", "source", "-o", str(dump))
    assert (stat.S_IMODE(dump.stat().st_mode), list(tmp_path.iterdir())) == (0o600, [dump])
    db.run("export", "missing", "-o", str(tmp_path / "missing.dump"), fails=True)
    assert list(tmp_path.iterdir()) == [dump]

    assert "hunter2" not in db.run("import", "target", "--from-file", "postgres://u:hunter2@127.0.0.1/db", fails=True)
    db.run("import", "target", data=dump.read_bytes()[: dump.stat().st_size // 2], fails=True)
    assert "imported 50000 rows in 1 table" in db.run("import", "target", "--from-file", str(dump))
    assert "empty" in db.run("import", "target", "--from-file", str(dump), fails=True)
    db.query("target", "drop table orders")
    refused = db.run("import", "target", data=b"postgres://u:hunter2@127.0.0.1:9/db", fails=True)
    assert "Connection refused" in refused
    assert "hunter2" not in refused
    assert "imported 50000 rows" in db.run("import", "target", "--from-service", "source")
    db.query("target", "drop table orders")

    script = (
        "initdb --no-sync -U postgres data && echo 'create table legacy as select 1' | postgres --single -D data postgres"
        ' && exec postgres -D data -p "$PORT" -k ""'
    )
    path = f"PATH={install_runtime(Engine.POSTGRES, 17)}/bin:/usr/bin:/bin"
    flags = ("--driver", "process", "--publish", "5432", "--env", path, "--health-interval", "1s")
    health = ("--health-cmd", 'pg_isready -h 127.0.0.1 -p "$PORT"', "--health-start-period", "5m")
    node.swarmctl("service", "create", "--name", "legacy", *flags, *health, "--", "sh", "-c", script)
    from_service = ("import", "target", "--from-service", "legacy")
    assert "does not exist" in db.run(*from_service, "--source-database", "missing", fails=True)
    assert "imported 1 row in 1 table" in db.run(*from_service)
    node.swarmctl("service", "rm", "legacy")
