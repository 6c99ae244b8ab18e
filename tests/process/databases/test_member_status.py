"""Checks the status of a highly available database against the reports of real members, and replaces a lost one."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from tests.support.nodes.database_cluster import MARKS, DatabaseCluster, database_cluster
from tests.support.waiting import wait_until

pytestmark = MARKS


def wait_for_survival(cluster: DatabaseCluster, survival: str) -> dict[str, Any]:
    """Return the status of the database once it is ready, with this result for another failure."""
    found: dict[str, Any] = {}

    def has_survival() -> bool:
        found.update(cluster.inspect("db"))
        return (found["state"], found["replication"]["survives_failure"]) == ("ready", survival)

    wait_until(has_survival, f"db is ready, and survives a failure: {survival}", 120)
    return found


def test_status_follows_loss_and_replacement_of_first_member(tmp_path: Path) -> None:
    with database_cluster(tmp_path, managers=3, spare_hosts=1, is_rootless=True) as cluster:
        cluster.swarmctl("db", "create", "db", "--ha")
        cluster.sql("db", "create table kept as select 1 as number")
        members = wait_for_survival(cluster, "yes")["replication"]["members"]
        assert sorted(each["role"] for each in members) == ["primary", "standby", "standby"]
        wait_until(lambda: "survives another failure: yes" in cluster.swarmctl("why", "db").stdout, "why agrees", 60)
        assert "SURVIVES FAILURE" in cluster.swarmctl("db", "ls").stdout

        lost = members[0]["node"]
        cluster.swarmctl("node", "drain", lost)
        assert wait_for_survival(cluster, "no")["node"] != lost
        spare = cluster.add_node().name
        cluster.swarmctl("node", "promote", spare)
        wait_until(lambda: cluster.swarmctl("node", "ls").stdout.count("Reachable") == 3, "four managers vote", 60)
        cluster.swarm.nodes[lost].stop()
        wait_until(lambda: not cluster.swarmctl("node", "rm", "--force", lost, code=None).returncode, "removal", 60)

        assert wait_for_survival(cluster, "yes")["replication"]["members"][0]["node"] == spare
        cluster.swarmctl("db", "switchover", "db", "--to", spare)
        assert cluster.sql("db", "select number from kept") == "1"
