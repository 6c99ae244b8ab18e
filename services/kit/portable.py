"""The system calls and constants that some builds of CPython lack, with a fallback for each.

CPython has a function or constant only if the headers that it was compiled against had it. The builds of conda and uv
use headers as old as glibc 2.12 and Linux 2.6.32, whatever the host has. The fallbacks call the host's C library, which
must be glibc 2.28 or later. Clients also run on macOS, but use only ``fdatasync`` and ``get_peer_uid`` there.

Invariant: other modules get these names only from here (``tests/tidy/test_portability.py``). taskd imports this module,
so it uses only the standard library.
"""

from __future__ import annotations

import fcntl
import os
import resource
import signal
import socket
import struct
import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

# The defaults are the values on x86, ARM, RISC-V, and s390.
FICLONE: int = getattr(fcntl, "FICLONE", 0x40049409)
F_OFD_SETLK: int = getattr(fcntl, "F_OFD_SETLK", 37)
F_SETPIPE_SZ: int = getattr(fcntl, "F_SETPIPE_SZ", 1031)
O_PATH: int = getattr(os, "O_PATH", 0o10000000)
SEEK_DATA: int = getattr(os, "SEEK_DATA", 3)
SEEK_HOLE: int = getattr(os, "SEEK_HOLE", 4)
SO_PEERCRED: int = getattr(socket, "SO_PEERCRED", 17)
SO_REUSEPORT: int = getattr(socket, "SO_REUSEPORT", 15)
TCP_NOTSENT_LOWAT: int = getattr(socket, "TCP_NOTSENT_LOWAT", 25)
TCP_USER_TIMEOUT: int = getattr(socket, "TCP_USER_TIMEOUT", 18)
MFD_CLOEXEC = 1

_SYS_PIDFD_SEND_SIGNAL, _SYS_PIDFD_OPEN = 424, 434
_POSIX_SPAWN_SETSIGDEF, _POSIX_SPAWN_SETSIGMASK, _POSIX_SPAWN_SETSID = 0x04, 0x08, 0x80
_OPAQUE_BYTES = 1024
"""The space for one of the C library's opaque structures. The largest, ``posix_spawnattr_t``, has 336 bytes."""
_AT_SYMLINK_NOFOLLOW, _STATX_BTIME, _STATX = 0x100, 0x800, struct.Struct("=I76xqI164x")
"""The mask and the birth time in a ``struct statx``."""
_UCRED = struct.Struct("iII")
_SOL_LOCAL, _LOCAL_PEERCRED, _XUCRED = 0, 1, struct.Struct("4xI68x")
"""macOS's socket option for the peer's credentials, and the UID in its ``struct xucred``."""


def get_peer_uid(connected: socket.socket) -> int:
    """Return the UID of a Unix socket's peer process, which can be the client or the listener."""
    if sys.platform == "darwin":
        return int(_XUCRED.unpack(connected.getsockopt(_SOL_LOCAL, _LOCAL_PEERCRED, _XUCRED.size))[0])
    return get_peer_credentials(connected)[1]


def get_peer_credentials(connected: socket.socket) -> tuple[int, int, int]:
    """Return the PID, UID, and GID of a Unix socket's peer process. Linux only."""
    return _UCRED.unpack(connected.getsockopt(socket.SOL_SOCKET, SO_PEERCRED, _UCRED.size))


def fdatasync(descriptor: int) -> None:
    getattr(os, "fdatasync", os.fsync)(descriptor)


def read_birth_time_ns(directory: int, name: str) -> int | None:
    """Return when a file was created, or None if its file system doesn't record that. Follows no link."""
    import ctypes  # noqa: PLC0415 - slow to import, and most programs don't need it

    status = ctypes.create_string_buffer(_STATX.size)
    call_libc("statx", directory, os.fsencode(name), _AT_SYMLINK_NOFOLLOW, _STATX_BTIME, status)
    mask, seconds, nanoseconds = _STATX.unpack(status.raw)
    return seconds * 10**9 + nanoseconds if mask & _STATX_BTIME else None


