"""Makes gateways log a service's requests while a user reads them, and for ``RECORDING_S`` afterward."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager, suppress

from swarmbus.dispatcher.shell.routing import RoutingTablePublisher
from swarmbus.kit.messages.logs import RECORDING_S
from swarmbus.kit.model.ids import ServiceId

GATEWAY_TIMEOUT_S = 3.0


class RequestRecording:
    """The recorded services of one leadership term."""

    def __init__(self, routing: RoutingTablePublisher) -> None:
        self._routing = routing
        self._readers = Counter[ServiceId]()
        self._timers: dict[ServiceId, asyncio.TimerHandle] = {}
        self._is_closed = False

    @asynccontextmanager
    async def record(self, services: Collection[ServiceId]) -> AsyncIterator[bool]:
        """Wait until gateways record these services. Yield whether that is new for one of them."""
        new = [each for each in services if each not in self._readers]
        self._readers.update(services)
        try:
            for service in services:
                if timer := self._timers.pop(service, None):
                    timer.cancel()
            for service in new:
                self._routing.set_request_logging(service, is_logged=True)
            if new:
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._routing.wait_for_gateways(new[0]), GATEWAY_TIMEOUT_S)
            yield bool(new)
        finally:
            self._readers.subtract(services)
            for service in (each for each in services if not self._readers[each] and not self._is_closed):
                self._timers[service] = asyncio.get_running_loop().call_later(RECORDING_S, self._stop, service)

    def close(self) -> None:
        self._is_closed = True
        for timer in self._timers.values():
            timer.cancel()

    def _stop(self, service: ServiceId) -> None:
        del self._readers[service], self._timers[service]
        self._routing.set_request_logging(service, is_logged=False)
