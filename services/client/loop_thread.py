"""Runs an event loop on a dedicated thread, for the blocking client."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from typing import Any


class LoopThread:
    """An event loop thread that any other thread can call. Only one thread at a time can read an iterator."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="swarmbus-client", daemon=True)
        self._thread.start()

    @property
    def alive(self) -> bool:
        return not self._loop.is_closed()

    def run[ResultT](self, work: Coroutine[Any, Any, ResultT]) -> ResultT:
        """Run a coroutine on the event loop and return its result.

        If the calling thread is interrupted, cancel the coroutine and wait for it to clean up.
        """
        if threading.current_thread() is self._thread:
            work.close()
            raise RuntimeError("a callback cannot use the BlockingClient that called it: create another client")
        future = asyncio.run_coroutine_threadsafe(work, self._loop)
        try:
            return future.result()
        except BaseException:
            if future.cancel():
                asyncio.run_coroutine_threadsafe(_wait_for_exit(work), self._loop).result()
            raise

    def call[ResultT](self, function: Callable[..., Awaitable[ResultT]], *arguments: object) -> ResultT:
        """Like ``run``, for a function that must be called on the event loop and returns any awaitable."""

        async def call_and_wait() -> ResultT:
            return await function(*arguments)

        return self.run(call_and_wait())

    def iterate[ResultT](self, items: AsyncIterator[ResultT]) -> Iterator[ResultT]:
        """Yield the items of an async iterator, and close it when the caller is done."""
        try:
            while True:
                try:
                    item = self.call(items.__anext__)
                except StopAsyncIteration:
                    return
                yield item
        finally:
            if isinstance(items, AsyncGenerator) and self.alive:
                self.call(items.aclose)

    def close(self) -> None:
        """Stop the event loop and wait for its thread to exit. Idempotent."""
        if not self.alive:
            return
        self.run(self._loop.shutdown_asyncgens())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()


async def _wait_for_exit(work: Coroutine[Any, Any, Any]) -> None:
    if tasks := [task for task in asyncio.all_tasks() if task.get_coro() is work]:
        await asyncio.wait(tasks)
