"""An in-memory, single-member raft process for shell tests.

It serves the store protocol over any bus, with a real State.
"""

from __future__ import annotations

from collections.abc import AsyncIterator

from swarmbus.kit.bus.api import Bus, Context, Listener
from swarmbus.kit.bus.requests import RETRY_MS
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.errors import Code, Details, InvalidArgument, Unavailable
from swarmbus.kit.messages import store
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import ManagerPeer
from swarmbus.kit.runtime.notifier import ChangeNotifier
from swarmbus.kit.state.audit import AuditRecord, build_last_audit_record, pack_records_into_blocks
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.tables import TYPES
from swarmbus.kit.state.transaction import BYTES_MAX, NO_ORIGIN, Origin, StoredObjectChange, Transaction
from swarmbus.raft.core.queue import estimate_transaction_size
from swarmbus.raft.shell.service import iter_full_state_watch_items, split_watch_item


class OneMemberStore:
    """Applies proposals immediately. Leadership can be removed and restored."""

    def __init__(self, node_id: str = "n1", state: StoreState | None = None) -> None:
        self.state = state or StoreState()
        self.node_id = NodeId(node_id)
        self.busy = 0
        """The number of upcoming transactions to reject because the queue is full."""
        self._leader: ManagerPeer | None = None
        self.managers: tuple[NodeId, ...] = ()
        self._certificate = b""
        self._first = self.state.version
        self._log: list[tuple[tuple[StoredObjectChange, ...], Origin]] = []
        self._records: list[AuditRecord] = []
        self._changes = ChangeNotifier()
        self._listener: Listener | None = None

    async def open(self, bus: Bus, path: str) -> None:
        """Listen on raft.sock."""
        table = Table(trusted=True)
        table.on_call(store.PROPOSE, self._propose)
        table.on_call(store.BARRIER, self._barrier)
        table.on_call(store.REMEMBERS, self._remembers)
        table.on_call(store.STATUS, self._status)
        table.on_feed(store.WATCH, self._watch)
        table.on_feed(store.AUDIT, self._past)
        table.on_feed(store.STATUS_FEED, self._follow)
        self._listener = await bus.listen_local(path, table)

    async def close(self) -> None:
        """Stop listening."""
        if self._listener is not None:
            await self._listener.close()

    def follow_leader(self, leader: ManagerPeer | None) -> None:
        """Follow the given leader, have no leader if its ID is empty, or become the leader again if it is None."""
        self._leader = leader
        self._changes.notify_all()

    def set_managers(self, *managers: str) -> None:
        """Set the managers in the state."""
        self.managers = tuple(NodeId(each) for each in managers)
        self._changes.notify_all()

    def set_certificate(self, certificate: bytes) -> None:
        """Set the certificate in the Raft membership."""
        self._certificate = certificate
        self._changes.notify_all()

    @property
    def status(self) -> store.RaftStatus:
        """The current Raft status."""
        leads = self._leader is None
        return store.RaftStatus(
            node_id=self.node_id,
            state="leader" if leads else "follower",
            term=1,
            commit_index=self.state.version,
            applied_index=self.state.version,
            version=self.state.version,
            leader=self.node_id if self._leader is None else self._leader.node_id or None,
            leader_peer=self._leader,
            members=(
                store.Member(
                    node_id=self.node_id,
                    raft_addr="",
                    leader=leads,
                    remote_addr="10.0.0.1:4242",
                    certificate=self._certificate,
                ),
            ),
            ready=leads,
            managers=self.managers,
        )

    async def _propose(self, context: Context, request: store.Propose) -> store.ProposeReply:
        self._must_lead()
        return store.ProposeReply(outcomes=tuple(self._apply(transaction) for transaction in request.transactions))

    def _apply(self, transaction: Transaction) -> store.Outcome:
        if self.busy:
            self.busy -= 1
            retry = Details(retry_ms=RETRY_MS)
            return store.Outcome(code=Code.RESOURCE_EXHAUSTED, message="too many transactions wait", details=retry)
        if estimate_transaction_size(transaction) > BYTES_MAX:
            error = InvalidArgument(f"more than {BYTES_MAX} bytes")
            return store.Outcome(code=error.code, message=error.message)
        before = self.state.version
        result, changes = self.state.apply(transaction)
        if self.state.version != before:
            self.record(changes, transaction.origin)
        return store.Outcome(result=result)

    def record(self, changes: tuple[StoredObjectChange, ...], origin: Origin = NO_ORIGIN) -> None:
        """Notify the watchers of a transaction that was applied to ``state``."""
        self._log.append((changes, origin))
        self._records.append(build_last_audit_record(self.state, origin))
        self._changes.notify_all()

    async def _barrier(self, context: Context, request: store.Barrier) -> store.BarrierReply:
        self._must_lead()
        return store.BarrierReply(version=self.state.version)

    async def _remembers(self, context: Context, request: store.Remembers) -> store.RemembersReply:
        return store.RemembersReply(everybody=not self.state.sessions.eviction_watermark)

    async def _status(self, context: Context, request: Empty) -> store.RaftStatus:
        return self.status

    async def _follow(self, context: Context, request: Empty) -> AsyncIterator[store.RaftStatus]:
        last_sent = None
        while True:
            status = self.status
            if last_sent is None or (status.state, status.leader, status.managers, status.members) != (
                last_sent.state,
                last_sent.leader,
                last_sent.managers,
                last_sent.members,
            ):
                last_sent = status
                yield status
            else:
                await self._changes.wait()

    async def _watch(self, context: Context, request: store.WatchRequest) -> AsyncIterator[store.WatchItem]:
        seen, tables = request.version, frozenset(request.tables or TYPES)
        if seen < self._first or seen == 0:
            seen = self.state.version
            for item in iter_full_state_watch_items(self.state.take_snapshot(), tables):
                yield item
        while True:
            while seen < self.state.version:
                changes, origin = self._log[seen - self._first]
                changes = tuple(each for each in changes if each.table in tables)
                seen += 1
                for part in split_watch_item(store.WatchItem(version=seen, changes=changes, origin=origin)):
                    yield part
            await self._changes.wait()

    async def _past(self, context: Context, request: store.AuditRequest) -> AsyncIterator[store.AuditItem]:
        yield store.AuditItem(since=self._first)
        for block in pack_records_into_blocks(self._records):
            yield store.AuditItem(block=block)

    def _must_lead(self) -> None:
        if self._leader is not None:
            details = Details(leader=self._leader.node_id, leader_addr=self._leader.addr)
            raise Unavailable("another manager leads", details)
