"""Per-client request rate limiting with the leaky bucket algorithm, in one fixed-size table per node.

The gateway's proxy workers share the table's memory without locks, so one of two simultaneous requests may not be
counted. Each client uses 16 bytes: a hash that identifies it, and the time at which its bucket will be empty.

Invariants:

- A client that stays within the rate is never rejected, except at most once after a clock reset.
- If there are more clients than the table holds, entries are evicted. No client is rejected because the table is full.
"""

from __future__ import annotations

import struct
from hashlib import blake2b
from ipaddress import IPv6Address
from mmap import mmap

SLOTS_PER_ROW = 8
"""The number of entries in each row of the hash table. A client hashes to one row, and can use any entry in it."""
_SLOT = struct.Struct("=Qd")
_ROW = struct.Struct("=" + "Qd" * SLOTS_PER_ROW)
ROWS = 1 << 13
TABLE_BYTES = _ROW.size * ROWS
_NETWORK_BITS = 64
"""The prefix length that identifies an IPv6 client, which can choose the remaining bits freely."""
_ROUNDING_S = 1e-6
_MAX_FUTURE_S = 86400.0
"""A timestamp further in the future than this was written before a clock reset."""


class ClientRateLimiter:
    """The rate limit table, stored in ``TABLE_BYTES`` of zero-initialized memory."""

    __slots__ = ("_memory",)

    def __init__(self, memory: bytearray | mmap) -> None:
        self._memory = memory

    def acquire_or_get_delay_s(self, client: str, service: str, now: float, *, per_s: float, burst: int) -> float:
        """Count a request and return 0 if the client is within its limit.

        Otherwise, don't count the request, and return the number of seconds that the client must wait.
        """
        if ":" in client:
            client = f"{int(IPv6Address(client)) >> _NETWORK_BITS:x}:"
        name = int.from_bytes(blake2b(f"{client} {service}".encode(), digest_size=8).digest(), "little")
        row = name % ROWS * _ROW.size
        slots = _ROW.unpack_from(self._memory, row)
        names: tuple[int, ...] = slots[::2]
        times: tuple[float, ...] = slots[1::2]
        if name in names:
            slot = names.index(name)
            owed_s = times[slot] - now
        else:
            slot = min(range(SLOTS_PER_ROW), key=lambda each: times[each] if times[each] < now + _MAX_FUTURE_S else 0.0)
            owed_s = 0.0
        if not 0.0 < owed_s <= burst / per_s + _ROUNDING_S:
            owed_s = 0.0
        wait_s = owed_s - (burst - 1) / per_s
        if wait_s > _ROUNDING_S:
            return wait_s
        _SLOT.pack_into(self._memory, row + slot * _SLOT.size, name, now + owed_s + 1 / per_s)
        return 0.0
