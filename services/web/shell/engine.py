"""Forwards Docker API connections and single requests from the cluster's socket to the node's container engine.

Each connection to the socket carries one HTTP request. Its request line determines whether the engine or the cluster
handles it. For an engine request, all following bytes are relayed unchanged in both directions, so uploads, streams,
and upgraded connections need no special handling.
"""

from __future__ import annotations

import asyncio
import json
import socket
import stat
import struct
from collections.abc import AsyncIterable, AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.parse import quote

import aiohttp
from aiohttp import web

from swarmbus.kit.errors import Unavailable
from swarmbus.kit.portable import get_peer_credentials
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.spec.json import BadRequest, Json
from swarmbus.web.core import versions
from swarmbus.web.core.engine import SocketPeerCredentials, file_mode_permits, is_engine_request, with_connection_close

HEAD_BYTES_MAX = 64 << 10
CHUNK_BYTES = 64 << 10
QUERY_TIMEOUT_S = 10.0
"""The timeout for engine queries. Forwarded client requests have no timeout."""
PING_S = 1.0
"""The timeout for pinging the engine.

The docker CLI starts every operation with a ping, and waits only two seconds for the response.
"""
LINGER_S = 5.0
"""How long the proxy keeps reading a client's request after the engine has finished its response."""
_EXECUTE, _WRITE = 1, 2
_PEER_GROUPS = 59
"""SO_PEERGROUPS, which the socket module doesn't define."""
_GROUPS_BYTES = 1024
_HEAD_ENDS = b"\r\n\r\n"

Protocols = Callable[[], asyncio.BaseProtocol]


class EngineProxy:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._owner = TaskOwner("engine")
        self._cached_session: aiohttp.ClientSession | None = None
        self._headers: Mapping[str, str] = {}

    async def close(self) -> None:
        await self._owner.close()
        if self._cached_session is not None:
            await self._cached_session.close()

    def is_open_to(self, transport: asyncio.BaseTransport | None) -> bool:
        """Return whether the peer of a local connection could open the engine's own socket."""
        connected = None if transport is None else transport.get_extra_info("socket")
        if connected is None:
            return False
        peer = _get_peer_credentials(connected)
        try:
            path = self._path.resolve(strict=True)
            found = path.stat()
            parents = [parent.stat() for parent in path.parents]
        except OSError:
            return False
        return (
            stat.S_ISSOCK(found.st_mode)
            and file_mode_permits(found.st_mode, found.st_uid, found.st_gid, peer, _WRITE)
            and all(file_mode_permits(each.st_mode, each.st_uid, each.st_gid, peer, _EXECUTE) for each in parents)
        )

    # -- proxying whole connections --

    def create_routing_protocol(self, cluster_protocol: Protocols) -> asyncio.Protocol:
        """Return the protocol for a new connection.

        ``cluster_protocol`` creates the protocol for requests that the cluster handles.
        """
        return _RequestRouter(self, cluster_protocol)

    def create_proxy_protocol(self) -> asyncio.BaseProtocol:
        """Return a protocol that forwards a connection to the engine."""

        def on_connected(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self._owner.spawn("connection", self._relay_connection(reader, writer))

        return asyncio.StreamReaderProtocol(asyncio.StreamReader(CHUNK_BYTES), on_connected)

    async def _relay_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Relay bytes in both directions until the engine closes the connection."""
        try:
            engine_reader, engine_writer = await asyncio.open_unix_connection(str(self._path))
        except OSError as error:
            writer.write(_build_raw_503_response(str(self._make_unreachable_error(error))))
            writer.close()
            return
        upload = self._owner.spawn("request", _relay_stream(reader, engine_writer))
        try:
            await _relay_stream(engine_reader, writer)
            await asyncio.wait({upload}, timeout=LINGER_S)
        finally:
            upload.cancel()
            engine_writer.transport.abort()
            writer.close()

    # -- sending single requests --

    async def request_json(self, path: str, *, method: str = "GET") -> Any:
        """Send a request to the engine and return its JSON response, or None if the request fails."""
        try:
            async with self._session.request(
                method, _build_engine_url(path), timeout=aiohttp.ClientTimeout(QUERY_TIMEOUT_S)
            ) as response:
                return json.loads(await response.read()) if response.ok else None
        except aiohttp.ClientError, TimeoutError, ValueError:
            return None

    async def find_network(self, ref: str) -> Json | None:
        """Return one of the engine's networks, by name or ID."""
        found: Json | None = await self.request_json(f"/networks/{quote(ref, safe='')}") if ref else None
        return found

    async def headers(self) -> Mapping[str, str]:
        """Return the engine's ping headers, from which clients choose an API version and a builder.

        If the engine doesn't respond promptly, return its previous headers.
        """
        with suppress(aiohttp.ClientError, TimeoutError):
            async with self._session.get(
                _build_engine_url("/_ping"), timeout=aiohttp.ClientTimeout(PING_S)
            ) as response:
                self._headers = response.headers
        return self._headers

    async def forward_request(self, request: web.Request, *, new_body: object = None, path: str = "") -> web.Response:
        """Forward a request to the engine and return the response. The request's body may already have been read.

        ``new_body`` and ``path`` override the body and the path.
        """
        body = await request.read() if new_body is None else json.dumps(new_body).encode()
        headers = {"Content-Type": request.content_type} if body else {}
        try:
            async with self._session.request(
                request.method, _build_engine_url(path or request.raw_path), data=body or None, headers=headers
            ) as response:
                return web.Response(
                    status=response.status, body=await response.read(), content_type=response.content_type
                )
        except aiohttp.ClientError as error:
            raise self._make_unreachable_error(error) from None

    @asynccontextmanager
    async def stream_response_lines(self, request: web.Request) -> AsyncIterator[AsyncIterator[bytes]]:
        """Provide the lines of a streaming response. If the stream is interrupted, the iteration ends."""
        try:
            async with self._session.get(_build_engine_url(request.raw_path)) as response:
                if not response.ok:
                    raise BadRequest((await response.json())["message"])
                yield _iter_lines_until_error(response.content)
        except aiohttp.ClientError as error:
            raise self._make_unreachable_error(error) from None

    @property
    def _session(self) -> aiohttp.ClientSession:
        if self._cached_session is None:
            # Don't reuse connections, because they would break when the engine restarts.
            connector = aiohttp.UnixConnector(str(self._path), force_close=True, limit=0)
            self._cached_session = aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(total=None))
        return self._cached_session

    def _make_unreachable_error(self, error: Exception) -> Unavailable:
        return Unavailable(f"the container engine at {self._path} is not responding: {error}")


