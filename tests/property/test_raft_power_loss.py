"""The store's files survive kills and power failures at any moment: entries and votes that were read or synced are
durable.

A member acts on the contents of its log at startup, so those must not be lost later either. The simulated disk keeps a
random part of the unsynced data, and reverts renames whose directory wasn't synced.
"""

from __future__ import annotations

import random
import tempfile
from pathlib import Path

from hypothesis import given, note
from hypothesis import strategies as st

from swarmbus.raft.core.commands import TRANSACTIONS
from swarmbus.raft.core.entries import NO_OP, Entry
from swarmbus.raft.member.log import Log
from swarmbus.raft.shell.keys import DataKeyFile
from swarmbus.raft.shell.recovery import recover_raft_state
from tests.sim.disk import ProcessDied, SimDisk

RUNS = 8
TURNS = 6
LogState = tuple[tuple[Entry, ...], tuple[int, str | None]]
"""The entries, and the term and vote."""


def log_state(log: Log) -> LogState:
    return tuple(log.entries.items), (log.term, log.vote)


class Host:
    """A member's host, which runs the process repeatedly and tracks what the next run must find."""

    def __init__(self, directory: Path, seed: int) -> None:
        self.directory = directory
        self.rng = random.Random(seed)
        self.disk = SimDisk(self.rng, reserves=False)
        self.durable: LogState = ((), (0, None))
        self.attempted: LogState = self.durable
        """The state that was being written when the process died, which may or may not be present."""

    def run(self) -> None:
        """Start the process, run a few operations, and end it with a kill or a power failure."""
        die = self.rng.choice((lambda: None, self.disk.lose_power))
        self.disk.schedule_power_loss(self.rng.randint(1, self.rng.choice((12, 40))), die)
        try:
            log = self._start()
            for _ in range(TURNS):
                self._turn(log)
        except ProcessDied:
            return
        self.disk.cancel_power_loss()
        if self.rng.random() < 0.5:
            self.disk.lose_power()

    def _start(self) -> Log:
        mount = self.disk.mount()
        keys = DataKeyFile(self.directory / "data.key", self.rng.randbytes, mount)
        log = recover_raft_state(self.directory, keys, self.rng.randbytes, mount).log
        entries, vote = log_state(log)
        assert entries in (self.durable[0], self.attempted[0]), "log entries were lost or reappeared"
        assert vote in (self.durable[1], self.attempted[1]), "a vote was lost"
        self.durable = self.attempted = (entries, vote)
        return log

    def _turn(self, log: Log) -> None:
        for _ in range(self.rng.randint(1, 3)):
            self._change(log)
        self.attempted = log_state(log)
        log.sync()
        self.durable = self.attempted

    def _change(self, log: Log) -> None:
        rng, last = self.rng, log.entries.last_index
        match rng.randrange(5):
            case 0 if last > log.commit_index + 1:
                log.truncate_from(rng.randint(log.commit_index + 1, last))
            case 1:
                log.set_term(log.term + 1, rng.choice((None, "a", "b")))
            case _ if len(log.entries):
                log.append(Entry(TRANSACTIONS + rng.randbytes(rng.randint(0, 100)), last + 1, log.term))
            case _:
                log.append(Entry(NO_OP, 1, 0))
                log.set_commit_index(1)  # a cluster's first entry is never truncated


@given(seed=st.integers(0, 2**32))
def test_synced_raft_entries_and_votes_survive_power_loss(seed: int) -> None:
    note(f"seed {seed}")
    with tempfile.TemporaryDirectory() as directory:
        host = Host(Path(directory), seed)
        for _ in range(RUNS):
            host.run()
        host.disk.cancel_power_loss()
        host._start()
        host.disk.kill()
