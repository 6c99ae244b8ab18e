"""Runs asyncio code in tests, on a new event loop with debug checks."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from tests.support.waiting import scaled

RUN_S = 100.0
"""Timeout for a test or a condition.

It's long enough for a busy host, and short enough to expire before pytest's timeout.
"""


def run_async[ResultT](
    work: Coroutine[Any, Any, ResultT], *, timeout_s: float = RUN_S, loop: asyncio.AbstractEventLoop | None = None
) -> ResultT:
    """Run a coroutine to completion. A leftover task fails the test."""

    async def guarded() -> ResultT:
        async with asyncio.timeout(scaled(timeout_s)):
            result = await work
        left = asyncio.all_tasks() - {asyncio.current_task()}
        assert not left, f"asyncio tasks are still running: {left}"
        return result

    with asyncio.Runner(loop_factory=None if loop is None else lambda: loop) as runner:
        return runner.run(guarded())


async def abort_server(server: asyncio.Server) -> None:
    """Stop listening, and abort all connections, including those that were accepted a moment ago.

    ``Server.close`` alone leaks those, because asyncio creates their transports in its next iteration.
    """
    for listener in server.sockets:
        asyncio.get_running_loop().remove_reader(listener)
    await asyncio.sleep(0)
    server.close()
    server.abort_clients()
    await server.wait_closed()


@asynccontextmanager
async def tls_server(
    handler: Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]],
    context: ssl.SSLContext,
    host: str = "127.0.0.1",
    port: int = 0,
) -> AsyncIterator[int]:
    """Run a TLS server and yield its port.

    On exit, abort its connections, because closing them would wait for the peer's shutdown.
    """
    server = await asyncio.start_server(handler, host, port, ssl=context)
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        await abort_server(server)


def open_descriptors() -> int:
    """Return the number of descriptors that this process has open."""
    return len(list(Path("/proc/self/fd").iterdir()))
