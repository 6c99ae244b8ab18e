"""The API of the raft process on its local socket: transactions, watches, barriers, status, and membership."""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from functools import partial

from msgspec.structs import replace

from swarmbus.kit.bus.api import Context, ResultCallback
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages import store
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.telemetry.metrics import RAFT_TRANSACTION, STORE_BATCH
from swarmbus.kit.state.state import StateSnapshot
from swarmbus.kit.state.tables import Table as StoreTable
from swarmbus.kit.state.transaction import StoredObjectChange, TxResult
from swarmbus.kit.wire.chunking import split_stream_message
from swarmbus.raft.core.members import MemberRecord
from swarmbus.raft.core.removal import Removal, list_dropped_members
from swarmbus.raft.core.schema_compatibility import find_unsupported_names
from swarmbus.raft.core.watch_buffer import WatchRingBuffer
from swarmbus.raft.shell.audit import AuditService
from swarmbus.raft.shell.membership import MembershipController
from swarmbus.raft.shell.run_loop import Driver

ITEM_BYTES = 192 << 10
"""A full state is sent in items of about this size."""
ALL_TABLES = frozenset(StoreTable)
SKIPPED_MAX = 1000
"""The number of non-matching transactions that a filtered watch skips before it reports its progress and yields to
other work.
"""


