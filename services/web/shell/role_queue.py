"""Runs expensive work for the dashboard one piece at a time for each role, so a viewer can't delay an admin."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from swarmbus.kit.messages.control import CallerInfo
from swarmbus.kit.model.security.shared_pool import SharedPool
from swarmbus.kit.model.security.users import UserRole

QUEUED_MAX = 8
"""The number of running and waiting requests that the users of each role share."""


class RoleQueue:
    def __init__(self, noun: str) -> None:
        self._queues = {role: (SharedPool(noun, QUEUED_MAX), asyncio.Lock()) for role in UserRole}

    @asynccontextmanager
    async def take_turn(self, caller: CallerInfo) -> AsyncIterator[None]:
        """Wait for the earlier work of the caller's role. Raises ResourceExhausted if the caller's share is in use."""
        pool, lock = self._queues[caller.role]
        with pool.hold(caller.name):
            async with lock:
                yield

    async def run_in_thread[*ArgumentsT, ResultT](
        self, caller: CallerInfo, function: Callable[[*ArgumentsT], ResultT], *arguments: *ArgumentsT
    ) -> ResultT:
        """Call a function in the caller's turn. A thread can't be stopped, so a canceled request keeps its turn."""
        async with self.take_turn(caller):
            result = asyncio.get_running_loop().run_in_executor(None, function, *arguments)
            try:
                return await asyncio.shield(result)
            finally:
                await asyncio.wait([result])
