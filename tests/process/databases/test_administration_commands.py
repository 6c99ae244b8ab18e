"""Changes the roles, the settings, and the password of a database while an application connects to it."""

from __future__ import annotations

import json
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from swarmbus.features.databases.records import Engine
from swarmbus.kit.model.states import TaskState
from tests.support.nodes.database_cluster import MARKS, DatabaseCluster, database_cluster
from tests.support.third_party.database_runtimes import install_runtime
from tests.support.waiting import wait_until

pytestmark = MARKS
CLIENT = """trap exit TERM; while sleep 0.3; do "$$0" "$$DATABASE_URL" -AtXc "select 'as ' || session_user"; done"""


def list_servers(cluster: DatabaseCluster) -> set[str]:
    with cluster.manager.client() as client:
        return {each.id for each in client.services.tasks("shop_db") if each.desired_state <= TaskState.RUNNING}


@pytest.mark.parametrize("managers", [1, 3])
def test_administration_needs_no_restart_and_fails_no_request(tmp_path: Path, managers: int) -> None:
    psql = str(install_runtime(Engine.POSTGRES, 18) / "bin/psql")
    database = {"engine": "postgres", "ha": managers > 1, "locale": "en_US.UTF-8", "settings": {"max_connections": 60}}
    web = {"x-driver": "process", "command": ["sh", "-c", CLIENT, psql], "depends_on": ["db"]}
    (tmp_path / "shop.yaml").write_text(json.dumps({"services": {"db": {"x-database": database}, "web": web}}))
    with database_cluster(tmp_path, managers=managers) as cluster:

        def db(*arguments: str) -> str:
            return cluster.swarmctl("db", *arguments).stdout.strip()

        def query(url: str) -> str:
            sql = "select count(*), current_setting('work_mem'), current_setting('max_connections'), 'a' < 'B' from t"
            return cluster.run((psql, url, "-AtXc", sql), code=None).stdout.strip()

        cluster.swarmctl("stack", "deploy", "-c", "shop.yaml", "shop")
        servers, urls = list_servers(cluster), [db("url", "shop_db")]
        for _ in range(2):
            db("rotate", "shop_db")
            urls.append(db("url", "shop_db"))
        cluster.swarmctl("stack", "deploy", "-c", "shop.yaml", "shop")
        db("update", "shop_db", "--role", "analyst=read", "--set", "work_mem=9MB")
        assert "Mars" in cluster.swarmctl("db", "update", "shop_db", "--set", "timezone=Mars", code=None).stderr
        cluster.sql("shop_db", "create table t ()")
        urls.insert(0, db("url", "shop_db", "--role", "analyst"))
        db("rotate", "shop_db", "--role", "analyst")
        urls.append(db("url", "shop_db", "--role", "analyst"))
        expected = ["", "", "", "0|9MB|60|t", "0|9MB|60|t"]
        assert list(map(query, urls)) == expected
        assert list_servers(cluster) == servers
        log = cluster.swarmctl("service", "logs", "shop_web")
        assert "as app_2" in log.stdout
        assert "psql:" not in log.stdout + log.stderr
        assert "session_user" in db("queries", "shop_db")
        cluster.add_user("viewer", "viewer")
        for command in ("sessions", "queries", "rotate"):
            cluster.swarmctl("db", command, "shop_db", user="viewer", code=7)
        if managers > 1:
            db("switchover", "shop_db")
        else:
            db("fork", "shop_db", "--as", "shop_copy")
            copy = db("url", "shop_copy", "--role", "analyst")
            assert query(copy) == expected[-1]
            assert not any(query(x.replace(f":{urlsplit(x).port}/", f":{urlsplit(copy).port}/")) for x in urls)
            db("promote", "shop_copy", "--replace", "shop_db", "--force")
        wait_until(lambda: list(map(query, urls)) == expected, "the same passwords and settings")
        assert "db rotate shop_db" in cluster.swarmctl("secret", "rotate", "shop_db-password", stdin="chosen").stderr
        wait_until(lambda: query(urls[3].replace(urlsplit(urls[3]).password, "chosen")), "the chosen password", 120)
