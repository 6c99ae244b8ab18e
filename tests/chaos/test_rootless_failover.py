"""Tests a highly available database under faults, on three managers without root and overlay networks.

``inject`` checks the recovery and the clients' history. Nothing here depends on how long a failover takes.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial

import pytest

from swarmbus.features.databases.core.member_names import ANY_MEMBER
from swarmbus.features.databases.records import MEMBERS
from tests.chaos.databases import Fault, Harm, Kind, inject
from tests.support.nodes.database_cluster import MARKS, missing
from tests.support.nodes.replicated_database import (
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
    with replicated_database(tmp_path_factory.mktemp("replicated"), is_rootless=True) as database:
        yield database


def test_frozen_primary_is_replaced_and_rejoins(database: ReplicatedDatabase) -> None:
    with saving_logs(database):
        inject(database, Fault(Harm(Kind.FREEZE_HOST)))


def test_writes_block_without_standbys_although_archiver_streams(database: ReplicatedDatabase) -> None:
    hosts, primary = database.hosts, database.find_primary()
    with saving_logs(database):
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
