"""Reads the host's routes for the agent, and monitors its addresses and routes for the supervisor and the gateway."""

from __future__ import annotations

import asyncio
import errno
import socket
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from ipaddress import IPv4Address
from pathlib import Path

from swarmbus.kit.runtime.files import read_text_or_empty

ADDRESSES, ROUTES = 0x10 | 0x100, 0x40 | 0x400
"""Netlink multicast groups, each for both IPv4 and IPv6."""
_RECEIVE_BYTES = 1 << 16
_CONTAINER_DEVICES = ("sb", "br-", "docker")
"""The prefixes of the overlay's devices and of Docker's bridges, whose routes come and go with tasks."""


def read_routes() -> tuple[str, ...]:
    """Return the destinations in the main IPv4 routing table, except default routes and container networks."""
    rows = [line.split() for line in read_text_or_empty(Path("/proc/net/route")).splitlines()[1:]]
    return tuple(
        f"{IPv4Address(int(destination, 16).to_bytes(4, sys.byteorder))}/{length}"
        for device, destination, *_, mask, _, _, _ in rows
        # A VPN client overrides the default route with two routes of length 1.
        if (length := int(mask, 16).bit_count()) > 1 and not device.startswith(_CONTAINER_DEVICES)
    )


@contextmanager
def monitor_addresses(groups: int) -> Iterator[Callable[[], Awaitable[None]]]:
    """Yield a function that waits for an event in these groups. Raises OSError if netlink is unavailable."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.NETLINK_ROUTE) as netlink:
        netlink.bind((0, groups))

        async def wait_for_change() -> None:
            try:
                await asyncio.get_running_loop().sock_recv(netlink, _RECEIVE_BYTES)
            except OSError as error:
                # Treat ENOBUFS as a change, because it means that so many events arrived that they overflowed the
                # buffer.
                if error.errno != errno.ENOBUFS:
                    raise
            # Discard the queued events, so that they cause only one wakeup. Starting a single task produces about a
            # dozen.
            with suppress(OSError):
                while netlink.recv(_RECEIVE_BYTES):
                    pass

        yield wait_for_change
