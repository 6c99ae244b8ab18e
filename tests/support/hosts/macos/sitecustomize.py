"""Makes Python on Linux resemble Python on macOS, if this directory is in ``PYTHONPATH``.

It removes the Linux-only functions and constants, hides ``/proc``, and emulates the socket option for the peer's
credentials. It can't reproduce the behavior of the macOS kernel or its system programs.
"""

import ctypes
import errno
import importlib
import os
import selectors
import socket
import struct
import sys
import sysconfig

LINUX_ONLY = {
    "os posix": """eventfd eventfd_read eventfd_write EFD_CLOEXEC EFD_NONBLOCK pidfd_open sched_getaffinity O_PATH
        O_TMPFILE O_NOATIME memfd_create MFD_CLOEXEC posix_fallocate posix_fadvise fdatasync getxattr setxattr listxattr
        removexattr pipe2 splice SPLICE_F_MOVE SPLICE_F_NONBLOCK getresuid copy_file_range waitid""",
    "select": "epoll EPOLLIN EPOLLOUT EPOLLERR EPOLLHUP EPOLLET EPOLLRDHUP EPOLLONESHOT",
    "socket _socket": """SO_PEERCRED SO_MARK SOCK_CLOEXEC SOCK_NONBLOCK TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_INFO AF_NETLINK
        MSG_CMSG_CLOEXEC""",
    "time": "CLOCK_BOOTTIME",
    "signal": "pidfd_send_signal SIGPWR SIGRTMIN SIGRTMAX",
    "fcntl": "F_SETPIPE_SZ",
    "resource": "prlimit",
}
LINUX_ONLY_IN_LIBC = {"adjtimex", "fallocate", "fallocate64", "malloc_trim", "prctl", "setns", "syncfs", "umount2"}
SO_PEERCRED, LOCAL_PEERCRED = socket.SO_PEERCRED, (0, 1)
linux_getsockopt = socket.socket.getsockopt


def getsockopt(self: socket.socket, level: int, option: int, *size: int) -> object:
    if (level, option) == (socket.SOL_SOCKET, SO_PEERCRED):
        raise OSError(errno.ENOPROTOOPT, os.strerror(errno.ENOPROTOOPT))
    if (level, option) == LOCAL_PEERCRED and self.family == socket.AF_UNIX:
        _, uid, gid = struct.unpack("iII", linux_getsockopt(self, socket.SOL_SOCKET, SO_PEERCRED, 12))
        return struct.pack("IIh16I", 0, uid, 1, gid, *[0] * 15)[: size[0]]
    return linux_getsockopt(self, level, option, *size)


def reject_linux_access(event: str, arguments: tuple[object, ...]) -> None:
    if event in {"open", "os.listdir", "os.scandir"} and str(arguments[0]).startswith(("/proc", "/sys/")):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])
    if event == "ctypes.dlsym" and isinstance(arguments[0], ctypes.CDLL) and arguments[1] in LINUX_ONLY_IN_LIBC:
        raise AttributeError(arguments[1])


for modules, names in LINUX_ONLY.items():
    for module in map(__import__, modules.split()):
        for name in names.split():
            vars(module).pop(name, None)
importlib.reload(selectors)  # It chose epoll when ``socket`` imported it.
os.process_cpu_count = os.cpu_count
for name in ("urllib.request", "uuid"):  # On macOS, these import modules or run programs that Linux lacks.
    __import__(name)
sysconfig.get_config_vars()  # The name of the file with these variables depends on the platform.
sys.platform = "darwin"
setattr(socket.socket, "getsockopt", getsockopt)  # noqa: B010 - mypy rejects assigning to a method
sys.addaudithook(reject_linux_access)
