"""The client for the node's raft process: transactions, read barriers, and status.

The dispatcher and the ca each have one.

Invariants:

- A transaction keeps its (client, sequence) pair across retries, so it takes effect at most once.
- The caller receives either the true outcome, or an error that marks it as unknown (``details.maybe_executed``).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Iterable
from typing import NoReturn

from msgspec.structs import replace

from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.bus.flow_control import Inbox
from swarmbus.kit.bus.heartbeat_timer import HeartbeatSchedule
from swarmbus.kit.bus.reconnect import BackOff, Dial, SharedConnection
from swarmbus.kit.errors import Conflict, DeadlineExceeded, SwarmError, Unavailable
from swarmbus.kit.messages import store
from swarmbus.kit.messages.idempotency import Identity
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.telemetry.metrics import STORE_WRITE
from swarmbus.kit.state.sessions import IN_FLIGHT_MAX
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction import Action, ConflictReason, Op, Transaction, TxConflict, TxResult
from swarmbus.kit.store.batches import TransactionBatcher
from swarmbus.kit.store.sequences import SequenceNumberAllocator

STATUS_TIMEOUT_S = 3.0

FAILING_OP = Op(action=Action.REMOVE, table=Table.CLUSTER, id="")
"""An operation that always fails, because no object has an empty ID."""


class TransactionConflict(Conflict):
    """The transaction did not take effect. ``conflict`` identifies the first operation that failed."""

    def __init__(self, result: TxResult) -> None:
        assert result.conflict is not None
        super().__init__(result.conflict.message)
        self.result = result
        self.conflict: TxConflict = result.conflict


class StoreClient:
    """A client of the local raft process.

    ``client_id`` is unique for each run of a process, and includes the Raft term in which the node is the leader.
    Without the term, a host that resumes from a memory snapshot would reuse sequence numbers and receive the results of
    other writes.
    """

    def __init__(self, *, dial: Dial, client_id: str, clock: Clock, actor: str = "") -> None:
        """``actor`` is the default actor of transactions."""
        self.client_id = client_id
        self._run = client_id
        self._actor = actor
        self._shared = SharedConnection(dial)
        self._clock = clock
        self._sequences = SequenceNumberAllocator(IN_FLIGHT_MAX)
        self._batches = TransactionBatcher()

    async def propose(
        self,
        ops: Iterable[Op],
        *,
        raise_conflict: bool = True,
        timeout_s: float = store.PROPOSE.timeout_s,
        actor: str = "",
        cause: str = "",
        identity: Identity | None = None,
    ) -> TxResult:
        """Run one transaction on the leader and return its result. Many transactions can be in flight concurrently.

        ``actor`` and ``cause`` are recorded in the event stream. A caller that passes its own ``identity`` can query
        the result later.

        Raises TransactionConflict, unless ``raise_conflict`` is false. Raises Unavailable if this node isn't the
        leader, in which case ``details.leader`` may name the leader. For Unavailable and DeadlineExceeded,
        ``details.maybe_executed`` indicates whether the transaction may have taken effect.
        """
        started_at = self._clock.monotonic()
        written = tuple(ops)
        client_id, sequences = self.client_id, self._sequences
        sequence = await sequences.acquire(sum(len(op.object) for op in written))
        try:
            own = Identity(client_id, sequence, sequences.oldest_pending)
            client, number, unanswered_from = identity or own
            transaction = Transaction(
                client=client,
                sequence=number,
                at=self._clock.wall(),
                ops=written,
                actor=actor or self._actor,
                cause=cause,
                unanswered_from=unanswered_from,
            )
            result = await self._propose_with_retries(transaction, self._clock.monotonic() + timeout_s)
        finally:
            sequences.release(sequence)
            STORE_WRITE.observe(self._clock.monotonic() - started_at)
        if result.conflict is not None and raise_conflict:
            raise TransactionConflict(result)
        return result

    async def settle(self, identities: Iterable[Identity], *, within_s: float) -> int | None:
        """Find out whether one of these earlier transactions took effect. Return the version that it produced, or 0 if
        none did.

        Afterward, none of the others can take effect, even if they are still in flight. ``within_s`` is the maximum
        time since the first of them was proposed. Returns None if so many other clients have written in that time that
        the store may have discarded the result.

        This works by proposing each identity again, with an operation that always fails. The store either returns the
        original transaction's result, or records the failure in its place. Raises the same errors as ``propose``.
        """
        for identity in identities:
            result = await self.propose((FAILING_OP,), raise_conflict=False, identity=identity)
            if result.conflict is None:
                return result.version
            if result.conflict.reason is ConflictReason.REPEATED:
                return None
        connection = await self._shared.get_connection()
        reply = await connection.call(store.REMEMBERS, store.Remembers(within_s=within_s))
        return 0 if reply.everybody else None

    async def read_barrier(self, *, timeout_s: float = store.BARRIER.timeout_s) -> int:
        """Return a version such that any view at or after it includes every write acknowledged before this call."""
        connection = await self._shared.get_connection()
        return (await connection.call(store.BARRIER, store.Barrier(), timeout_s=timeout_s)).version

    async def stream_audit_log(self, request: store.AuditRequest) -> AsyncGenerator[store.AuditItem]:
        connection = await self._shared.get_connection()
        async with connection.open(store.AUDIT, request) as items:
            async for item in items:
                yield item

    async def status(self) -> store.RaftStatus:
        """Return the local member's Raft status."""
        connection = await self._shared.get_connection()
        return await connection.call(store.STATUS, Empty())

    async def watch_status(self) -> AsyncGenerator[store.RaftStatus | None]:
        """Yield the Raft status immediately, and whenever the leader, term, readiness, or membership changes.

        Yields None while the raft process is unavailable. A leader must then stop acting, until the next item shows
        whether it is still the leader. A raft process that doesn't respond for ``STATUS_TIMEOUT_S`` counts as
        unavailable, because the other managers have elected a new leader by then. In a single-manager cluster, the
        client waits as long as the connection stays open.
        """
        back_off = BackOff()
        while True:
            try:
                connection = await self._shared.get_connection()
                async with connection.open(store.STATUS_FEED, Empty()) as items:
                    back_off.reset()
                    heartbeat = _RaftProcessHeartbeat(connection, items)
                    try:
                        async for status in items:
                            self._renew_client_id_for_term(status)
                            heartbeat.update(status)
                            yield status
                    finally:
                        heartbeat.stop()
            except Unavailable, DeadlineExceeded:
                pass
            yield None
            await back_off.wait()

    def _renew_client_id_for_term(self, status: store.RaftStatus) -> None:
        client_id = f"{self._run}-{status.term}"
        if status.state == "leader" and client_id != self.client_id:
            self.client_id, self._sequences = client_id, SequenceNumberAllocator(IN_FLIGHT_MAX)

    async def close(self) -> None:
        await self._shared.close()
        self._batches.close()

    async def _propose_with_retries(self, transaction: Transaction, deadline: float) -> TxResult:
        back_off = BackOff()
        maybe_executed = False
        while True:
            remaining_s = deadline - self._clock.monotonic()
            if remaining_s <= 0:
                _raise_with_maybe_executed(DeadlineExceeded("the transaction timed out"), maybe_executed)
            responded = False
            try:
                connection = await self._shared.get_connection()
                try:
                    return await self._batches.propose(connection, transaction, timeout_s=remaining_s)
                finally:
                    responded = connection.lost is None
            except DeadlineExceeded:
                maybe_executed = True
            except Unavailable as error:
                maybe_executed = maybe_executed or error.details.maybe_executed
                if responded and not error.details.maybe_executed:
                    _raise_with_maybe_executed(error, maybe_executed)
            await back_off.wait(max_delay_s=deadline - self._clock.monotonic())


