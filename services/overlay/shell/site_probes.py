"""Tests whether other nodes' overlay namespaces respond through the tunnel, including those behind the relay."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Mapping

from swarmbus.kit.model.ids import NodeId
from swarmbus.overlay.shell import namespaces

INTERVAL_S, TIMEOUT_S = 3.0, 3.0
CONCURRENT_MAX = 64
_CLOSED_PORT = 9


async def probe_namespaces(netns: str, addresses: Mapping[NodeId, str]) -> dict[NodeId, bool]:
    """Return whether each node responded. Nothing listens on the port, so it rejects the connection."""
    path, slots = namespaces.get_namespace_path(netns), asyncio.Semaphore(CONCURRENT_MAX)

    async def probe(address: str) -> bool:
        try:
            async with slots:
                with await namespaces.call_in_namespace_async(path, socket.socket) as sock:
                    sock.setblocking(False)
                    async with asyncio.timeout(TIMEOUT_S):
                        await asyncio.get_running_loop().sock_connect(sock, (address, _CLOSED_PORT))
        except OSError as error:
            return isinstance(error, ConnectionRefusedError)
        return True

    return dict(zip(addresses, await asyncio.gather(*map(probe, addresses.values())), strict=True))
