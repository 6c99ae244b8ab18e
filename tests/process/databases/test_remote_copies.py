"""Restores databases after the loss of a host, and from the test's own MinIO after the loss of the cluster."""

from __future__ import annotations

import re
import select
import shutil
import signal
from contextlib import AbstractContextManager, suppress
from pathlib import Path

import pytest

from swarmbus.features.databases.core.archiver_moves import MOVE_KIND
from swarmbus.features.databases.records import Engine
from swarmbus.kit import portable
from tests.support.nodes.database_cluster import MARKS, DatabaseCluster, database_cluster
from tests.support.nodes.database_commands import Databases
from tests.support.nodes.swarm import SwarmNode
from tests.support.third_party.database_runtimes import download_runtime
from tests.support.third_party.minio import CREDENTIALS, SECRETS, run_minio
from tests.support.waiting import scaled, wait_until

pytestmark = MARKS
ORDERS = "select string_agg(id::text, ',' order by id) from orders"


def minio(cluster: DatabaseCluster, directory: Path) -> AbstractContextManager[str]:
    return run_minio(directory, f"{cluster.hosts.address(0)}:9000", cluster.manager.wrapper)


def create_secrets(node: SwarmNode, directory: Path, values: dict[str, str]) -> None:
    for name, value in values.items():
        (directory / name).write_text(value)
        node.swarmctl("secret", "create", name, str(directory / name))


def lose_host(manager: SwarmNode, worker: SwarmNode) -> None:
    manager.set_heartbeat()
    worker.kill()
    wait_until(lambda: "Down" in manager.swarmctl("node", "ls"), "the worker is down", timeout_s=90)


def list_services(node: SwarmNode) -> set[str]:
    return set(node.swarmctl("service", "ls", "--format", "{{.Name}}").split())


def check_empty_namesake(db: Databases, bucket: str, restore: tuple[str, ...]) -> None:
    """Check that an empty database with the lost one's name neither hides nor deletes its copies."""
    db.remove("shop", "earlier")
    db.run("create", "shop", "--backup-to", bucket, *SECRETS)
    db.run("backup", "shop")
    *_, lost, empty = re.findall(r"--instance (\S+)", db.run(*restore, "chosen", fails=True))
    assert empty == db.list()["shop"]["definition"]["instance"]["archive_volume"]
    db.run(*restore, "chosen", "--instance", lost)
    assert db.query("chosen", ORDERS) == "2,3"


def test_databases_are_restored_and_promoted_when_their_host_is_down(tmp_path: Path) -> None:
    download_runtime(Engine.POSTGRES, 18)
    download_runtime(Engine.VALKEY, 9)
    with database_cluster(tmp_path, 2) as cluster:
        manager, worker = cluster.swarm.nodes.values()
        db = Databases(manager.control_socket)
        db.run("create", "shop", "--node", "n2")
        db.query("shop", "create table orders as select 1 id")
        cluster.wait_until_restorable("shop")
        assert "to n1:@volume" in db.run("create", "cache", "--engine", "valkey", "--node", "n2")
        db.run("connect", "cache", "set", "cart", "full")
        db.run("backup", "cache")
        url = db.read("url", "shop")
        lose_host(manager, worker)

        for name in ("shop", "cache"):
            db.run("restore", name, "--as", f"{name}-new")
            assert "removing the constraint" in db.run("promote", f"{name}-new", "--replace", name, "--force")
        db.query("shop", "insert into orders values (2)")
        assert db.read("connect", "cache", "get", "cart") == b"full\n"

        worker.start()
        db.run("start", "shop-old")
        assert [db.query(each, ORDERS) for each in ("shop", "shop-old")] == ["1,2", "1"]
        assert db.read("url", "shop") == url
        with manager.client() as client:
            live = [each for each in client.services.tasks("shop") if not each.status.state.terminal]
            assert [each.node_id for each in live] == [client.nodes.get("n1").id]


@pytest.mark.skipif(shutil.which("minio") is None, reason="minio is not installed")
def test_archiver_moves_and_continues_remote_copy_when_its_node_is_removed(tmp_path: Path) -> None:
    download_runtime(Engine.POSTGRES, 18)
    with database_cluster(tmp_path, 2) as cluster, minio(cluster, tmp_path) as bucket:
        manager, worker = cluster.swarm.nodes.values()
        db = Databases(manager.control_socket)
        create_secrets(manager, tmp_path, CREDENTIALS)
        cluster.add_user("olga", "operator")
        cluster.swarmctl("db", "create", "shop", "--node", "n1", user="olga")
        db.run("update", "shop", "--backup-to", bucket, *SECRETS)
        db.query("shop", "create table orders as select 1 id")
        db.run("backup", "shop")
        started_at = db.query("shop", "select pg_postmaster_start_time()")
        with manager.client() as client:
            (archiver,) = (x for x in client.services.tasks("shop-archiver") if not x.status.state.terminal)
            assert archiver.node_id == client.nodes.get("n2").id
            # A task outlives its node's processes. The descriptor refers to this process even if its ID is reused.
            with open(portable.pidfd_open(archiver.status.pid), "rb") as process:
                assert archiver.id in "".join(
                    Path(f"/proc/{archiver.status.pid}/{name}").read_text() for name in ("cmdline", "environ")
                )
                lose_host(manager, worker)
                with suppress(ProcessLookupError):
                    portable.pidfd_send_signal(process.fileno(), signal.SIGTERM)
                assert select.select([process], [], [], scaled(60))[0], "the archiver exits"
        db.query("shop", "insert into orders values (2)")
        unarchived = db.read_time("shop")
        db.query("shop", "insert into orders values (3)")
        assert "has no running archiver" in db.run("fork", "shop", "--as", "none", fails=True)

        manager.swarmctl("node", "rm", "--force", "n2")
        with manager.client() as client:

            def list_moves() -> list[str]:
                return [x.state for x in client.operations.list() if x.kind == MOVE_KIND and not x.state.is_active]

            wait_until(list_moves, lambda: manager.swarmctl("operation", "ls"), timeout_s=90)
            assert list_moves() == ["succeeded"]
        cluster.wait_until_restorable("shop")
        db.run("backup", "shop")
        assert sum(name.startswith("backup-shop") for name in list_services(manager)) == 1
        assert db.query("shop", "select pg_postmaster_start_time()") == started_at
        db.run("restore", "shop", "--at", unarchived, "--as", "earlier")
        assert db.query("earlier", ORDERS) == "1,2"