class _RequestRouter(asyncio.Protocol):
    """Reads the headers of a connection's only request, and passes the connection to the engine or the cluster's
    handler.
    """

    def __init__(self, engine: EngineProxy, cluster_protocol: Protocols) -> None:
        self._engine = engine
        self._cluster_protocol = cluster_protocol
        self._seen = b""
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport), "the connection is a stream"
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self._seen += data
        head, ends, rest = self._seen.partition(_HEAD_ENDS)
        if not ends and len(head) < HEAD_BYTES_MAX:
            return
        transport = self._transport
        assert transport is not None, "connection_made was called"
        to_engine = _should_route_to_engine(head) and self._engine.is_open_to(transport)
        protocol = self._engine.create_proxy_protocol() if to_engine else self._cluster_protocol()
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
        assert isinstance(protocol, asyncio.Protocol), "both protocols are stream protocols"
        protocol.data_received(with_connection_close(head) + ends + rest)


def _should_route_to_engine(head: bytes) -> bool:
    method, _, rest = head.partition(b"\r\n")[0].decode("latin-1").partition(" ")
    try:
        return is_engine_request(method, versions.split_api_version_prefix(rest.partition(" ")[0].partition("?")[0])[1])
    except BadRequest:
        return False


async def _relay_stream(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
    """Relay data and end-of-file from the source to the target.

    If the target closes, keep reading and discarding the source's data. A client that is disconnected while it is still
    sending would lose its response.
    """
    is_target_open = True
    try:
        while chunk := await source.read(CHUNK_BYTES):
            if not is_target_open:
                continue
            try:
                target.write(chunk)
                await target.drain()
            except ConnectionError:
                is_target_open = False
        if is_target_open and not target.is_closing():
            target.write_eof()
    except OSError:
        return


async def _iter_lines_until_error(lines: AsyncIterable[bytes]) -> AsyncIterator[bytes]:
    try:
        async for line in lines:
            yield line
    except aiohttp.ClientError:
        return


def _get_peer_credentials(connected: socket.socket) -> SocketPeerCredentials:
    _, uid, gid = get_peer_credentials(connected)
    try:
        more = connected.getsockopt(socket.SOL_SOCKET, _PEER_GROUPS, _GROUPS_BYTES)
    # Use only the primary group if the kernel is too old or the supplementary groups don't fit in the buffer.
    except OSError:
        more = b""
    return SocketPeerCredentials(uid, (gid, *(number for (number,) in struct.iter_unpack("I", more))))


def _build_engine_url(path: str) -> str:
    return f"http://engine{path}"


def _build_raw_503_response(text: str) -> bytes:
    body = json.dumps({"message": text}).encode()
    head = (
        "HTTP/1.1 503 Service Unavailable",
        "Content-Type: application/json",
        f"Content-Length: {len(body)}",
        "Connection: close",
    )
    return "\r\n".join((*head, "", "")).encode() + body
