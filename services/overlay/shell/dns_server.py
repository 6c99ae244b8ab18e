"""Serves DNS on each network's router address, and forwards queries for external names to the node's name servers.

A task is identified by its source address and can resolve only the names on its own networks.

Each socket is bound only to the router address. A wildcard socket would respond on every unused address in the subnet,
because the overlay namespace owns those addresses too.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import socket
import struct
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from pathlib import Path

from swarmbus.kit.messages import dns
from swarmbus.kit.messages.overlay import JoinNetworks, OverlayNetwork
from swarmbus.kit.model.grouping import release_count
from swarmbus.kit.runtime.files import read_text_or_empty
from swarmbus.kit.runtime.host.local_address import LOOPBACK, get_socket_family
from swarmbus.kit.runtime.host.resolver import RESOLV_CONF
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.overlay.core.dns_records import ClusterDnsRecords, filter_upstream_servers, may_be_cluster_name
from swarmbus.overlay.shell import namespaces

PORT = 53
UPSTREAM_TIMEOUT_S = 3.0
"""An upstream server that doesn't respond within this time is skipped."""
STREAM_TIMEOUT_S = 10.0
QUERIES_MAX = 512
"""Maximum number of queries in flight to upstream servers. Additional queries are rejected."""
STREAMS_MAX = 64
SHARE = 8
"""A single task can use at most ``1 / SHARE`` of ``QUERIES_MAX`` and of ``STREAMS_MAX``."""
_SERVERS_MAX = 3
_REJECTION_CODES = {dns.SERVFAIL, dns.REFUSED}
_NOT_YET = b""
"""A sentinel for a query that can't be resolved yet.

No response is sent, because a client retries after a timeout but treats a rejection as final.
"""

TaskLookup = Callable[[str], JoinNetworks | None]


