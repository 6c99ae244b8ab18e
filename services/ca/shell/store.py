"""The CA's access to the cluster store: Raft leadership status, read-only views of the state, and transactions.

``CaApp`` owns the ``CaStore``, which its request handlers and the cluster bootstrapper use.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable

from swarmbus.kit.bus.reconnect import make_local_dialer
from swarmbus.kit.errors import Details, Unavailable
from swarmbus.kit.lifecycle.app import AppDependencies
from swarmbus.kit.messages.store import Member, RaftStatus
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.notifier import wait_at_most
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction import CONCURRENT_WRITE_CONFLICTS, Op
from swarmbus.kit.state.view import StoreView
from swarmbus.kit.store.client import StoreClient, TransactionConflict
from swarmbus.kit.store.replica import StoreReplica

_LOG = Log("store")
CONFLICTS_MAX = 5


async def retry_on_conflict[ResultT](subject: str, attempt: Callable[[], Awaitable[ResultT]]) -> ResultT:
    """Run a read-modify-write attempt, and retry if ``subject`` changed concurrently.

    Raises Unavailable after too many conflicts.
    """
    for _ in range(CONFLICTS_MAX):
        try:
            return await attempt()
        except TransactionConflict as conflict:
            if conflict.conflict.reason not in CONCURRENT_WRITE_CONFLICTS:
                raise
            _LOG.debug("retrying cluster store update after a write conflict", changed=subject, cause=str(conflict))
    raise Unavailable(f"cannot save the update because {subject} keeps changing: try again")


class CaStore:
    def __init__(
        self, runtime: AppDependencies, raft_socket: str, tables: tuple[Table, ...] = (Table.CLUSTER, Table.NODE)
    ) -> None:
        dial = make_local_dialer(runtime.bus, raft_socket)
        self._client = StoreClient(dial=dial, client_id=runtime.ids.new("client"), clock=runtime.clock, actor="ca")
        self._replica = StoreReplica(dial, tables=tables)
        self._status: RaftStatus | None = None
        self._status_changed = asyncio.Event()
        self.changed = asyncio.Event()
        """Set when the store or the Raft status changes. The task that handles the change clears it."""
        self._subscribers = [self.changed]
        self._replica.add_listener(lambda batch: self._notify_subscribers())

    def subscribe(self) -> asyncio.Event:
        """Return a new event that is set on each change to the store or the Raft status, for an additional waiter."""
        self._subscribers.append(asyncio.Event())
        return self._subscribers[-1]

    def start(self, tasks: TaskOwner) -> None:
        tasks.spawn("replica", self._replica.run())
        tasks.spawn("status", self._watch_raft_status())

    async def read_consistent_view(self) -> StoreView:
        """Return a view that includes all previously acknowledged writes.

        Raises Unavailable, with the leader in its details, if this node isn't the leader.
        """
        status = self._status
        if status is None or status.state != "leader" or not status.ready:
            raise _not_leader_error(status)
        await self._replica.wait_for_version(await self._client.read_barrier())
        return self._replica.state

    @property
    def leader_view(self) -> StoreView | None:
        """The latest known view, which may be slightly stale, or None if this node isn't the leader."""
        status = self._status
        is_leader = status is not None and status.state == "leader" and status.ready and self._replica.synced
        return self._replica.state if is_leader else None

    @property
    def raft_members(self) -> tuple[Member, ...]:
        return () if self._status is None else self._status.members

    async def commit(self, ops: Iterable[Op], *, timeout_s: float) -> None:
        """Run a transaction and wait until the view includes it. Raises the same errors as ``StoreClient.propose``."""
        result = await self._client.propose(ops, timeout_s=timeout_s)
        await self._replica.wait_for_version(result.version)

    async def wait_for_raft_status_change(self, *, timeout_s: float) -> None:
        self._status_changed.clear()
        await wait_at_most(timeout_s, self._status_changed)

    async def close(self) -> None:
        """Close the replica and the client. Idempotent."""
        await self._replica.close()
        await self._client.close()

    async def _watch_raft_status(self) -> None:
        async for status in self._client.watch_status():
            self._status = status
            self._status_changed.set()
            self._notify_subscribers()

    def _notify_subscribers(self) -> None:
        for subscriber in self._subscribers:
            subscriber.set()


def _not_leader_error(status: RaftStatus | None) -> Unavailable:
    if status is None:
        return Unavailable("the store cannot be reached")
    if status.state == "leader":
        return Unavailable("the leader is still getting ready")
    peer = status.leader_peer
    details = Details(leader=status.leader or "", leader_addr=peer.addr if peer is not None else "")
    return Unavailable("another manager leads" if status.leader else "there is no leader", details)
