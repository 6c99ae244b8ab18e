"""Controls when libzmq accepts a connection on a Unix socket, so that running out of descriptors can't crash it.

libzmq aborts the process if ``accept(2)`` on a Unix socket fails with EMFILE. It has no option to pause a listener or
to adopt a connection that was accepted elsewhere.

As a workaround, this module registers the listening socket in the epoll set of libzmq's I/O thread, as a disabled
one-shot event. The asyncio event loop watches the same socket. While there are spare descriptors, it enables the event
for one connection at a time. Other connections wait in the kernel's backlog. See design note 0021.
"""

from __future__ import annotations

import asyncio
import ctypes
import os
import re
import select
import socket
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import zmq

from swarmbus.kit.bus.zmq_descriptors import require_spare_descriptors
from swarmbus.kit.bus.zmq_socket import Socket, SocketEventMonitor
from swarmbus.kit.errors import Unavailable
from swarmbus.kit.runtime.log import Log

ACCEPT_RETRY_S = 0.2
"""How long accepting pauses when the process is out of descriptors."""
ACCEPT_TIMEOUT_MS = 100
"""The longest that the event loop blocks while the I/O thread accepts a connection."""
REGISTER_TIMEOUT_S = 30.0
_REGISTER_POLL_S = 0.0005
_EPOLL_CTL_ADD, _EPOLL_CTL_MOD = 1, 3
_EPOLL_ENTRY = re.compile(r"tfd:\s*(\d+) events:\s*(\w+) data:\s*(\w+) .* ino:(\w+) ")
_LIBC = ctypes.CDLL(None, use_errno=True)

_log = Log("bus")


class _EpollEvent(ctypes.Structure):
    _layout_ = "ms"
    _pack_ = 4 if os.uname().machine == "x86_64" else 0
    _fields_ = (("events", ctypes.c_uint32), ("data", ctypes.c_uint64))


class AcceptGate:
    def __init__(self, router: Socket, monitor: SocketEventMonitor, listening: socket.socket) -> None:
        """Bind ``router`` to a listening socket. ``monitor`` must report accepted and failed connections."""
        self._monitor = monitor
        self._listening = listening
        self._loop = asyncio.get_running_loop()
        self._retry: asyncio.TimerHandle | None = None
        if not any(_read_epoll_entries()):  # This kernel doesn't list epoll entries in /proc.
            _log.warning(
                "cannot limit accepted connections: this process will abort if it runs out of file descriptors",
                listener=listening.getsockname(),
            )
            _bind_router_to_fd(router, os.dup(listening.fileno()))
            return
        # Bind libzmq to a placeholder socket that is never readable, and swap in the real socket later. Otherwise,
        # libzmq could accept a connection before this class has disabled libzmq's epoll event for the socket.
        self._descriptor = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM).detach()
        _bind_router_to_fd(router, self._descriptor)
        self._epoll, self._data = _wait_for_registration(self._descriptor)
        os.dup2(listening.fileno(), self._descriptor, inheritable=False)
        self._set_epoll_events(_EPOLL_CTL_ADD, 0)
        self._loop.add_reader(listening, self._accept)

    def close(self) -> None:
        """Stop accepting. If the supervisor holds the socket, new connections wait for the next process."""
        self._loop.remove_reader(self._listening)
        if self._retry is not None:
            self._retry.cancel()

    def _accept(self) -> None:
        try:
            require_spare_descriptors()
        except Unavailable as error:
            _log.warning(
                "listener is temporarily not accepting connections",
                listener=self._listening.getsockname(),
                reason=str(error),
            )
            self._loop.remove_reader(self._listening)
            self._retry = self._loop.call_later(ACCEPT_RETRY_S, self._loop.add_reader, self._listening, self._accept)
            return
        # Block until libzmq has accepted the connection, so that other callbacks can't use up the file descriptors that
        # it needs.
        self._set_epoll_events(_EPOLL_CTL_MOD, select.EPOLLIN)
        self._monitor.wait(ACCEPT_TIMEOUT_MS)
        self._set_epoll_events(_EPOLL_CTL_MOD, 0)

    def _set_epoll_events(self, operation: int, events: int) -> None:
        event = _EpollEvent(events | select.EPOLLONESHOT, self._data)
        if _LIBC.epoll_ctl(self._epoll, operation, self._descriptor, ctypes.byref(event)):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _bind_router_to_fd(router: Socket, descriptor: int) -> None:
    router.setsockopt(zmq.USE_FD, descriptor)
    router.bind("ipc://inherited")  # With USE_FD, libzmq ignores this path. It also closes the descriptor later.


def _wait_for_registration(descriptor: int) -> tuple[int, int]:
    """Wait until libzmq watches a descriptor, and return the epoll descriptor and the entry's user data."""
    expected = descriptor, select.EPOLLIN | select.EPOLLERR | select.EPOLLHUP, os.fstat(descriptor).st_ino
    deadline = time.monotonic() + REGISTER_TIMEOUT_S
    while True:
        for epoll, data, target in _read_epoll_entries():
            if target == expected:
                return epoll, data
        assert time.monotonic() < deadline, "libzmq watches its listeners with epoll"
        time.sleep(_REGISTER_POLL_S)


def _read_epoll_entries() -> Iterator[tuple[int, int, tuple[int, int, int]]]:
    """Yield the entries of this process's epoll sets, as listed in /proc (see proc_pid_fdinfo(5)).

    Each item has the epoll descriptor, the entry's user data, and a tuple of the watched descriptor, events, and inode.
    """
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            if os.readlink(f"/proc/self/fd/{name}") == "anon_inode:[eventpoll]":
                entries = Path("/proc/self/fdinfo", name).read_text(encoding="ascii")
                for descriptor, events, data, inode in _EPOLL_ENTRY.findall(entries):
                    yield int(name), int(data, 16), (int(descriptor), int(events, 16), int(inode, 16))
