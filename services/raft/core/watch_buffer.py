"""Buffers recently committed changes, so that watchers can resume from an earlier state version.

The changes of one transaction are called a step. A watcher that lags behind the oldest step must resynchronize.
"""

from __future__ import annotations

from collections import deque

from swarmbus.kit.state.transaction import NO_ORIGIN, Origin, StoredObjectChange

RING_BYTES_MAX = 32 << 20
_STEP_BYTES, _CHANGE_BYTES = 350, 250
"""The approximate memory overhead of each buffered transaction, and of each change in addition to its object."""
EVICTIONS_PER_APPEND = 4

Step = tuple[int, tuple[StoredObjectChange, ...], Origin]


class WatchRingBuffer:
    """A ring buffer with the changes of consecutive transactions (steps), ending at the current state version."""

    def __init__(self, bytes_max: int = RING_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._bytes_target = bytes_max
        self._steps: deque[tuple[tuple[StoredObjectChange, ...], Origin, int]] = deque()
        self._bytes = 0
        self._newest = 0

    @property
    def newest_version(self) -> int:
        """The state version after the newest buffered transaction."""
        return self._newest

    @property
    def oldest_resumable_version(self) -> int:
        """The lowest version from which a watcher can resume."""
        return self._newest - len(self._steps)

    def reset_to_version(self, version: int) -> None:
        """Empty the buffer, because the whole state was replaced with one that has this version."""
        self._steps.clear()
        self._bytes = 0
        self._newest = version

    def append(self, version: int, changes: tuple[StoredObjectChange, ...], origin: Origin = NO_ORIGIN) -> None:
        assert version == self._newest + 1, f"step {version} after {self._newest}"
        size = _STEP_BYTES
        for change in changes:
            size += _CHANGE_BYTES + len(change.object)
        self._steps.append((changes, origin, size))
        self._bytes += size
        self._newest = version
        if self._bytes > self._bytes_target:
            self._evict()

    def _evict(self) -> None:
        evicted = 0
        while len(self._steps) > 1 and (
            self._bytes > self._bytes_max or (self._bytes > self._bytes_target and evicted < EVICTIONS_PER_APPEND)
        ):
            self._bytes -= self._steps.popleft()[2]
            evicted += 1

    def set_target_size(self, bytes_target: int) -> None:
        """Set a target size in bytes.

        The buffer shrinks a little with each append, because evicting everything in one call would be slow.
        """
        self._bytes_target = min(bytes_target, self._bytes_max)

    def get_transaction_after(self, version: int) -> Step:
        """Return the transaction that follows a state version. The version must be resumable and not the newest."""
        assert self.oldest_resumable_version <= version < self._newest
        changes, origin, _ = self._steps[version - self.oldest_resumable_version]
        return version + 1, changes, origin

    def can_resume_from(self, version: int) -> bool:
        return self.oldest_resumable_version <= version <= self._newest
