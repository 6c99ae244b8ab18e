"""Identifies and closes connections by their libzmq file descriptors, and checks that spare descriptors are available.

libzmq closes descriptors in its own thread, so a descriptor number may refer to another file by the time it's used
here.
"""

from __future__ import annotations

import asyncio
import os
import resource
import socket
import struct
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress

from swarmbus.kit.errors import Unavailable
from swarmbus.kit.portable import get_peer_credentials, get_peer_uid
from swarmbus.kit.runtime.log import Log

SPARE_DESCRIPTORS = 10
"""The number of free descriptors required before libzmq opens any: 5 for a new context and 4 for a connection, rounded
up.
"""
INPUT_BYTES_MAX = 32 << 20
INPUT_CHECK_INTERVAL_S = 0.05
_CURVE_OVERHEAD_BYTES_MAX = 42
_WARNING_INTERVAL_S = 10.0
_TCP_INFO = struct.Struct("=128xQ")
"""The field ``tcpi_bytes_received`` of Linux's ``struct tcp_info``."""


def require_spare_descriptors() -> None:
    """Raise Unavailable if the process is almost out of file descriptors.

    The check is needed because libzmq aborts the process on EMFILE in several places.
    """
    with ExitStack() as opened:
        try:
            for _ in range(SPARE_DESCRIPTORS):
                opened.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        except OSError as error:
            raise Unavailable(f"cannot open a connection: {error.strerror}; raise the open file limit") from None


def is_near_file_limit(descriptor: int) -> bool:
    """Return whether the process used three quarters of its open file limit when it opened a descriptor."""
    # The kernel allocates the lowest free number, so all lower descriptors were in use.
    return descriptor >= resource.getrlimit(resource.RLIMIT_NOFILE)[0] * 3 // 4


def get_inode(descriptor: int) -> int | None:
    """Return the inode that identifies a connection, or None if the descriptor is closed."""
    with suppress(OSError):
        return os.fstat(descriptor).st_ino
    return None


def peer_uid(descriptor: int) -> int | None:
    """Return the UID of the process at the other end of a Unix socket, or None if the connection is closed."""
    with suppress(OSError), _wrap_fd_as_socket(descriptor) as connection:
        return get_peer_uid(connection)
    return None


def find_peer_pid(descriptor: int) -> int:
    """Return the PID of the process at the other end of a Unix socket, or 0 if it is unknown."""
    if sys.platform == "linux":
        with suppress(OSError), _wrap_fd_as_socket(descriptor) as connection:
            return get_peer_credentials(connection)[0]
    return 0


def _count_received_bytes(descriptor: int) -> int:
    """Return the number of bytes that a TCP connection has received, or 0 for any other descriptor."""
    with suppress(OSError, struct.error), _wrap_fd_as_socket(descriptor) as connection:
        return int(_TCP_INFO.unpack(connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size))[0])
    return 0


def disconnect(descriptor: int, inode: int | None, *, resets: bool = False) -> None:
    """Close one connection of a listener, unless the descriptor now refers to a different inode.

    libzmq has no API for this, so the function calls ``shutdown(2)``. libzmq then reads EOF and removes the connection.
    Set ``resets`` if the peer may be blocked in a write, which an orderly close interrupts only after a minute or more.
    """
    with suppress(OSError), ExitStack() as opened:
        # Check a duplicate of the descriptor, because libzmq could close the original and its number could be reused
        # for another file.
        duplicate = os.dup(descriptor)
        opened.callback(os.close, duplicate)
        if get_inode(duplicate) == inode:
            connection = opened.enter_context(_wrap_fd_as_socket(duplicate))
            if resets:
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            connection.shutdown(socket.SHUT_RDWR)


@contextmanager
def _wrap_fd_as_socket(descriptor: int) -> Iterator[socket.socket]:
    connection = socket.socket(fileno=descriptor)
    try:
        yield connection
    finally:
        connection.detach()


