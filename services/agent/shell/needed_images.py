"""Holds the leader's list of the images that the cluster needs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from swarmbus.kit.messages.needed_images import NeededImageList
from swarmbus.kit.runtime.clock import Clock

REFRESH_TIMEOUT_S: Final = 10.0
VALID_PERIODS: Final = 3
"""The number of heartbeat periods after which an unconfirmed list is stale."""


class NeededImages:
    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._list: NeededImageList | None = None
        self._valid_until = 0.0
        self._listeners: list[Callable[[], None]] = []
        self._refreshes: list[asyncio.Future[bool]] = []
        self.report_due = asyncio.Event()

    def get(self) -> NeededImageList | None:
        """Return the list, or None if it is unknown, incomplete, or stale. Any image may then be needed."""
        is_valid = self._list is not None and self._list.is_complete and self._clock.monotonic() < self._valid_until
        return self._list if is_valid else None

    def subscribe(self, listener: Callable[[], None]) -> None:
        """Call a function whenever the list changes or becomes known."""
        self._listeners.append(listener)

    def set(self, listed: NeededImageList | None, period_s: float = float("inf")) -> None:
        """Record the list that the leader has just sent or confirmed."""
        before = self.get()
        self._list, self._valid_until = listed, self._clock.monotonic() + VALID_PERIODS * period_s
        if self.get() not in (None, before):
            for listener in self._listeners:
                listener()

    async def refresh(self) -> bool:
        """Request the list from the leader, and return whether it has responded."""
        response: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._refreshes.append(response)
        self.report_due.set()
        await asyncio.wait([response], timeout=REFRESH_TIMEOUT_S)
        self._refreshes = [each for each in self._refreshes if each is not response]
        return response.done() and response.result()

    @contextmanager
    def take_refreshes(self) -> Iterator[list[asyncio.Future[bool]]]:
        """Provide the waiting calls of ``refresh``. Those that get no result in the block fail."""
        waiting, self._refreshes = self._refreshes, []
        self.report_due.clear()
        try:
            yield waiting
        finally:
            for each in waiting:
                if not each.done():
                    each.set_result(False)
