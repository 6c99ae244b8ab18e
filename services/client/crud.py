"""The get, update, and remove logic that all object types in the client share.

Updates use optimistic concurrency: a write succeeds only if the object still has the version that was read. If another
client wrote in between, the object is read again and the change is reapplied.

Invariants:

- A change that is reported as done was applied exactly once.
- A call, including all its retries, finishes within the client's timeout.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import aclosing, suppress
from typing import cast

from msgspec import Struct

from swarmbus.client.connection import ControlConnection, OrderT, RetryBudget
from swarmbus.kit.errors import Conflict, NotFound, SwarmError, with_maybe_executed
from swarmbus.kit.messages.control import GetRequest, WatchObjects
from swarmbus.kit.messages.idempotency import OutcomeReply
from swarmbus.kit.messages.method import Call, Empty
from swarmbus.kit.model.objects import Object
from swarmbus.kit.model.value import Value

CONFLICTS_MAX = 10
"""The maximum number of write attempts before a conflict is raised."""


class Kind[ObjectT: Object, ReplyT: Value](Struct, frozen=True):
    connection: ControlConnection
    read: Call[GetRequest, ReplyT]
    of: Callable[[ReplyT], ObjectT]
    """Extracts the object from a reply."""

    async def get(self, ref: str, *, stale: bool = False, retry_budget: RetryBudget | None = None) -> ObjectT:
        """Return one object. Raises NotFound."""
        return self.of(
            await self.connection.call(self.read, GetRequest(ref=ref, stale=stale), retry_budget=retry_budget)
        )

    async def update(
        self,
        ref: str,
        method: Call[OrderT, ReplyT],
        order: Callable[[ObjectT], OrderT | None],
        *,
        conflicts_max: int = CONFLICTS_MAX,
    ) -> ObjectT:
        """Read an object, build the write request by calling ``order`` with it, and send the request, if any.

        Retries after a concurrent write. Raises Conflict if every attempt conflicts.
        """
        retry_budget = RetryBudget(self.connection)
        while True:
            obj = await self.get(ref, retry_budget=retry_budget)
            try:
                request = order(obj)
                return obj if request is None else await self.put(obj.id, method, request, retry_budget=retry_budget)
            except Conflict:
                conflicts_max -= 1
                if conflicts_max <= 0 or retry_budget.is_over:
                    raise

    async def put(
        self, object_id: str, method: Call[OrderT, ReplyT], order: OrderT, *, retry_budget: RetryBudget | None = None
    ) -> ObjectT:
        """Send a write request that is applied exactly once, and return the object's state right after that write."""
        retry_budget = retry_budget or RetryBudget(self.connection)
        reply = await self.connection.order(method, order, retry_budget=retry_budget)
        if not isinstance(reply, OutcomeReply):
            return self.of(reply)
        if reply.version:
            with suppress(SwarmError, TimeoutError):
                return await self._get_at_version(object_id, reply.version, retry_budget)
        try:
            return await self.get(object_id, retry_budget=retry_budget)
        except SwarmError as error:
            raise with_maybe_executed(error) from error

    async def _get_at_version(self, object_id: str, version: int, retry_budget: RetryBudget) -> ObjectT:
        """Return an object's state right after the transaction with this version, ignoring later changes.

        Raises NotFound if the transaction is too old to be available.
        """
        from swarmbus.client import watch  # noqa: PLC0415 - slow to import

        request = WatchObjects(version=version - 1, ids=(object_id,))
        async with asyncio.timeout(retry_budget.left_s), aclosing(watch.watch(self.connection, request)) as changes:
            change = await anext(changes)
        if change.version != version:
            raise NotFound("the write was applied, but its result is no longer available")
        return cast("ObjectT", change.object)

    async def remove(self, ref: str, method: Call[OrderT, Empty], order: Callable[[ObjectT], OrderT]) -> ObjectT:
        """Remove an object and return its last state. Raises NotFound."""
        retry_budget = RetryBudget(self.connection)
        obj = await self.get(ref, retry_budget=retry_budget)
        await self.connection.order(method, order(obj), retry_budget=retry_budget)
        return obj