class PendingConnections:
    """Tracks accepted connections that aren't trusted, oldest first.

    A connection that isn't removed from this set is closed when its timeout expires. If the set is full, the oldest
    connection is closed to make space. The set holds at most a quarter of the open file limit, so that idle peers can't
    lock others out.

    If the connections together have more than ``INPUT_BYTES_MAX`` of unread input, those with the most are closed.
    The kernel's counters are polled for this, because libzmq buffers an unfinished message without reporting it.

    While the process uses three quarters of its open file limit, each new connection is closed immediately. The last
    quarter is for files, outgoing connections, and the connections that libzmq accepts while the event loop is busy.
    """

    def __init__(self, catch_up: Callable[[], None], *, timeout_s: float, limit: int) -> None:
        """``catch_up`` processes queued connection events, which show whether a descriptor was reused."""
        self._catch_up = catch_up
        self._timeout_s = timeout_s
        self._limit = limit
        self._loop = asyncio.get_running_loop()
        self._next_warning_at = 0.0
        self._input_timer: asyncio.TimerHandle | None = None
        self._known: dict[int, tuple[int | None, asyncio.TimerHandle]] = {}
        self._read_bytes: dict[int, int] = {}

    def __len__(self) -> int:
        return len(self._known)

    def __contains__(self, descriptor: int) -> bool:
        return descriptor in self._known

    def add(self, descriptor: int) -> None:
        self.remove(descriptor)
        files_max, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        is_over_limit = is_near_file_limit(descriptor)
        if is_over_limit:
            self._warn_of_file_limit(files_max)
        elif len(self._known) >= min(self._limit, files_max // 4):
            self._evict(next(iter(self._known)))
        # Use the timer for an immediate close too, because ``_expire`` first checks whether the descriptor was reused.
        timer = self._loop.call_later(0 if is_over_limit else self._timeout_s, self._expire, descriptor)
        self._known[descriptor] = (get_inode(descriptor), timer)
        self._schedule_input_check()

    def remove(self, descriptor: int) -> None:
        if descriptor in self._known:
            self._known.pop(descriptor)[1].cancel()
            self._read_bytes.pop(descriptor, None)

    def record_message(self, descriptor: int, size: int) -> None:
        """Stop counting a complete message toward the input limit."""
        if descriptor in self._known:
            self._read_bytes[descriptor] = self._read_bytes.get(descriptor, 0) + size + _CURVE_OVERHEAD_BYTES_MAX

    def _count_unread_bytes(self, descriptor: int) -> int:
        received = _count_received_bytes(descriptor)
        read = self._read_bytes[descriptor] = min(received, self._read_bytes.get(descriptor, 0))
        return received - read

    def clear(self) -> None:
        for descriptor in list(self._known):
            self.remove(descriptor)

    def _schedule_input_check(self) -> None:
        if self._known and self._input_timer is None:
            # Check a large set less often, so that idle connections can't keep the process busy.
            delay_s = INPUT_CHECK_INTERVAL_S * max(1, len(self._known) / 512)
            self._input_timer = self._loop.call_later(delay_s, self._check_input)

    def _check_input(self) -> None:
        self._catch_up()
        self._input_timer, total = None, 0
        for size, descriptor in sorted((self._count_unread_bytes(each), each) for each in self._known):
            is_open = get_inode(descriptor) == self._known[descriptor][0]
            total += size if is_open else 0
            if not is_open or total > INPUT_BYTES_MAX:
                self._evict(descriptor, resets=True)
        self._schedule_input_check()

    def _warn_of_file_limit(self, files_max: int) -> None:
        if self._loop.time() >= self._next_warning_at:
            self._next_warning_at = self._loop.time() + _WARNING_INTERVAL_S
            Log("bus").warning("closing new connections: the process is near its open file limit", limit=files_max)

    def _expire(self, descriptor: int) -> None:
        entry = self._known[descriptor]
        self._catch_up()
        if self._known.get(descriptor) is entry:
            self._evict(descriptor)

    def _evict(self, descriptor: int, *, resets: bool = False) -> None:
        disconnect(descriptor, self._known[descriptor][0], resets=resets)
        self.remove(descriptor)
