"""Adapts the blocking streams of the docker package to asyncio."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncGenerator
from contextlib import suppress
from typing import Any

import requests
from docker.errors import DockerException
from docker.types import CancellableStream

STREAM_ITEMS_MAX = 16


class AsyncStreamAdapter:
    """Reads a blocking stream in a dedicated thread and passes its items to the event loop, with bounded read-ahead."""

    def __init__(self, stream: CancellableStream) -> None:
        self._stream = stream
        self._loop = asyncio.get_running_loop()
        self._queue: asyncio.Queue[object] = asyncio.Queue()
        self._free_slots = threading.Semaphore(STREAM_ITEMS_MAX)
        self._closed = False
        threading.Thread(target=self._read_stream_in_thread, name="docker-stream", daemon=True).start()

    async def items(self) -> AsyncGenerator[Any]:
        while (item := await self._queue.get()) is not None:
            self._free_slots.release()
            yield item

    def close(self) -> None:
        self._closed = True
        self._free_slots.release()
        try:
            self._stream.close()
        except OSError, AttributeError:
            # The stream has already ended, so the docker package has no socket to shut down.
            return

    def _read_stream_in_thread(self) -> None:
        # Treat a stream that failed or was closed during a read as ended, because the consumer checks the engine's
        # state itself. The docker package closes only the socket, whose descriptor stays open until the response closes.
        with (
            suppress(requests.RequestException, DockerException, OSError, ValueError, AttributeError),
            self._stream._response,
        ):
            for item in self._stream:
                self._free_slots.acquire()
                if self._closed:
                    return
                self._enqueue_threadsafe(item)
        self._enqueue_threadsafe(None)

    def _enqueue_threadsafe(self, item: object) -> None:
        try:
            self._loop.call_soon_threadsafe(self._queue.put_nowait, item)
        except RuntimeError:
            self._closed = True  # The event loop is closed, so nothing can consume further items.