class NameServer:
    def __init__(self, find_task: TaskLookup, rng: random.Random, *, resolv_conf: Path = RESOLV_CONF) -> None:
        self._names = ClusterDnsRecords({}, {}, (), {}, is_complete=False)
        self._early: deque[tuple[bytes, str, Callable[[bytes], None]]] = deque(maxlen=QUERIES_MAX)
        """Queries that arrived before their records were known."""
        self._find_task = find_task
        self._rng = rng
        self._resolv_conf = resolv_conf
        self._open: dict[str, tuple[socket.socket, asyncio.Server]] = {}
        self._owner = TaskOwner("names")
        self._in_flight: Counter[str] = Counter()
        """The number of upstream queries in flight, by client address."""
        self._streams: Counter[str] = Counter()
        self._log = Log("names")

    async def sync_listeners(self, netns: str, networks: Iterable[OverlayNetwork]) -> None:
        """Open a DNS listener on each of these networks, and close the listeners of all other networks."""
        routers = {each.router for network in networks for each in network.subnets}
        for gone in self._open.keys() - routers:
            self._close_listener(gone)
        for router in sorted(routers - self._open.keys()):
            try:
                bind = partial(_bind_sockets, router)
                sockets = await namespaces.call_in_namespace_async(namespaces.get_namespace_path(netns), bind)
                await self.adopt_sockets(sockets)
            except OSError as error:
                self._log.error("failed to start DNS listener", addr=router, cause=str(error))

    async def adopt_sockets(self, sockets: Sequence[socket.socket]) -> None:
        """Serve on these sockets, which are a UDP socket followed by a TCP socket for each address."""
        for datagrams, streams in zip(sockets[::2], sockets[1::2], strict=False):
            datagrams.setblocking(False)
            server = await asyncio.start_server(
                lambda reader, writer: self._owner.spawn("stream", self._serve_tcp_connection(reader, writer)),
                sock=streams,
            )
            asyncio.get_running_loop().add_reader(datagrams, self._receive_datagram, datagrams)
            self._open[datagrams.getsockname()[0]] = datagrams, server

    def list_descriptors(self) -> tuple[int, ...]:
        """Return the descriptors of the sockets, in the order that ``adopt_sockets`` takes."""
        return tuple(each.fileno() for first, server in self._open.values() for each in (first, *server.sockets))

    async def close(self) -> None:
        """Stop receiving queries, which another process may now receive, and finish those that are in flight."""
        for datagrams, streams in self._open.values():
            asyncio.get_running_loop().remove_reader(datagrams)
            streams.close()
        await self._owner.wait(UPSTREAM_TIMEOUT_S)
        for router in tuple(self._open):
            self._close_listener(router)
        await self._owner.close()

    def _close_listener(self, router: str) -> None:
        datagrams, streams = self._open.pop(router)
        asyncio.get_running_loop().remove_reader(datagrams)
        datagrams.close()
        streams.close()

    def _receive_datagram(self, sock: socket.socket) -> None:
        def respond(found: bytes) -> None:
            with contextlib.suppress(OSError):  # Drop the response if the socket's buffer is full.
                sock.sendto(found, client)

        try:
            query, client = sock.recvfrom(dns.STREAM_BYTES_MAX)
        except OSError:
            return  # During a handover, the other process may have read the query.
        self.handle_udp_query(query, client[0], respond)

    # -- queries

    def apply(self, names: ClusterDnsRecords) -> None:
        """Switch to new DNS records, and retry the queries that were queued until their records were known."""
        self._names = names
        early = tuple(self._early)
        self._early.clear()
        for question in early:
            self.handle_udp_query(*question)

    def handle_udp_query(self, query: bytes, client: str, respond: Callable[[bytes], None]) -> None:
        """Respond to a UDP query, either immediately or after an upstream server responds."""
        if not dns.is_query(query):
            return
        found = self._resolve(query, client, is_stream=False)
        if found == _NOT_YET:
            self._early.append((query, client, respond))
        elif found is not None:
            respond(found)
        elif not _is_within_client_quota(self._in_flight, client, QUERIES_MAX):
            respond(dns.encode_error_response(query, dns.SERVFAIL))
        else:
            self._in_flight[client] += 1
            self._owner.spawn("question", self._forward_query(query, client, respond))

    def _resolve(self, query: bytes, client: str, *, is_stream: bool) -> bytes | None:
        """Return the response to a query, or None if the query must be forwarded."""
        task = self._find_task(client)
        if task is None:
            return dns.encode_error_response(query, dns.REFUSED) if self._names.is_complete else _NOT_YET
        try:
            question = dns.parse_query(query)
        except dns.MalformedQuery:
            return dns.encode_error_response(query)
        if question.error_code:
            return dns.reply(question, question.error_code)
        networks = tuple(each.network.id for each in task.networks)
        found = self._names.resolve(question, networks, self._rng.shuffle, is_stream=is_stream, task=task.task_id)
        if (
            found is None
            and not self._names.is_complete
            and may_be_cluster_name(question.name, (each.network for each in task.networks))
        ):
            return _NOT_YET
        if found is None and all(each.network.internal for each in task.networks):
            return dns.reply(question, dns.NXDOMAIN, zone=(), recurses=True)
        return found

    async def _forward_query(self, query: bytes, client: str, respond: Callable[[bytes], None]) -> None:
        try:
            respond(await self._query_upstream(query, client, _query_udp))
        finally:
            release_count(self._in_flight, client)

    async def _query_upstream(
        self, query: bytes, client: str, send_query: Callable[[str, bytes], Awaitable[bytes]]
    ) -> bytes:
        """Query the upstream servers in order, and return the first response that isn't ``SERVFAIL`` or ``REFUSED``.

        This matches the node's own resolver, which also tries the next server after those errors.
        """
        response = dns.encode_error_response(query, dns.SERVFAIL)
        for server in self._get_upstream_servers(client):
            with contextlib.suppress(OSError, TimeoutError, asyncio.IncompleteReadError):
                response = await send_query(server, query)
                if int.from_bytes(response[3:4]) & 15 not in _REJECTION_CODES:
                    break
        return response

    def _get_upstream_servers(self, client: str) -> tuple[str, ...]:
        """Return the upstream servers for external names: those in the task's spec, or else the node's."""
        task = self._find_task(client)
        if task is not None and (chosen := filter_upstream_servers(task.name_servers)):
            return chosen
        lines = read_text_or_empty(self._resolv_conf).splitlines()
        fields = (sock.split() for sock in lines)
        found = tuple(each[1] for each in fields if len(each) > 1 and each[0] == "nameserver")
        return found[:_SERVERS_MAX] or (LOOPBACK,)  # Default to the loopback address, as the system resolver does.

    async def _serve_tcp_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve queries over TCP, which clients use for responses that are too large for UDP."""
        client = writer.get_extra_info("peername")[0]
        if not _is_within_client_quota(self._streams, client, STREAMS_MAX):
            writer.close()
            return
        self._streams[client] += 1
        try:
            while True:
                async with asyncio.timeout(STREAM_TIMEOUT_S):
                    query = await _read_tcp_message(reader)
                    if not dns.is_query(query):
                        return
                    found = self._resolve(query, client, is_stream=True)
                    if found is None:
                        found = await self._query_upstream(query, client, _query_tcp)
                    if found == _NOT_YET:
                        return
                    writer.write(struct.pack("!H", len(found)) + found)
                    await writer.drain()
        except OSError, TimeoutError, asyncio.IncompleteReadError:
            writer.transport.abort()
        finally:
            release_count(self._streams, client)
            writer.close()


def _bind_sockets(router: str) -> list[socket.socket]:
    with contextlib.ExitStack() as opened:
        family, kinds = get_socket_family(router), (socket.SOCK_DGRAM, socket.SOCK_STREAM)
        sockets = [opened.enter_context(socket.socket(family, kind)) for kind in kinds]
        for sock in sockets:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind((router, PORT))
        opened.pop_all()
        return sockets


def _is_within_client_quota(taken: Counter[str], client: str, limit: int) -> bool:
    return taken[client] < limit // SHARE and taken.total() < limit


async def _read_tcp_message(reader: asyncio.StreamReader) -> bytes:
    (size,) = struct.unpack("!H", await reader.readexactly(2))
    return await reader.readexactly(size)


async def _query_udp(server: str, query: bytes) -> bytes:
    """Query an upstream server over UDP from the node's network. Raises OSError or TimeoutError."""
    loop = asyncio.get_running_loop()
    family = get_socket_family(server)
    with socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock:
        async with asyncio.timeout(UPSTREAM_TIMEOUT_S):
            # Use sock_connect, because it supports IPv6 zone IDs, as in fe80::1%eth0.
            await loop.sock_connect(sock, (server, PORT))
            await loop.sock_sendall(sock, query)
            while True:
                found = await loop.sock_recv(sock, dns.STREAM_BYTES_MAX)
                if found[:2] == query[:2]:
                    return found


async def _query_tcp(server: str, query: bytes) -> bytes:
    """Query an upstream server over TCP. Raises OSError, TimeoutError, or IncompleteReadError."""
    async with asyncio.timeout(UPSTREAM_TIMEOUT_S):
        reader, writer = await asyncio.open_connection(server, PORT)
        try:
            writer.write(struct.pack("!H", len(query)) + query)
            return await _read_tcp_message(reader)
        finally:
            writer.close()
