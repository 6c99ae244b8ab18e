"""Builds a log and a state machine from a state directory, for a new member, a restart, or a forced new cluster.

Invariants:

- A log that covers the snapshot is never cleared (hazard H2).
- A state that can't be read completely is never replaced by an empty one (H12).
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from msgspec import Struct

from swarmbus.kit.errors import DataLoss
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.runtime.files import REAL_DISK, DurableFileSystem, make_directory
from swarmbus.raft.core.commands import encode_membership
from swarmbus.raft.core.entries import NO_OP, Entry
from swarmbus.raft.core.members import MemberRecord, MembershipChange, MembershipChangeKind
from swarmbus.raft.core.removal import Removal
from swarmbus.raft.core.snapshot import Head, SnapshotAssembler
from swarmbus.raft.core.state_machine import ReplicatedStateMachine
from swarmbus.raft.member.encrypted_files import RECOVERY_HINT
from swarmbus.raft.member.handshake_counters import NAME as MEETINGS
from swarmbus.raft.member.log import Log
from swarmbus.raft.shell.keys import DataKeyFile
from swarmbus.raft.shell.snapshots import RaftSnapshotStore

INCARNATION_BYTES = 12
FORCED = "forced"
"""The name of the file that records that a new cluster was forced.

It prevents a restart with the same settings from forcing another one, which would drop the members that have joined
since.
"""
LAST_FORCED = "last-forced"
"""An empty file whose modification time is when a new cluster was last forced. It is never removed."""


class Recovered(Struct, kw_only=True):
    log: Log
    machine: ReplicatedStateMachine
    snapshots: RaftSnapshotStore
    head: Head | None = None
    """The header of the newest snapshot, or None if there is no snapshot."""

    @property
    def snapshot_index(self) -> int:
        return 0 if self.head is None else self.head.index

    def reset_log_to_snapshot(self) -> None:
        """Reset the log so that it continues after the snapshot."""
        if self.head is not None:
            self.log.reset_to_snapshot(self.head.index, self.head.term, self.head.configuration)


class IncarnationId:
    """A random ID for one period of a node's Raft membership, stored in the file ``incarnation``.

    A node that lost its log or was removed rejoins with a new ID, so that no message that it sent under the old ID is
    trusted.

    Invariant: the file exists only if a log was started, or if this node was about to join other managers.
    """

    def __init__(self, directory: Path, log: Log, node_id: NodeId, entropy: Callable[[int], bytes]) -> None:
        self._path = directory / "incarnation"
        self._entropy = entropy
        self._is_stored = self._path.exists()
        # A missing log must not pass for an empty one. Otherwise, this member votes without the entries that it
        # acknowledged, or an only manager bootstraps an empty cluster.
        self.log_is_lost = log.is_new and (self._is_stored or log.membership.last_index > 0)
        """Whether a log existed, or may have existed, and is now missing."""
        recorded = log.membership.latest.members.get(node_id)
        if self._is_stored and not log.is_new:
            self.value = self._path.read_text().strip()
        elif recorded is not None and not log.is_new:
            self.value = recorded.incarnation
        else:
            self._generate()

    def _generate(self) -> None:
        self._is_stored = False
        self.value = self._entropy(INCARNATION_BYTES).hex()

    def change(self, disk: DurableFileSystem = REAL_DISK) -> None:
        """Generate and store a new ID, so that the node can rejoin as a new member with the same log."""
        self._generate()
        self.store(disk)

    def store(self, disk: DurableFileSystem = REAL_DISK) -> None:
        """Write the incarnation to disk. A bootstrapping member does this after writing its first log entries."""
        if not self._is_stored:
            disk.write_atomic(self._path, self.value.encode())
            self._is_stored = True


def recover_raft_state(
    directory: Path, keys: DataKeyFile, entropy: Callable[[int], bytes], disk: DurableFileSystem = REAL_DISK
) -> Recovered:
    """Read the snapshot and the log. Raises DataLoss if they are damaged or inconsistent.

    A missing log isn't recreated here, so that the next start detects the loss again unless this start resolves it.
    """
    log_directory, snapshot_directory = directory / "log", directory / "snapshots"
    make_directory(log_directory)
    make_directory(snapshot_directory)
    for path in (directory.parent, directory, log_directory, snapshot_directory):
        # Sync the directory. A killed process may have created or renamed files that are visible now but wouldn't
        # survive a power failure.
        disk.sync_directory(path)
    snapshots, newest, log = read_snapshot_and_log(directory, (keys.load(), *keys.older_keys), entropy, disk)
    machine = ReplicatedStateMachine()
    if newest is None:
        return Recovered(log=log, machine=machine, snapshots=snapshots)
    head = newest.head
    assert head is not None
    recovered = Recovered(log=log, machine=machine, snapshots=snapshots, head=head)
    # Resetting a missing log would create a new one and hide the loss from the next start. An only manager would then
    # continue without its latest writes.
    if not log.is_new and log.entries.term_at(head.index) != head.term:
        recovered.reset_log_to_snapshot()
    log.set_commit_index(head.index)
    machine.reset_to_snapshot(head.index, newest.state, newest.audit)
    return recovered


def read_snapshot_and_log(
    directory: Path, data_keys: tuple[bytes, ...], entropy: Callable[[int], bytes], disk: DurableFileSystem
) -> tuple[RaftSnapshotStore, SnapshotAssembler | None, Log]:
    """Return the snapshot store, the contents of the newest snapshot, and the log that follows it."""
    key, *older = data_keys
    snapshots = RaftSnapshotStore(directory / "snapshots", key, entropy=entropy, disk=disk, older_keys=tuple(older))
    index = snapshots.newest()
    newest = snapshots.load(index) if index else None
    log = Log(
        directory / "log",
        key,
        entropy=entropy,
        base=None if newest is None or newest.head is None else newest.head.configuration,
        base_index=index,
        disk=disk,
        older_keys=tuple(older),
    )
    first = log.entries.first_index
    if first > max(index, 1):
        raise DataLoss(
            f"{directory}: the log starts at entry {first}, and no snapshot covers the earlier entries; {RECOVERY_HINT}"
        )
    return snapshots, newest, log


def lost_log_message(directory: Path, snapshot_index: int) -> str:
    """Return the error message for a missing log that no other known manager has."""
    advice = (
        f"Only the snapshot of entry {snapshot_index} is left: restore the files, or discard all later changes by "
        "starting once with --force-new-cluster"
        if snapshot_index
        else "No other part of the store is left on this node: restore the files, or keep the state directory, "
        "which has the volumes, and restore a cluster backup as docs/troubleshooting/disaster-recovery.md describes"
    )
    return f"{directory / 'log'} is empty although this manager had a log, and no other manager is known. {advice}"


def bootstrap_cluster(log: Log, first_member: MemberRecord) -> None:
    assert not len(log.entries), "the log must be empty"
    log.append(Entry(NO_OP, 1, 0))
    change = MembershipChange(kind=MembershipChangeKind.ADD, member=first_member)
    log.append(Entry(encode_membership(change), 2, 0))
    log.sync()


def force_new_cluster(directory: Path, log: Log, survivor: MemberRecord, disk: DurableFileSystem = REAL_DISK) -> bool:
    """Remove all other members from the membership, and keep every log entry.

    The handshake counters are deleted, because the other members' records of this member are irrelevant afterward.
    Returns False, and does nothing, if a new cluster was already forced since the last start without
    ``--force-new-cluster``.
    """
    done = directory / FORCED
    if done.exists():
        return False
    disk.write_atomic(directory / LAST_FORCED, b"")
    disk.remove(directory / MEETINGS)
    change = MembershipChange(kind=MembershipChangeKind.ONLY, member=survivor, is_counted=True)
    log.append(Entry(encode_membership(change), log.entries.last_index + 1, max(log.term, log.entries.last_term)))
    log.sync()
    for removal in Removal:
        disk.remove(directory / removal)
    disk.write_atomic(done, b"")
    return True


def read_forced_time(directory: Path) -> float:
    path = directory / LAST_FORCED
    return path.stat().st_mtime if path.exists() else 0.0


def rearm_force_new_cluster(directory: Path) -> None:
    """Allow a new cluster to be forced again, because the process was started without ``--force-new-cluster``."""
    (directory / FORCED).unlink(missing_ok=True)
