"""Tests that a database's data outlives user errors and changes of its stack, on nodes that don't run as root."""

from __future__ import annotations

import fcntl
import os
import shutil
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from swarmbus.kit.model.states import NodeState
from swarmbus.releases.workflows.deploy import deploy_stack
from tests.support.nodes.database_cluster import MARKS, DatabaseCluster, database_cluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.ci, *MARKS]

WORKER = "x-driver: process, command: sleep 100000, deploy: {update_config: {monitor: 0s}}"
FILE = f"services: {{worker: {{{WORKER}, depends_on: [db]}}, db: {{x-database: postgres}}}}"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DatabaseCluster]:
    with database_cluster(tmp_path_factory.mktemp("rootless"), spare_hosts=1, is_rootless=True) as cluster:
        yield cluster


def test_data_survives_mistakes_and_empty_volume_is_never_filled(cluster: DatabaseCluster) -> None:
    assert "not against the loss of that host" in cluster.swarmctl("db", "create", "main", "--node", "n1").stderr
    cluster.sql("main", "create table items as select 1 as id")
    volume = cluster.inspect("main")["definition"]["instance"]["data_volume"]
    cluster.swarmctl("db", "stop", "main")
    assert "db start" in cluster.swarmctl("db", "url", "main", code=1).stderr
    for mistake in (
        ("service", "rm", "main"),
        ("service", "rollback", "main"),
        ("volume", "rm", "--force", "--node", "n1", volume),
    ):
        assert "retained" in cluster.manager.swarmctl(*mistake, code=1)
    for confirmation in ((), ("--confirm", "other")):
        cluster.swarmctl("db", "rm", "main", *confirmation, code=2)
    cluster.swarmctl("db", "start", "main")
    assert cluster.sql("main", "table items") == "1"

    cluster.swarmctl("db", "stop", "main")
    archive = next(cluster.manager.state_dir.glob(f"*/volumes/{volume.removesuffix('_data')}_archive"))
    with ExitStack() as stack:
        stack.callback(os.close, lock := os.open(archive, os.O_RDONLY))
        fcntl.flock(lock, fcntl.LOCK_EX)
        failure = cluster.swarmctl("db", "start", "main", code=1).stderr
    assert "another archiver is writing" in failure
    assert "is not backed up" in failure

    cluster.swarmctl("db", "stop", "main")
    for entry in next(cluster.manager.state_dir.glob(f"*/volumes/{volume}")).iterdir():
        shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
    assert "main cannot start" in cluster.swarmctl("db", "start", "main", code=1).stderr
    assert "main cannot start" in cluster.swarmctl("db", "create", "main", code=1).stderr

    cluster.swarmctl("db", "rm", "main", "--confirm", "main")
    assert "main" not in cluster.manager.swarmctl("volume", "ls")
    assert "not found" in cluster.swarmctl("db", "rm", "main", "--confirm", "main", code=None).stderr


def deploy(cluster: DatabaseCluster, stack: str, file: str, *flags: str, code: int = 0) -> str:
    arguments = ("stack", "deploy", "-c", "-", "--resolve-image=never", "--stable=0s", *flags, stack)
    done = cluster.swarmctl(*arguments, stdin=file, code=code)
    return done.stdout + done.stderr


def test_container_without_overlay_network_is_rejected_before_any_change(cluster: DatabaseCluster) -> None:
    assert "wireguard-go" in deploy(cluster, "bridged", FILE.replace(WORKER, "image: shop"), code=1)
    assert "bridged" not in cluster.swarmctl("service", "ls").stdout


def test_preview_database_becomes_permanent_and_keeps_promoted_instance(cluster: DatabaseCluster) -> None:
    deploy(
        cluster,
        "demo",
        FILE.replace("postgres", "{engine: postgres, backup: {to: 's3://production/backups'}}"),
        "--ttl=1h",
    )
    cluster.sql("demo_db", "CREATE TABLE notes AS SELECT 'preview' AS text")
    with cluster.manager.client() as client:
        assert not [each.name for each in client.services.list() if "demo_db" in each.name and each.name != "demo_db"]
        result = deploy_stack(client, content=FILE, name="demo", stable_s=0)
    assert ("update", "database", "demo_db") in [(each.action, each.kind, each.name) for each in result.changes]
    assert cluster.sql("demo_db", "SELECT text FROM notes") == "preview"
    cluster.wait_until_restorable("demo_db")
    assert "is permanent" in deploy(cluster, "demo", FILE, "--ttl=1h", code=1)

    cluster.swarmctl("db", "fork", "demo_db", "--as", "demo_copy")
    cluster.sql("demo_copy", "UPDATE notes SET text = 'promoted'")
    cluster.swarmctl("db", "promote", "demo_copy", "--replace", "demo_db", "--force")
    assert "nothing to do" in deploy(cluster, "demo", FILE, "--dry-run")
    limited = FILE.replace("postgres", "postgres, mem_limit: 256M")
    assert "updating database demo_db" in deploy(cluster, "demo", limited)
    assert cluster.sql("demo_db", "SELECT text FROM notes") == "promoted"
    url = cluster.swarmctl("db", "url", "demo_db").stdout
    assert cluster.swarmctl("exec", "demo_worker", "printenv", "DATABASE_URL").stdout == url


def test_second_node_gets_remedy_and_removal_works_after_its_loss(cluster: DatabaseCluster) -> None:
    cluster.swarmctl("db", "create", "main", "--memory", "256m")
    assert cluster.sql("main", "select count(*) from pg_tables where tablename = 'items'") == "0"
    archive = cluster.inspect("main")["definition"]["instance"]["archive_volume"]
    worker = cluster.add_node()
    remedy = f"swarmctl volume mv {archive} n2"
    wait_until(lambda: any(remedy in each for each in cluster.inspect("main")["warnings"]), "the remedy appears")
    cluster.swarmctl(*remedy.split()[1:])
    assert cluster.inspect("main")["archive_node"] == "n2"

    worker.kill()
    with cluster.manager.client() as client:
        wait_until(lambda: client.nodes.get(worker.name).status.state is NodeState.DOWN, "the node is down", 60)
    assert cluster.sql("main", "select 1") == "1"
    assert "n2 is down" in cluster.swarmctl("db", "rm", "main", "--confirm", "main").stderr
    assert "main" not in cluster.manager.swarmctl("volume", "ls")
