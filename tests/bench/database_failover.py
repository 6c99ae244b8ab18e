"""Measures how long writes to a highly available database pause during failures and planned work.

    python -m tests.bench.database_failover [--rounds 1] [--rootless]

It needs root. Each figure is the longest pause of any writer on a host that stays up.
"""

from __future__ import annotations

import argparse
import itertools
import sys
import tempfile
import time
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path

from swarmbus.features.databases.records import MEMBERS
from tests.chaos.databases import Fault, Harm, Kind, exit_on_signals, inject
from tests.support.nodes.database_cluster import missing
from tests.support.nodes.replicated_database import NAME, ReplicatedDatabase, replicated_database
from tests.support.oracles.write_history import measure_pause

MEMORY_LIMITS = itertools.cycle(("1g", "2g"))


def measure(database: ReplicatedDatabase, work: Callable[[], object], excluded_hosts: Collection[int] = ()) -> float:
    started_at = time.monotonic()
    work()
    database.wait_until_recovered()
    writers = database.list_writers(excluded_hosts)
    pause_s = measure_pause(database.read_history(), writers, started_at, time.monotonic())
    database.check_history()
    return pause_s


def switch_over(database: ReplicatedDatabase, host: int) -> None:
    database.cluster.swarmctl("db", "switchover", NAME, "--to", database.hosts.nodes[host].name)


def kill_primary(database: ReplicatedDatabase, *, is_leader: bool) -> float:
    leader = database.find_leader()
    if (database.find_primary() == leader) != is_leader:
        switch_over(database, leader if is_leader else (leader + 1) % MEMBERS)
        database.wait_until_recovered()
    assert (database.find_primary() == database.find_leader()) == is_leader, "the cluster's leader has changed"
    return inject(database, Fault(Harm(Kind.KILL_HOST))).pause_s


def drain_primary(database: ReplicatedDatabase) -> float:
    host, former = database.find_primary(), database.get_newest_primary()
    name = database.hosts.nodes[host].name

    def drain() -> None:
        database.cluster.swarmctl("node", "drain", name)
        database.wait_for_writes({host}, former)
        database.cluster.swarmctl("node", "activate", name)

    return measure(database, drain, {host})


def restart_nodes(database: ReplicatedDatabase) -> float:
    """Restart each node while its tasks keep running, as ``node upgrade`` does."""

    def restart() -> None:
        for host, node in enumerate(database.hosts.nodes):
            node.stop()
            database.hosts.start(host)
            node.wait_ready()
            database.wait_until_recovered()

    return measure(database, restart)


def run_round(database: ReplicatedDatabase) -> None:
    def run(*arguments: str) -> float:
        return measure(database, lambda: database.cluster.swarmctl(*arguments))

    steps: tuple[tuple[str, str, Callable[[], float]], ...] = (
        ("primary's host killed, not the leader", "20 s", partial(kill_primary, database, is_leader=False)),
        ("primary's host killed, also the leader", "20 s", partial(kill_primary, database, is_leader=True)),
        ("db switchover", "5 s", partial(run, "db", "switchover", NAME)),
        ("node drain of the primary's node", "5 s", partial(drain_primary, database)),
        ("rolling db update", "5 s", partial(run, "db", "update", NAME, "--memory", next(MEMORY_LIMITS))),
        ("restart of each node", "5 s", partial(restart_nodes, database)),
        ("lost quorum", "no pause", lambda: inject(database, Fault(Harm(Kind.LOSE_QUORUM))).pause_s),
    )
    for name, target, step in steps:
        started_at = time.monotonic()
        pause_s = step()
        print(f"{name}: {pause_s:.1f} s (target: {target}; took {time.monotonic() - started_at:.0f} s)", flush=True)


def main() -> None:
    """Print the figures."""
    parser = argparse.ArgumentParser(prog="python -m tests.bench.database_failover")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--rootless", action="store_true", help="run the nodes without root and overlay networks")
    options = parser.parse_args()
    if reason := missing():
        sys.exit(reason)
    exit_on_signals()
    with (
        tempfile.TemporaryDirectory(prefix="sbd-") as directory,
        replicated_database(Path(directory), is_rootless=options.rootless, has_small_disks=False) as database,
    ):
        database.cluster.wait_until_restorable(NAME)
        for _ in range(options.rounds):
            run_round(database)
        print(f"{database.check_history():,} acknowledged rows, none lost", flush=True)


if __name__ == "__main__":
    main()
