"""Tests volumes and databases on workers behind separate home routers."""

from __future__ import annotations

import json
import shlex
import shutil
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from random import Random

import pytest

from tests.support.nodes.nat_cluster import MARKS, NatCluster, nat_cluster
from tests.support.waiting import wait_until

pytestmark = [*MARKS, pytest.mark.skipif(shutil.which("restic") is None, reason="restic is not installed")]

DATA = Random(1).randbytes(5 << 20)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NatCluster]:
    with nat_cluster(tmp_path_factory.mktemp("data")) as started:
        started.add_homes("attic", "barn")
        yield started


def get_volume(cluster: NatCluster, node: str, name: str) -> Path:
    return cluster.nodes[node].state_dir / "worker/volumes" / name


def test_volume_is_moved_backed_up_and_restored_between_sites(cluster: NatCluster, tmp_path: Path) -> None:
    cluster.serve("files", "attic", "--mount", "type=volume,source=data,target=/data")
    (get_volume(cluster, "attic", "data") / "rows").write_bytes(DATA)
    cluster.swarmctl("service", "update", "--stable", "0s", "--constraint-rm", "node.hostname==attic", "files")
    cluster.swarmctl("volume", "mv", "-f", "data", "barn")
    assert (get_volume(cluster, "barn", "data") / "rows").read_bytes() == DATA
    cluster.swarmctl("volume", "backup", "data", "--to", f"attic:{tmp_path}/backups")
    cluster.swarmctl("volume", "restore", "data", "--as", "restored", "--node", "barn")
    assert (get_volume(cluster, "barn", "restored") / "rows").read_bytes() == DATA


def test_databases_work_in_both_directions_and_are_restored_after_homes_are_lost(cluster: NatCluster) -> None:
    @cache
    def get_client(database: str) -> tuple[str, str]:
        psql = next(cluster.nodes["attic"].state_dir.rglob("bin/psql"))
        return str(psql), cluster.swarmctl("db", "url", database).strip()

    def query(host: str, database: str, statement: str) -> str:
        return cluster.hosts[host].run(shlex.join((*get_client(database), "-qAtX", "-c", statement)))

    def inspect(database: str) -> dict[str, object]:
        return dict(json.loads(cluster.swarmctl("db", "inspect", database, "--json")))

    cluster.swarmctl("node", "update", "--availability", "pause", "barn")  # The other node stores the backups.
    for database, node in (("home", "attic"), ("public", "vps")):
        cluster.swarmctl("db", "create", database, "--node", node)
        query(node, database, "create table visits (host text)")
        for host in cluster.nodes:
            query(host, database, f"insert into visits values ('{host}')")
    wait_until(lambda: all(inspect(each).get("restorable") for each in ("home", "public")), "both have backups")
    cluster.swarmctl("db", "backup", "home")

    for home in ("attic", "barn"):
        cluster.power_off(home)
    wait_until(lambda: cluster.manager.swarmctl("node", "ls").count(" Down ") == 2, "both homes are down")
    cluster.swarmctl("db", "restore", "home", "--as", "rescued")
    assert query("vps", "rescued", "select host from visits order by host").split() == ["attic", "barn", "vps"]
