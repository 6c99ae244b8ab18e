"""Writes Raft snapshots to disk from a frozen state, loads them at startup, and sends them to lagging members.

A snapshot gets its final name only when it is complete and durable. A corrupt snapshot is never replaced by an empty
state (hazard H12): loading raises DataLoss and the process exits.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

from swarmbus.kit.errors import DataLoss, Outdated
from swarmbus.kit.runtime.files import REAL_DISK, DurableFileSystem
from swarmbus.kit.runtime.interpreter import let_others_run
from swarmbus.kit.state.audit import AuditBlock
from swarmbus.kit.state.state import StateSnapshot
from swarmbus.raft.core.snapshot import CorruptSnapshotError, Head, SnapshotAssembler, encode_parts
from swarmbus.raft.member import encrypted_files

SUFFIX = ".snapshot"
UNSYNCED_BYTES_MAX = 4 << 20
"""The maximum number of bytes to write between syncs, or to free in one step.

This limits how long a snapshot can delay the Raft log's syncs.
"""
_WRITING = ".writing"
_RECEIVING = ".receiving"


class RaftSnapshotStore:
    def __init__(
        self,
        directory: Path,
        data_key: bytes,
        *,
        entropy: Callable[[int], bytes],
        keep_old: int = 0,
        disk: DurableFileSystem = REAL_DISK,
        older_keys: tuple[bytes, ...] = (),
    ) -> None:
        self._disk = disk
        self._directory = directory
        self._data_key = data_key
        self._older_keys = older_keys
        self._entropy = entropy
        self.keep_old = keep_old
        self._readers: Counter[int] = Counter()
        """The number of transfers in progress for each snapshot, by index."""
        self._cleanup_lock = threading.Lock()
        """Serializes the deletion of old snapshots, because one thread may write a snapshot while another installs one
        from the leader.
        """
        for unfinished in (*directory.glob(f"*{_WRITING}"), *directory.glob(f"*{_RECEIVING}")):
            disk.remove(unfinished)

    def newest(self) -> int:
        """Return the index of the newest snapshot, or 0 if there is none."""
        return max((int(path.stem) for path in self._directory.glob(f"*{SUFFIX}")), default=0)

    def size(self, index: int) -> int:
        return self._path(index).stat().st_size

    def load(self, index: int) -> SnapshotAssembler:
        """Return a snapshot's head and state.

        Raises DataLoss if it is incomplete, and FileNotFoundError if a running member has just deleted it.
        """
        path = self._path(index)
        try:
            return _load_snapshot_file(path, self._data_keys)
        except DataLoss:
            if not path.exists():
                raise FileNotFoundError(path) from None
            raise

    def set_encryption_key(self, data_key: bytes) -> None:
        self._older_keys = self._data_keys
        self._data_key = data_key

    @property
    def uses_older_keys(self) -> bool:
        """Whether any snapshot is encrypted with a key other than the current one."""
        return bool(self._older_keys) and any(
            not _can_decrypt_with_key(path, self._data_key) for path in self._directory.glob(f"*{SUFFIX}")
        )

    def write(self, head: Head, frozen: StateSnapshot, audit: Iterable[AuditBlock] = ()) -> None:
        """Write a snapshot, which is durable on return. Runs in a thread."""
        temporary = self._path(head.index).with_suffix(_WRITING)
        self._write_file(temporary, encode_parts(head, frozen, audit))
        self._move_into_place(temporary, head.index)

    def read_chunks(self, index: int, sequence: int) -> Iterator[tuple[int, bytes, bool]]:
        """Yield (sequence, payload, is_last) starting at a sequence number. Yields nothing if the snapshot is gone."""
        path = self._path(index)
        if not path.exists():
            return
        self._readers[index] += 1
        try:
            held: bytes | None = None
            number = -1
            for number, payload in enumerate(encrypted_files.read_payloads(path, self._data_keys)):
                if held is not None and number - 1 >= sequence:
                    yield number - 1, held, False
                held = payload
            if held is not None and number >= sequence:
                yield number, held, True
        finally:
            self._readers[index] -= 1

    def start_receiving(self, index: int) -> IncomingSnapshot:
        path = self._path(index).with_suffix(_RECEIVING)
        return IncomingSnapshot(path, self._data_key, self._entropy(encrypted_files.SALT_BYTES), self._disk)

    def install(self, incoming: IncomingSnapshot, index: int) -> SnapshotAssembler:
        """Verify and install a received snapshot, which is durable on return. Raises DataLoss if it is incomplete."""
        incoming.finish()
        try:
            assembly = _load_snapshot_file(incoming.path, self._data_keys)
        except DataLoss, Outdated:
            self._disk.remove(incoming.path)
            raise
        self._move_into_place(incoming.path, index)
        return assembly

    @property
    def _data_keys(self) -> tuple[bytes, ...]:
        return (self._data_key, *self._older_keys)

    def _move_into_place(self, temporary: Path, index: int) -> None:
        self._disk.replace(temporary, self._path(index))
        self._disk.sync_directory(self._directory)
        with self._cleanup_lock:
            existing = sorted(self._directory.glob(f"*{SUFFIX}"))
            for old in existing[: max(0, len(existing) - 1 - self.keep_old)]:
                if not self._readers[int(old.stem)]:
                    self._delete_gradually(old)

    def _delete_gradually(self, path: Path) -> None:
        """Delete a snapshot by truncating it in steps.

        Freeing a lot of disk space in one step would stall the Raft log's next sync.
        """
        deleting = path.with_suffix(_WRITING)
        self._disk.replace(path, deleting)
        self._disk.sync_directory(self._directory)
        for size in reversed(range(UNSYNCED_BYTES_MAX, deleting.stat().st_size, UNSYNCED_BYTES_MAX)):
            self._disk.truncate(deleting, size)
            let_others_run()
        self._disk.remove(deleting)

    def _write_file(self, path: Path, payloads: Iterable[bytes]) -> None:
        salt = self._entropy(encrypted_files.SALT_BYTES)
        cipher = encrypted_files.FileCipher(self._data_key, salt)
        descriptor = self._disk.create(path)
        try:
            self._disk.write(descriptor, encrypted_files.encode_preamble(encrypted_files.Preamble(0, 0, salt)))
            unsynced = 0
            for sequence, payload in enumerate(payloads):
                self._disk.write(descriptor, cipher.encrypt_frame(sequence, payload))
                unsynced += len(payload)
                if unsynced > UNSYNCED_BYTES_MAX:
                    self._disk.sync(descriptor)
                    unsynced = 0
                let_others_run()
            self._disk.sync(descriptor)
        finally:
            self._disk.close(descriptor)

    def _path(self, index: int) -> Path:
        return self._directory / f"{index:020d}{SUFFIX}"


class IncomingSnapshot:
    """A snapshot that is being received, reencrypted with this node's key."""

    def __init__(self, path: Path, data_key: bytes, salt: bytes, disk: DurableFileSystem) -> None:
        self.path = path
        self._disk = disk
        self.next_sequence = 0
        self._cipher = encrypted_files.FileCipher(data_key, salt)
        self._descriptor = disk.create(path)
        disk.write(self._descriptor, encrypted_files.encode_preamble(encrypted_files.Preamble(0, 0, salt)))

    def write(self, payload: bytes) -> None:
        self._disk.write(self._descriptor, self._cipher.encrypt_frame(self.next_sequence, payload))
        self.next_sequence += 1

    def finish(self) -> None:
        """Sync and close the file."""
        self._disk.sync(self._descriptor)
        self.close()

    def discard(self) -> None:
        self.close()
        self._disk.remove(self.path)

    def close(self) -> None:
        """Close the file. Idempotent."""
        if self._descriptor >= 0:
            self._disk.close(self._descriptor)
            self._descriptor = -1


def _can_decrypt_with_key(path: Path, data_key: bytes) -> bool:
    try:
        next(encrypted_files.read_payloads(path, (data_key,)), None)
    except DataLoss:
        return False
    return True


def _load_snapshot_file(path: Path, data_keys: Sequence[bytes]) -> SnapshotAssembler:
    assembly = SnapshotAssembler()
    try:
        for payload in encrypted_files.read_payloads(path, data_keys):
            assembly.add_payload(payload)
    except CorruptSnapshotError as error:
        raise DataLoss(f"{path} is not a valid snapshot: {error}; {encrypted_files.RECOVERY_HINT}") from error
    if not assembly.whole:
        raise DataLoss(f"{path} is truncated; {encrypted_files.RECOVERY_HINT}")
    return assembly
