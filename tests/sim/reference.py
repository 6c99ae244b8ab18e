"""The simulator's reference history: each entry as the first member applied it, and the resulting state.

It notifies checkers of each committed transaction once, in order. Invariant: it reads only the entries that members
apply, never a member's state. A member that applies a different entry is detected by comparison.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.state.state import ObjectChangeEvent, StoreState
from swarmbus.kit.state.transaction import ConflictReason, Transaction
from swarmbus.raft.core.commands import decode_membership_change, decode_transactions
from swarmbus.raft.core.entries import Entry
from swarmbus.raft.core.members import MembershipChangeKind
from tests.sim.promise import Broken


@dataclass(frozen=True, slots=True, kw_only=True)
class Commit:
    """One applied transaction."""

    index: int
    version: int
    transaction: Transaction
    events: tuple[ObjectChangeEvent, ...]
    state: StoreState
    """The state after the transaction."""
    vocabularies: Mapping[NodeId, bytes] = field(default_factory=dict)
    """The schema that each member's release supports, as known to the members at that time."""
    at: float
    """Virtual seconds at which the first member applied it."""


class Reference:
    """The reference log and state."""

    def __init__(self, now: Callable[[], float], on_commit: Callable[[Commit], None]) -> None:
        self._now = now
        self._on_commit = on_commit
        self._applying = StoreState()
        self.state = StoreState()
        self.entries: dict[int, bytes] = {}
        self.index = 0
        self.first = 0
        """Index of the first known entry."""
        self.members: set[NodeId] = set()
        self.vocabularies: dict[NodeId, bytes] = {}
        self.expelled: dict[NodeId, Entry] = {}
        """Removed members that haven't rejoined, each with the entry that removed it."""

    def take(self, member_name: str, entry: Entry) -> None:
        """Record that a member applies an entry."""
        known = self.entries.get(entry.index)
        if known is not None:
            if known != entry.command:
                raise Broken(
                    "committed entries never change", f"{member_name} applied a different command at {entry.index}"
                )
            return
        if entry.index < self.first:
            return
        if self.index and entry.index != self.index + 1:
            raise Broken("committed entries are never lost", f"{member_name} applied {entry.index} after {self.index}")
        self.entries[entry.index] = entry.command
        self.index = entry.index
        self.first = self.first or entry.index
        self._count_members(entry)
        for transaction in decode_transactions(entry):
            before = self._applying.version
            result, changes = self._applying.apply(transaction)
            if result.conflict is not None and result.conflict.reason is ConflictReason.BACKWARD:
                raise Broken(
                    "observed state only moves forward",
                    f"the store received an invalid transition: {result.conflict.message}",
                )
            if self._applying.version == before:
                continue
            events = tuple(self.state.apply_committed_changes(result.version, changes, transaction.at))
            self._on_commit(
                Commit(
                    index=entry.index,
                    version=result.version,
                    transaction=transaction,
                    events=events,
                    state=self.state,
                    vocabularies=self.vocabularies,
                    at=self._now(),
                )
            )

    def _count_members(self, entry: Entry) -> None:
        change = decode_membership_change(entry)
        if change is None:
            return
        node_id = change.member.node_id
        if change.kind is MembershipChangeKind.REMOVE:
            self.members.discard(node_id)
            self.vocabularies.pop(node_id, None)
            self.expelled[node_id] = entry
        else:
            self.members.add(node_id)
            self.vocabularies[node_id] = change.member.vocabulary
            self.expelled.pop(node_id, None)
