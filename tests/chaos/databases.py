"""Injects random faults into a highly available database, and checks its guarantees from the clients' history.

    python -m tests.chaos.databases [--faults 100] [--seed N] [--rootless] [--minutes 60] [--kind KIND]

It needs root. After each fault, all three members must recover automatically, no acknowledged row may be missing, and no
two primaries may have been writable. Writes must resume while a single fault lasts, and a lost quorum must not interrupt
them. At the end, a restore from the archive must have every acknowledged row.

Each fault's line has the longest pause of a writer on a host without a fault. A seed reproduces the faults, but not
their timing.
"""

from __future__ import annotations

import argparse
import contextlib
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple, assert_never

from swarmbus.client.blocking import BlockingClient
from swarmbus.features.databases.records import MEMBERS
from swarmbus.features.databases.task_contract import LEASE_S
from swarmbus.kit.errors import SwarmError
from tests.support.nodes.database_cluster import missing
from tests.support.nodes.replicated_database import NAME, ReplicatedDatabase, replicated_database
from tests.support.oracles.write_history import Primary, measure_pause
from tests.support.waiting import wait_until

Logger = Callable[[str], object]
PAST_LEASE_S = 1.5 * LEASE_S
"""The time after which a fault has had its effect, if it doesn't cause a failover."""
STALE_PRIMARY_S = 1.5
"""The time for which a former primary stays cut off after the failover, so that its host's clients try it again."""
BALLAST = "INSERT INTO ballast SELECT repeat('x', 1000) FROM generate_series(1, 2000)"
"""Needs new pages. The writers' rows alone could fit into allocated space for minutes."""


class Kind(StrEnum):
    KILL_HOST = "kill-host"
    FREEZE_HOST = "freeze-host"
    PARTITION = "partition"
    DROP_INBOUND = "drop-inbound"
    DROP_OUTBOUND = "drop-outbound"
    CUT_ONE_LINK = "cut-one-link"
    """The host can't reach one of the others, and the third reaches both."""
    FULL_DISK = "full-disk"
    KILL_PATRONI = "kill-patroni"
    FREEZE_PATRONI = "freeze-patroni"
    KILL_POSTGRES = "kill-postgres"
    FREEZE_POSTGRES = "freeze-postgres"
    LOSE_QUORUM = "lose-quorum"
    FLAP_QUORUM = "flap-quorum"


WEIGHTS = dict.fromkeys(Kind, 2) | {Kind.KILL_HOST: 5, Kind.FREEZE_HOST: 3, Kind.PARTITION: 3, Kind.FULL_DISK: 3}
WEIGHTS |= {Kind.DROP_INBOUND: 1, Kind.DROP_OUTBOUND: 1}
QUORUM_KINDS = {Kind.LOSE_QUORUM, Kind.FLAP_QUORUM}
HOST_KINDS = {Kind.KILL_HOST, Kind.FREEZE_HOST, Kind.PARTITION, Kind.DROP_INBOUND, Kind.DROP_OUTBOUND}
"""These also cut off the host's own clients."""
MOMENTARY_KINDS = {Kind.KILL_PATRONI, Kind.KILL_POSTGRES}
PARTIAL_KINDS = {Kind.CUT_ONE_LINK}
"""The primary may keep its lease, although some writes fail."""


class Harm(NamedTuple):
    kind: Kind
    member: int = 0
    """0 is the primary at the start of the fault, and 1 and 2 are the standbys."""

    def describe(self) -> str:
        return self.kind if self.kind in QUORUM_KINDS else f"{self.kind} {'standby' if self.member else 'primary'}"


class Fault(NamedTuple):
    first: Harm
    second: Harm | None = None
    after_s: float | None = None
    """The time until the second harm. Without one, it is the time until the fault is healed, whatever its effect."""
    outages_s: tuple[float, ...] = ()
    """The lengths of a flapping quorum's outages."""

    @property
    def harms(self) -> tuple[Harm, ...]:
        return (self.first, self.second) if self.second else (self.first,)

    @property
    def group(self) -> str:
        """The fault's row in the summary."""
        return "pair" if self.second else "healed early" if self.after_s is not None else self.first.describe()


def choose_faults(seed: int, kinds: Sequence[Kind] = tuple(Kind)) -> Iterator[Fault]:
    rng = random.Random(seed)

    def choose_kind(choices: Iterable[Kind]) -> Kind:
        listed = list(choices)
        return rng.choices(listed, [WEIGHTS[each] for each in listed])[0]

    while True:
        first = Harm(choose_kind(kinds), 0 if rng.random() < 0.85 else rng.randint(1, 2))
        # This covers the moments before the lease expires, and the failover itself.
        after_s, shape = rng.uniform(0, LEASE_S + 3), rng.random()
        if first.kind is Kind.FLAP_QUORUM:
            yield Fault(first, outages_s=tuple(rng.uniform(1, longest_s) for longest_s in (4, LEASE_S + 3, 4)))
        elif shape < 0.25:
            others = (x for x in Kind if x is not Kind.FLAP_QUORUM and not {x, first.kind} <= QUORUM_KINDS)
            second = Harm(choose_kind(others), rng.choice([x for x in range(MEMBERS) if x != first.member]))
            yield Fault(first, second, rng.choice((0, after_s)))
        elif shape < 0.45 and first.kind not in QUORUM_KINDS | MOMENTARY_KINDS:
            yield Fault(first, after_s=after_s)
        else:
            yield Fault(first)


