"""Serves linearizable reads of the cluster state.

A read first requests a read barrier from Raft, which returns a store version that includes every acknowledged write. It
then waits for the local replica to reach that version. Concurrent reads share one barrier.
"""

from __future__ import annotations

import asyncio

from swarmbus.kit.errors import DeadlineExceeded, Details, Unavailable
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.kit.runtime.telemetry.metrics import STORE_READ
from swarmbus.kit.store.client import StoreClient
from swarmbus.kit.store.replica import StoreReplica

INITIAL_SYNC_TIMEOUT_S = 1.0
"""How long a stale read waits for the replica to load its initial state. After that, the client retries."""


class ReadBarrier:
    """Waits until the replica is current enough for a read."""

    def __init__(self, store: StoreClient, replica: StoreReplica, tasks: TaskOwner, timeout_s: float) -> None:
        self._store = store
        self._replica = replica
        self._tasks = tasks
        self._timeout_s = timeout_s
        self._next: asyncio.Future[int] | None = None
        self._running = False

    async def fresh(self) -> None:
        """Wait until the replica holds everything that was acknowledged before this call."""
        if self._next is None:
            self._next = asyncio.get_running_loop().create_future()
        waited_for = self._next
        if not self._running:
            self._running = True
            self._tasks.spawn("barriers", self._run_barrier_requests())
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        try:
            async with asyncio.timeout(self._timeout_s):
                await self._replica.wait_for_version(await asyncio.shield(waited_for))
        except TimeoutError:
            raise DeadlineExceeded(
                "timed out waiting for the Raft store to confirm that the read is up to date"
            ) from None
        finally:
            STORE_READ.observe(loop.time() - started_at)

    async def wait_for_initial_sync(self, remaining_s: float | None = None) -> None:
        """Wait until the replica has its initial state. Raises Unavailable before ``remaining_s`` expires."""
        if self._replica.synced:
            return
        try:
            async with asyncio.timeout(
                INITIAL_SYNC_TIMEOUT_S if remaining_s is None else min(INITIAL_SYNC_TIMEOUT_S, remaining_s / 2)
            ):
                await self._replica.wait_for_version(0)
        except TimeoutError:
            message = "this manager has just started and has not caught up with the cluster state yet"
            raise Unavailable(message, Details(retry_ms=200)) from None

    async def reached(self, version: int) -> None:
        """Wait until the replica includes a transaction that this process proposed."""
        try:
            async with asyncio.timeout(self._timeout_s):
                await self._replica.wait_for_version(version)
        except TimeoutError:
            message = (
                "the store processed the request, but this manager's replica is too far behind to report the result"
            )
            raise DeadlineExceeded(message, Details(maybe_executed=True)) from None

    async def _run_barrier_requests(self) -> None:
        """Request read barriers one at a time while readers are waiting.

        Each barrier serves the readers that arrived before it was requested.
        """
        try:
            while self._next is not None:
                served, self._next = self._next, None
                try:
                    version = await self._store.read_barrier(timeout_s=self._timeout_s)
                except Exception as error:  # noqa: BLE001 - the error is passed to every reader
                    if not served.done():
                        served.set_exception(error)
                        served.exception()
                else:
                    if not served.done():
                        served.set_result(version)
        finally:
            self._running = False
