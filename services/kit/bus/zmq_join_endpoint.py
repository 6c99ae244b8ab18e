"""The join endpoint: a socket without authentication that sends every client the same response. Used by ``ZmqBus``.

On the wire, a DEALER sends one request to a ROUTER in ZMTP 3.0, which is ZeroMQ's protocol. Neither end uses those
socket types, because they buffer a multipart message of any length. The endpoint is a STREAM socket, which queues at
most four reads of 8 KiB for each connection, and the client reads two frames of limited size.

Invariants:

- Data from clients is never parsed.
- No number of connections can lock out a legitimate client, because the oldest connection is evicted first.
"""

from __future__ import annotations

import asyncio
import struct
from contextlib import closing, suppress

import zmq

from swarmbus.kit.bus.zmq_listener import RouterSocket
from swarmbus.kit.bus.zmq_socket import DONTWAIT, TCP_OPTIONS, Context, Options, open_socket, resolve_host
from swarmbus.kit.errors import DeadlineExceeded, Unavailable
from swarmbus.kit.model.text import format_address

REQUEST_BYTES_MAX = 256
"""A read of more bytes closes the connection. A client sends about 120 bytes in total."""
RESPONSE_BYTES_MAX = 256 << 10
CONNECTION_LIFETIME_S = 5.0
"""The maximum lifetime of a connection, regardless of its activity."""
CONNECTIONS_MAX = 512
_GREETING = b"\xff\0\0\0\0\0\0\0\0\x7f\x03\0NULL".ljust(64, b"\0")
_HANDSHAKE = _GREETING + b"\x04\x1c\x05READY\x0bSocket-Type\0\0\0\x06%s"
_REQUEST = b"\0\x06roots?"
_MORE_FLAG, _LONG_FLAG = 1, 2
_OPTIONS: Options = {**TCP_OPTIONS, zmq.SNDHWM: 4, zmq.RCVHWM: 4, zmq.STREAM_NOTIFY: 1, zmq.BACKLOG: 1024}


class ZmqJoinEndpoint(RouterSocket):
    """An open join endpoint. See ``api.PublicEndpoint``."""

    def __init__(self, context: Context, response: bytes) -> None:
        super().__init__(
            open_socket(context, zmq.STREAM, _OPTIONS), pending_s=CONNECTION_LIFETIME_S, pending_max=CONNECTIONS_MAX
        )
        self.response = response

    async def close(self) -> None:
        if not self._closing:
            self._closing = True
            await self._unbind()
            self.on_closed()

    def _receive_one(self) -> None:
        routing_id, data = self._socket.recv_multipart(DONTWAIT)
        with suppress(zmq.ZMQError):  # The connection is closed.
            if not data:  # An empty message reports that a connection opened or closed.
                self._drained.send(_HANDSHAKE % b"ROUTER", routing_id)
            elif len(data) > REQUEST_BYTES_MAX:
                self._drained.send(b"", routing_id)  # An empty message closes the connection.
            elif data[-1] == _REQUEST[-1]:  # No handshake contains the request's last byte.
                self._drained.send(struct.pack("!BQ", _LONG_FLAG, len(self.response)) + self.response, routing_id)


async def _read_frame(reader: asyncio.StreamReader) -> bytes:
    (flags,) = await reader.readexactly(1)
    size = int.from_bytes(await reader.readexactly(8 if flags & _LONG_FLAG else 1))
    if flags & _MORE_FLAG or size > RESPONSE_BYTES_MAX:
        raise ConnectionError("the message is too large or has several parts")
    return await reader.readexactly(size)


async def fetch_join_info(host: str, port: int, timeout_s: float) -> bytes:
    """Return the response of a join endpoint. Raises Unavailable or DeadlineExceeded."""
    ip, display_address = (await resolve_host(host, port, timeout_s))[0], format_address(host, port)
    try:
        async with asyncio.timeout(timeout_s):
            reader, writer = await asyncio.open_connection(ip, port)
            with closing(writer):
                writer.write(_HANDSHAKE % b"DEALER")
                if b"NULL" not in await reader.readexactly(len(_GREETING)):
                    raise ConnectionError("the server uses another protocol")
                await _read_frame(reader)  # libzmq rejects a request that arrives before it has sent READY.
                writer.write(_REQUEST)
                return await _read_frame(reader)
    except TimeoutError:
        raise DeadlineExceeded(
            f"the join endpoint on {display_address} did not respond within {timeout_s:g} s"
        ) from None
    except OSError, asyncio.IncompleteReadError:
        raise Unavailable(f"no join endpoint on {display_address}") from None
