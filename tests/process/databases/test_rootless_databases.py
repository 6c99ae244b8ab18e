"""Tests that a database's data outlives mistakes, on nodes that don't run as root."""

from __future__ import annotations

import fcntl
import os
import shutil
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from tests.support.nodes.database_cluster import MARKS, DatabaseCluster, database_cluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.ci, *MARKS]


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
    wait_until(lambda: "Down" in cluster.manager.swarmctl("node", "ls"), "the node is down", 60)
    assert cluster.sql("main", "select 1") == "1"
    assert "n2 is down" in cluster.swarmctl("db", "rm", "main", "--confirm", "main").stderr
    assert "main" not in cluster.manager.swarmctl("volume", "ls")
