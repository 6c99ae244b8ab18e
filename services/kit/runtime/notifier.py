"""Notifies waiters of a change. Waiters recheck their condition: ``while not ready: await wait()``."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress


class ChangeNotifier:
    """A change notifier that has almost no cost when there are no waiters."""

    def __init__(self) -> None:
        self._waiting: list[asyncio.Future[None]] = []

    def notify_all(self) -> None:
        if self._waiting:
            woken, self._waiting = self._waiting, []
            for each in woken:
                if not each.done():
                    each.set_result(None)

    async def wait(self) -> None:
        announced: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append(announced)
        try:
            await announced
        finally:
            if announced.cancelled() and announced in self._waiting:
                self._waiting.remove(announced)


async def wait_at_most(timeout_s: float | None, event: asyncio.Event | ChangeNotifier) -> bool:
    """Wait for an event, and return whether it came before the timeout. None means no timeout."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
            return True
    return False


async def wait_until_readable(listener: socket.socket) -> None:
    """Wait for a connection to accept. Unlike ``sock_accept``, this leaks none if it is canceled."""
    loop, is_readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(listener, is_readable.set)
    try:
        await is_readable.wait()
    finally:
        loop.remove_reader(listener)
