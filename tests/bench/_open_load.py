"""An open-loop HTTP load generator, and a server with limited capacity for it.

Requests arrive at random times that don't depend on earlier responses, so an overloaded service builds up a backlog as
it would with real users. A request uses an idle connection if there is one, and is never retried.
"""

from __future__ import annotations

import asyncio
import random
import time
from typing import NamedTuple

from tests.support.seeds import SEED

TIMEOUT_S = 60.0
IN_FLIGHT_MAX = 8000
"""Further requests fail without being sent. This happens only if the host is overloaded."""
IDLE_MAX_S = 2.0
"""Connections that were idle for longer aren't reused, so that no request races with the gateway's idle timeout."""
REQUESTS = (b"GET / HTTP/1.1\r\nHost: bench\r\n\r\n", b"POST / HTTP/1.1\r\nHost: bench\r\nContent-Length: 1\r\n\r\nx")
"""A gateway can retry a GET on another task, but not a POST, so the POSTs reveal a task that stops too early."""
SERVER = """
import _collections, _heapq, _random, _socket, math, os, select, time
env, chance, poller = os.environ, _random.Random(), select.epoll()
workers, mean_s, error_ratio = int(env["WORKERS"]), float(env["MEAN_S"]), float(env["ERROR_RATIO"])
poller.poll(float(env["START_S"]))
server = _socket.socket()
server.setsockopt(_socket.SOL_SOCKET, _socket.SO_REUSEADDR, 1)
server.bind(("127.0.0.1", int(env["PORT"])))
server.listen(4096)
poller.register(server, select.EPOLLIN)
received, queue, working = {}, _collections.deque(), []
while True:
    for fd, _ in poller.poll(max(0, working[0][0] - time.monotonic()) if working else -1):
        if fd == server.fileno():
            received[fd := server._accept()[0]] = bytearray()
            poller.register(fd, select.EPOLLIN)
            continue
        try:
            data = os.read(fd, 4096)
        except OSError:
            data = b""
        received[fd] += data
        if not data:
            os.close(fd)
            received.pop(fd)
        elif received[fd].endswith(b"\\r\\n\\r\\nx" if received[fd].startswith(b"POST") else b"\\r\\n\\r\\n"):
            received[fd].clear()
            queue.append((fd, received[fd]))
    while working and working[0][0] <= time.monotonic():
        status = b"500" if chance.random() < error_ratio else b"200"
        response = b"HTTP/1.1 %b X\\r\\nContent-Length: 1\\r\\n\\r\\n%b" % (status, env["VERSION"].encode())
        fd, connection = _heapq.heappop(working)[1]
        try:
            if received.get(fd) is connection:
                os.write(fd, response)
        except OSError:
            pass
    while queue and len(working) < workers:
        normal = math.sqrt(-2 * math.log(1 - chance.random())) * math.cos(math.tau * chance.random())
        _heapq.heappush(working, (time.monotonic() + mean_s * math.exp(0.4 * normal - 0.08), queue.popleft()))
"""
"""Handles ``WORKERS`` requests at a time for a log-normal time, and queues the others. It exits immediately on SIGTERM.

It imports only built-in modules, so that 18 tasks can start on one host as quickly as they would on 18 hosts.
"""


class Response(NamedTuple):
    due_at: float
    """When the request was due to be sent, in seconds since the epoch."""
    latency_s: float
    """Measured from ``due_at``, so it includes any delay in the load generator."""
    status: int
    """0 if the connection failed."""
    body: bytes


class OpenLoad:
    """Sends Poisson arrivals to a port on loopback. The rate can change at any time."""

    def __init__(self, port: int, rate: float) -> None:
        self.rate = rate
        self.responses: list[Response] = []
        self.connections = 0
        self._port = port
        self._is_stopping = False
        self._idle: list[tuple[float, asyncio.StreamReader, asyncio.StreamWriter]] = []

    async def __aenter__(self) -> OpenLoad:
        self._running = asyncio.create_task(self._run())
        return self

    async def __aexit__(self, *_: object) -> None:
        self._is_stopping = True
        await self._running
        for _, _, writer in self._idle:
            writer.close()

    async def _run(self) -> None:
        chance, due_at = random.Random(SEED), time.time()
        sent = 0
        async with asyncio.TaskGroup() as requests:
            while not self._is_stopping:
                due_at += chance.expovariate(self.rate)
                if (wait_s := due_at - time.time()) > 0:
                    await asyncio.sleep(wait_s)
                sent += 1
                if sent - len(self.responses) > IN_FLIGHT_MAX:
                    self.responses.append(Response(due_at, TIMEOUT_S, 0, b"too many requests in flight"))
                    await asyncio.sleep(0)
                else:
                    requests.create_task(self._send(chance.choice(REQUESTS), due_at))

    async def _send(self, request: bytes, due_at: float) -> None:
        status, body, writer = 0, b"", None
        try:
            async with asyncio.timeout(TIMEOUT_S):
                reader, writer = await self._connect()
                writer.write(request)
                head = (await reader.readuntil(b"\r\n\r\n")).lower()
                body = await reader.readexactly(int(head.partition(b"content-length:")[2].split()[0]))
            status = int(head[9:12])
            if b"connection: close" not in head:
                self._idle.append((time.time(), reader, writer))
                writer = None
        except (OSError, asyncio.IncompleteReadError) as error:
            body = repr(error).encode()
        if writer is not None:
            writer.close()
        self.responses.append(Response(due_at, time.time() - due_at, status, body))

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        while self._idle:
            idle_since, reader, writer = self._idle.pop()
            if time.time() - idle_since < IDLE_MAX_S and not reader.at_eof():
                return reader, writer
            writer.close()
        self.connections += 1
        return await asyncio.open_connection("127.0.0.1", self._port)
