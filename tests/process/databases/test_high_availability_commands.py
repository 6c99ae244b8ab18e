"""Tests the commands that give a database standbys, move its primary, and take the standbys away."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec
import pytest
from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.features.databases.records import Instance, Operation, Unfinished
from swarmbus.features.databases.workflows import lifecycle
from swarmbus.operations.context import CallbackReporter, Context
from tests.support.nodes.database_cluster import MARKS, DatabaseCluster, database_cluster
from tests.support.running import run_async
from tests.support.waiting import wait_until

pytestmark = MARKS


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DatabaseCluster]:
    with database_cluster(tmp_path_factory.mktemp("ha"), managers=3) as cluster:
        yield cluster


def list_data_volumes(cluster: DatabaseCluster, prefix: str) -> list[str]:
    with cluster.manager.client() as client:
        names = (each.volume.name for each in client.volumes.list_local())
        return sorted(each for each in names if each.startswith(prefix) and "_data" in each)


def get_primary_slot(cluster: DatabaseCluster, name: str) -> int:
    with cluster.manager.client() as client:
        return int(client.services.lease(name).holder_slot)


def get_instance(cluster: DatabaseCluster, name: str) -> Instance:
    return msgspec.convert(cluster.inspect(name)["definition"]["instance"], Instance)


async def store_promoted_candidate(cluster: DatabaseCluster, name: str, replaced: str, instance: Instance) -> None:
    """Store what a promotion leaves if it is interrupted after the other name got the instance."""
    async with Client(cluster.manager.control_socket) as client:
        context = Context(client, CallbackReporter(None))
        pending = Unfinished(operation=Operation.PROMOTE, other=replaced, retired=f"{replaced}-old")
        new = await lifecycle.new_database(context, name)
        await lifecycle.apply_database(context, replace(new, instance=instance, is_stopped=True, unfinished=pending))


def remove(cluster: DatabaseCluster, prefix: str, *names: str, user: str = "") -> None:
    for name in names:
        cluster.swarmctl("db", "rm", name, "--confirm", name, user=user)
    for noun in ("volume", "secret", "service"):
        assert prefix not in cluster.manager.swarmctl(noun, "ls")


def test_operator_creates_members_switches_over_and_promotes_fork(cluster: DatabaseCluster) -> None:
    cluster.add_user("sam", "operator", "shop")

    def run(*arguments: str, code: int = 0) -> str:
        done = cluster.swarmctl("db", *arguments, user="sam", code=code)
        return done.stderr if code else done.stdout

    assert "no --node" in run("create", "shop_db", "--ha", "--node", "n1", code=1)
    assert "only to PostgreSQL" in run("create", "shop_db", "--ha", "--engine", "valkey", code=2)
    run("create", "shop_db", "--ha")
    url = run("url", "shop_db")
    cluster.sql("shop_db", "create table items as select 1 as id")
    node = run("switchover", "shop_db").split()[-1]
    assert get_primary_slot(cluster, "shop_db") != 1
    assert run("switchover", "shop_db", "--to", node).split()[-1] == node
    cluster.sql("shop_db", "insert into items values (2)")

    cluster.wait_until_restorable("shop_db")
    run("fork", "shop_db", "--as", "shop_copy")
    cluster.sql("shop_db", "insert into items values (3)")
    run("promote", "shop_copy", "--replace", "shop_db", "--force")
    assert cluster.sql("shop_db", "select sum(id) from items") == "3"
    assert run("url", "shop_db") == url
    assert len(list_data_volumes(cluster, "shop_copy")) == len(list_data_volumes(cluster, "shop_db")) == 3

    run("start", "shop_db-old")
    assert cluster.sql("shop_db-old", "select sum(id) from items") == "6"
    remove(cluster, "shop_", "shop_db", "shop_db-old", user="sam")


def test_conversions_keep_every_row(cluster: DatabaseCluster) -> None:
    cluster.swarmctl("db", "create", "main")
    cluster.sql("main", "create table items as select 1 as id")
    assert "--ha" in cluster.swarmctl("db", "switchover", "main", code=1).stderr
    (first,), single = list_data_volumes(cluster, "main"), get_instance(cluster, "main")
    with cluster.manager.client() as client:
        single_spec = client.services.get("main").spec

    cluster.swarmctl("db", "update", "main", "--ha")
    assert list_data_volumes(cluster, "main") == [first, f"{first}-2", f"{first}-3"]
    cluster.swarmctl("db", "switchover", "main")
    cluster.sql("main", "insert into items values (2)")

    members = get_instance(cluster, "main")
    with cluster.manager.client() as client:  # A cluster restore also stores an earlier spec.
        server = client.services.get("main")
        client.services.put(server.id, server.meta.version, single_spec)
    assert get_instance(cluster, "main") == single
    cluster.swarmctl("db", "update", "main", "--ha")
    assert (get_instance(cluster, "main"), cluster.sql("main", "select sum(id) from items")) == (members, "3")

    run_async(store_promoted_candidate(cluster, "main-new", "main", single))
    cluster.swarmctl("db", "promote", "main-new", "--replace", "main")
    assert get_instance(cluster, "main") == members

    cluster.swarmctl("db", "update", "main", "--ha=false")
    assert list_data_volumes(cluster, "main") == [first]
    cluster.sql("main", "insert into items values (3)")
    assert cluster.sql("main", "select sum(id) from items") == "6"
    remove(cluster, "main", "main")


def test_database_becomes_single_again_when_its_standbys_have_no_node(cluster: DatabaseCluster) -> None:
    cluster.swarmctl("db", "create", "lone", "--node", "n1")
    cluster.sql("lone", "create table items as select 1 as id")
    cluster.swarmctl("db", "update", "lone", "--constraint", "")
    # Another service takes the other nodes, by a rule that the check of the nodes doesn't know.
    blocker = ("--constraint", "node.hostname!=n1", "--mode", "global", "--anti-affinity", "lone")
    cluster.swarmctl("service", "create", "--name", "blocker", "--driver", "process", *blocker, "--", "sleep", "600")
    cluster.swarmctl("db", "update", "lone", "--ha", "--detach")
    wait_until(lambda: get_primary_slot(cluster, "lone") == 1, "the first member is the primary", 120)

    cluster.swarmctl("db", "update", "lone", "--ha=false")
    cluster.sql("lone", "insert into items values (2)")
    assert cluster.sql("lone", "select sum(id) from items") == "3"
    cluster.swarmctl("service", "rm", "blocker")
    remove(cluster, "lone", "lone")
