"""Inspects a Raft member's files without changing them: their contents, their integrity, and the log position.

Inspection works while the member is running. A read is retried if the member deletes a file in the meantime. A write
that is in progress appears as an incomplete frame at the end of the log.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.runtime.encrypted_key_file import decrypt_keys, is_encrypted, parse_plaintext_keys
from swarmbus.kit.runtime.files import DurableFileSystem
from swarmbus.kit.state.packed_task_writes import decode_packed_tasks
from swarmbus.kit.state.transaction import Action, Op, Transaction
from swarmbus.raft.core.commands import decode_membership_change, decode_transactions
from swarmbus.raft.core.entries import NO_OP, Entry
from swarmbus.raft.core.members import MemberRecord, MembershipConfiguration
from swarmbus.raft.core.state_machine import ReplicatedStateMachine
from swarmbus.raft.shell.recovery import FORCED, read_snapshot_and_log
from swarmbus.raft.shell.snapshots import SUFFIX

ATTEMPTS_MAX = 5


class MemberAddress(FrozenStruct):
    node_id: str
    raft_addr: str

    def __str__(self) -> str:
        return f"{self.node_id} at {self.raft_addr}"


class MemberLogPosition(FrozenStruct):
    """A member's log position, determined from its files alone.

    The member with the greatest ``(forced_count, last_term, last_index)`` is the most up to date (Raft §5.4.1).
    """

    manager: MemberAddress | None
    """The manager that owns these files, or None if they don't belong to a current member."""
    directory: str
    term: int
    vote: str
    first_index: int
    last_index: int
    last_term: int
    commit_index: int
    """A lower bound on the commit index."""
    snapshot_index: int
    version: int
    """The state's version after applying all entries that are known to be committed."""
    objects: int
    members: tuple[MemberAddress, ...]
    torn_bytes: int
    """Bytes after the last complete frame, from a write that was never acknowledged."""
    was_forced: bool = False
    """Whether the member's last start forced a new cluster. The same settings won't force another one."""
    forced_count: int = 0
    """The number of forced new clusters in the log. A log with fewer belongs to a cluster that was replaced."""


class EntrySummary(FrozenStruct):
    index: int
    term: int
    kind: str
    bytes: int
    what: tuple[str, ...]


class SnapshotSummary(FrozenStruct):
    index: int
    term: int
    version: int
    bytes: int
    sessions: int
    objects: dict[str, int]
    members: tuple[MemberAddress, ...]


class _ReadOnlyDisk(DurableFileSystem):
    """A read-only disk that counts the bytes that recovery would have truncated."""

    def __init__(self) -> None:
        self.torn_bytes = 0

    def create(self, path: Path, mode: int = 0o600) -> int:
        raise AssertionError(f"cannot write {path}: the Raft store is open for read-only inspection")

    def truncate(self, path: Path, size: int) -> None:
        # Don't count trailing zeros, which are preallocated space.
        self.torn_bytes += len(path.read_bytes()[size:].rstrip(b"\0"))

    def sync_existing_file(self, path: Path) -> None:
        """Do nothing."""

    def remove(self, path: Path) -> None:
        """Do nothing."""

    def sync_directory(self, path: Path) -> None:
        """Do nothing."""


