"""The standby DNS server: a helper process that resolves names for the node's tasks while the node restarts.

A stopping overlay process starts the standby, which runs this module, and passes it the DNS sockets and the last known
records. The next overlay process connects to the standby's control socket when it starts. Once that process has a table
from a leader, it sends one byte, and the standby responds with the sockets and exits. Adjacent releases use this
exchange, so don't change it.

Invariants:

- The sockets stay open, and some process reads them, from before the node stops until after it has started.
- Like the gateway's data plane, the standby has its own process session, and exits when the grace period expires.
"""

from __future__ import annotations

import asyncio
import os
import select
import socket
import subprocess
import sys
from contextlib import suppress
from itertools import batched
from pathlib import Path

import msgspec

from swarmbus.kit import portable
from swarmbus.kit.messages.overlay import JoinNetworks, OverlayTable
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.runtime.host.overlay_support import overlay_namespace_path
from swarmbus.kit.runtime.ids import create_system_rng
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.overlay.core.known_networks import KnownNetworks
from swarmbus.overlay.shell import namespaces
from swarmbus.overlay.shell.dns_server import NameServer

HANDOVER_TIMEOUT_S = 4.0
_POLL_INTERVAL_S = 0.1
_CONTROL_SOCKET = "dns.sock"


class StandbyState(FrozenStruct):
    node_id: NodeId
    table: OverlayTable
    tasks: tuple[JoinNetworks, ...]
    descriptors: tuple[int, ...]
    grace_s: float
    """How long the standby runs while the node is stopped."""


async def start_standby(run_dir: Path, state: StandbyState) -> None:
    """Start the standby, and wait until it serves queries. Raises OSError."""
    with open(portable.memfd_create("dns"), "w+b") as file, (run_dir / "dns.log").open("wb") as log:  # noqa: ASYNC230 - in memory
        file.write(msgspec.msgpack.encode(state))
        file.seek(0)
        process = subprocess.Popen(  # noqa: ASYNC220 - asyncio would kill the process when this one exits
            [sys.executable, "-P", "-m", __name__, run_dir],
            stdin=file,
            stdout=subprocess.PIPE,
            stderr=log,
            pass_fds=state.descriptors,
            start_new_session=True,
        )
    assert process.stdout is not None, "stdout is a pipe"
    with process.stdout:
        await asyncio.to_thread(select.select, [process.stdout], [], [], HANDOVER_TIMEOUT_S)


def connect_to_standby(run_dir: Path) -> socket.socket | None:
    """Connect to the standby, which keeps running while the connection is open. Return None if there is no standby."""
    sock = socket.socket(socket.AF_UNIX)
    sock.settimeout(HANDOVER_TIMEOUT_S)
    if sock.connect_ex(str(run_dir / _CONTROL_SOCKET)):
        sock.close()
        return None
    return sock


def take_over_sockets(standby: socket.socket) -> list[socket.socket]:
    """Return the standby's sockets, or nothing if it has exited. Closes the connection, and blocks."""
    descriptors: list[int] = []
    with standby, suppress(OSError):
        standby.sendall(b".")
        while pair := socket.recv_fds(standby, 1, 2)[1]:
            descriptors += pair
    return [socket.socket(fileno=each) for each in descriptors]


def _is_listening(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as sock:
        return not sock.connect_ex(str(path))


async def _serve(run_dir: Path, state: StandbyState) -> None:
    known = KnownNetworks(state.node_id)
    known.apply(state.table)
    for task in state.tasks:
        known.add_local_task(task)
    server = NameServer(known.find_task_by_address, create_system_rng())
    server.apply(known.names())
    await server.adopt_sockets([socket.socket(fileno=each) for each in state.descriptors])
    path, netns = run_dir / _CONTROL_SOCKET, Path(overlay_namespace_path(state.node_id)).name
    path.unlink(missing_ok=True)
    with socket.create_server(str(path), family=socket.AF_UNIX) as control:
        control.setblocking(False)
        os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # Closing the pipe reports readiness.
        successor = TaskOwner("standby").spawn("successor", _wait_for_successor(control, run_dir, state))
        # The namespace is removed along with the node's tasks, and the socket along with its state directory.
        while not successor.done() and namespaces.exists(netns) and path.exists():
            await asyncio.wait([successor], timeout=_POLL_INTERVAL_S)
        path.unlink(missing_ok=True)
    await server.close()


async def _wait_for_successor(control: socket.socket, run_dir: Path, state: StandbyState) -> None:
    """Return when an overlay process has taken over, or when the grace period expires."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + state.grace_s
    while loop.time() < deadline:
        # A node that is locked or has no leader doesn't start its overlay process, so restart the grace period.
        if loop.time() + state.grace_s > deadline + 1 and _is_listening(run_dir / "supervisor.sock"):
            deadline = loop.time() + state.grace_s
        try:
            successor, _ = control.accept()
        except BlockingIOError:
            await asyncio.sleep(_POLL_INTERVAL_S)
            continue
        with successor, suppress(OSError):
            successor.setblocking(False)
            if await loop.sock_recv(successor, 1):
                successor.settimeout(HANDOVER_TIMEOUT_S)
                for pair in batched(state.descriptors, 2, strict=False):
                    socket.send_fds(successor, [b"."], pair)
                return
        deadline = loop.time() + state.grace_s


if __name__ == "__main__":
    asyncio.run(_serve(Path(sys.argv[1]), msgspec.msgpack.decode(sys.stdin.buffer.read(), type=StandbyState)))
