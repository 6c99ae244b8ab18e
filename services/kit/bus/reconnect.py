"""Reopens a message bus connection after the connection is lost.

A bus connection never reconnects automatically. A ``SharedConnection`` opens a new one when the current one is lost.
Concurrent callers share a single connection attempt.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from swarmbus.kit.bus.api import Bus, LocalAddress
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.backoff import back_off_s

if TYPE_CHECKING:
    from swarmbus.kit.bus.connection import Connection

Dial = Callable[[], Awaitable["Connection"]]

BACK_OFF_FIRST_S = 0.02
BACK_OFF_MAX_S = 1.0


def make_local_dialer(bus: Bus, path: str) -> Dial:
    async def dial() -> Connection:
        return await bus.dial(LocalAddress(path=path))

    return dial


class BackOff:
    """An exponential backoff with a maximum delay. Reset it after a success."""

    def __init__(self, first_s: float = BACK_OFF_FIRST_S, max_s: float = BACK_OFF_MAX_S) -> None:
        self._first_s = first_s
        self._max_s = max_s
        self._failures = 0

    def reset(self) -> None:
        self._failures = 0

    async def wait(self, *, max_delay_s: float | None = None) -> None:
        self._failures += 1
        delay_s = back_off_s(self._failures, first_s=self._first_s, max_s=self._max_s)
        await asyncio.sleep(delay_s if max_delay_s is None else max(0.0, min(delay_s, max_delay_s)))


async def send_on_change(changed: asyncio.Event, send: Callable[[], Awaitable[None]]) -> None:
    """Call ``send`` whenever the event is set. Retry until it succeeds, because a busy peer may reject the call."""
    back_off = BackOff()
    while True:
        await changed.wait()
        changed.clear()
        try:
            await send()
            back_off.reset()
        except SwarmError:
            changed.set()
            await back_off.wait()


class SharedConnection:
    def __init__(self, dial: Dial) -> None:
        self._dial = dial
        self._lock = asyncio.Lock()
        self._connection: Connection | None = None

    async def get_connection(self) -> Connection:
        """Return a working connection, making one connection attempt if necessary. Raises that attempt's error."""
        if self._connection is not None and self._connection.lost is None:
            return self._connection
        async with self._lock:
            if self._connection is None or self._connection.lost is not None:
                self._connection = None
                self._connection = await self._dial()
            return self._connection

    def renew(self) -> None:
        """Use a new connection for the next call. Calls in progress finish on the old one."""
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close_when_idle()

    async def close(self) -> None:
        """Close the connection. Idempotent."""
        connection, self._connection = self._connection, None
        if connection is not None:
            await connection.close()
