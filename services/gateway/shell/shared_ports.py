"""Finds the published ports that this node may share with other nodes of the same cluster on this host.

The kernel lets any sockets of the same user share a port, including those of another cluster or an unrelated
application. ``plane_workers`` therefore binds a port exclusively first. If that fails, it uses this module to check
which processes listen on the port.

The information about listening processes always comes from the kernel. A node of any release is recognized by the
working directory of its processes, which is in the same state directory as the node's certificate.
"""

from __future__ import annotations

import os
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

from swarmbus.kit.bus.identity import look_at_identity
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.states import Protocol
from swarmbus.kit.runtime.host.ownership import find_ownership_problem
from swarmbus.kit.runtime.host.port_owners import list_listening_sockets
from swarmbus.kit.runtime.host.processes import has_our_privileges, list_open_files

_PROTOCOLS: Final = (Protocol.TCP, Protocol.UDP)


class ShareablePortCache:
    """A lazily computed set of shareable ports. Computing it scans all processes on the host."""

    def __init__(self, cluster_id: str) -> None:
        self._cluster_id = cluster_id
        self._found: frozenset[str] | None = None
        self._foreign: set[str] = set()
        """The ports that were found to be used by processes outside this cluster's nodes.

        The result is cached, because route tables can arrive many times per second.
        """

    def invalidate(self, *, include_foreign: bool = False) -> None:
        """Invalidate the cached set of shareable ports.

        With ``include_foreign``, also recheck the ports that were used by processes outside this cluster's nodes.
        """
        self._found = None
        if include_foreign:
            self._foreign.clear()

    def __contains__(self, port_key: str) -> bool:
        if port_key in self._foreign:
            return False
        if self._found is None:
            self._found = find_shared_ports(self._cluster_id)
        if port_key not in self._found:
            self._foreign.add(port_key)
        return port_key in self._found


def find_shared_ports(cluster_id: str) -> frozenset[str]:
    """Return the ports, such as ``80/tcp``, on which only nodes of this cluster listen."""
    opened: set[str] = set()
    is_ours = cache(lambda directory: _read_cluster_id(directory) == cluster_id)
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # The process may belong to another user, or may have exited.
            if _could_be_node(process) and is_ours(os.readlink(process / "cwd")):
                opened.update(list_open_files(process))
    ours: set[str] = set()
    others: set[str] = set()
    for protocol in _PROTOCOLS:
        for port, socket in list_listening_sockets(protocol.value):
            (ours if socket in opened else others).add(f"{port}/{protocol.value}")
    return frozenset(ours - others)


def _could_be_node(process: Path) -> bool:
    """Return whether a process could belong to a node: it has our privileges and our mount namespace.

    Other processes, including those in containers, are skipped because their working directory could lead to a
    certificate file that never finishes reading.
    """
    return has_our_privileges(process) and (process / "ns/mnt").samefile("/proc/self/ns/mnt")


def _read_cluster_id(directory: str) -> str | None:
    """Return the cluster ID of the node whose processes use this working directory, or None."""
    state_dir = Path(directory).parent
    try:
        # Check who owns the directory. Any process of our user could run under /tmp, where other users can plant a
        # certificate.
        if find_ownership_problem(state_dir):
            return None
        return look_at_identity(state_dir / "certificates").cluster_id
    except SwarmError, OSError:
        return None
