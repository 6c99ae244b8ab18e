"""Tests a highly available database on three managers, with a few of the faults of ``python -m tests.chaos.databases``.

``inject`` checks the recovery and the clients' history. Nothing here depends on how long a failover takes.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from swarmbus.kit.model.states import NodeState
from tests.chaos.databases import Fault, Harm, Kind, inject
from tests.support.nodes.database_cluster import MARKS, missing
from tests.support.nodes.replicated_database import (
    NAME,
    RECOVERY_S,
    ReplicatedDatabase,
    replicated_database,
    saving_logs,
)
from tests.support.waiting import wait_until

pytestmark = [*MARKS, pytest.mark.chaos]


@pytest.fixture(scope="module")
def database(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ReplicatedDatabase]:
    if reason := missing():
        pytest.skip(reason)
    # The spare host is an empty network namespace until a test starts its node.
    with replicated_database(tmp_path_factory.mktemp("replicated"), spare_hosts=1, write_pause_s=0.3) as database:
        yield database


@pytest.mark.ci
def test_isolated_primary_is_replaced_and_restore_after_failover_has_every_row(database: ReplicatedDatabase) -> None:
    with saving_logs(database):
        # The restore must cross the failover, so the base backup must precede it.
        database.cluster.wait_until_restorable(NAME)
        inject(database, Fault(Harm(Kind.PARTITION)))
        database.check_restore()


def test_writes_continue_without_manager_quorum(database: ReplicatedDatabase) -> None:
    with saving_logs(database):
        inject(database, Fault(Harm(Kind.LOSE_QUORUM)))


def test_member_is_cloned_to_new_node_when_killed_primary_is_removed(database: ReplicatedDatabase) -> None:
    with saving_logs(database):
        cluster, lost, former = database.cluster, database.find_primary(), database.get_newest_primary()
        name = database.hosts.nodes[lost].name
        database.hosts.cut_power(lost)
        database.wait_for_writes({lost}, former)
        database.hosts.add_node()
        with cluster.manager.client() as client:
            wait_until(lambda: client.nodes.get(name).status.state is NodeState.DOWN, f"{name} is down", RECOVERY_S)
        cluster.swarmctl("node", "demote", name)
        # The node leaves the Raft group shortly after its demotion.
        wait_until(lambda: not cluster.swarmctl("node", "rm", "--force", name, code=None).returncode, "it is removed")
        database.wait_until_recovered({lost})
        database.check_history()
