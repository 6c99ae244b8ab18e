"""Queues transactions for group commit: each loop iteration appends the queued transactions as one entry.

Batching needs no timer, because the next batch accumulates while the current entry is being synced. The queue has a
size limit in bytes.
"""

from __future__ import annotations

from collections import deque

from swarmbus.kit.state.transaction import Transaction

QUEUE_BYTES_MAX = 64 << 20
"""A proposal that would exceed this size is rejected with ResourceExhausted."""
ENTRY_BYTES_MAX = 1 << 20
"""The maximum size of a batch. A single transaction can be larger, up to its own limit."""
IN_FLIGHT_MAX = 8
"""The maximum number of uncommitted entries that this member can have in flight.

Further transactions wait in the queue, so that they don't delay heartbeats.
"""
_OP_BYTES = 48
"""The approximate size of an operation, excluding its object."""


def estimate_transaction_size(transaction: Transaction) -> int:
    size = len(transaction.client)
    for op in transaction.ops:
        size += _OP_BYTES + len(op.id) + len(op.object)
    return size


class ProposalQueue:
    """A FIFO queue of proposed transactions, with a size limit in bytes."""

    def __init__(self, bytes_max: int = QUEUE_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._waiting: deque[tuple[Transaction, int]] = deque()
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._waiting)

    def put(self, transaction: Transaction, size: int) -> bool:
        """Queue a transaction of approximately ``size`` bytes. Return False if the queue is full."""
        if self._waiting and self._bytes + size > self._bytes_max:
            return False
        self._waiting.append((transaction, size))
        self._bytes += size
        return True

    def next_batch(self, bytes_max: int = ENTRY_BYTES_MAX) -> list[Transaction]:
        taken: list[Transaction] = []
        total = 0
        while self._waiting and (not taken or total + self._waiting[0][1] <= bytes_max):
            transaction, size = self._waiting.popleft()
            taken.append(transaction)
            total += size
        self._bytes -= total
        return taken

    def clear(self) -> list[Transaction]:
        taken = [transaction for transaction, _ in self._waiting]
        self._waiting.clear()
        self._bytes = 0
        return taken
