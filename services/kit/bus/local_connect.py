"""Connects to a Unix socket on this node and identifies the peer.

Invariant: the peer's identity comes from the kernel's credentials for the connection. Checking the socket file's owner
wouldn't be safe, because the file could be replaced before the connection is made.
"""

from __future__ import annotations

import os
import socket

from swarmbus.kit.errors import PermissionDenied, Unavailable
from swarmbus.kit.portable import get_peer_uid


def connect(path: str) -> socket.socket:
    """Return a connected non-blocking socket.

    Raises Unavailable if no process is listening, and PermissionDenied if the socket belongs to another user.
    """
    connected = socket.socket(socket.AF_UNIX)
    connected.setblocking(False)
    try:
        connected.connect(path)
    except OSError as error:
        connected.close()
        if isinstance(error, FileNotFoundError | ConnectionRefusedError):
            raise Unavailable(f"no process is listening on {path}") from None
        if isinstance(error, PermissionError):
            raise _wrong_owner_error(path) from None
        raise Unavailable(f"cannot connect to {path}: {error}") from None
    if os.geteuid() != 0 and not is_uid_allowed(get_peer_uid(connected)):
        connected.close()
        raise _wrong_owner_error(path)
    return connected


def is_uid_allowed(uid: int) -> bool:
    """Return whether a user may communicate with this process. Only the same user and root may."""
    return uid in {0, os.geteuid()}


def is_listening(path: str | os.PathLike[str]) -> bool:
    """Return whether a process listens on a Unix socket, even if its backlog is full."""
    with socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)
        try:
            probe.connect(os.fspath(path))
        except BlockingIOError:
            return True
        except OSError:
            return False
    return True


def _wrong_owner_error(path: str) -> PermissionDenied:
    return PermissionDenied(f"{path} belongs to another user")
