"""HTTP clients that request a page repeatedly and record every failure."""

from __future__ import annotations

import http.client
import threading
from collections import Counter
from collections.abc import Sequence
from functools import partial
from types import TracebackType
from typing import Self

from swarmbus.kit.runtime.clock import SystemClock
from tests.support.third_party.servers import fetch_text
from tests.support.waiting import scaled, wait_until

CLOCK = SystemClock()
TIMEOUT_S = 30.0
PAUSE_S = 0.005


class HttpLoad:
    """One thread per client. Each address gets one client that reuses its connection and one that doesn't."""

    def __init__(self, addresses: Sequence[str], port: int, *, clients: int = 1, pause_s: float = PAUSE_S) -> None:
        self._urls = [f"http://{address}:{port}/" for address in addresses]
        self._pause_s = pause_s
        self.responses: Counter[str] = Counter()
        self.failures: list[str] = []
        self.slowest_s = 0.0
        self._stopping = threading.Event()
        self._lock = threading.Lock()
        self._threads = [
            threading.Thread(target=self._run_client, args=(address, port, keep_alive), daemon=True)
            for address in addresses
            for keep_alive in (True, False)
            for _ in range(clients)
        ]

    @property
    def response_count(self) -> int:
        """Return the number of responses so far."""
        with self._lock:
            return sum(self.responses.values())

    def take_results(self) -> tuple[Counter[str], list[str], float]:
        """Return and reset the responses, the failures, and the longest response time."""
        with self._lock:
            results = self.responses, self.failures, self.slowest_s
            self.responses, self.failures, self.slowest_s = Counter(), [], 0.0
        return results

    def __enter__(self) -> Self:
        # A service can converge before its tasks listen, and before every gateway has its route.
        for url in self._urls:
            wait_until(partial(fetch_text, url), f"{url} responds")
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join(scaled(TIMEOUT_S) + 1)

    def _run_client(self, address: str, port: int, keep_alive: bool) -> None:
        connection = http.client.HTTPConnection(address, port, timeout=scaled(TIMEOUT_S))
        headers = {} if keep_alive else {"Connection": "close"}
        while not self._stopping.wait(self._pause_s):
            started = CLOCK.monotonic()
            try:
                connection.request("GET", "/", headers=headers)
                response = connection.getresponse()
                page = response.read().decode()
            except (OSError, http.client.HTTPException) as error:
                connection.close()
                with self._lock:
                    how = "kept" if keep_alive else "new"
                    self.failures.append(f"{address} {how} connection: {type(error).__name__} {error}")
                continue
            with self._lock:
                self.slowest_s = max(self.slowest_s, CLOCK.monotonic() - started)
                self.responses[page if response.status == 200 else f"status {response.status}"] += 1
        connection.close()