class _RaftProcessHeartbeat:
    """Exchanges heartbeats with raft while this node is the leader and other managers exist.

    This lets the cluster replace a leader whose dispatcher hangs, and lets this process detect that raft hangs.
    """

    def __init__(self, connection: Connection, statuses: Inbox[store.RaftStatus]) -> None:
        self._connection = connection
        self._statuses = statuses
        self._schedule = HeartbeatSchedule(asyncio.get_running_loop(), store.ALIVE_INTERVAL_S)
        self._timer: asyncio.TimerHandle | None = None
        """None if this node isn't the leader, or is the only manager."""
        # Send one heartbeat now, because raft starts monitoring a process only after its first heartbeat.
        connection.cast(store.ALIVE, Empty())

    def update(self, status: store.RaftStatus) -> None:
        if status.state != "leader" or len(status.members) <= 1:
            self.stop()
        elif self._timer is None:
            self._send_heartbeat()

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _send_heartbeat(self) -> None:
        self._timer = asyncio.get_running_loop().call_at(self._schedule.next_heartbeat_time(), self._send_heartbeat)
        self._connection.cast(store.ALIVE, Empty())
        with contextlib.suppress(SwarmError):  # Ignore a lost connection here, because it also ends the status stream.
            self._connection.start_call(store.STATUS, Empty(), self._on_heartbeat_response, timeout_s=STATUS_TIMEOUT_S)

    def _on_heartbeat_response(self, response: store.RaftStatus | SwarmError) -> None:
        if isinstance(response, DeadlineExceeded) and self._timer is not None:
            self._statuses.end(response)


def _raise_with_maybe_executed(error: Unavailable | DeadlineExceeded, maybe_executed: bool) -> NoReturn:
    details = replace(error.details, maybe_executed=maybe_executed)
    raise type(error)(error.message, details) from error
