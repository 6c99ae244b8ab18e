"""Tests ``swarmctl db`` on two nodes that run as root, with overlay networks and Docker engines."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from urllib.parse import urlsplit

import pytest

from swarmbus import list_databases
from swarmbus.features.databases.objects import DEFINITION_LABEL
from swarmbus.features.databases.records import Engine
from tests.support.nodes.database_cluster import MARKS, DatabaseCluster, database_cluster
from tests.support.third_party.database_runtimes import install_runtime
from tests.support.third_party.docker_engine import IMAGE
from tests.support.waiting import wait_until

pytestmark = [*MARKS, pytest.mark.docker]
CONNECT = "import socket, sys; sys.exit(bool(socket.socket().connect_ex((sys.argv[1], int(sys.argv[2])))))"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DatabaseCluster]:
    with database_cluster(tmp_path_factory.mktemp("databases"), 2, has_docker=True) as cluster:
        cluster.swarmctl("db", "create", "main", "--node", "n1", "--extension", "vector")
        cluster.sql("main", "create table items as select '[1,2]'::vector as embedding")
        cluster.add_user("operator", "operator", "shop")
        cluster.add_user("viewer", "viewer")
        yield cluster


def test_database_is_backed_up_to_other_node(cluster: DatabaseCluster) -> None:
    cluster.swarmctl("db", "backup", "main")
    cluster.wait_until_restorable("main")
    status = cluster.inspect("main", user="viewer")
    assert (status["state"], status["node"], status["archive_node"]) == ("ready", "n1", "n2")
    assert "main" in cluster.swarmctl("db", "ls", user="viewer").stdout
    assert "by main-archiver" in cluster.manager.swarmctl("volume", "ls")
    assert "read-only" in cluster.swarmctl("db", "url", "main", user="viewer", code=7).stderr
    with cluster.manager.client() as client:
        assert "main" in [each.name for each in list_databases(client)]


def test_url_works_on_every_node_and_port_is_closed_until_public(cluster: DatabaseCluster) -> None:
    url = cluster.swarmctl("db", "url", "main").stdout.strip()
    psql = str(install_runtime(Engine.POSTGRES, 18) / "bin/psql")
    for host in (0, 1):
        query = "select embedding <-> '[1,5]', (select rolsuper from pg_roles where rolname = user) from items"
        assert cluster.run((psql, url, "-AtXc", query), host=host).stdout == "3|f\n"
    from_outside = (sys.executable, "-c", CONNECT, cluster.hosts.address(0), str(urlsplit(url).port))
    cluster.run(from_outside, host=1, code=1)
    for setting, code in (("true", 0), ("false", 1)):
        cluster.swarmctl("db", "update", "main", f"--public={setting}")
        wait_until(
            lambda code=code: cluster.run(from_outside, host=1, code=None).returncode == code, "the port follows"
        )


def test_connect_passes_input_and_exit_code(cluster: DatabaseCluster) -> None:
    assert cluster.swarmctl("db", "connect", "main", "-At", stdin="select 41 + 1").stdout == "42\n"
    assert "division by zero" in cluster.swarmctl("db", "connect", "main", "-c", "select 1/0", code=1).stderr


def test_repeated_create_and_update_keep_running_server(cluster: DatabaseCluster) -> None:
    tasks = cluster.manager.swarmctl("service", "ps", "-q", "main")
    assert "already exists" in cluster.swarmctl("db", "create", "main").stderr
    cluster.swarmctl("db", "update", "main")
    assert "other settings" in cluster.swarmctl("db", "create", "main", "--engine", "valkey", code=None).stderr
    assert "volume mv" in cluster.swarmctl("db", "update", "main", "--node", "n2", code=1).stderr
    assert cluster.manager.swarmctl("service", "ps", "-q", "main") == tasks


def test_container_uses_valkey_until_forced_removal(cluster: DatabaseCluster) -> None:
    cluster.manager.swarmctl("service", "create", "--name", "web", "--stop-signal", "KILL", IMAGE, "sleep", "100000")
    cluster.swarmctl("db", "create", "cache", "--engine", "valkey", "--attach", "web")
    script = (
        'password=${REDIS_URL##*default:}; printf "auth ${password%@*}\\r\\nset key 7\\r\\nquit\\r\\n" | nc cache 6379'
    )

    def is_written() -> bool:
        return cluster.swarmctl("exec", "web", "sh", "-c", script, code=None).stdout.count("+OK") >= 2

    wait_until(is_written, "the container reaches Valkey by name")
    assert cluster.swarmctl("db", "connect", "cache", "get", "key").stdout == "7\n"
    assert "attached to web" in cluster.swarmctl("db", "rm", "cache", "--confirm", "cache", code=1).stderr
    assert "cache-password remains" in cluster.swarmctl("db", "rm", "cache", "--confirm", "cache", "--force").stderr
    cluster.manager.swarmctl("service", "rm", "web")
    cluster.swarmctl("db", "rm", "cache", "--confirm", "cache")
    for noun in ("secret", "network", "volume"):
        assert "cache-" not in cluster.manager.swarmctl(noun, "ls")


def test_operator_database_is_confined_and_counts_toward_quota(cluster: DatabaseCluster) -> None:
    cluster.manager.swarmctl("quota", "set", "shop", "--memory", "300m")
    create = ("db", "create", "shop_db", "--node", "n2")
    assert "quota exceeded" in cluster.swarmctl(*create, "--memory", "512m", user="operator", code=1).stderr
    assert "only admins" in cluster.swarmctl(*create, "--backup-to", "n1:/srv", user="operator", code=7).stderr
    cluster.swarmctl(*create, "--memory", "256m", user="operator")
    assert cluster.sql("shop_db", "select 1", user="operator") == "1"
    assert cluster.swarmctl("db", "ls", "-q", user="operator").stdout == "shop_db\n"

    definition = cluster.inspect("shop_db")["definition"]
    assert definition["is_confined"]
    forged = f"{DEFINITION_LABEL}={json.dumps(definition | {'is_confined': False})}"
    edit = cluster.swarmctl("service", "update", "shop_db", "--label-add", forged, user="operator", code=1)
    assert "swarmctl db update" in edit.stderr
    cluster.swarmctl("db", "rm", "shop_db", "--confirm", "shop_db", user="operator")
    assert "shop_db" not in cluster.manager.swarmctl("volume", "ls")
