"""Returns each node process's unused memory to the operating system periodically."""

from __future__ import annotations

import asyncio

from swarmbus.kit.runtime.heap import trim_memory

MEMORY_TRIM_INTERVAL_S = 30.0
"""The interval between trims. It is long enough for the cost to be negligible, and short enough to keep each trim
quick.

A trim takes 1 ms, or about 10 ms per 100 MB.
"""


async def trim_memory_periodically() -> None:
    while True:
        await asyncio.sleep(MEMORY_TRIM_INTERVAL_S)
        await asyncio.to_thread(trim_memory)
