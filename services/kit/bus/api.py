"""The transport-independent interface of the bus. The in-memory bus for tests passes the same contract test suite.

The client side (the dialer) opens a connection, and a listener accepts it. Only the dialer makes calls. Every call has
a deadline, and every stream has credit-based flow control. If the connection is lost, everything in progress fails with
``Unavailable``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from swarmbus.kit.bus.call_types import (
    Address,
    Caller,
    CallHandler,
    Context,
    FeedHandler,
    Limits,
    LocalAddress,
    Meta,
    RawCallHandler,
    RawFeedHandler,
    RemoteAddress,
    ResultCallback,
)
from swarmbus.kit.errors import SwarmError

if TYPE_CHECKING:
    from swarmbus.kit.bus.connection import Connection
    from swarmbus.kit.bus.identity import Identity
    from swarmbus.kit.bus.rpc import Table

__all__ = [
    "Address",
    "Bus",
    "CallHandler",
    "Caller",
    "Context",
    "FeedHandler",
    "Limits",
    "Listener",
    "LocalAddress",
    "Meta",
    "PublicEndpoint",
    "RawCallHandler",
    "RawFeedHandler",
    "RemoteAddress",
    "ResultCallback",
]  # fmt: skip


class Listener(Protocol):
    """The server side of the bus."""

    @property
    def endpoint(self) -> str:
        """The bound address, including the actual port."""

    def demote(self, node_id: str) -> None:
        """Cancel a demoted node's manager-only calls and streams.

        Its other calls and streams continue, so that the node still receives its new role.
        """

    def cut(self, public_key: bytes, why: SwarmError) -> None:
        """Close the open connections of the peer with this public key. The peer may reconnect."""

    def cut_later(self, public_key: bytes, why: SwarmError, delay_s: float) -> None:
        """Like ``cut``, after a delay. A connection that opens in the meantime stays open."""

    def revoke(self, public_key: bytes) -> None:
        """Reject the peer with this public key from now on, and close its open connections immediately."""

    async def close(self, *, drain_s: float = 0.0) -> None:
        """Stop accepting, give calls in progress ``drain_s`` to finish, send GOAWAY, and close. Idempotent."""


class PublicEndpoint(Protocol):
    """A port that sends the same public response to every client. See ``kit.bus.join_endpoint``."""

    response: bytes

    @property
    def endpoint(self) -> str:
        """The bound address, including the actual port."""

    async def close(self) -> None:
        """Close the port. Idempotent."""


class Bus(Protocol):
    """Creates connections and listeners.

    Each process has one bus, with one ZeroMQ context. ``close`` releases all of its connections and listeners.
    """

    def set_identity(self, identity: Identity) -> None:
        """Use this identity for new outgoing and incoming connections. Open connections aren't affected."""

    async def dial(self, address: Address, *, timeout_s: float = 5.0) -> Connection:
        """Make one connection attempt. Raises Unavailable, Unauthenticated, PermissionDenied, or DeadlineExceeded."""

    async def listen_local(self, path: str, table: Table, *, trusted: bool = True, keeper: str = "") -> Listener:
        """Listen on a Unix socket with mode 0600. Fails if a process already listens on the path.

        ``keeper`` is the path of the supervisor's file descriptor store (see ``local_socket``). If it is set, the
        socket outlives this process.
        """

    async def listen_remote(self, host: str, port: int, table: Table, *, grace_s: float = 0.0) -> Listener:
        """Listen on TCP with ZeroMQ's CURVE encryption, using this process's identity. Port 0 selects a free port.

        ``grace_s`` is how long a peer's certificate is still accepted after it expires. It is meant for listeners that
        already know their peers' keys.
        """

    async def open_public_endpoint(self, host: str, port: int, response: bytes) -> PublicEndpoint:
        """Serve a fixed response on a TCP port, without authentication."""

    async def fetch_public(self, host: str, port: int, *, timeout_s: float = 5.0) -> bytes:
        """Return the response of a public endpoint. Raises Unavailable or DeadlineExceeded."""

    async def failed(self) -> BaseException:
        """Wait for an ``AssertionError`` in a handler and return it. The process must then exit."""

    async def close(self) -> None:
        """Close every connection and listener. Idempotent."""
