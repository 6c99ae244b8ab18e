"""Tests a highly available database on three managers, with a few of the faults of ``python -m tests.chaos.databases``.

``inject`` checks the recovery and the clients' history. Nothing here depends on how long a failover takes.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial

import pytest

from swarmbus.features.databases.core.member_record import ANY_MEMBER
from swarmbus.features.databases.records import MEMBERS
from swarmbus.kit.model.states import NodeState
from tests.chaos.databases import Fault, Harm, Kind, inject
from tests.support.nodes.database_cluster import MARKS, missing
from tests.support.nodes.replicated_database import (
    NAME,
    RECOVERY_S,
    ReplicatedDatabase,
    keeping_logs,
    replicated_database,
)
from tests.support.waiting import wait_until

pytestmark = [*MARKS, pytest.mark.chaos]


def start(factory: pytest.TempPathFactory, *, is_rootless: bool) -> Iterator[ReplicatedDatabase]:
    if reason := missing():
        pytest.skip(reason)
    with replicated_database(factory.mktemp("replicated"), is_rootless=is_rootless, spare_hosts=1) as database:
        yield database


class TestWithOverlayNetworks:
    @pytest.fixture(scope="class")
    def database(self, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ReplicatedDatabase]:
        yield from start(tmp_path_factory, is_rootless=False)

    def test_isolated_primary_is_replaced_and_restore_after_failover_has_every_row(
        self, database: ReplicatedDatabase
    ) -> None:
        with keeping_logs(database):
            # The restore must cross the failover, so the base backup must precede it.
            database.cluster.wait_until_restorable(NAME)
            inject(database, Fault(Harm(Kind.PARTITION)))
            database.check_restore()

    def test_writes_continue_without_manager_quorum(self, database: ReplicatedDatabase) -> None:
        with keeping_logs(database):
            inject(database, Fault(Harm(Kind.LOSE_QUORUM)))

    def test_member_is_cloned_to_new_node_when_killed_primary_is_removed(self, database: ReplicatedDatabase) -> None:
        with keeping_logs(database):
            cluster, lost, former = database.cluster, database.find_primary(), database.get_newest_primary()
            name = database.hosts.nodes[lost].name
            database.hosts.cut_power(lost)
            database.wait_for_writes({lost}, former)
            database.hosts.add_node()
            with cluster.manager.client() as client:
                wait_until(lambda: client.nodes.get(name).status.state is NodeState.DOWN, f"{name} is down", RECOVERY_S)
            cluster.swarmctl("node", "demote", name)
            # The node leaves the Raft group shortly after its demotion.
            wait_until(
                lambda: not cluster.swarmctl("node", "rm", "--force", name, code=None).returncode, "it is removed"
            )
            database.wait_until_recovered({lost})
            database.check_history()


class TestRootless:
    @pytest.fixture(scope="class")
    def database(self, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ReplicatedDatabase]:
        yield from start(tmp_path_factory, is_rootless=True)

    def test_frozen_primary_is_replaced_and_rejoins(self, database: ReplicatedDatabase) -> None:
        with keeping_logs(database):
            inject(database, Fault(Harm(Kind.FREEZE_HOST)))

    def test_writes_block_without_standbys_although_archiver_streams(self, database: ReplicatedDatabase) -> None:
        hosts, primary = database.hosts, database.find_primary()
        with keeping_logs(database):
            wait_until(database.is_archiver_streaming, "the archiver streams", RECOVERY_S)
            with ExitStack() as stack:
                for host in set(range(MEMBERS)) - {primary}:
                    # Nothing restarts PostgreSQL while Patroni is frozen.
                    stack.enter_context(hosts.frozen(partial(hosts.list_patroni, host)))
                    hosts.kill(partial(hosts.list_postgres, host))
                stopped_at = time.monotonic()
                # Patroni changes synchronous_standby_names once the members' entries expire.
                show = "SHOW synchronous_standby_names"
                wait_until(lambda: database.query(show) == [ANY_MEMBER], "Patroni has no standby left", RECOVERY_S)
                assert database.is_archiver_streaming()
                assert [x for x in database.read_history() if x.primary and x.started_at > stopped_at] == []
            database.wait_until_recovered()
            database.check_history()