class Outcome(NamedTuple):
    pause_s: float
    description: str


def inject(database: ReplicatedDatabase, fault: Fault) -> Outcome:
    """Inject a fault into a healthy database, heal it, wait for the recovery, and check the guarantees."""
    primary, leader, former = database.find_primary(), database.find_leader(), database.get_newest_primary()
    hosts = {harm: (primary + harm.member) % MEMBERS for harm in fault.harms}
    cut_off = {host for harm, host in hosts.items() if harm.kind in HOST_KINDS | PARTIAL_KINDS | {Kind.FULL_DISK}}
    cut_off |= {(host + 1) % MEMBERS for harm, host in hosts.items() if harm.kind is Kind.CUT_ONE_LINK}
    if len(cut_off) == MEMBERS:
        cut_off = set()
    description = " + ".join(
        harm.describe() + ("" if harm.kind in QUORUM_KINDS else f" n{host + 1}{' (leader)' * (host == leader)}")
        for harm, host in hosts.items()
    )
    if fault.after_s is not None:
        description += f", {'the second' if fault.second else 'healed'} after {fault.after_s:.1f} s"
    started_at = time.monotonic()
    try:
        if fault.first.kind in QUORUM_KINDS and not fault.second:
            _interrupt_quorum(database, fault.outages_s or (2 * LEASE_S,))
        else:
            with ExitStack() as stack:
                stack.enter_context(_start(database, fault.first.kind, hosts[fault.first]))
                _sleep(fault.after_s or 0)
                if fault.second:
                    stack.enter_context(_start(database, fault.second.kind, hosts[fault.second]))
                _hold(database, fault, cut_off, former)
        healed_at = time.monotonic()
        database.wait_until_recovered()
        ended_at = time.monotonic()
        database.check_history()
        if fault.first.kind in QUORUM_KINDS and not fault.second:
            _check_uninterrupted(database, started_at, former)
    except Exception as error:
        error.add_note(f"the fault was {description}, {time.monotonic() - started_at:.0f} s ago")
        raise
    pause_s = measure_pause(database.read_history(), database.list_writers(cut_off), started_at, ended_at)
    times = f"held {healed_at - started_at:.0f} s, recovered in {ended_at - healed_at:.0f} s"
    timelines = f"timeline {former.timeline} to {database.get_newest_primary().timeline}"
    return Outcome(pause_s, f"{description}: pause {pause_s:.1f} s ({times}, {timelines})")


def _start(database: ReplicatedDatabase, kind: Kind, host: int) -> AbstractContextManager[None]:
    hosts = database.hosts
    match kind:
        case Kind.KILL_HOST:
            return hosts.powered_off(host)
        case Kind.FREEZE_HOST:
            return hosts.frozen(lambda: hosts.list_processes(host))
        case Kind.PARTITION | Kind.DROP_INBOUND | Kind.DROP_OUTBOUND:
            hooks = {Kind.DROP_INBOUND: "input", Kind.DROP_OUTBOUND: "output"}.get(kind, "input output")
            return hosts.partitioned(host, hooks=hooks)
        case Kind.CUT_ONE_LINK:
            return hosts.partitioned(host, peer=(host + 1) % MEMBERS)
        case Kind.FULL_DISK:
            return _fill_disk(database, host)
        case Kind.KILL_PATRONI | Kind.KILL_POSTGRES:
            list_pids = hosts.list_patroni if kind is Kind.KILL_PATRONI else hosts.list_postgres
            hosts.kill(lambda: list_pids(host))
            return nullcontext()
        case Kind.FREEZE_PATRONI | Kind.FREEZE_POSTGRES:
            list_pids = hosts.list_patroni if kind is Kind.FREEZE_PATRONI else hosts.list_postgres
            return hosts.frozen(lambda: list_pids(host))
        case Kind.LOSE_QUORUM | Kind.FLAP_QUORUM:
            return hosts.without_quorum()
        case _:
            assert_never(kind)


@contextlib.contextmanager
def _fill_disk(database: ReplicatedDatabase, host: int) -> Iterator[None]:
    with database.hosts.with_full_disk(host):
        with contextlib.suppress(subprocess.SubprocessError):
            database.query(BALLAST, host=host, timeout_s=2)
        yield


