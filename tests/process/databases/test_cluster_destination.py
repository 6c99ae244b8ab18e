"""Copies an operator's databases to the cluster's destination in MinIO, and restores them after their removal."""

from __future__ import annotations

import json
import re
from pathlib import Path

from swarmbus.features.databases.records import Engine
from tests.process.databases.test_remote_copies import ORDERS, create_secrets, list_services, minio
from tests.support.nodes.database_cluster import MARKS, database_cluster
from tests.support.third_party.database_runtimes import download_runtime
from tests.support.third_party.minio import CREDENTIALS, SECRETS
from tests.support.waiting import wait_until

pytestmark = MARKS


def test_databases_of_operator_are_copied_unless_idle_and_outlast_removal(tmp_path: Path) -> None:
    download_runtime(Engine.POSTGRES, 18)
    download_runtime(Engine.VALKEY, 9)
    with database_cluster(tmp_path) as cluster, minio(cluster, tmp_path) as bucket, cluster.manager.client() as client:
        create_secrets(cluster.manager, tmp_path, CREDENTIALS)
        cluster.add_user("dev", "operator", "shop")
        cluster.swarmctl("backup", "enable", bucket, "--kit", str(tmp_path / "kit"), *SECRETS, "--detach")
        cluster.swarmctl("db", "create", "shop_db", "--stack", "shop", user="dev")
        cluster.swarmctl("db", "create", "shop_cache", "--engine", "valkey", "--stack", "shop", user="dev")
        cluster.sql("shop_db", "create table orders as select 1 id")
        cluster.swarmctl("db", "connect", "shop_cache", "set", "cart", "full")
        cluster.wait_until_restorable("shop_db")

        def is_next_run_skipped(database: str) -> bool:
            job = next(x for x in client.services.list() if f"{database}.database" in x.spec.task.container.command)
            cluster.swarmctl("service", "update", "--force", job.name)
            task = max(client.services.tasks(job.id), key=lambda each: each.meta.created_at)
            return "the data is unchanged" in " ".join(client.last_log_lines(task.id))

        wait_until(lambda: is_next_run_skipped("shop_db"), "an idle PostgreSQL is skipped", 90)
        wait_until(lambda: is_next_run_skipped("shop_cache"), "an idle Valkey is skipped", 90)
        items = json.loads(cluster.swarmctl("backup", "status", "--json").stdout)["items"]
        data = [(x["name"], bool(x["as_of"]), bool(x["problem"])) for x in items if x["kind"] in {"database", "volume"}]
        assert data == [("shop_cache", True, False), ("shop_db", True, False)]
        assert not cluster.inspect("shop_db", user="dev").get("warnings")

        restore = cluster.swarmctl("db", "restore", "shop_db", "--as", "shop_new")
        assert "cannot" not in restore.stderr
        cluster.swarmctl("db", "promote", "shop_new", "--replace", "shop_db", "--force", user="dev")
        cluster.sql("shop_db", "insert into orders values (2)")
        assert f"backed up shop_db to {bucket}" in cluster.swarmctl("db", "backup", "shop_db").stderr
        for name in ("shop_db-old", "shop_cache"):
            cluster.swarmctl("db", "rm", name, "--confirm", name, user="dev")
        removal = cluster.swarmctl("db", "rm", "shop_db", "--confirm", "shop_db")
        (command,) = re.findall(r"`swarmctl (db restore .+)`", removal.stderr)
        wait_until(lambda: not any("backup-shop" in x for x in list_services(cluster.manager)), "the jobs are removed")

        cluster.swarmctl(*command.split())
        assert cluster.sql("shop_db", ORDERS) == "1,2"
        cluster.swarmctl("db", "restore", "shop_cache", "--from", bucket, "--as", "cache")
        assert cluster.swarmctl("db", "connect", "cache", "get", "cart").stdout.strip() == "full"
