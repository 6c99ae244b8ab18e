"""Runs a command in a mount namespace in which chosen paths are reachable, although a directory above them is private.

This lets a task without a sandbox run unprivileged if swarmbus or the node's state is in root's home directory. The
script runs as root, before the task's privileges are dropped. It takes the bubblewrap options that ``path_exposure.py``
yields, and then ``--`` and the command. Unlike a sandbox, the view leaves write access to the files' own permissions.

The script imports only the standard library, because it runs without site packages.
"""

from __future__ import annotations

import os
import signal
import sys
from contextlib import suppress

_LAUNCH_FAILED = 125
_O_PATH = 0o10000000
_CLONE_NEWNS = 0x20000
_MS_BIND, _MS_REC, _MS_SLAVE = 0x1000, 0x4000, 0x80000
_OPERAND_COUNTS = {"--perms": 1, "--tmpfs": 1, "--dir": 1, "--symlink": 2, "--bind-try": 2, "--ro-bind-try": 2}


def _create_view(steps: list[list[str]]) -> None:
    import ctypes  # noqa: PLC0415 - the agent imports this module, but never creates a view

    libc = ctypes.CDLL(None, use_errno=True)

    def check(result: int, subject: str) -> None:
        if result != 0:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), subject)

    def mount(source: str, target: str, flags: int, kind: bytes | None = None, options: bytes | None = None) -> None:
        check(libc.mount(os.fsencode(source), os.fsencode(target), kind, ctypes.c_ulong(flags), options), target)

    check(libc.unshare(_CLONE_NEWNS), "unshare")
    mount("none", "/", _MS_REC | _MS_SLAVE)
    # Open the sources first, because the empty file systems hide them.
    sources = {
        path: f"/proc/self/fd/{os.open(path, _O_PATH)}"
        for option, path, *_ in steps
        if option.endswith("bind-try") and os.path.exists(path)
    }
    for option, *operands in steps:
        target = operands[-1]
        if option == "--tmpfs":
            os.makedirs(target, exist_ok=True)
            mount("tmpfs", target, 0, b"tmpfs", b"mode=755")
        elif option == "--dir":
            os.makedirs(target, exist_ok=True)
        elif option == "--symlink":
            os.symlink(operands[0], target)
        elif source := sources.get(operands[0]):
            if os.path.isdir(source):
                os.makedirs(target, exist_ok=True)
            elif not os.path.exists(target):
                os.mknod(target)
            mount(source, target, _MS_BIND | _MS_REC)
    # Enter the working directory through the new mounts. A rename from a relative to an absolute path needs that.
    with suppress(OSError):
        if os.path.samefile(".", os.getcwd()):
            os.chdir(os.getcwd())


def _create_view_and_execute(arguments: list[str]) -> None:
    steps = []
    while arguments[0] != "--":
        length = 1 + _OPERAND_COUNTS[arguments[0]]
        steps.append(arguments[:length])
        del arguments[:length]
    umask = os.umask(0o022)
    try:
        _create_view(steps)
    except OSError as error:
        sys.stderr.write(f"cannot create the task's mount namespace: {error}\n")
        sys.exit(_LAUNCH_FAILED)
    os.umask(umask)
    # Undo Python's own changes to signals and the environment, which the task would inherit.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    with open("/proc/self/environ", "rb") as file:
        environment = dict(entry.partition(b"=")[::2] for entry in file.read().split(b"\0")[:-1])
    os.execve(arguments[1], arguments[1:], environment)  # noqa: S606 - the driver builds this command


if __name__ == "__main__":
    _create_view_and_execute(sys.argv[1:])
