"""Binds a listening Unix socket to a path, replacing a stale socket file if necessary.

Invariants:

- If several processes claim the same path, only one gets it. A running listener keeps its path.
- The file has its final mode before the first peer can connect.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import socket
from pathlib import Path

from swarmbus.kit.bus.fd_store_client import retrieve_socket, store_socket
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, Problem

PATH_BYTES_MAX = 107
BACKLOG = 1024
"""The number of clients that can wait while the listener is busy.

Pass this value to any later ``listen`` call on the socket, such as asyncio's, because each call resets the backlog.
"""
_MODE = 0o600


class ClaimedSocket:
    def __init__(self, path: str, *, mode: int = _MODE, keeper: str = "") -> None:
        """Listen on a path. Raises FailedPrecondition if a process listens on it, and InvalidArgument if it is
        unusable.

        ``keeper`` is the path of the supervisor's file descriptor store (see ``store_socket``). If it is set, the
        socket outlives this process.
        """
        _check_path_length(path)
        self._path = Path(path)
        stored = retrieve_socket(keeper, path) if keeper else None
        self.socket = stored or _bind_socket_path(self._path, mode)
        """The non-blocking socket, which is already listening."""
        self.socket.setblocking(False)
        self._inode = self._path.stat().st_ino
        self._is_stored = stored is not None or (bool(keeper) and store_socket(keeper, self.socket))

    def close(self) -> None:
        """Stop listening and remove the socket file.

        The file is kept if the supervisor stores the socket, or if another process has replaced the file.
        """
        with contextlib.suppress(FileNotFoundError):
            if not self._is_stored and self._path.stat().st_ino == self._inode:
                self._path.unlink()
        self.socket.close()


def _bind_socket_path(path: Path, mode: int) -> socket.socket:
    try:
        directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
    except OSError as error:
        raise _unusable_path_error(path, f"the socket's directory cannot be used: {error.strerror}") from None
    try:
        fcntl.flock(directory, fcntl.LOCK_EX)
        _remove_stale_socket(path)
        claimed = socket.socket(socket.AF_UNIX)
        try:
            claimed.bind(str(path))
            path.chmod(mode)
            claimed.listen(BACKLOG)
        except OSError as error:
            claimed.close()
            raise _unusable_path_error(path, f"cannot listen on this path: {error.strerror}") from None
        return claimed
    finally:
        os.close(directory)


def _remove_stale_socket(path: Path) -> None:
    """Remove a stale socket file that no process listens on."""
    with socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)
        try:
            probe.connect(str(path))
        except FileNotFoundError:
            return
        except ConnectionRefusedError:
            if path.is_socket():
                path.unlink()
                return
            raise _unusable_path_error(path, "already exists and is not a socket") from None
        except BlockingIOError:
            pass
        except OSError as error:
            raise _unusable_path_error(path, f"cannot be claimed: {error.strerror}") from None
    raise FailedPrecondition(f"another process is already listening on {path}")


def _check_path_length(path: str) -> None:
    if len(os.fsencode(path)) > PATH_BYTES_MAX:
        raise _unusable_path_error(Path(path), f"must be at most {PATH_BYTES_MAX} bytes long")


def _unusable_path_error(path: Path, reason: str) -> InvalidArgument:
    return InvalidArgument.of((Problem(path="socket", reason=reason, value=str(path)),))
