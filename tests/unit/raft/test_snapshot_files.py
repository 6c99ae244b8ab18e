"""Tests that old snapshots are deleted gradually, not during a transfer, and without errors for concurrent readers."""

from __future__ import annotations

import os
import threading
from pathlib import Path

import pytest

from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Node
from swarmbus.kit.runtime.files import DurableFileSystem
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import Transaction, create
from swarmbus.raft.core.members import MembershipConfiguration
from swarmbus.raft.core.snapshot import Head
from swarmbus.raft.shell.snapshots import UNSYNCED_BYTES_MAX, RaftSnapshotStore
from tests.support.waiting import scaled


class WatchedDisk(DurableFileSystem):
    """Records the largest amount of space that was freed in one operation."""

    def __init__(self) -> None:
        self.max_freed_bytes = 0

    def truncate(self, path: Path, size: int) -> None:
        self._note(path.stat().st_size - size)
        super().truncate(path, size)

    def remove(self, path: Path) -> None:
        self._note(path.stat().st_size)
        super().remove(path)

    def _note(self, size: int) -> None:
        self.max_freed_bytes = max(self.max_freed_bytes, size)


def filled(objects: int) -> StoreState:
    state = StoreState()
    for number in range(objects):
        node = Node(id=NodeId(f"n{number}"), remote_addr="x" * (1 << 20))
        state.apply(Transaction(client="c", sequence=number, at=1.0, ops=(create(node),)))
    return state


def write(snapshots: RaftSnapshotStore, state: StoreState, *indexes: int) -> None:
    for index in indexes:
        snapshots.write(Head(index, 1, state.version, MembershipConfiguration()), state.take_snapshot())


def test_large_snapshot_is_deleted_incrementally(tmp_path: Path) -> None:
    disk = WatchedDisk()
    snapshots = RaftSnapshotStore(tmp_path, bytes(32), entropy=bytes, disk=disk)
    write(snapshots, filled(10), 5, 6)
    assert [path.stem for path in tmp_path.iterdir()] == [f"{6:020d}"]
    assert 0 < disk.max_freed_bytes <= UNSYNCED_BYTES_MAX


def test_snapshot_being_transferred_is_not_deleted_when_newer_one_is_written(tmp_path: Path) -> None:
    snapshots = RaftSnapshotStore(tmp_path, bytes(32), entropy=bytes)
    state = filled(10)
    write(snapshots, state, 5)
    chunks = snapshots.read_chunks(5, 0)
    first = next(chunks)
    write(snapshots, state, 6)
    sent = [first, *chunks]
    assert [number for number, _, _ in sent] == list(range(len(sent)))
    assert [last for _, _, last in sent].index(True) == len(sent) - 1
    write(snapshots, state, 7)
    assert [path.stem for path in tmp_path.iterdir()] == [f"{7:020d}"]


def test_snapshot_deleted_during_read_is_reported_as_missing_instead_of_corrupt(tmp_path: Path) -> None:
    snapshots = RaftSnapshotStore(tmp_path, bytes(32), entropy=bytes)
    write(snapshots, filled(1), 5)
    (path,) = tmp_path.iterdir()
    content = path.read_bytes()
    path.unlink()
    os.mkfifo(path)

    def drop() -> None:
        with path.open("wb") as pipe:
            pipe.write(content[: len(content) // 2])
            path.unlink()

    dropping = threading.Thread(target=drop)
    dropping.start()
    with pytest.raises(FileNotFoundError):
        snapshots.load(5)
    dropping.join(scaled(10))
