"""Sandboxes a command that a node runs on behalf of a user, so that it can read only the input that it was given.

The web process runs ``swarmctl`` with the node's privileges to parse the stack files of signed-in users. Without a
sandbox, any path or build context in such a file would refer to the node's own files.

The sandbox is a Python audit hook. Python raises an audit event before it opens, runs, or connects to anything, so a
single hook covers every code path.
"""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import Callable

from swarmbus.kit.errors import PermissionDenied

_CODE = (".py", ".pyc", ".so")
_TIME_ZONES = "/usr/share/zoneinfo"
_PROCESS_EVENTS = (
    "os.exec",
    "os.fork",
    "os.forkpty",
    "os.posix_spawn",
    "os.spawn",
    "os.system",
    "pty.spawn",
    "subprocess.Popen",
)
_LISTING_EVENTS = ("os.listdir", "os.scandir", "glob.glob")
_FILE_ACCESS_DENIED = "a node does not read its own files for a user of its HTTP API: put the content in the stack file"


def install_sandbox() -> None:
    """Install the sandbox for the rest of this process's life.

    It forbids opening files other than Python code, running processes, and connecting to anything but the local node.
    """
    directories = tuple({os.path.realpath(each) for each in (*sys.path, sys.prefix, sys.base_prefix) if each})
    sys.addaudithook(_create_audit_hook(directories))


def _create_audit_hook(directories: tuple[str, ...]) -> Callable[[str, tuple[object, ...]], None]:
    def deny_forbidden_access(event: str, details: tuple[object, ...]) -> None:
        if event == "open" and not isinstance(details[0], int) and not _is_allowed_code_path(details[0], directories):
            raise PermissionError(errno.EACCES, _FILE_ACCESS_DENIED)
        if event in _PROCESS_EVENTS:
            raise PermissionDenied(
                "a node does not run builds or commands for a user of its HTTP API: specify an image"
            )
        if event in _LISTING_EVENTS and not _is_under_directories(details[0], directories):
            raise PermissionError(errno.EACCES, _FILE_ACCESS_DENIED)
        if event == "socket.connect" and isinstance(details[1], tuple):
            raise PermissionDenied("a node does not connect to other hosts for a user of its HTTP API")

    return deny_forbidden_access


def _is_allowed_code_path(path: object, directories: tuple[str, ...]) -> bool:
    real = os.path.realpath(os.fsdecode(path))  # type: ignore[arg-type]
    return (
        real == os.devnull
        or _is_under_directories(real, (_TIME_ZONES,))
        or (real.endswith(_CODE) and _is_under_directories(real, directories))
    )


def _is_under_directories(path: object, directories: tuple[str, ...]) -> bool:
    if path is None or isinstance(path, int):
        return False
    real = os.path.realpath(os.fsdecode(path))  # type: ignore[arg-type]
    return any(real == directory or real.startswith(f"{directory}/") for directory in directories)
