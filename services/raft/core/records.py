"""Encodes the records that are stored in the Raft log's frames, and replays them to recover the entries, term, and
vote.

Each log segment starts with the current term and vote (the hard state), so older segments can be deleted without losing
them.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from enum import IntEnum

from msgspec import Struct, field

from swarmbus.raft.core.entries import Entry, InMemoryLog

PAYLOAD_BYTES = 8 << 20
"""The maximum payload size of a frame. A record that would exceed it starts a new frame."""


class LogRecordKind(IntEnum):
    ENTRY = 1
    HARD_STATE = 2
    CUT = 3
    COMMIT = 4
    RESET = 5


_HEAD = struct.Struct("<BI")
_PAIR = struct.Struct("<QQ")
_ONE = struct.Struct("<Q")


def encode_entry(item: Entry) -> bytes:
    return _encode_record(LogRecordKind.ENTRY, _PAIR.pack(item.index, item.term) + item.command)


def encode_hard_state(term: int, vote: str | None) -> bytes:
    return _encode_record(LogRecordKind.HARD_STATE, _ONE.pack(term) + (vote or "").encode())


def encode_truncation(index: int) -> bytes:
    """Record that the log was truncated: the entry at ``index`` and all later entries are deleted."""
    return _encode_record(LogRecordKind.CUT, _ONE.pack(index))


def encode_commit_index(index: int) -> bytes:
    """Return a record of the commit index.

    The stored index is only a hint: it can lag the true value but never exceeds it.
    """
    return _encode_record(LogRecordKind.COMMIT, _ONE.pack(index))


def encode_snapshot_reset(index: int, term: int) -> bytes:
    """Record that the log restarts after an installed snapshot."""
    return _encode_record(LogRecordKind.RESET, _PAIR.pack(index, term))


def batch_into_frame_payloads(items: list[bytes]) -> Iterator[bytes]:
    """Join records into payloads of frames; each frame must be durable before the next one is written."""
    start = size = 0
    for end, item in enumerate(items):
        if size and size + len(item) > PAYLOAD_BYTES:
            yield b"".join(items[start:end])
            start, size = end, 0
        size += len(item)
    if size:
        yield b"".join(items[start:])


class CorruptRecordError(Exception):
    """A frame has valid checksums but invalid content, because another program wrote it or because of a bug."""


class Recovered(Struct):
    entries: InMemoryLog = field(default_factory=InMemoryLog)
    term: int = 0
    vote: str | None = None
    commit: int = 0

    def replay_frame(self, payload: bytes) -> int:
        """Apply one frame's records, and return their highest entry index, or 0 if there are no entries."""
        offset, highest = 0, 0
        while offset < len(payload):
            try:
                kind, length = _HEAD.unpack_from(payload, offset)
                body = payload[offset + _HEAD.size : offset + _HEAD.size + length]
                if len(body) != length:
                    raise CorruptRecordError(f"a Raft log record of {length} bytes is truncated")
                highest = max(highest, self._apply_record(LogRecordKind(kind), body))
            except (struct.error, ValueError) as error:
                raise CorruptRecordError(str(error)) from error
            offset += _HEAD.size + length
        return highest

    def _apply_record(self, kind: LogRecordKind, body: bytes) -> int:
        match kind:
            case LogRecordKind.ENTRY:
                index, term = _PAIR.unpack_from(body)
                if self.entries.items and index != self.entries.last_index + 1:
                    raise CorruptRecordError(
                        f"the Raft log is not consecutive: entry {index} follows entry {self.entries.last_index}"
                    )
                self.entries.append(Entry(body[_PAIR.size :], index, term))
                return int(index)
            case LogRecordKind.HARD_STATE:
                (self.term,) = _ONE.unpack_from(body)
                self.vote = body[_ONE.size :].decode() or None
            case LogRecordKind.CUT:
                self.entries.truncate_from(_ONE.unpack(body)[0])
            case LogRecordKind.COMMIT:
                self.commit = max(self.commit, _ONE.unpack(body)[0])
            case LogRecordKind.RESET:
                self.entries.reset_to_snapshot(*_PAIR.unpack(body))
                return self.entries.last_index
        return 0


def _encode_record(kind: LogRecordKind, body: bytes) -> bytes:
    return _HEAD.pack(kind, len(body)) + body
