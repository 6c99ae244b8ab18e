"""The DNS server for the ``swarm.`` zone, over UDP and TCP. ``core/dns`` builds the responses.

The app starts it if ``listen_dns`` is set.

Invariant: a response is sent from the address that received the query (RFC 2181, section 4). Otherwise, resolvers
discard it.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import socket
import struct
from collections.abc import Callable, Iterable

from swarmbus.gateway.core.dns import Zone, build_dns_response
from swarmbus.gateway.plane.transport.udp_socket import UdpSocket
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.dns import QUERY_BYTES_MAX
from swarmbus.kit.messages.routes import Route
from swarmbus.kit.runtime.host.local_address import get_socket_family

STREAM_TIMEOUT_S = 5.0
STREAMS_MAX = 64
DATAGRAMS_PER_TURN = 64


class DnsServer:
    def __init__(self, routes: Callable[[], Iterable[Route] | None], rng: random.Random) -> None:
        self._routes = routes
        self._rng = rng
        self._zone: Zone | None = None
        self._datagrams: UdpSocket | None = None
        self._server: asyncio.Server | None = None
        self._streams: set[asyncio.StreamWriter] = set()

    async def open(self, host: str, port: int) -> None:
        """Start listening on UDP and TCP. Raises FailedPrecondition if the address can't be bound."""
        try:
            self._server = await asyncio.start_server(self._serve_tcp_connection, host, port)
            port = self._server.sockets[0].getsockname()[1]
            self._open_udp_socket(host, port)
        except OSError as error:
            await self.close()
            raise FailedPrecondition(f"cannot listen on {host}:{port} for DNS: {error.strerror}") from None
        self.rebuild_zone()

    @property
    def port(self) -> int:
        assert self._server is not None, "the server is open"
        return int(self._server.sockets[0].getsockname()[1])

    def rebuild_zone(self) -> None:
        if self._server is not None and (routes := self._routes()) is not None:
            self._zone = Zone(routes)

    def respond(self, query: bytes, *, is_stream: bool) -> bytes | None:
        return build_dns_response(query, self._zone, self._rng.shuffle, is_stream=is_stream)

    async def close(self) -> None:
        """Stop listening and close all connections. Safe to call more than once."""
        if self._datagrams is not None:
            asyncio.get_running_loop().remove_reader(self._datagrams.sock)
            self._datagrams.sock.close()
            self._datagrams = None
        if self._server is not None:
            self._server.close()
            self._server.abort_clients()
            await self._server.wait_closed()
            self._server = None

    def _open_udp_socket(self, host: str, port: int) -> None:
        sock = socket.socket(get_socket_family(host), socket.SOCK_DGRAM)
        try:
            sock.bind((host, port))
        except OSError:
            sock.close()
            raise
        self._datagrams = UdpSocket(sock)
        asyncio.get_running_loop().add_reader(sock, self._handle_udp_queries, self._datagrams)

    def _handle_udp_queries(self, datagrams: UdpSocket) -> None:
        """Respond to a limited batch of UDP queries."""
        for _ in range(DATAGRAMS_PER_TURN):
            try:
                query, source = datagrams.receive()
            except BlockingIOError:
                return
            except OSError:
                continue  # The error reports that an earlier response was undeliverable, so ignore it.
            reply = self.respond(query, is_stream=False)
            if reply is not None:
                with contextlib.suppress(OSError):  # If the response is dropped, the resolver retries.
                    datagrams.send_reply(reply, source)

    async def _serve_tcp_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._streams) >= STREAMS_MAX:
            writer.transport.abort()
            return
        self._streams.add(writer)
        try:
            while True:
                async with asyncio.timeout(STREAM_TIMEOUT_S):
                    (size,) = struct.unpack("!H", await reader.readexactly(2))
                    reply = None
                    if size <= QUERY_BYTES_MAX:
                        reply = self.respond(await reader.readexactly(size), is_stream=True)
                    if reply is None:
                        return
                    writer.write(struct.pack("!H", len(reply)) + reply)
                    await writer.drain()
        except OSError, TimeoutError, asyncio.IncompleteReadError:
            writer.transport.abort()
        finally:
            self._streams.discard(writer)
            writer.close()
