"""Socket helpers for connections to tasks and gateways."""

from __future__ import annotations

import socket
import struct
from typing import Any, Protocol

from swarmbus.gateway.core.load_balancing.load_balancer import BackendTarget
from swarmbus.kit.runtime.host.local_address import get_socket_family

KEEPALIVE = ((socket.TCP_KEEPIDLE, 60), (socket.TCP_KEEPINTVL, 15), (socket.TCP_KEEPCNT, 4))
"""The TCP keepalive settings. An idle connection is dropped only after the peer hasn't responded for two minutes."""
_FAST_KEEPALIVE = ((socket.TCP_KEEPINTVL, 1), (socket.TCP_KEEPIDLE, 1))
_RETRANSMITS_MAX = 6
_PROBES_MAX = 3
_TCP_INFO_TIMES = struct.Struct("=44x3I")
"""Extracts three times from ``struct tcp_info``.

They are the milliseconds since data was last sent, since an ACK was last sent, and since data was last received.
"""
_NONBLOCKING = socket.SOCK_STREAM | socket.SOCK_NONBLOCK
_IP_TRANSPARENT, _IP_BIND_ADDRESS_NO_PORT, _IPV6_TRANSPARENT = 19, 24, 75
_LOOPBACK = ("127.", "::1")


class LightweightSocket(socket.socket):
    """A socket without Python's ``makefile`` bookkeeping, which adds 5% to the cost of a short connection."""

    __slots__ = ()
    __init__ = socket.SocketType.__init__
    close = socket.SocketType.close


class UnixTaskSocket(LightweightSocket):
    """A connection to a task's Unix socket. It ignores TCP options and reads them as zeros, so callers needn't check."""

    __slots__ = ()

    def setsockopt(self, level: int, *arguments: Any) -> None:
        if level != socket.IPPROTO_TCP:
            super().setsockopt(level, *arguments)

    def getsockopt(self, level: int, option: int, *size: int) -> Any:
        if level != socket.IPPROTO_TCP:
            return super().getsockopt(level, option, *size)
        return bytes(*size) if size else 0


def new_unix_socket() -> socket.socket:
    sock: socket.socket = UnixTaskSocket(socket.AF_UNIX, _NONBLOCKING)
    return sock


def new_socket(host: str) -> socket.socket:
    sock: socket.socket = LightweightSocket(get_socket_family(host), _NONBLOCKING)
    return sock


def accept(listener: socket.socket, family: int) -> tuple[socket.socket, tuple[str, int]]:
    """Accept a connection of this address family, and return it with its peer address.

    Raises the same exceptions as ``socket.accept``.
    """
    number, address = listener._accept()  # type: ignore[attr-defined]  # socket.accept calls this private method too
    client: socket.socket = LightweightSocket(family, socket.SOCK_STREAM, 0, number)
    client.setblocking(False)
    return client, address[:2]


def set_nodelay(sock: socket.socket) -> None:
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def enable_keepalive(sock: socket.socket) -> None:
    """Enable TCP keepalive and TCP_NODELAY. Accepted sockets inherit both from their listener."""
    set_nodelay(sock)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in KEEPALIVE:
        sock.setsockopt(socket.IPPROTO_TCP, option, value)


class SocketLike(Protocol):
    """A socket or a socket-like object."""

    def fileno(self) -> int:
        """Return the descriptor."""

    def getsockopt(self, level: int, option: int, size: int, /) -> bytes:
        """Return the value of an option."""

    def setsockopt(self, level: int, option: int, value: bytes, /) -> None:
        """Set an option."""


def probe_peer(sock: SocketLike, *, is_suspect: bool) -> bool:
    """Send keepalive probes every second while a peer is suspected to be down, and return whether it is down.

    It is down if it hasn't acknowledged several probes, or data that was retransmitted for ten seconds.
    """
    if sock.fileno() < 0:
        return False
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, struct.pack("i", 1))
    for option, value in _FAST_KEEPALIVE if is_suspect else KEEPALIVE:
        sock.setsockopt(socket.IPPROTO_TCP, option, struct.pack("i", value))
    retransmits, probes = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 4)[2:]
    return is_suspect and (retransmits >= _RETRANSMITS_MAX or probes >= _PROBES_MAX)


def was_last_activity_send(sock: SocketLike) -> bool:
    """Return whether data was sent on a connection more recently than it was received."""
    sent_ms, _, received_ms = _TCP_INFO_TIMES.unpack(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 56))
    return bool(sent_ms < received_ms)


def bind_transparent(client: str, target: BackendTarget, sock: socket.socket, mark: int) -> bool:
    """Bind a socket to the client's address, so that a local task sees the original source address.

    Return False if replies couldn't be routed back, which is the case if the address families differ or either address
    is loopback. Raises OSError if the process lacks the required privileges.
    """
    if (":" in client) != (":" in target.addr) or client.startswith(_LOOPBACK) or target.addr.startswith(_LOOPBACK):
        return False
    if ":" in client:
        sock.setsockopt(socket.IPPROTO_IPV6, _IPV6_TRANSPARENT, 1)
    else:
        sock.setsockopt(socket.IPPROTO_IP, _IP_TRANSPARENT, 1)
    sock.setsockopt(socket.IPPROTO_IP, _IP_BIND_ADDRESS_NO_PORT, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, mark)
    sock.bind((client, 0))
    return True