class StoreService:
    def __init__(self, driver: Driver, roster: MembershipController, clock: Clock, forced_at: float) -> None:
        self._forced_at = forced_at
        self._driver = driver
        self._member = driver.member
        self._machine = driver.member.machine
        self._roster = roster
        self._clock = clock
        self.audit = AuditService(driver)
        self.version_times = SessionRetentionTracker(driver, clock)

    def register(self, table: Table) -> None:
        table.on_prompt_call(store.PROPOSE, self._handle_propose)
        table.on_feed(store.WATCH, self._stream_store_changes)
        table.on_feed(store.AUDIT, self.audit.serve)
        table.on_prompt_call(store.BARRIER, self._handle_read_barrier)
        table.on_call(store.REMEMBERS, self.version_times.serve)
        table.on_prompt_call(store.STATUS, self._handle_status)
        table.on_feed(store.STATUS_FEED, self._watch_status)
        table.on_call(store.JOIN, self._handle_member_join)
        table.on_call(store.LEAVE, self._handle_member_leave)
        table.on_call(store.TRANSFER, self._handle_leadership_transfer)

    def _handle_propose(
        self, _context: Context, request: store.Propose, respond: ResultCallback[store.ProposeReply]
    ) -> None:
        started_at = self._clock.monotonic()

        def on_outcomes_ready(outcomes: tuple[store.Outcome, ...]) -> None:
            took_s = self._clock.monotonic() - started_at
            RAFT_TRANSACTION.observe(took_s, times=len(outcomes))
            STORE_BATCH.observe(took_s)
            respond(store.ProposeReply(outcomes=outcomes))

        collector = _OutcomeCollector(len(request.transactions), on_outcomes_ready)
        for index, transaction in enumerate(request.transactions):
            self._member.proposing.propose(transaction, partial(collector.add, index))
        self._driver.wake()

    def _handle_read_barrier(
        self, _context: Context, _request: store.Barrier, respond: ResultCallback[store.BarrierReply]
    ) -> None:
        def on_index_applied() -> None:
            respond(store.BarrierReply(version=self._machine.state.version))

        def on_read_index_confirmed(index: int | None) -> None:
            if index is None:
                respond(self._member.make_not_leader_error())
            else:
                self._driver.call_when_applied(index, on_index_applied)

        self._member.reading.request_read_index(on_read_index_confirmed)
        self._driver.reschedule()

    async def _stream_store_changes(
        self, _context: Context, request: store.WatchRequest
    ) -> AsyncIterator[store.WatchItem]:
        machine = self._machine
        tables = frozenset(request.tables) or ALL_TABLES
        cursor = request.version
        last = self._member.log.entries.last_index
        await self._driver.until(lambda: self._can_start_watch(request.version, last))
        resets = machine.resets if cursor else -1
        while True:
            if resets != machine.resets or not machine.ring.can_resume_from(cursor):
                resets = machine.resets
                frozen = machine.state.take_snapshot()
                for item in iter_full_state_watch_items(frozen, tables):
                    yield item
                cursor = frozen.version
            elif cursor < machine.ring.newest_version:
                item = find_next_watch_item(machine.ring, cursor, tables)
                for part in split_watch_item(item):
                    yield part
                cursor = item.version
            else:
                await self._driver.stepped.wait()

    def _can_start_watch(self, version: int, last: int) -> bool:
        """Return whether a watch can start, without exposing the old states that a restarted member replays from its
        log.

        A new watcher (``version`` 0) can start when the state is readable. A resuming watcher can start when this
        member has reached the watcher's version or has applied all entries up to ``last``.
        """
        machine = self._machine
        if not version or self._member.removal is not None:
            return self._member.may_be_read
        return version <= machine.state.version or machine.applied_index >= min(
            last, self._member.log.entries.last_index
        )

    def _handle_status(self, _context: Context, _request: Empty, respond: ResultCallback[store.RaftStatus]) -> None:
        respond(self.status())

    async def _watch_status(self, _context: Context, _request: Empty) -> AsyncIterator[store.RaftStatus]:
        last_sent: store.RaftStatus | None = None
        while True:
            status = self.status()
            if status == last_sent:
                await self._driver.status_changed.wait()
            else:  # This branch also sends a status that changed while the previous status was being sent.
                yield status
                last_sent = status

    async def _handle_member_join(self, context: Context, request: store.JoinRequest) -> store.JoinReply:
        record = MemberRecord(
            node_id=NodeId(context.caller.node_id),
            incarnation=request.incarnation,
            vocabulary=request.vocabulary,
            raft_addr=request.raft_addr,
            remote_addr=request.remote_addr,
            certificate=request.certificate,
        )
        is_accepted = await self._roster.add_or_update_member(record, is_older=request.is_older)
        return store.JoinReply(members=self.status().members, must_rejoin=not is_accepted)

    async def _handle_member_leave(self, _context: Context, request: store.LeaveRequest) -> Empty:
        await self._roster.remove_member(request.node_id)
        return Empty()

    async def _handle_leadership_transfer(self, _context: Context, request: store.TransferRequest) -> Empty:
        await self._roster.transfer_leadership_and_wait(request.to)
        return Empty()

    def status(self) -> store.RaftStatus:
        member = self._member
        leader = member.leader
        record = member.log.membership.latest.members.get(leader) if leader else None
        return store.RaftStatus(
            node_id=member.me,
            state=member.state_name,
            term=member.term,
            commit_index=member.commit_index,
            applied_index=self._machine.applied_index,
            version=self._machine.state.version,
            leader=leader,
            leader_peer=None if record is None else record.peer,
            ready=member.ready,
            members=tuple(self._build_member_status(record, leader) for record in self._roster.members()),
            managers=tuple(sorted(self._machine.managers)) if member.is_caught_up else (),
            forced_count=member.log.membership.latest.forced_count,
            forced_at=self._forced_at,
            lineage=member.log.membership.latest.lineage,
            demoted_managers=tuple(
                each.node_id for each in member.log.membership.latest.removed.values() if each.may_return
            ),
            is_superseded=member.removal is Removal.SUPERSEDED,
            former_managers=tuple(
                dropped.node_id
                for dropped in list_dropped_members(member.log.membership.latest)
                if member.peers.incarnation(dropped.node_id) in {"", dropped.incarnation}
            ),
        )

    def _build_member_status(self, record: MemberRecord, leader: NodeId | None) -> store.Member:
        me = record.node_id == self._member.me
        return store.Member(
            node_id=record.node_id,
            raft_addr=record.raft_addr,
            remote_addr=record.remote_addr,
            certificate=record.certificate,
            leader=record.node_id == leader,
            reachability=self._member.get_reachability(record.node_id),
            is_older=self._member.is_stale if me else self._member.peers.has_stale_state(record.node_id),
            is_outdated=bool(find_unsupported_names(record.vocabulary)),
        )


