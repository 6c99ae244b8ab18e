"""The Raft log: the entries in memory, and the encrypted segment files that store them with group commit.

Each iteration of the member's loop does one write and one fdatasync. No message that depends on a record is sent before
``sync`` returns. At startup, an incomplete final write is truncated. Damage anywhere else is an error, and the files
are left unchanged.

Invariants: ``Log.membership`` matches the membership entries in the log, and no entry that the snapshot covers is
needed.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from msgspec import Struct

from swarmbus.kit.errors import DataLoss
from swarmbus.kit.runtime.files import REAL_DISK, DurableFileSystem
from swarmbus.raft.core import frames, records
from swarmbus.raft.core.commands import decode_membership_change
from swarmbus.raft.core.entries import Entry
from swarmbus.raft.core.members import MembershipConfiguration, MembershipHistory
from swarmbus.raft.member.encrypted_files import (
    PREAMBLE_BYTES,
    RECOVERY_HINT,
    SALT_BYTES,
    FileCipher,
    Preamble,
    encode_preamble,
    find_decryption_key,
    read_preamble,
)

SEGMENT_BYTES = 16 << 20
"""The size at which a segment is closed."""
ZEROS_BYTES = 256 << 10
"""Under light load, a segment file is extended by this many zero bytes at a time, so that later syncs don't have to
update file metadata.
"""
RESERVE_BYTES = 1 << 20
"""Under heavy load, this much file space is reserved at a time.

