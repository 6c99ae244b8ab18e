"""The thresholds at which a disk is low or full."""

from __future__ import annotations

FULL_FRACTION, FULL_BYTES = 0.02, 2 << 30
"""A disk is full when its free space is below both thresholds."""
LOW_FRACTION, LOW_BYTES = 0.1, 20 << 30
"""A disk is low on space when its free space is below both thresholds."""
FULL_INODES, LOW_INODES = 10_000, 200_000
"""The counterparts of ``FULL_BYTES`` and ``LOW_BYTES`` for inodes."""
RECOVERY_FACTOR = 1.5
"""A full disk must have this multiple of the threshold free before the condition clears, so that it doesn't flap."""


def is_disk_full(size_bytes: int, free_bytes: int, *, was_full: bool = False) -> bool:
    threshold = min(FULL_FRACTION * size_bytes, FULL_BYTES)
    return free_bytes < threshold * (RECOVERY_FACTOR if was_full else 1)


def is_disk_low(size_bytes: int, free_bytes: int) -> bool:
    return free_bytes < min(LOW_FRACTION * size_bytes, LOW_BYTES)


def are_inodes_low(inodes: int, free_inodes: int) -> bool:
    return free_inodes < min(LOW_FRACTION * inodes, LOW_INODES)


def are_inodes_exhausted(inodes: int, free_inodes: int, *, was_full: bool) -> bool:
    return free_inodes < min(FULL_FRACTION * inodes, FULL_INODES) * (RECOVERY_FACTOR if was_full else 1)
