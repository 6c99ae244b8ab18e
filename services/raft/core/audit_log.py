"""The audit log, which records each change, its actor, and its reason, up to a size limit.

Like the cluster state, the audit log is derived from the Raft log, so committing a transaction writes no extra audit
data. It also survives a restart: a snapshot includes the audit records up to its index, and later records are rebuilt
by replaying the Raft log.

The newest records refer to objects that are already in memory. When enough of them accumulate, they are compressed into
blocks (``shell/audit.py``).

Invariant: the records have consecutive state versions, without gaps.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from swarmbus.kit.state.audit import AuditBlock, AuditRecord

BYTES_MAX = 16 << 20
"""The maximum total size of the compressed blocks. The oldest blocks are dropped first."""
LOOSE_MAX = 2_000
"""The number of uncompressed changes at which they are compressed into blocks. Each of them uses at least 600 bytes."""


class FrozenAuditLog(NamedTuple):
    blocks: tuple[AuditBlock, ...] = ()
    loose: tuple[AuditRecord, ...] = ()


class AuditLog:
    """The audit log in memory: the compressed blocks, and the newer records that aren't compressed yet."""

    def __init__(self, blocks: Iterable[AuditBlock] = (), *, bytes_max: int = BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._blocks: deque[AuditBlock] = deque()
        self.bytes = 0
        """The total size of the compressed blocks, in bytes."""
        self._loose: list[AuditRecord] = []
        self._changes = 0
        self._append_and_evict_blocks(blocks)

    @property
    def needs_compression(self) -> bool:
        """Whether enough uncompressed records have accumulated to compress them into blocks."""
        return self._changes >= LOOSE_MAX

    def add(self, record: AuditRecord) -> None:
        self._loose.append(record)
        self._changes += len(record.touched)

    def freeze(self) -> FrozenAuditLog:
        return FrozenAuditLog(tuple(self._blocks), tuple(self._loose))

    def replace_records_with_blocks(self, records: Sequence[AuditRecord], blocks: Iterable[AuditBlock]) -> None:
        """Replace ``records``, which must be the oldest uncompressed records, with the blocks built from them."""
        assert not records or self._loose[len(records) - 1] is records[-1], "packing must not run concurrently"
        del self._loose[: len(records)]
        self._changes -= sum([len(record.touched) for record in records])
        self._append_and_evict_blocks(blocks)

    def _append_and_evict_blocks(self, blocks: Iterable[AuditBlock]) -> None:
        for block in blocks:
            self._blocks.append(block)
            self.bytes += _block_size_bytes(block)
        while self.bytes > self._bytes_max and len(self._blocks) > 1:
            self.bytes -= _block_size_bytes(self._blocks.popleft())


def _block_size_bytes(block: AuditBlock) -> int:
    return len(block.data) + len(block.marks)
