"""Decides when to take a snapshot, and compacts the Raft log afterward.

A thread writes the snapshot from an immutable copy of the state (hazard H17). While any data is still encrypted with an
older data key, a snapshot is taken as soon as there is a new entry, and all earlier entries and snapshots are deleted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

from swarmbus.kit.model.cluster_specs import RaftConfig
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.telemetry.metrics import RAFT_SNAPSHOT
from swarmbus.raft.shell.audit import iter_all_audit_blocks
from swarmbus.raft.shell.keys import DataKeyFile
from swarmbus.raft.shell.run_loop import Driver
from swarmbus.raft.shell.snapshots import RaftSnapshotStore

APPLY_LAG_MAX = 8
"""The maximum number of committed but unapplied entries at which a snapshot can be taken.

A member that lags further is replaying a long log, and finishes the replay first.
"""
RECEIVER_RETENTION_FACTOR = 4
"""While a member is receiving a snapshot, the log can grow to this multiple of its normal size limit to retain the
entries that the member needs next.
"""
RETENTION_BYTES_MIN = 4 << 20
"""The minimum number of bytes of log entries or watch changes to retain. This amount of memory is negligible."""
SNAPSHOT_INTERVAL_MIN_S = 60.0
"""The minimum interval between snapshots that are taken because the log has outgrown the last snapshot.

Under heavy load, the configured entry and size limits trigger snapshots soon enough.
"""


def retention_bytes(whole_bytes: int) -> int:
    """Return the number of bytes of log entries or watch changes to retain for a state of ``whole_bytes`` bytes.

    Retaining more isn't useful, because the full state would be smaller than the changes.
    """
    return max(RETENTION_BYTES_MIN, 2 * whole_bytes)


def is_snapshot_worthwhile(log_bytes: int, snapshot_bytes: int, elapsed_s: float) -> bool:
    """Return whether the log has grown enough to justify a snapshot."""
    return elapsed_s >= SNAPSHOT_INTERVAL_MIN_S and log_bytes >= retention_bytes(snapshot_bytes)


class LogCompactor:
    def __init__(
        self,
        driver: Driver,
        snapshots: RaftSnapshotStore,
        keys: DataKeyFile,
        *,
        last_index: int,
        log_bytes: int,
        log_needed_from: Callable[[], int | None],
    ) -> None:
        """``log_needed_from`` returns the log index that a member that is receiving a snapshot needs next, if there is
        one.
        """
        self._driver = driver
        self._log_needed_from = log_needed_from
        self._member = driver.member
        self._snapshots = snapshots
        self._keys = keys
        self._last_index = last_index
        self._log_bytes = log_bytes
        self._log = Log("snapshots")
        entries = driver.member.log.entries
        self._retained_bytes = sum(len(entry.command) for entry in entries.get_range(entries.first_index, last_index))
        self._snapshot_bytes = snapshots.size(last_index) if last_index else 0
        self._resize_watch_buffer()
        self._taken_at = driver.member.clock.monotonic()

    async def run(self) -> None:
        while True:
            await self._driver.until(self._is_snapshot_due)
            await self._take_snapshot()

    @property
    def _raft_config(self) -> RaftConfig:
        cluster = self._member.machine.state.cluster
        return RaftConfig() if cluster is None else cluster.spec.raft

    def _is_snapshot_due(self) -> bool:
        behind = self._member.machine.applied_index - max(self._last_index, self._member.installed_index)
        if behind <= 0 or self._member.commit_index - self._member.machine.applied_index > APPLY_LAG_MAX:
            return False
        if self._keys.older_keys:
            return True
        grown = self._member.log.entries.bytes - self._retained_bytes
        if behind >= self._raft_config.snapshot_interval or grown >= self._log_bytes:
            return True
        return is_snapshot_worthwhile(grown, self._snapshot_bytes, self._member.clock.monotonic() - self._taken_at)

    async def _take_snapshot(self) -> None:
        head = self._member.build_snapshot_header()
        frozen = self._member.machine.state.take_snapshot()
        audit = iter_all_audit_blocks(self._member.machine.audit_log.freeze())
        retiring_keys = bool(self._keys.older_keys)
        self._snapshots.keep_old = 0 if retiring_keys else self._raft_config.keep_old_snapshots
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        await asyncio.to_thread(self._snapshots.write, head, frozen, audit)
        RAFT_SNAPSHOT.observe(loop.time() - started_at)
        self._last_index = head.index
        gone = self._compact_log(head.index, retiring_keys=retiring_keys)
        await asyncio.to_thread(self._member.log.delete_segment_files, gone)
        self._retained_bytes = self._member.log.entries.bytes
        # Use the size of the newest snapshot, because one from the leader might have arrived in the meantime.
        self._snapshot_bytes = self._snapshots.size(self._snapshots.newest())
        self._taken_at = self._member.clock.monotonic()
        self._resize_watch_buffer()
        self._log.info("Raft snapshot written", index=head.index, version=head.version)
        if self._keys.older_keys and not (self._member.log.uses_older_keys or self._snapshots.uses_older_keys):
            self._keys.discard_older_keys()
            self._log.info("unused Raft encryption keys removed")

    def _resize_watch_buffer(self) -> None:
        """Limit the buffer of changes for watchers, based on the size of the state.

        A watcher that falls behind the buffer reads the full state instead. That doesn't include the audit log, so its
        size is subtracted.
        """
        machine = self._member.machine
        machine.ring.set_target_size(retention_bytes(max(0, self._snapshot_bytes - machine.audit_log.bytes)))

    def _compact_log(self, index: int, *, retiring_keys: bool) -> tuple[Path, ...]:
        """Compact the log up to a snapshot, except for the entries that slow followers need.

        Return the files to remove.
        """
        keep, keep_bytes = self._raft_config.log_entries_for_slow_followers, self._log_bytes // 2
        needed_from = self._log_needed_from()
        if retiring_keys:
            keep = 0
        elif needed_from is not None and index - needed_from > keep:
            keep, keep_bytes = index - needed_from, self._log_bytes * RECEIVER_RETENTION_FACTOR
        return self._member.log.compact(index, keep=keep, keep_bytes=keep_bytes)
