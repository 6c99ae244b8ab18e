"""Notifies waiters of a change. Waiters recheck their condition: ``while not ready: await wait()``."""

from __future__ import annotations

import asyncio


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
            if announced.cancelled():
                self._remove_waiter(announced)

    def _remove_waiter(self, announced: asyncio.Future[None]) -> None:
        if announced in self._waiting:
            self._waiting.remove(announced)