def test_valkey_backups_start_immediately_and_survive_promotion_and_drain(tmp_path: Path) -> None:
    download_runtime(Engine.VALKEY, 9)
    with database_cluster(tmp_path, 2) as cluster:
        manager, worker = cluster.swarm.nodes.values()
        db = Databases(manager.control_socket)
        created = db.run("create", "cache", "--engine", "valkey", "--node", "n1")
        assert "to n2:@volume" in created
        assert "no backup yet" not in created
        wait_until(lambda: db.list()["cache"]["copied_at"], "the first backup exists", timeout_s=60)
        db.run("connect", "cache", "set", "cart", "old")
        db.run("backup", "cache")
        before = db.read("connect", "cache", "time").split()[0].decode()
        db.run("create", "other", "--engine", "valkey", "--node", "n2")
        db.run("connect", "other", "set", "cart", "new")
        assert "to n1:@volume" in db.run("promote", "other", "--replace", "cache", "--force")

        def restore(*arguments: str) -> bytes:
            db.run("restore", *arguments, "--as", "copy")
            cart = db.read("connect", "copy", "get", "cart").strip()
            db.remove("copy")
            return cart

        assert restore("cache") == b"new"
        assert restore("cache-old") == b"old"
        db.run("backup", "cache-old")
        assert restore("cache-old", "--at", before) == b"old"

        manager.swarmctl("node", "drain", "n2", "--move-volumes")
        assert db.read("connect", "cache", "get", "cart") == b"new\n"
        assert "node n2 is drained" in db.run("backup", "cache-old", fails=True)
        assert "no backup yet" not in str(db.list()["cache-old"]["warnings"])

        db.remove("cache", "cache-old")
        lose_host(manager, worker)
        rejection = cluster.swarmctl("node", "rm", "n2", code=None).stderr
        assert re.search(
            r"`swarmctl service rm backups-n2\S+` and `swarmctl volume rm --node n2 backups-\w+`", rejection
        ), rejection


@pytest.mark.skipif(shutil.which("minio") is None, reason="minio is not installed")
def test_database_is_restored_from_s3_after_loss_of_archive_and_of_cluster(tmp_path: Path) -> None:
    download_runtime(Engine.POSTGRES, 18)
    with database_cluster(tmp_path, 2) as cluster, minio(cluster, tmp_path) as bucket:
        manager, worker = cluster.swarm.nodes.values()
        db = Databases(manager.control_socket)
        create_secrets(manager, tmp_path, CREDENTIALS)
        created = db.run("create", "shop", "--node", "n1", "--extension", "vector", "--backup-to", bucket, *SECRETS)
        assert "swarmctl volume key" in created
        db.query("shop", "create table orders as select 1 id")
        cluster.wait_until_restorable("shop")
        before_mistake = db.read_time("shop")
        db.query("shop", "update orders set id = 2")
        db.run("backup", "shop")
        lose_host(manager, worker)

        assert "uses the copy in" in db.run("restore", "shop", "--as", "rescued")
        db.query("rescued", "insert into orders values (3)")
        db.run("promote", "rescued", "--replace", "shop", "--force")
        db.run("backup", "shop")
        assert "uses the copy in" in db.run("restore", "shop-old", "--as", "previous")
        assert db.query("previous", ORDERS) == "2"
        key = manager.swarmctl("volume", "key").strip()
        assert sum(name.startswith("backup-shop") for name in list_services(manager)) == 1
        db.remove("shop")
        assert not any(name.startswith("backup-shop") for name in list_services(manager))

    (tmp_path / "new").mkdir()
    with database_cluster(tmp_path / "new") as cluster, minio(cluster, tmp_path) as bucket:
        node = cluster.manager
        db, restore = Databases(node.control_socket), ("restore", "shop", "--from", bucket, *SECRETS, "--as")
        create_secrets(node, tmp_path, CREDENTIALS)
        assert "swarmctl volume key" in db.run(*restore, "shop", fails=True)
        create_secrets(node, tmp_path, {"backup-key": key})
        assert "its history covers only" in db.run(*restore, "none", "--at", "a moment ago", fails=True)
        db.run(*restore, "shop")
        db.run(*restore, "earlier", "--at", before_mistake)
        assert [db.query(each, ORDERS) for each in ("shop", "earlier")] == ["2,3", "1"]
        assert db.list()["shop"]["definition"]["extensions"] == ["vector"]
        assert db.list().keys() == {"shop", "earlier"}
        check_empty_namesake(db, bucket, restore)
        wait_until(lambda: "download" not in node.swarmctl("volume", "ls"), "the downloads are removed")
