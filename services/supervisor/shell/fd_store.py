"""Holds duplicates of the user-facing listening sockets, so that they stay open while their process restarts.

The restarted process fetches them through ``kit.bus.fd_store_client``. Under systemd, the sockets also outlive the
supervisor if the unit sets ``FileDescriptorStoreMax``. See sd_notify(3).
"""

from __future__ import annotations

import asyncio
import os
import socket
from contextlib import suppress
from pathlib import Path

from swarmbus.kit.bus.local_socket import PATH_BYTES_MAX
from swarmbus.supervisor.shell.systemd import VARIABLE, send_sd_notify

_FIRST_PASSED = 3
"""The first file descriptor that systemd passes."""


class SocketStore:
    def __init__(self) -> None:
        self._receiver: socket.socket | None = None
        self._sockets: dict[str, tuple[socket.socket, int]] = {}
        """Each socket and the inode of its file, by path.

        The inode is 0 if the file was missing when systemd returned the socket.
        """
        self._systemd = os.environ.get(VARIABLE, "")

    def open(self, path: Path) -> None:
        """Accept sockets from this node's children, and adopt those that systemd has stored."""
        path.unlink(missing_ok=True)
        self._receiver = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._receiver.bind(str(path))
        self._receiver.setblocking(False)
        asyncio.get_running_loop().add_reader(self._receiver, self._receive_socket, self._receiver)
        if os.environ.get("LISTEN_PID") == str(os.getpid()):
            for descriptor in range(_FIRST_PASSED, _FIRST_PASSED + int(os.environ["LISTEN_FDS"])):
                os.set_inheritable(descriptor, False)
                self._store_socket(socket.socket(fileno=descriptor))

    def close(self) -> None:
        """Close the sockets. The files of sockets that systemd stores aren't removed. Idempotent."""
        if self._receiver is not None:
            asyncio.get_running_loop().remove_reader(self._receiver)
            Path(self._receiver.getsockname()).unlink(missing_ok=True)
            self._receiver.close()
            self._receiver = None
        for path, (listening, inode) in self._sockets.items():
            if not self._systemd and inode and _get_inode(path) == inode:
                os.unlink(path)
            listening.close()
        self._sockets.clear()

    def _receive_socket(self, receiver: socket.socket) -> None:
        path, descriptors, _, _ = socket.recv_fds(receiver, PATH_BYTES_MAX, 1)
        for passed in (socket.socket(fileno=descriptor) for descriptor in descriptors):
            if passed.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                self._store_socket(passed)
                continue
            with passed, suppress(OSError):  # Ignore a failed send, because the requesting process may have exited.
                listening, inode = self._sockets.get(path.decode(), (None, 0))
                if listening is not None and inode and _get_inode(path.decode()) == inode:
                    socket.send_fds(passed, [b"."], [listening.fileno()])

    def _store_socket(self, listening: socket.socket) -> None:
        path = listening.getsockname()
        former, _ = self._sockets.pop(path, (None, 0))
        if former is not None:
            former.close()
        self._sockets[path] = (listening, _get_inode(path))
        name = path.replace(":", "_")
        self._send_to_systemd(f"FDSTOREREMOVE=1\nFDNAME={name}")
        self._send_to_systemd(f"FDSTORE=1\nFDNAME={name}", listening.fileno())

    def _send_to_systemd(self, text: str, *descriptors: int) -> None:
        if self._systemd:
            with suppress(OSError):
                send_sd_notify(self._systemd, text, *descriptors)


def _get_inode(path: str) -> int:
    """Return a file's inode, or 0 if the file doesn't exist."""
    try:
        return os.stat(path).st_ino
    except OSError:
        return 0
