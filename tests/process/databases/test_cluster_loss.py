"""Recovers real databases from MinIO with a recovery kit, and then rehearses an earlier time."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from swarmbus.features.databases.records import Engine
from tests.process.databases.test_remote_copies import ORDERS, create_secrets, minio
from tests.support.nodes.database_cluster import MARKS, DatabaseCluster, database_cluster
from tests.support.third_party.database_runtimes import download_runtime
from tests.support.third_party.minio import CREDENTIALS, SECRETS
from tests.support.waiting import wait_until

pytestmark = [*MARKS, pytest.mark.skipif(shutil.which("minio") is None, reason="minio is not installed")]
NAMES = ("shop", "cache", "retired")


def describe(cluster: DatabaseCluster) -> dict[str, Any]:
    """Return everything about the databases that a recovery must preserve, apart from their data."""
    with cluster.manager.client() as client:
        ids = {name: client.services.get(name).id for name in (*NAMES, "shop-archiver")}
    listed = json.loads(cluster.swarmctl("db", "ls", "--json").stdout)
    definitions = {each["name"]: {**each["definition"], "instance": None, "terms": None} for each in listed}
    return {"ids": ids, "url": cluster.swarmctl("db", "url", "shop").stdout, **definitions}


def create_databases(cluster: DatabaseCluster, bucket: str, kit: str) -> str:
    """Return a time before the last order."""
    create_secrets(cluster.manager, cluster.directory, CREDENTIALS)
    cluster.add_user("olga", "operator")
    cluster.swarmctl("db", "create", "shop", "--extension", "vector", user="olga")
    cluster.swarmctl("db", "create", "cache", "--engine", "valkey")
    cluster.swarmctl("db", "connect", "cache", "set", "cart", "full")
    cluster.swarmctl("db", "create", "retired", "--backup-to", f"{bucket}/own", *SECRETS)
    for name in ("shop", "retired"):
        cluster.wait_until_restorable(name)
        cluster.sql(name, "create table orders as select 1 id")
    cluster.swarmctl("db", "stop", "retired")
    cluster.swarmctl("backup", "enable", f"{bucket}/all", "--kit", kit, *SECRETS)
    before = cluster.sql("shop", "select extract(epoch from clock_timestamp())")
    cluster.sql("shop", "insert into orders values (2)")
    cluster.swarmctl("db", "backup", "shop")
    return before


def test_databases_are_recovered_in_place_after_loss_of_cluster(tmp_path: Path) -> None:
    download_runtime(Engine.POSTGRES, 18)
    download_runtime(Engine.VALKEY, 9)
    kit = str(tmp_path / "recovery.kit")
    with database_cluster(tmp_path) as cluster, minio(cluster, tmp_path) as bucket:
        before = create_databases(cluster, bucket, kit)
        expected = describe(cluster)

    (tmp_path / "new").mkdir()
    with database_cluster(tmp_path / "new") as cluster, minio(cluster, tmp_path):
        cluster.swarmctl("backup", "recover", kit)
        assert describe(cluster) == expected
        assert cluster.sql("shop", ORDERS) == "1,2"
        assert cluster.swarmctl("db", "connect", "cache", "get", "cart").stdout == "full\n"
        assert "download" not in cluster.swarmctl("volume", "ls").stdout

        def is_backed_up() -> bool:
            return all(
                x["as_of"]
                for x in json.loads(cluster.swarmctl("backup", "status", "--json", code=None).stdout)["items"]
            )

        cluster.swarmctl("db", "restore", "shop", "--at", before, "--as", "earlier")
        assert cluster.sql("earlier", ORDERS) == "1"
        cluster.swarmctl("db", "rm", "earlier", "--confirm", "earlier")
        wait_until(is_backed_up, lambda: cluster.swarmctl("backup", "status", code=None).stdout, 120)
        with cluster.manager.client() as client:
            assert not client.issues.list()
        cluster.swarmctl("db", "start", "retired")
        assert cluster.sql("retired", ORDERS) == "1"

    (tmp_path / "trial").mkdir()
    with database_cluster(tmp_path / "trial") as cluster, minio(cluster, tmp_path):
        cluster.swarmctl("backup", "recover", kit, "--rehearse", "--at", before)
        assert cluster.sql("shop", ORDERS) == "1"
