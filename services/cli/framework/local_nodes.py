"""Finds the swarmbus nodes that are running on this host, whichever Unix user started them.

``swarmctl`` loads this module only for hints and notices.

Any local user can listen on a socket with any name. A socket is therefore opened or suggested to the user only if it is
in a directory that only root or that user can change.
"""

from __future__ import annotations

import os
import re

from swarmbus.client.socket import SOCKET_VARIABLE
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.text import format_names

UNIX_SOCKETS = "/proc/net/unix"
CONTROL_SOCKET = "/control.sock"
SUPERVISOR_SOCKET = "/run/supervisor.sock"
MAX_LISTED_SOCKETS = 3
"""The maximum number of other clusters' sockets to list."""
STATUS_TIMEOUT_S = 2.0
_LISTENER = re.compile(r"\S+ \S+ \S+ 00010000 \S+ \S+ +\S+ (.+)")
"""Matches a listening socket's row in ``/proc/net/unix``.

Other lines can have any form, because a socket's path can contain line breaks.
"""


def has_nodes() -> bool:
    """Return whether a node of any user seems to run on this host."""
    return bool(_find_listening_sockets(CONTROL_SOCKET) or _find_listening_sockets(SUPERVISOR_SOCKET))


def find_control_sockets() -> list[str]:
    return list(filter(_is_trusted_socket, _find_listening_sockets(CONTROL_SOCKET)))


def find_starting_or_locked_nodes() -> list[str]:
    """Return the state directories of nodes that aren't serving yet because they are starting or locked."""
    serving = {path.removesuffix(CONTROL_SOCKET) for path in find_control_sockets()}
    supervisors = filter(_is_trusted_socket, _find_listening_sockets(SUPERVISOR_SOCKET))
    return [path for each in supervisors if (path := each.removesuffix(SUPERVISOR_SOCKET)) not in serving]


def is_node_locked(state_dir: str) -> bool:
    """Return whether the supervisor of this state directory reports that it is waiting for the unlock key."""
    import asyncio  # noqa: PLC0415 - slow to import, as is the bus

    from swarmbus.cli.node.progress import open_cli_message_bus, query_status  # noqa: PLC0415

    async def read_state() -> str:
        async with open_cli_message_bus() as bus, asyncio.timeout(STATUS_TIMEOUT_S):
            return (await query_status(bus, state_dir + SUPERVISOR_SOCKET)).state

    try:
        return asyncio.run(read_state()) == "locked"
    except SwarmError, OSError:
        return False


def _is_trusted_socket(socket: str) -> bool:
    from pathlib import Path  # noqa: PLC0415 - slow to import, and not needed on a host with one node

    from swarmbus.kit.runtime.host.ownership import find_ownership_problem  # noqa: PLC0415

    try:
        return (
            socket.startswith("/")
            and socket.isprintable()
            and os.path.exists(socket)
            and not find_ownership_problem(Path(socket).parent)
        )
    except OSError:
        return False


def _find_listening_sockets(name: str) -> list[str]:
    """Return the listening sockets with this name, or none if the system's socket table is unreadable."""
    try:
        with open(UNIX_SOCKETS, encoding="utf-8", errors="replace") as table:
            rows = [_LISTENER.fullmatch(line.rstrip("\n")) for line in table]
    except OSError:
        return []
    paths = {row[1] for row in rows if row}
    # Docker Swarm has a control.sock too. It is in the engine's runtime directory, as is a socket of libnetwork.
    dockers = {
        f"{each.rpartition('/libnetwork/')[0]}/swarm{CONTROL_SOCKET}" for each in paths if "/libnetwork/" in each
    }
    return sorted(each for each in paths - dockers if each.endswith(name))


def other_clusters_notice(socket: str) -> str:
    """Describe the socket in use and how to select another cluster.

    Returns an empty string unless another cluster has nodes on this host.
    """
    own = os.path.realpath(socket)
    others = [
        path
        for path in _find_listening_sockets(CONTROL_SOCKET)
        if path != own and _is_trusted_socket(path) and _read_cluster_identity(path) != _read_cluster_identity(own)
    ]
    if not others:
        return ""
    return (
        f"through {own}; to use another cluster, set --socket or ${SOCKET_VARIABLE}: "
        f"{format_names(others, MAX_LISTED_SOCKETS)}"
    )


def _read_cluster_identity(socket: str) -> bytes:
    """Return a value that identifies a node's cluster: its trusted root certificates, or the socket path if those are
    unreadable.
    """
    try:
        with open(f"{os.path.dirname(socket)}/certificates/swarm-root-ca.crt", "rb") as roots:
            return roots.read()
    except OSError:
        return socket.encode()
