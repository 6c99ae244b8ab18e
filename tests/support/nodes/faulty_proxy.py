"""A faulty proxy in front of a node's three ports. It delays data, stalls as after packet loss, or drops connections.

The node advertises ``FaultyProxy.address``, so other nodes reach it only through the proxy, which runs in its own thread.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable
from types import TracebackType
from typing import Self

from swarmbus.client.loop_thread import LoopThread
from swarmbus.kit.bus.ports import derive_node_ports
from tests.support.hosts.ports import free_remote_api
from tests.support.running import abort_server
from tests.support.waiting import eventually

CHUNK_BYTES = 16 << 10
RETRANSMISSION_S = 0.25
"""The cost of a lost packet: TCP retransmits it after about this time, and later data waits."""


class FaultyProxy:
    """The proxy. ``delay_s`` and ``loss`` (a probability per chunk) can be changed at any time."""

    def __init__(self, target: str, rng: random.Random) -> None:
        self.address = free_remote_api()
        self.delay_s = 0.0
        self.loss = 0.0
        self._target = target
        self._rng = rng
        self._thread = LoopThread()
        self._servers: list[asyncio.Server] = []
        self._open: dict[asyncio.StreamWriter, None] = {}

    def __enter__(self) -> Self:
        self._thread.run(self._listen())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._thread.run(self._close())
        self._thread.close()

    def cut(self) -> None:
        """Abort all open connections."""
        self._thread.run(self._cut())

    async def _listen(self) -> None:
        proxy_ports, target_ports = derive_node_ports(self.address), derive_node_ports(self._target)
        for listen_address, target in zip(proxy_ports, target_ports, strict=True):
            serve = self._serve(target.host, target.port)
            self._servers.append(await asyncio.start_server(serve, listen_address.host, listen_address.port))

    def _serve(self, host: str, port: int) -> Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]:
        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self._open[writer] = None
            with contextlib.suppress(OSError):
                upstream_reader, upstream_writer = await asyncio.open_connection(host, port)
                self._open[upstream_writer] = None
                await asyncio.gather(self._forward(reader, upstream_writer), self._forward(upstream_reader, writer))
                await self._close_writer(upstream_writer)
            await self._close_writer(writer)

        return serve

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Forward one direction until EOF, which closes both directions."""
        try:
            while data := await reader.read(CHUNK_BYTES):
                pause_s = self.delay_s + (RETRANSMISSION_S if self._rng.random() < self.loss else 0.0)
                if pause_s:
                    await asyncio.sleep(pause_s)
                writer.write(data)
                await writer.drain()
        except OSError:
            return
        finally:
            writer.close()

    async def _close_writer(self, writer: asyncio.StreamWriter) -> None:
        self._open.pop(writer, None)
        writer.close()
        with contextlib.suppress(OSError):
            await writer.wait_closed()

    async def _cut(self) -> None:
        for writer in self._open:
            writer.transport.abort()

    async def _close(self) -> None:
        for server in self._servers:
            await abort_server(server)
        await self._cut()
        await eventually(lambda: not self._open)
