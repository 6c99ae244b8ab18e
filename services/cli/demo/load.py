"""Generates the demo's load: one client per node repeatedly requests a page, with a new connection for each request."""

from __future__ import annotations

import http.client
import threading
from collections import Counter

from msgspec import Struct, field

from swarmbus.kit.runtime.blocking_http import open_response
from swarmbus.kit.runtime.clock import SystemClock

CLOCK = SystemClock()
TIMEOUT_S = 5.0
PAUSE_S = 0.01


class RequestResults(Struct):
    """The request results for one node's gateway."""

    succeeded: int = 0
    failed: int = 0
    slowest_s: float = 0.0
    reasons: Counter[str] = field(default_factory=Counter)


class LoadGenerator:
    """Runs one client thread per address until it is stopped."""

    def __init__(self, addresses: tuple[str, ...], port: int) -> None:
        self.tallies = {address: RequestResults() for address in addresses}
        self._port = port
        self._stopping = threading.Event()
        self._paused = {address: threading.Event() for address in addresses}
        self._threads = [
            threading.Thread(target=self._send_requests, args=(address,), name=f"load {address}", daemon=True)
            for address in addresses
        ]

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    def pause_requests_to(self, address: str) -> None:
        """Stop sending requests to a node that is about to be killed, as if its clients were killed with it."""
        self._paused[address].set()

    def stop(self) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join(TIMEOUT_S + 1)

    def count_successful_requests(self) -> int:
        return sum(tally.succeeded for tally in self.tallies.values())

    def _send_requests(self, address: str) -> None:
        tally = self.tallies[address]
        while not self._stopping.wait(PAUSE_S) and not self._paused[address].is_set():
            started_at = CLOCK.monotonic()
            reason = self._send_one_request(address)
            tally.slowest_s = max(tally.slowest_s, CLOCK.monotonic() - started_at)
            if reason is None:
                tally.succeeded += 1
            elif not self._paused[address].is_set():
                tally.failed += 1
                tally.reasons[reason] += 1

    def _send_one_request(self, address: str) -> str | None:
        connection = http.client.HTTPConnection(address, self._port, timeout=TIMEOUT_S)
        try:
            with open_response(connection, "/") as response:
                response.read()
        except (OSError, http.client.HTTPException) as error:
            return type(error).__name__
        return None if response.status == http.client.OK else f"status {response.status}"