def memfd_create(name: str, flags: int = MFD_CLOEXEC) -> int:
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name, flags)
    return call_libc("memfd_create", name.encode(), flags)


def pidfd_open(pid: int) -> int:
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    return call_libc("syscall", _SYS_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    if hasattr(signal, "pidfd_send_signal"):
        signal.pidfd_send_signal(pidfd, number)
    else:
        call_libc("syscall", _SYS_PIDFD_SEND_SIGNAL, pidfd, number, None, 0)


def prlimit(pid: int, kind: int, limits: tuple[int, int]) -> None:
    if hasattr(resource, "prlimit"):
        resource.prlimit(pid, kind, limits)
    else:
        call_libc("prlimit64", pid, kind, struct.pack("qq", *limits), None)


def spawn_in_new_session(
    path: str,
    argv: Sequence[str],
    environment: Mapping[str, str],
    *,
    file_actions: Sequence[tuple[Any, ...]],
    setsigdef: Iterable[int] = (),
) -> int:
    """Call ``posix_spawn`` with ``setsid`` and no blocked signals. The file actions can open and duplicate files."""
    try:
        return os.posix_spawn(
            path, [*argv], environment, file_actions=file_actions, setsid=True, setsigmask=(), setsigdef=setsigdef
        )
    except RuntimeError:  # Without POSIX_SPAWN_SETSID, CPython validates the arguments and then raises a subclass.
        import ctypes  # noqa: PLC0415 - slow to import, and most builds don't need it

    # setsid(1) isn't a substitute: it would run after the file actions, so a terminal wouldn't become the controlling
    # one, and after this function returns, so a signal to the new process group could be lost.
    libc, pid = ctypes.CDLL(None), ctypes.c_int()
    actions, attributes, defaults = ((ctypes.c_long * (_OPAQUE_BYTES // 4))() for _ in range(3))

    def call(function: str, *arguments: object) -> None:
        if code := libc[function](*(os.fsencode(each) if isinstance(each, str) else each for each in arguments)):
            raise OSError(code, os.strerror(code), path)

    def to_array(strings: Sequence[str]) -> object:
        return (ctypes.c_char_p * (len(strings) + 1))(*map(os.fsencode, strings))

    call("posix_spawnattr_init", attributes)  # The signal mask in the attributes is initially empty.
    for number in setsigdef:
        call_libc("sigaddset", defaults, number)
    call("posix_spawnattr_setsigdefault", attributes, defaults)
    call("posix_spawnattr_setflags", attributes, _POSIX_SPAWN_SETSID | _POSIX_SPAWN_SETSIGMASK | _POSIX_SPAWN_SETSIGDEF)
    call("posix_spawn_file_actions_init", actions)
    try:
        for kind, *arguments in file_actions:
            name = {os.POSIX_SPAWN_OPEN: "addopen", os.POSIX_SPAWN_DUP2: "adddup2"}[kind]
            call(f"posix_spawn_file_actions_{name}", actions, *arguments)
        variables = [f"{name}={value}" for name, value in environment.items()]
        call("posix_spawn", ctypes.byref(pid), path, actions, attributes, to_array(argv), to_array(variables))
    finally:
        call("posix_spawn_file_actions_destroy", actions)
    return pid.value


def call_libc(function: str, *arguments: object) -> int:
    """Call a function that returns -1 and sets errno on failure. Raises OSError."""
    import ctypes  # noqa: PLC0415 - slow to import, and most builds don't need it

    # Pass integers as longs, because ``syscall`` is variadic and reads whole registers.
    widened = (ctypes.c_long(each) if isinstance(each, int) else each for each in arguments)
    result: int = ctypes.CDLL(None, use_errno=True)[function](*widened)
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
