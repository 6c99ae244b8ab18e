"""Tests the store's data keys: creation, encryption, rotation after plaintext storage, and removal of unused keys."""

from __future__ import annotations

import os
from collections.abc import Callable
from itertools import count
from pathlib import Path

import pytest

from swarmbus.kit.errors import DataLoss, FailedPrecondition
from swarmbus.kit.runtime.encrypted_key_file import KEYS_MAX, is_encrypted
from swarmbus.raft.core.entries import NO_OP, Entry
from swarmbus.raft.core.members import MembershipConfiguration
from swarmbus.raft.core.snapshot import Head
from swarmbus.raft.core.state_machine import ReplicatedStateMachine
from swarmbus.raft.member.log import Log
from swarmbus.raft.shell.keys import DataKeyFile
from swarmbus.raft.shell.recovery import recover_raft_state
from swarmbus.raft.shell.snapshots import RaftSnapshotStore

UNLOCK = b"u" * 32
NEXT = b"v" * 32


def entropy() -> Callable[[int], bytes]:
    """Return an entropy source that never repeats."""
    numbers = count(1)
    return lambda size: next(numbers).to_bytes(size, "big")


def load_key_file(path: Path, source: Callable[[int], bytes], *unlock_keys: bytes) -> DataKeyFile:
    key = DataKeyFile(path, source, unlock_keys=unlock_keys)
    key.load()
    return key


def test_key_file_is_encrypted_from_creation_with_autolock(tmp_path: Path) -> None:
    path, source = tmp_path / "data.key", entropy()
    key = load_key_file(path, source, UNLOCK)
    assert is_encrypted(path.read_bytes())
    assert key.newest_key not in path.read_bytes()
    assert load_key_file(path, source, UNLOCK).newest_key == key.newest_key
    assert load_key_file(path, source, NEXT, UNLOCK).newest_key == key.newest_key, (
        "the previous unlock key must also be tried"
    )
    for wrong in ((), (NEXT,)):
        before = path.read_bytes()
        with pytest.raises(FailedPrecondition):
            load_key_file(path, source, *wrong)
        assert path.read_bytes() == before


def test_data_key_is_rotated_only_when_enabling_autolock_on_unencrypted_key(tmp_path: Path) -> None:
    path, source = tmp_path / "data.key", entropy()
    key = load_key_file(path, source)
    exposed_key = key.newest_key
    assert key.encrypt_with_unlock_key(UNLOCK), "a new data key must be generated"
    assert key.older_keys == (exposed_key,)
    sealed = key.newest_key
    assert not key.encrypt_with_unlock_key(NEXT), "a new unlock key must only re-encrypt the data key"
    assert not key.encrypt_with_unlock_key(b""), "disabling autolock must not generate a data key"
    assert (key.newest_key, key.older_keys) == (sealed, (exposed_key,))
    again = load_key_file(path, source)
    assert (again.newest_key, again.older_keys) == (sealed, (exposed_key,))
    again.discard_older_keys()
    assert load_key_file(path, source).older_keys == ()
    assert path.read_bytes() == sealed


def test_repeatedly_toggling_autolock_retains_limited_number_of_data_keys(tmp_path: Path) -> None:
    path, source = tmp_path / "data.key", entropy()
    key = load_key_file(path, source)
    for _ in range(2 * KEYS_MAX):
        key.encrypt_with_unlock_key(UNLOCK)
        key.encrypt_with_unlock_key(b"")
    again = load_key_file(path, source)
    assert len(again.older_keys) == KEYS_MAX - 1
    assert again.newest_key == key.newest_key


def entry(index: int) -> Entry:
    return Entry(NO_OP, index, 1)


@pytest.mark.parametrize("crash_after", ["the file", "the switch", "one entry", "the snapshot"])
def test_store_is_readable_after_crash_during_key_rotation(tmp_path: Path, crash_after: str) -> None:
    source = entropy()
    keys = DataKeyFile(tmp_path / "data.key", source)
    recovered = recover_raft_state(tmp_path, keys, source)
    log, snapshots = recovered.log, recovered.snapshots
    for index in range(1, 6):
        log.append(entry(index))
    log.sync()
    snapshots.write(Head(3, 1, 0, MembershipConfiguration()), recovered.machine.state.take_snapshot())
    exposed_key = keys.newest_key
    last = 5

    keys.encrypt_with_unlock_key(UNLOCK)
    if crash_after != "the file":
        log.set_encryption_key(keys.newest_key)
        snapshots.set_encryption_key(keys.newest_key)
        assert snapshots.uses_older_keys
    if crash_after in {"one entry", "the snapshot"}:
        log.append(entry(6))
        log.sync()
        last = 6
        assert log.uses_older_keys
    if crash_after == "the snapshot":
        log.set_commit_index(6)
        snapshots.write(
            Head(index=6, term=1, version=0, configuration=MembershipConfiguration()),
            ReplicatedStateMachine().state.take_snapshot(),
        )
        log.delete_segment_files(log.compact(6, keep=0, keep_bytes=0))
        assert not log.uses_older_keys
        assert not snapshots.uses_older_keys
        keys.discard_older_keys()
    again = DataKeyFile(tmp_path / "data.key", source, unlock_keys=(UNLOCK,))
    read = recover_raft_state(tmp_path, again, source)
    assert read.log.entries.last_index == last
    assert again.newest_key != exposed_key
    if crash_after == "the snapshot":
        assert again.older_keys == ()
        with pytest.raises(DataLoss):
            Log(tmp_path / "log", exposed_key, entropy=os.urandom)
        with pytest.raises(DataLoss):
            RaftSnapshotStore(tmp_path / "snapshots", exposed_key, entropy=os.urandom).load(6)
    else:
        assert again.older_keys == (exposed_key,)
        assert read.log.uses_older_keys
