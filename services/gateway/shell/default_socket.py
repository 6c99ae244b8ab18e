"""Manages the current user's default control socket, a symbolic link to the socket of the first node on the host.

The gateway creates the link at startup and removes it at shutdown.

Invariants:

- A link to a socket that any process listens on is never replaced.
- A link to a socket that no process listens on is replaced.
- A link is removed only if it still points to this node.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from pathlib import Path

from swarmbus.kit.bus.local_connect import is_listening
from swarmbus.kit.runtime.files import make_directory
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.paths import well_known_socket

RECLAIM_INTERVAL_S = 2.0
_log = Log("doors")


def claim_default_symlink(control_socket: str, link: Path | None = None) -> bool:
    """Point the default link at this control socket, unless it points to another socket that is in use.

    Return whether the link now points to this control socket.
    """
    link = link or Path(well_known_socket())
    try:
        if _symlink_points_to(link, control_socket):
            return True
        if is_listening(link):
            return False
        _create_private_directory(link.parent)
        temporary = link.with_name(f".{link.name}.{os.getpid()}")
        temporary.unlink(missing_ok=True)
        temporary.symlink_to(control_socket)
        temporary.replace(link)
    except OSError as error:
        _log.warning("failed to claim the default control socket", path=str(link), cause=str(error))
        return False
    return True


async def maintain_default_symlink(
    control_socket: str,
    *,
    is_open: Callable[[], bool],
    link: Path | None = None,
    interval_s: float = RECLAIM_INTERVAL_S,
) -> None:
    """Recreate the link periodically, because a user's last logout deletes their directory under /run/user."""
    link = link or Path(well_known_socket())
    while True:
        await asyncio.sleep(interval_s)
        if is_open() and link.parent.parent.is_dir():
            claim_default_symlink(control_socket, link)


def remove_default_symlink(control_socket: str, link: Path | None = None) -> None:
    """Remove the link if it points to this control socket. Idempotent."""
    link = link or Path(well_known_socket())
    if _symlink_points_to(link, control_socket):
        link.unlink(missing_ok=True)


def _create_private_directory(directory: Path) -> None:
    """Create the directory, private to this user. Raises PermissionError if another user owns it."""
    if not directory.exists():
        make_directory(directory)
    if directory.is_symlink() or directory.stat().st_uid != os.geteuid():
        raise PermissionError(f"the control socket's directory {directory} belongs to another user")


def _symlink_points_to(link: Path, control_socket: str) -> bool:
    return link.is_symlink() and os.readlink(link) == control_socket
