"""The join endpoint over ZeroMQ: a ROUTER socket without authentication that sends every client the same response.

Any host on the network can connect, so messages, queues, and connection lifetimes all have small limits. Used by
``ZmqBus``.

Invariants:

- Data from clients is never parsed.
- No number of connections can lock out a legitimate client, because the oldest connection is evicted first.
"""

from __future__ import annotations

import asyncio
from contextlib import closing

import zmq

from swarmbus.kit.bus.ports import format_address
from swarmbus.kit.bus.requests import resolve_future
from swarmbus.kit.bus.zmq_dialer import DealerSocket
from swarmbus.kit.bus.zmq_listener import RouterSocket
from swarmbus.kit.bus.zmq_socket import DONTWAIT, TCP_OPTIONS, Context, Options, open_socket, resolve_host
from swarmbus.kit.errors import DeadlineExceeded, SwarmError, Unavailable

REQUEST_BYTES_MAX = 64
RESPONSE_BYTES_MAX = 256 << 10
CONNECTION_LIFETIME_S = 5.0
"""The maximum lifetime of a connection, regardless of its activity."""
CONNECTIONS_MAX = 512
_REQUEST = b"roots?"
_OPTIONS: Options = {
    **TCP_OPTIONS,
    zmq.MAXMSGSIZE: REQUEST_BYTES_MAX,
    zmq.SNDHWM: 4,
    zmq.RCVHWM: 4,
    zmq.HANDSHAKE_IVL: 5_000,
    zmq.BACKLOG: 1024,
}


class ZmqJoinEndpoint(RouterSocket):
    """An open join endpoint. See ``api.PublicEndpoint``."""

    def __init__(self, context: Context, response: bytes) -> None:
        super().__init__(
            open_socket(context, zmq.ROUTER, _OPTIONS), pending_s=CONNECTION_LIFETIME_S, pending_max=CONNECTIONS_MAX
        )
        self.response = response

    async def close(self) -> None:
        if not self._closing:
            self._closing = True
            await self._unbind()
            self.on_closed()

    def _receive_one(self) -> None:
        routing_id = self._socket.recv(DONTWAIT)
        self._drained.discard_other_parts()
        self._drained.send(self.response, routing_id)  # The response is dropped if the peer isn't reading.


class _JoinInfoRequest(DealerSocket):
    def __init__(self, context: Context, display_address: str) -> None:
        super().__init__(context, display_address, TCP_OPTIONS, RESPONSE_BYTES_MAX, _REQUEST)
        self.response: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    def _on_frame(self, data: bytes) -> None:
        resolve_future(self.response, data)

    def _fail(self, error: SwarmError) -> None:
        resolve_future(self.response, Unavailable(f"no join endpoint on {self._display_address}"))


async def fetch_join_info(context: Context, host: str, port: int, timeout_s: float) -> bytes:
    """Return the response of a join endpoint. Raises Unavailable or DeadlineExceeded."""
    ip, display_address = (await resolve_host(host, port, timeout_s))[0], format_address(host, port)
    try:
        with closing(_JoinInfoRequest(context, display_address)) as request:
            async with asyncio.timeout(timeout_s):
                request.connect(f"tcp://{format_address(ip, port)}")
                return await request.response
    except TimeoutError:
        raise DeadlineExceeded(
            f"the join endpoint on {display_address} did not respond within {timeout_s:g} s"
        ) from None