It isn't filled with zeros, because that would double the amount written.
"""
LARGE_WRITE_BYTES = 32 << 10
SUFFIX = ".segment"
_NEW = ".new"


class _Segment(Struct):
    path: Path
    number: int
    highest: int
    """The highest entry index in the segment, or 0 if it has no entries."""
    data_key: bytes


class Log:
    """One member's log. Methods other than ``sync`` only update memory and buffer records."""

    def __init__(
        self,
        directory: Path,
        data_key: bytes,
        *,
        entropy: Callable[[int], bytes],
        base: MembershipConfiguration | None = None,
        base_index: int = 0,
        segment_bytes: int = SEGMENT_BYTES,
        disk: DurableFileSystem = REAL_DISK,
        older_keys: tuple[bytes, ...] = (),
    ) -> None:
        """Load the existing log. New files are encrypted with ``data_key``. Raises DataLoss if the log is damaged."""
        self._disk = disk
        self._directory = directory
        self._data_key = data_key
        self._older_keys = older_keys
        self._entropy = entropy
        self._segment_bytes = segment_bytes
        self._segments: list[_Segment] = []
        self._sequence = 0
        self._buffer: list[bytes] = []
        self._descriptor = -1
        self._cipher: FileCipher | None = None
        self.size = 0
        """Bytes written to the newest file, excluding the reserved space after them."""
        self._reserved = 0
        self._is_broken = False
        recovered = self._replay_segments()
        self.is_new = not self._segments
        """Whether no file existed, which means that the log was never synced."""
        self.entries = recovered.entries
        self.term = recovered.term
        self.vote = recovered.vote
        self._commit = min(recovered.commit, self.entries.last_index)
        self._commit_written = self._commit
        self.membership = MembershipHistory(base or MembershipConfiguration(), base_index)
        for entry in self.entries.items:
            self._track_membership_change(entry)

    # -- reading

    @property
    def commit_index(self) -> int:
        return self._commit

    @property
    def uses_older_keys(self) -> bool:
        """Whether any file is encrypted with a previous data key."""
        return any(segment.data_key != self._data_key for segment in self._segments)

    # -- modifying the log

    def set_encryption_key(self, data_key: bytes) -> None:
        """Encrypt with a new key, starting with the next sync."""
        self._older_keys = (self._data_key, *self._older_keys)
        self._data_key = data_key

    def append(self, entry: Entry) -> None:
        self.entries.append(entry)
        self._track_membership_change(entry)
        self._buffer.append(records.encode_entry(entry))

    def truncate_from(self, index: int) -> None:
        """Delete the entry at ``index`` and all later entries, which conflict with the leader's."""
        assert index > self._commit, f"entry {index} is committed"
        if index <= self.entries.last_index:
            self.entries.truncate_from(index)
            self.membership.truncate_from(index)
            self._buffer.append(records.encode_truncation(index))

    def set_term(self, term: int, vote: str | None) -> None:
        if (term, vote) != (self.term, self.vote):
            self.term, self.vote = term, vote
            self._buffer.append(records.encode_hard_state(term, vote))

    def set_commit_index(self, index: int) -> None:
        """Update the commit index. It is written to disk with the next record."""
        self._commit = max(self._commit, index)

    def reset_to_snapshot(self, index: int, term: int, configuration: MembershipConfiguration) -> None:
        """Restart the log after an installed snapshot. The change is durable on return."""
        self.entries.reset_to_snapshot(index, term)
        self.membership = MembershipHistory(configuration, index)
        self._commit = index
        self._buffer = [records.encode_snapshot_reset(index, term)]
        old, self._segments = self._segments, []
        self._close_segment()
        self.sync()
        for segment in old:
            self._disk.remove(segment.path)
        self._disk.sync_directory(self._directory)

    def compact(self, snapshot_index: int, *, keep: int, keep_bytes: int) -> tuple[Path, ...]:
        """Drop the entries that a durable snapshot covers, but keep a limited number of the newest ones for slow
        followers.

        Returns the files that contain only dropped entries. Pass them to ``delete_segment_files``.
        """
        self.membership.compact_through(snapshot_index)
        self.entries.drop_before(self.entries.find_tail_start_index(snapshot_index, keep, keep_bytes))
        obsolete = []
        while len(self._segments) > 1 and self._segments[0].highest < self.entries.first_index:
            obsolete.append(self._segments.pop(0).path)
        return tuple(obsolete)

    def delete_segment_files(self, files: tuple[Path, ...]) -> None:
        """Remove the files that ``compact`` returned, oldest first.

        The removal is synced to disk before this returns, because the files' encryption key may be deleted next. Each
        file takes about ten milliseconds, so call this in a thread.
        """
        for path in files:
            self._disk.remove(path)
        # Without the sync, a power failure can restore a file whose key is gone, and the manager can't open its log.
        if files:
            self._disk.sync_directory(self._directory)

    def sync(self) -> None:
        """Write and sync the buffered records. Raises OSError if that fails, after which the log must not be used."""
        if not self._buffer:
            return
        assert not self._is_broken, "an earlier write to this log failed"
        self._is_broken = True
        if self._descriptor < 0 or self.size >= self._segment_bytes or self._segments[-1].data_key != self._data_key:
            self._open_segment()
        if self._commit_written != self._commit:
            self._buffer.append(records.encode_commit_index(self._commit))
            self._commit_written = self._commit
        buffer, self._buffer = self._buffer, []
        for payload in records.batch_into_frame_payloads(buffer):
            self._write_frame(payload)
            self._disk.sync(self._descriptor)
        self._segments[-1].highest = max(self._segments[-1].highest, self.entries.last_index)
        self._is_broken = False

    def close(self) -> None:
        """Sync the log, unless a write has failed, and close the file. Idempotent."""
        if not self._is_broken:
            self.sync()
        self._close_segment()

    # -- files

    def _write_frame(self, payload: bytes) -> None:
        assert self._cipher is not None
        data = self._cipher.encrypt_frame(self._sequence, payload)
        self.size += len(data)
        self._disk.write(self._descriptor, data)
        if self.size > self._reserved:
            is_large = len(data) >= LARGE_WRITE_BYTES
            self._reserved = self.size + (RESERVE_BYTES if is_large else ZEROS_BYTES)
            self._disk.preallocate(self._descriptor, self._reserved, with_zeros=not is_large)
        self._sequence += 1

    def _open_segment(self) -> None:
        """Atomically and durably create a segment file that starts with the current term, vote, and commit index."""
        self._close_segment()
        number = self._next_segment_number()
        path = self._directory / f"{number:012d}{SUFFIX}"
        temporary = path.with_suffix(_NEW)
        head = Preamble(number, self._sequence, self._entropy(SALT_BYTES))
        self._cipher = FileCipher(self._data_key, head.salt)
        self._descriptor = self._disk.create(temporary)
        self._disk.write(self._descriptor, encode_preamble(head))
        self.size = PREAMBLE_BYTES
        self._reserved = 0
        self._write_frame(records.encode_hard_state(self.term, self.vote) + records.encode_commit_index(self._commit))
        self._disk.sync(self._descriptor)
        self._disk.replace(temporary, path)
        self._disk.sync_directory(self._directory)
        self._segments.append(_Segment(path, number, 0, self._data_key))

    def _next_segment_number(self) -> int:
        numbers = [int(path.stem) for path in self._directory.glob(f"*{SUFFIX}")]
        return max(numbers, default=0) + 1

    def _close_segment(self) -> None:
        if self._descriptor >= 0:
            self._disk.release_preallocated(self._descriptor, self.size)
            self._disk.close(self._descriptor)
            self._descriptor = -1

    # -- recovery

    def _replay_segments(self) -> records.Recovered:
        for unfinished in self._directory.glob(f"*{_NEW}"):
            self._disk.remove(unfinished)
        recovered = records.Recovered()
        paths = sorted(self._directory.glob(f"*{SUFFIX}"))
        for path in paths:
            self._read_segment(path, recovered, last=path == paths[-1])
        return recovered

    def _read_segment(self, path: Path, recovered: records.Recovered, *, last: bool) -> None:
        data = path.read_bytes()
        head = read_preamble(data, path)
        if self._segments and (head.number, head.first_sequence) != (self._segments[-1].number + 1, self._sequence):
            raise DataLoss(f"{path}: the log has a gap before this file; {RECOVERY_HINT}")
        scan = frames.scan_frames(data, PREAMBLE_BYTES, head.first_sequence)
        is_torn = bool(data[scan.end :].strip(b"\0"))
        if scan.damaged or (is_torn and not last):
            raise DataLoss(f"{path} is damaged at byte {scan.end}; {RECOVERY_HINT}")
        first = scan.frames[0] if scan.frames else None
        segment = _Segment(
            path, head.number, 0, find_decryption_key((self._data_key, *self._older_keys), head.salt, first)
        )
        cipher = FileCipher(segment.data_key, head.salt)
        for frame in scan.frames:
            try:
                segment.highest = max(segment.highest, recovered.replay_frame(cipher.open(frame, path)))
            except records.CorruptRecordError as error:
                raise DataLoss(f"{path}: frame {frame.sequence} is invalid ({error}); {RECOVERY_HINT}") from error
        if is_torn:
            self._disk.truncate(path, scan.end)
        if last:
            # Flush the last segment to disk. Some of its frames may be only in the page cache, if the previous process
            # exited between a write and its sync or if the sync failed.
            # Without this sync, a later power failure loses entries that this member has since acknowledged.
            self._disk.sync_existing_file(path)
        self._segments.append(segment)
        self._sequence = head.first_sequence + len(scan.frames)

    def _track_membership_change(self, entry: Entry) -> None:
        change = decode_membership_change(entry)
        if change is not None:
            self.membership.append(entry.index, change)
