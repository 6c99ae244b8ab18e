"""The interface to the cluster that runs the shop, and the customer who places orders there."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from itertools import count, pairwise
from pathlib import Path
from typing import Any, NamedTuple, Protocol

ORDER_INTERVAL_S = 0.25
DISK_BYTES = 8_000_000_000
LOW_DISK_FREE_BYTES = 400_000_000
IMAGE_STORE = "worker/volumes/images"
"""The path of the uploaded images in a node's state directory."""


class Outcome(NamedTuple):
    code: int
    stdout: str
    stderr: str


class Cluster(Protocol):
    """Three nodes, simulated or real. Commands go to the first that is up. The first node never has the database."""

    nodes: Sequence[str]
    state_directories: Sequence[Path]
    directory: Path
    stack_file: dict[str, Any]
    backup_destination: str
    watch_s: float
    """How long a release watches for crashes."""
    time_scale: float
    """The factor for every time limit of the rules."""
    second_writers: list[str]
    """Describes each time that a database server started on the directory of a running one, if that is observable."""

    async def swarmctl(self, *arguments: str) -> Outcome: ...

    async def request(self, method: str, path: str) -> str | None:
        """Send a request to the published port of any node that is up. Return the body if the status is 200."""

    async def build(self, version: int) -> None:
        """Make a version's image available to the nodes."""

    def fill_disks(self) -> AbstractContextManager[None]:
        """Leave every node with ``LOW_DISK_FREE_BYTES`` during the block."""

    async def power_off(self, node: str) -> None: ...

    async def power_on(self, node: str) -> None:
        """Start a host, and return when its node is ready."""

    def note(self, text: str) -> None:
        """Add text to the transcript."""


def now() -> float:
    return asyncio.get_running_loop().time()


class Customer:
    """Places numbered orders all the time, and records which ones the shop acknowledged."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._is_browsing = False
        self._served_at: list[float] = []
        self.last_number = 0
        """The number of the newest order, which may still be in flight."""
        self.orders: dict[int, float] = {}
        """The time at which each order was acknowledged, except those whose loss the owner has confirmed."""

    async def run(self) -> None:
        for number in count(1):
            is_order, self.last_number = not self._is_browsing, number
            if await self._cluster.request(*(("POST", f"/orders/{number}") if is_order else ("GET", "/"))) is not None:
                self._served_at.append(now())
                if is_order:
                    self.orders[number] = now()
            await asyncio.sleep(ORDER_INTERVAL_S)

    @contextmanager
    def only_browsing(self) -> Iterator[None]:
        """Place no orders, as during maintenance."""
        self._is_browsing = True
        try:
            yield
        finally:
            self._is_browsing = False

    def confirm_loss(self, since: float) -> None:
        self.orders = {number: at for number, at in self.orders.items() if at < since}

    def was_served(self, since: float) -> bool:
        return bool(self._served_at) and self._served_at[-1] > since

    def measure_outage_s(self, since: float) -> float:
        """Return the longest time without a successful request."""
        times = [since, *(at for at in self._served_at if at > since), now()]
        return max(later - earlier for earlier, later in pairwise(times))
