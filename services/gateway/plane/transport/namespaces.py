"""System calls that Python doesn't expose: creating sockets in another network namespace, and resetting an open
connection.

This module is imported only when needed, mainly on nodes that have an overlay network namespace.
"""

from __future__ import annotations

import ctypes
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager

from swarmbus.gateway.plane.transport.sockets import new_socket

_CLONE_NEWNET = 0x40000000
_UNSPEC_ADDRESS = bytes(16)
"""A socket address of the family AF_UNSPEC."""
_LIBC = ctypes.CDLL(None, use_errno=True)
_OWN_NAMESPACE = os.open("/proc/self/ns/net", os.O_RDONLY)


def create_sockets_in_namespace(path: str, host: str, count: int) -> list[socket.socket]:
    with enter_namespace(path):
        return [new_socket(host) for _ in range(count)]


@contextmanager
def enter_namespace(path: str) -> Iterator[None]:
    """Move this thread to the network namespace at ``path``, to create sockets there.

    Raises OSError if the namespace doesn't exist or can't be entered. Only the sockets keep a reference to the
    namespace, so the kernel can free it when the last one closes.
    """
    namespace_fd = os.open(path, os.O_RDONLY)
    try:
        if _LIBC.setns(namespace_fd, _CLONE_NEWNET) != 0:
            raise OSError(ctypes.get_errno(), f"cannot enter the network namespace {path}")
        try:
            yield
        finally:
            if _LIBC.setns(_OWN_NAMESPACE, _CLONE_NEWNET) != 0:
                raise SystemExit("cannot return to the node's network namespace, exiting")
    finally:
        os.close(namespace_fd)


def reset_connection(sock: socket.socket) -> None:
    """Reset a connection at both ends. Local readers get an error."""
    _LIBC.connect(sock.fileno(), _UNSPEC_ADDRESS, len(_UNSPEC_ADDRESS))
