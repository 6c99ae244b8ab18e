"""Tests that synced entries survive a power failure, regardless of earlier crashes or disk errors."""

from __future__ import annotations

import contextlib
import os
import random
from collections.abc import Callable
from pathlib import Path

import pytest

from swarmbus.kit.errors import DataLoss
from swarmbus.kit.state.state import StoreState
from swarmbus.raft.core.entries import NO_OP, Entry
from swarmbus.raft.core.members import MembershipConfiguration
from swarmbus.raft.core.snapshot import Head, encode_parts
from swarmbus.raft.member.log import Log
from swarmbus.raft.shell.keys import DataKeyFile
from swarmbus.raft.shell.recovery import Recovered, recover_raft_state
from tests.sim.disk import ProcessDied, SimDisk

KEY = bytes(32)


class TornDisk(SimDisk):
    """A disk that loses all unsynced data."""

    def __init__(self) -> None:
        super().__init__(_Lowest())


class _Lowest(random.Random):
    """Always picks the minimum, so that a power failure preserves only the synced data."""

    def random(self) -> float:
        return 0.999

    def randint(self, low: int, high: int) -> int:
        return low

    def randrange(self, start: int, stop: int | None = None, step: int = 1) -> int:
        return 0 if stop is None else start


def _open(directory: Path, disk: SimDisk) -> Log:
    return Log(directory, KEY, entropy=bytes, disk=disk.mount())


def _never() -> None:
    return


def test_unsynced_entry_recovered_after_process_kill_survives_later_power_failure(tmp_path: Path) -> None:
    disk = TornDisk()
    log = _open(tmp_path, disk)
    log.append(Entry(NO_OP, 1, 0))
    log.sync()
    log.append(Entry(NO_OP, 2, 0))
    disk.schedule_power_loss(2, _never)
    with pytest.raises(ProcessDied):
        log.sync()
    restarted = _open(tmp_path, disk)
    assert restarted.entries.last_index == 2, "the page cache must still have the written entry"
    restarted.append(Entry(NO_OP, 3, 0))
    restarted.sync()
    disk.lose_power()
    assert _open(tmp_path, disk).entries.last_index == 3


def test_log_entries_are_rewritten_on_open_in_case_earlier_fsync_failed(tmp_path: Path) -> None:
    log = Log(tmp_path, KEY, entropy=bytes)
    log.append(Entry(NO_OP, 1, 0))
    log.close()
    (path,) = tmp_path.iterdir()
    content = path.read_bytes()
    os.utime(path, (0, 0))
    assert Log(tmp_path, KEY, entropy=bytes).entries.last_index == 1
    assert path.stat().st_mtime > 0
    assert path.read_bytes() == content


def test_power_failure_loses_only_unsynced_entries(tmp_path: Path) -> None:
    disk = TornDisk()
    log = _open(tmp_path, disk)
    log.append(Entry(NO_OP, 1, 0))
    log.sync()
    log.append(Entry(NO_OP, 2, 0))
    disk.schedule_power_loss(2, disk.lose_power)
    with pytest.raises(ProcessDied):
        log.sync()
    assert _open(tmp_path, disk).entries.last_index == 1


def test_deleted_log_segment_with_old_encryption_key_stays_deleted_after_power_failure(tmp_path: Path) -> None:
    disk, key = TornDisk(), bytes(range(32))
    log = _open(tmp_path, disk)
    log.append(Entry(NO_OP, 1, 0))
    log.sync()
    log.set_encryption_key(key)
    log.append(Entry(NO_OP, 2, 0))
    log.sync()
    log.delete_segment_files(log.compact(2, keep=0, keep_bytes=0))
    assert not log.uses_older_keys
    disk.lose_power()
    assert Log(tmp_path, key, entropy=bytes, disk=disk.mount()).entries.first_index == 2


@pytest.mark.parametrize("operations", range(1, 14))
def test_data_key_created_by_killed_process_is_durable(operations: int, tmp_path: Path) -> None:
    disk = TornDisk()
    entropy: Callable[[int], bytes] = random.Random(operations).randbytes

    def start() -> Log:
        mount = disk.mount()
        return recover_raft_state(tmp_path, DataKeyFile(tmp_path / "data.key", entropy, mount), entropy, mount).log

    disk.schedule_power_loss(operations, _never)
    with contextlib.suppress(ProcessDied):
        start()
    disk.cancel_power_loss()
    log = start()
    log.append(Entry(NO_OP, 1, 0))
    log.sync()
    disk.lose_power()
    assert start().entries.last_index == 1


def test_snapshots_are_durable_and_never_replaced_by_incomplete_state(tmp_path: Path) -> None:
    disk, frozen = TornDisk(), StoreState().take_snapshot()

    def restart() -> Recovered:
        disk.lose_power()
        mount = disk.mount()
        return recover_raft_state(tmp_path, DataKeyFile(tmp_path / "data.key", os.urandom, mount), os.urandom, mount)

    def receive(index: int, parts: slice) -> None:
        incoming = recovered.snapshots.start_receiving(index)
        for part in list(encode_parts(Head(index, 2, 0, MembershipConfiguration()), frozen, audit=()))[parts]:
            incoming.write(part)
        recovered.snapshots.install(incoming, index)

    recovered = restart()
    recovered.log.append(Entry(NO_OP, 1, 0))
    recovered.log.sync()
    contents = set()
    for _ in range(2):
        recovered.snapshots.write(Head(1, 0, 0, MembershipConfiguration()), frozen)
        contents |= {path.read_bytes() for path in tmp_path.glob("snapshots/*")}
    assert len(contents) == 2, "each file needs its own salt, or it would reuse nonces"
    recovered = restart()
    assert recovered.machine.applied_index == 1
    receive(9, slice(None))
    with pytest.raises(DataLoss, match="is truncated"):
        receive(12, slice(-1))
    recovered = restart()
    assert (recovered.machine.applied_index, recovered.log.entries.term_at(9)) == (9, 2)
    next(tmp_path.glob("snapshots/*.snapshot")).unlink()
    with pytest.raises(DataLoss, match="no snapshot covers"):
        restart()
