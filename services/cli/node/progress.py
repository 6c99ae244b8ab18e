"""Queries or stops this host's node while showing a progress line.

The line appears only on a terminal, and is erased when the operation finishes.
"""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress

from swarmbus.kit.bus.api import LocalAddress
from swarmbus.kit.bus.zmq import ZmqBus
from swarmbus.kit.errors import DeadlineExceeded, SwarmError
from swarmbus.kit.messages import supervise
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.host.processes import wait_for_exit

STOP_WITHIN_S = 60.0
_STOP_INTERVAL_S = 0.2
_STOPPED = frozenset({"stopped", "failed"})
_WIDTH = 79
_ERASE_REST = "\x1b[K"


@contextmanager
def show_node_progress(action: str) -> Iterator[NodeProgressLine]:
    """Show a progress line for a node operation while the block runs."""
    progress = NodeProgressLine(action)
    progress.show("")
    try:
        yield progress
    finally:
        progress.clear()


class NodeProgressLine:
    def __init__(self, action: str) -> None:
        self._action = action
        self._is_terminal = sys.stderr.isatty()

    def update(self, status: supervise.StatusReply | None, done: frozenset[str]) -> None:
        """List the processes that haven't reached one of the ``done`` states yet."""
        if status is not None:
            self.show(", ".join(each.process for each in status.processes if each.state not in done))

    def show(self, waits_for: str) -> None:
        self._rewrite_line(f"{self._action}{f': {waits_for}' if waits_for else ''} …"[:_WIDTH])

    def clear(self) -> None:
        self._rewrite_line("")

    def _rewrite_line(self, text: str) -> None:
        if self._is_terminal:
            sys.stderr.write(f"\r{text}{_ERASE_REST}")
            sys.stderr.flush()


@asynccontextmanager
async def open_cli_message_bus() -> AsyncIterator[ZmqBus]:
    bus = ZmqBus(process="cli", clock=SystemClock())
    try:
        yield bus
    finally:
        await bus.close()


async def query_status(bus: ZmqBus, path: str) -> supervise.StatusReply:
    """Return the status of the supervisor at this socket. Raises Unavailable if there is none."""
    connection = await bus.dial(LocalAddress(path=path))
    return await connection.call(supervise.STATUS, Empty())


async def stop_node(bus: ZmqBus, path: str, request: supervise.StopRequest) -> None:
    """Stop the node at this socket and wait until it exits. Raises Unavailable if there is none, or DeadlineExceeded."""
    connection = await bus.dial(LocalAddress(path=path))
    pid = (await connection.call(supervise.STATUS, Empty())).pid
    await connection.call(supervise.STOP, request)
    with show_node_progress("stopping the node") as progress:
        for _ in range(int(STOP_WITHIN_S / _STOP_INTERVAL_S)):
            if await wait_for_exit(pid, timeout_s=_STOP_INTERVAL_S):
                return
            with suppress(SwarmError):  # Ignore errors, because the supervisor closes its socket before it exits.
                progress.update(await connection.call(supervise.STATUS, Empty()), _STOPPED)
    raise DeadlineExceeded(f"the node (process {pid}) is still running after {STOP_WITHIN_S:.0f} s")
