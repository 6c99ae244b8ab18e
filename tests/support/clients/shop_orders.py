"""A customer of the reference workload, who places numbered orders with curl."""

from __future__ import annotations

import itertools
import subprocess
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from tests.support.waiting import scaled

PAUSE_S = 0.25


def request(curl: Sequence[str], *arguments: str) -> str | None:
    """Return the body of a response, or None if the request fails. ``curl`` is the command with its options."""
    command = (*curl, "--silent", "--fail", "--noproxy", "*", "--max-time", str(scaled(5)), *arguments)
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return None if done.returncode else done.stdout


@contextmanager
def submit_orders(curl: Sequence[str], url: str) -> Iterator[dict[int, float]]:
    """Place orders until the context exits. Yields the Unix time of each acknowledgment, by the order's number."""
    acknowledged: dict[int, float] = {}
    stopping = threading.Event()

    def run() -> None:
        for number in itertools.count():
            if request(curl, "--request", "POST", f"{url}/orders/{number}"):
                acknowledged[number] = time.time()
            if stopping.wait(PAUSE_S):
                return

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield acknowledged
    finally:
        stopping.set()
        thread.join()


def list_lost_orders(curl: Sequence[str], url: str, acknowledged: dict[int, float]) -> list[float]:
    """Return the times of the acknowledged orders that the shop doesn't have."""
    listed = request(curl, f"{url}/orders")
    assert listed is not None, "the shop does not list its orders"
    stored = set(map(int, listed.split()))
    return [at for number, at in acknowledged.items() if number not in stored]
