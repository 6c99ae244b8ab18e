"""Finds the user at the other end of a loopback TCP connection, in the socket tables of Linux."""

from __future__ import annotations

import platform
import socket
import struct
import sys
from contextlib import suppress
from pathlib import Path

_TABLES = ((Path("/proc/net/tcp"), b""), (Path("/proc/net/tcp6"), bytes(10) + b"\xff\xff"))
"""Each table, and the prefix that an IPv4 address has in it."""
_ESTABLISHED = "01"


def can_find_peer_uid() -> bool:
    """Return whether this system lists the sockets of browsers. Under WSL, the browser runs on Windows."""
    return sys.platform == "linux" and _TABLES[0][0].exists() and "microsoft" not in platform.release().lower()


def find_peer_uid(peer: tuple[str, int], local: tuple[str, int]) -> int | None:
    """Return the UID that owns the peer's socket, or None if no such connection is established."""
    for table, prefix in _TABLES:
        # Check the state, because Linux lists a socket that its process has closed as root's.
        wanted = [_format_endpoint(prefix, peer), _format_endpoint(prefix, local), _ESTABLISHED]
        with suppress(OSError), table.open() as lines:
            for fields in map(str.split, lines):
                if fields[1:4] == wanted:
                    return int(fields[7])
    return None


def _format_endpoint(prefix: bytes, endpoint: tuple[str, int]) -> str:
    groups = struct.iter_unpack("=I", prefix + socket.inet_aton(endpoint[0]))
    return "".join(f"{group:08X}" for (group,) in groups) + f":{endpoint[1]:04X}"