class _OutcomeCollector:
    """Collects the outcomes of one message's transactions."""

    def __init__(self, count: int, done: Callable[[tuple[store.Outcome, ...]], None]) -> None:
        self._missing = count
        self._outcomes = [store.Outcome()] * count
        self._done = done
        if not count:
            done(())

    def add(self, index: int, result: TxResult | SwarmError) -> None:
        if isinstance(result, SwarmError):
            outcome = store.Outcome(code=result.code, message=result.message, details=result.details)
        else:
            outcome = store.Outcome(result=result)
        self._outcomes[index] = outcome
        self._missing -= 1
        if not self._missing:
            self._done(tuple(self._outcomes))


def iter_full_state_watch_items(frozen: StateSnapshot, tables: frozenset[StoreTable]) -> Iterator[store.WatchItem]:
    """Yield the full state as watch items. The first has ``reset`` set, and the last has ``synced`` set.

    Items are built one at a time as the watcher consumes them, because encoding a large state in one step would block
    the Raft loop.
    """
    batch: list[StoredObjectChange] = []
    size = 0
    first = True
    wanted = replace(frozen, tables=tuple(held for held in frozen.tables if held[0] in tables))
    for change in wanted.iter_objects_as_creates():
        if size >= ITEM_BYTES:
            yield store.WatchItem(version=frozen.version, changes=tuple(batch), reset=first, synced=False)
            batch, size, first = [], 0, False
        batch.append(change)
        size += len(change.object)
    yield store.WatchItem(version=frozen.version, changes=tuple(batch), reset=first, synced=True)


def split_watch_item(step: store.WatchItem) -> Iterable[store.WatchItem]:
    """Split one transaction's watch item into parts if it is too large to send.

    The item includes the removed objects, so it can be much larger than the transaction itself.
    """
    is_long = sum(len(change.object) for change in step.changes) > ITEM_BYTES
    return split_stream_message(step) if is_long else (step,)


def find_next_watch_item(ring: WatchRingBuffer, cursor: int, tables: frozenset[StoreTable]) -> store.WatchItem:
    """Return the watch item for the first transaction after version ``cursor`` that changed one of the tables.

    If none is found within ``SKIPPED_MAX`` transactions, return an empty item that only reports progress.
    """
    for _ in range(SKIPPED_MAX):
        cursor, changes, origin = ring.get_transaction_after(cursor)
        if tables == ALL_TABLES:
            return store.WatchItem(version=cursor, changes=changes, origin=origin)
        wanted = tuple(change for change in changes if change.table in tables)
        if wanted:
            return store.WatchItem(version=cursor, changes=wanted, origin=origin)
        if cursor == ring.newest_version:
            break
    return store.WatchItem(version=cursor)


SAMPLE_INTERVAL_S = 1.0
SAMPLES_MAX = 1000
"""The number of version samples to keep.

They cover more time than any client waits for a response, and the version at earlier times is unknown.
"""


class SessionRetentionTracker:
    """Determines whether this member still has the session of every client that wrote within a given time.

    A missing session record proves that a write request wasn't applied only if no recent session was evicted. The store
    evicts sessions by count instead of by age, so it knows only the state version since which its sessions are
    complete.

    To convert times to versions, this class samples the state version on this member's own clock. A sample can lag
    behind the leader's version but never exceed it, so the result is either correct or conservative.
    """

    def __init__(self, driver: Driver, clock: Clock) -> None:
        self._driver = driver
        self._machine = driver.member.machine
        self._clock = clock
        self._samples: deque[tuple[float, int]] = deque(maxlen=SAMPLES_MAX)

    async def run(self) -> None:
        while True:
            self._samples.append((self._clock.monotonic(), self._machine.state.version))
            await self._driver.until(self._is_sample_due)

    async def serve(self, _context: Context, request: store.Remembers) -> store.RemembersReply:
        since = self._clock.monotonic() - request.within_s
        version = next((version for at, version in reversed(self._samples) if at <= since), 0)
        return store.RemembersReply(everybody=self._machine.state.sessions.eviction_watermark <= version)

    def _is_sample_due(self) -> bool:
        return self._clock.monotonic() - self._samples[-1][0] >= SAMPLE_INTERVAL_S