def _hold(database: ReplicatedDatabase, fault: Fault, cut_off: set[int], former: Primary) -> None:
    """Return when a fault has had its effect. Fails if writes don't resume during a fault that the database tolerates."""
    kind = fault.first.kind
    if fault.second or (fault.after_s is None and kind in PARTIAL_KINDS):
        now, writers = time.monotonic(), database.list_writers(cut_off)
        wait_until(
            lambda: time.monotonic() > now + PAST_LEASE_S or not database.list_blocked(writers, now, former),
            "the time has passed",
        )
    elif fault.after_s is not None:
        return
    elif fault.first.member:
        _sleep(0 if kind in MOMENTARY_KINDS else PAST_LEASE_S)
        database.wait_for_writes(cut_off)
    else:
        database.wait_for_writes(cut_off, former)
        _sleep(0 if kind in {Kind.KILL_HOST, *MOMENTARY_KINDS} else STALE_PRIMARY_S)


def _interrupt_quorum(database: ReplicatedDatabase, outages_s: Sequence[float]) -> None:
    for outage_s in outages_s:
        with database.hosts.without_quorum():
            _sleep(outage_s)
            database.wait_for_writes()
            if outage_s >= 2 * LEASE_S:
                assert not _has_quorum(database), "the fault left the managers with a quorum"
        wait_until(lambda: _has_quorum(database), "the managers have a quorum")


def _has_quorum(database: ReplicatedDatabase) -> bool:
    with contextlib.suppress(SwarmError), BlockingClient(database.cluster.get_socket(), timeout_s=1.0) as client:
        client.services.get(NAME)
        return True
    return False


def _check_uninterrupted(database: ReplicatedDatabase, since: float, former: Primary) -> None:
    writers = database.list_writers()
    failed = [x for x in database.read_history() if x.writer in writers and x.started_at > since and x.error]
    assert not failed, f"{len(failed)} inserts failed without a quorum: {failed[0]}"
    assert database.get_newest_primary() == former, "the primary changed without a quorum"


def _sleep(time_s: float) -> None:
    """Let a fault last. This waits for no condition: the duration is part of the fault."""
    time.sleep(time_s)


def play(database: ReplicatedDatabase, faults: Iterable[Fault], log: Logger) -> None:
    """Inject faults and restore the archive. Logs each fault, and a summary even after a failure."""
    pauses: dict[str, list[float]] = {}
    try:
        for number, fault in enumerate(faults, 1):
            timeline = database.get_newest_primary().timeline
            outcome = inject(database, fault)
            pauses.setdefault(fault.group, []).append(outcome.pause_s)
            # The writers would never fill a segment. Each timeline would then leave one more for pg_rewind to copy.
            if database.get_newest_primary().timeline != timeline:
                database.query("SELECT pg_switch_wal()")
            log(f"{time.strftime('%H:%M:%S')} {number:3} {outcome.description}")
    finally:
        log(f"{'fault':26}count  median pause  longest pause")
        for group, each in sorted(pauses.items()):
            log(f"{group:26}{len(each):5}{statistics.median(each):12.1f} s{max(each):13.1f} s")
    rows = database.check_history()
    log(f"{sum(map(len, pauses.values()))} faults, {rows:,} acknowledged rows, none lost, never two writable primaries")
    database.check_restore()
    log("a restore from the archive has every acknowledged row")


def exit_on_signals() -> None:
    """Make SIGINT, SIGTERM, and SIGHUP raise SystemExit once, so that a second signal can't interrupt the cleanup."""
    numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)

    def leave(number: int, _: object) -> None:
        for each in numbers:
            signal.signal(each, lambda *_: None)
        sys.exit(128 + number)

    for each in numbers:
        signal.signal(each, leave)


def main() -> None:
    """Print each fault, and a summary."""
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.databases", description=__doc__.partition("\n")[0])
    parser.add_argument("--faults", type=int, default=100)
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(1 << 30))
    parser.add_argument("--rootless", action="store_true", help="run the nodes without root and overlay networks")
    parser.add_argument("--minutes", type=float, default=float("inf"), help="start no fault after this time")
    parser.add_argument("--kind", type=Kind, choices=Kind, action="append", help="start each fault with this kind")
    options = parser.parse_args()
    if reason := missing():
        sys.exit(reason)
    exit_on_signals()
    print(f"seed {options.seed}", flush=True)
    deadline = time.monotonic() + 60 * options.minutes
    chosen = zip(range(options.faults), choose_faults(options.seed, options.kind or tuple(Kind)), strict=False)
    faults = (fault for _, fault in chosen if time.monotonic() < deadline)
    with (
        tempfile.TemporaryDirectory(prefix="sbd-") as directory,
        replicated_database(Path(directory), is_rootless=options.rootless) as database,
    ):
        play(database, faults, lambda text: print(text, flush=True))
    print(f"passed with seed {options.seed}", flush=True)


if __name__ == "__main__":
    main()
