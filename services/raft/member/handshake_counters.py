"""Stores the counters that Raft members exchange when they connect, which reveal a member with stale state.

See ``core.stale_state_detection``.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from swarmbus.kit.runtime.files import REAL_DISK, DurableFileSystem
from swarmbus.raft.core.stale_state_detection import HandshakeCounter, HandshakeCounters

NAME = "meetings"


class StoredCounters(msgspec.Struct, frozen=True):
    """The content of the handshake counter file."""

    incarnation: str
    meetings: dict[str, HandshakeCounter]
    is_older: bool = False


class CounterFile:
    """Loads and stores a member's handshake counters."""

    def __init__(self, directory: Path, incarnation: str, disk: DurableFileSystem = REAL_DISK) -> None:
        """Load the counters. A missing or invalid file counts as empty, and peers then detect that the member is stale."""
        self._path = directory / NAME
        self._disk = disk
        self.counters = HandshakeCounters(incarnation)
        try:
            stored = msgspec.json.decode(self._path.read_bytes(), type=StoredCounters)
        except FileNotFoundError, msgspec.MsgspecError, UnicodeDecodeError:
            return
        if stored.incarnation == incarnation:
            self.counters = HandshakeCounters(incarnation, stored.meetings, is_older=stored.is_older)

    def reset_for_new_incarnation(self, incarnation: str) -> None:
        """Reset the handshake counters, because the member has a new incarnation (log directory ID)."""
        self.counters = HandshakeCounters(incarnation)

    def sync(self) -> None:
        """Write the counters to disk before they are sent. Raises OSError if the write fails."""
        counters = self.counters
        if counters.must_be_written:
            stored = StoredCounters(counters.me, counters.get_counters_to_persist(), counters.is_older)
            self._disk.write_atomic(self._path, msgspec.json.encode(stored))
            counters.mark_persisted()
