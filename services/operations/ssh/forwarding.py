"""Passes connections to a socket that ssh forwards to a node, and detects when the node doesn't accept them.

ssh accepts every local connection, and closes it if the remote socket can't be opened. A node sends its greeting
first, so a connection that closes without data was rejected. Failover depends on this signal.
"""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from swarmbus.operations.ssh.relay import CHANNELS_MAX, CHUNK_BYTES_MAX, NO_NODE

REJECTED = (
    f"{NO_NODE}, or the login cannot forward the control socket "
    "(to connect without forwarding or through sudo, install Python 3.7 or newer on the host)"
)


class Forwarder:
    """The counterpart of ``relay.Multiplexer`` for a host without Python."""

    def __init__(self, forwarded: Path, on_rejection: Callable[[str], None]) -> None:
        self._forwarded, self._on_rejection = forwarded, on_rejection
        self._free_channels = threading.Semaphore(CHANNELS_MAX)

    def open_channel(self, connection: socket.socket) -> None:
        """Pass a local connection to the node, or close it if there are too many."""
        if self._free_channels.acquire(blocking=False):
            threading.Thread(target=self._serve, args=(connection,), daemon=True).start()
        else:
            connection.close()

    def _serve(self, connection: socket.socket) -> None:
        with connection, socket.socket(socket.AF_UNIX) as node:
            if self._connect(node):
                sender = threading.Thread(target=_copy, args=(connection, node), daemon=True)
                sender.start()
                _copy(node, connection)
                sender.join()
            else:
                self._on_rejection(REJECTED)
        self._free_channels.release()

    def _connect(self, node: socket.socket) -> bool:
        """Connect through ssh, and return whether the node has accepted the connection."""
        try:
            node.connect(str(self._forwarded))
            return bool(node.recv(1, socket.MSG_PEEK))
        except OSError:
            return False


def _copy(source: socket.socket, destination: socket.socket) -> None:
    """Copy until either socket closes, and then interrupt the opposite direction."""
    with suppress(OSError):
        while data := source.recv(CHUNK_BYTES_MAX):
            destination.sendall(data)
    with suppress(OSError):
        destination.shutdown(socket.SHUT_RDWR)