class RaftFileInspector:
    """The current contents of one member's files.

    Raises DataLoss if the files are damaged, and FailedPrecondition if there are none. Create and use an instance
    entirely within ``retry_on_deleted_files``.
    """

    def __init__(self, state_dir: Path, unlock_key: bytes = b"") -> None:
        self._state_dir = state_dir
        self._directory = state_dir / "raft"
        disk = _ReadOnlyDisk()
        keys = _read_data_keys(self._directory / "data.key", unlock_key)
        self._snapshots, newest, self.log = read_snapshot_and_log(self._directory, keys, bytes, disk)
        self.head = None if newest is None else newest.head
        self.torn_bytes = disk.torn_bytes

    def compute_log_position(self) -> MemberLogPosition:
        """Return this member's log position, after applying the entries that are known to be committed."""
        machine = self.replay_log(self.log.commit_index)
        entries = self.log.entries
        return MemberLogPosition(
            manager=self._find_owning_member(),
            directory=str(self._state_dir),
            term=max(self.log.term, entries.last_term),
            vote=self.log.vote or "",
            first_index=entries.first_index,
            last_index=max(entries.last_index, self._snapshot_index),
            last_term=entries.last_term if entries.last_index >= self._snapshot_index else self._snapshot_term,
            commit_index=max(self.log.commit_index, self._snapshot_index),
            snapshot_index=self._snapshot_index,
            version=machine.state.version,
            objects=len(machine.state),
            members=_member_addresses(self.log.membership.latest),
            torn_bytes=self.torn_bytes,
            forced_count=self.log.membership.latest.forced_count,
            was_forced=(self._directory / FORCED).exists(),
        )

    def replay_log(self, up_to: int) -> ReplicatedStateMachine:
        """Return a state machine with the snapshot and the entries up to an index applied."""
        machine = ReplicatedStateMachine()
        if self.head is not None:
            machine.reset_to_snapshot(self.head.index, self._snapshots.load(self.head.index).state)
        else:
            machine.applied_index = self.log.entries.first_index
        for entry in self.log.entries.get_range(machine.applied_index + 1, up_to):
            machine.apply(entry)
        return machine

    def summarize_entries(self, first: int, last: int) -> Iterator[EntrySummary]:
        """Yield a summary of each retained entry from ``first`` to ``last``."""
        for entry in self.log.entries.get_range(first, last):
            yield _summarize_entry(entry)

    def summarize_snapshots(self) -> list[SnapshotSummary]:
        """Return a summary of each snapshot, newest last."""
        paths = sorted((self._directory / "snapshots").glob(f"*{SUFFIX}"))
        return [self._summarize_snapshot(int(path.stem), path.stat().st_size) for path in paths]

    def _find_owning_member(self) -> MemberAddress | None:
        """Return the member that owns this directory, identified by the directory's incarnation ID."""
        path = self._directory / "incarnation"
        incarnation = path.read_text().strip() if path.exists() else ""
        members = self.log.membership.latest.members.values()
        return next((_member_address(record) for record in members if record.incarnation == incarnation), None)

    @property
    def _snapshot_index(self) -> int:
        return 0 if self.head is None else self.head.index

    @property
    def _snapshot_term(self) -> int:
        return 0 if self.head is None else self.head.term

    def _summarize_snapshot(self, index: int, size: int) -> SnapshotSummary:
        assembly = self._snapshots.load(index)
        assert assembly.head is not None
        frozen = assembly.state.take_snapshot()
        return SnapshotSummary(
            index=index,
            term=assembly.head.term,
            version=assembly.head.version,
            bytes=size,
            sessions=len(frozen.sessions),
            objects={table.value: len(objects) for table, objects in frozen.tables if objects},
            members=_member_addresses(assembly.head.configuration),
        )


def _summarize_entry(entry: Entry) -> EntrySummary:
    kind, details = "transactions", [_describe_transaction(each) for each in decode_transactions(entry)]
    change = decode_membership_change(entry)
    if change is not None:
        kind, details = "membership", [f"{change.kind.value} {change.member.node_id} at {change.member.raft_addr}"]
    elif entry.command == NO_OP:
        kind = "term"
    return EntrySummary(index=entry.index, term=entry.term, kind=kind, bytes=len(entry.command), what=tuple(details))


def _describe_transaction(transaction: Transaction) -> str:
    ops = ", ".join(_describe_op(op) for op in transaction.ops)
    return f"{transaction.client}#{transaction.sequence}: {ops}"


def _describe_op(op: Op) -> str:
    if op.action is not Action.TASKS:
        return f"{op.action.value} {op.table.value} {op.id}"
    packed = decode_packed_tasks(op.object)
    created = sum(len(created.ids) for created in packed.created)
    return f"create {created} and update {len(packed) - created} tasks starting at {op.id}"


def _member_addresses(configuration: MembershipConfiguration) -> tuple[MemberAddress, ...]:
    return tuple(_member_address(record) for _, record in sorted(configuration.members.items()))


def _member_address(record: MemberRecord) -> MemberAddress:
    return MemberAddress(node_id=record.node_id, raft_addr=record.raft_addr)


def _read_data_keys(path: Path, unlock_key: bytes) -> tuple[bytes, ...]:
    try:
        content = path.read_bytes()
    except FileNotFoundError:
        raise FailedPrecondition(f"{path.parent} contains no Raft store: this node is not a manager") from None
    if is_encrypted(content):
        if not unlock_key:
            raise FailedPrecondition(f"{path} is encrypted: set SWARMBUS_UNLOCK_KEY to the unlock key")
        content = decrypt_keys(content, unlock_key)
    return parse_plaintext_keys(content, path)


def retry_on_deleted_files[ResultT](read: Callable[[], ResultT]) -> ResultT:
    """Run a read, and retry it if a running member deletes a file in the meantime."""
    for _ in range(ATTEMPTS_MAX - 1):
        try:
            return read()
        except FileNotFoundError:
            continue
    return read()
