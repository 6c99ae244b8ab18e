"""The replicated state machine. It applies committed log entries, and produces transaction results and watch events.

Only the Raft member changes it; watches and snapshots read it.

Invariant: the state depends only on the entries and their order.
"""

from __future__ import annotations

from collections.abc import Iterable

from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.states import Role
from swarmbus.kit.state.audit import AuditBlock, build_last_audit_record
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction import TxResult
from swarmbus.raft.core.audit_log import AuditLog
from swarmbus.raft.core.commands import decode_transactions
from swarmbus.raft.core.entries import Entry
from swarmbus.raft.core.watch_buffer import WatchRingBuffer

Outcome = tuple[str, int, TxResult]
"""The outcome of a transaction: the client's ID, the transaction's sequence number, and its result."""


class ReplicatedStateMachine:
    def __init__(self) -> None:
        self.state = StoreState()
        self.ring = WatchRingBuffer()
        self.audit_log = AuditLog()
        self.applied_index = 0
        self.resets = 0
        """Incremented when the whole state is replaced. Watchers then resynchronize."""
        self.managers: frozenset[NodeId] = frozenset()
        """The nodes that have the manager role.

        Each change creates a new set, so callers can detect changes with ``is``.
        """

    def apply(self, entry: Entry) -> list[Outcome]:
        assert entry.index == self.applied_index + 1, f"entry {entry.index} applied after {self.applied_index}"
        self.applied_index = entry.index
        outcomes: list[Outcome] = []
        for transaction in decode_transactions(entry):
            before = self.state.version
            result, changes = self.state.apply(transaction)
            if self.state.version != before:
                origin = transaction.origin
                self.ring.append(self.state.version, changes, origin)
                self.audit_log.add(build_last_audit_record(self.state, origin))
                for op in transaction.ops:
                    if op.table is Table.NODE:
                        self._update_manager_set(NodeId(op.id))
            outcomes.append((transaction.client, transaction.sequence, result))
        return outcomes

    def reset_to_snapshot(self, index: int, state: StoreState, audit: Iterable[AuditBlock] = ()) -> None:
        """Replace the state with an installed snapshot."""
        self.state = state
        self.audit_log = AuditLog(audit)
        self.ring.reset_to_version(state.version)
        self.applied_index = index
        self.resets += 1
        self.managers = frozenset(node.id for node in state.nodes.values() if node.role is Role.MANAGER)

    def _update_manager_set(self, node_id: NodeId) -> None:
        node = self.state.nodes.get(node_id)
        is_manager = node is not None and node.role is Role.MANAGER
        if is_manager != (node_id in self.managers):
            self.managers ^= {node_id}
