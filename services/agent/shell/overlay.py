"""The agent's client for the ``overlay`` networking process, which starts when a task or a site first needs it.

The overlay process doesn't store its task list on disk. On each new connection, the client therefore sends a join
request for every task that is on an overlay network. After that, it sends only changes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

from swarmbus.agent.drivers.api import Temporary
from swarmbus.kit.bus.api import Bus
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.bus.reconnect import BackOff, SharedConnection, make_local_dialer
from swarmbus.kit.errors import SwarmError, Unavailable
from swarmbus.kit.messages import overlay
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.messages.overlay import JoinNetworks, JoinNetworksReply, LeaveNetworks
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.typed_data.report_types import TunnelReport
from swarmbus.kit.runtime.host.overlay_support import missing_overlay_requirement
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner

RETRY_S = 1.0
REPORT_INTERVAL_S = 3.0
START_TIMEOUT_S = 30.0
"""How long the overlay process may take to start before the delay is reported in a waiting task's status."""


class OverlayClient:
    def __init__(
        self,
        bus: Bus,
        path: str,
        start: Callable[[], Awaitable[None]],
        join_requests: Callable[[], Mapping[TaskId, JoinNetworks]],
    ) -> None:
        """``start`` starts the process. ``join_requests`` returns the current join request of each of the node's tasks."""
        self._socket = Path(path)
        self._shared = SharedConnection(make_local_dialer(bus, path))
        self._start = start
        self._join_requests = join_requests
        self._sent: dict[TaskId, JoinNetworks | None] = {}
        """The last join request that the overlay process received for each task, or None if delivery is uncertain."""
        self._task_locks: WeakValueDictionary[TaskId, asyncio.Lock] = WeakValueDictionary()
        """Per-task locks, so that a task's namespace is never set up twice concurrently."""
        self._connection: Connection | None = None
        self._changed = asyncio.Event()
        self._log = Log("overlay")
        self._has_sites = asyncio.Event()
        self.tunnel_report = TunnelReport()

    def set_has_sites(self, has_sites: bool) -> None:
        (self._has_sites.set if has_sites else self._has_sites.clear)()

    async def run_tunnel(self, on_report: Callable[[], None]) -> None:
        """Keep the process running while the cluster has a site, and call ``on_report`` when its report changes."""
        while True:
            report = TunnelReport()
            if self._has_sites.is_set() and not missing_overlay_requirement():
                with suppress(SwarmError):
                    await self._start()
                    report = (await (await self._shared.get_connection()).call(overlay.STATUS, Empty())).report
            if report != self.tunnel_report:
                self.tunnel_report = report
                on_report()
            if report.port or self._has_sites.is_set():
                await asyncio.sleep(REPORT_INTERVAL_S)
            else:
                await self._has_sites.wait()

    def notify_tasks_changed(self) -> None:
        """Signal that tasks were added or removed."""
        self._changed.set()

    def on_task_finished(self, task_id: TaskId) -> None:
        """Record that a task has finished, so that it is removed from its overlay networks.

        If the overlay process is running, a leave request is sent even if this agent process never joined the task,
        because a previous one may have. A newly started overlay process finds leftover resources itself.
        """
        if self._socket.exists():
            self._sent.setdefault(task_id, None)
        self.notify_tasks_changed()

    async def join(self, request: JoinNetworks) -> JoinNetworksReply:
        """Join a task to its networks and return the connection details. Raises Temporary while that isn't possible."""
        if lacks := missing_overlay_requirement():
            raise Temporary(lacks, retry_after_s=RETRY_S)
        try:
            connection = await self._ensure_connected()
            async with self._get_task_lock(request.task_id):
                return await self._send_join_request(connection, request)
        except SwarmError as error:
            raise Temporary(f"the node's overlay networks are not ready: {error}", retry_after_s=RETRY_S) from error

    async def run(self) -> None:
        """Keep the process's task list up to date until canceled."""
        back_off = BackOff()
        while True:
            self._changed.clear()
            try:
                await self._sync_tasks()
            except SwarmError as error:
                self._log.debug("failed to send update to the overlay network process", cause=str(error))
                await back_off.wait()
                continue
            back_off.reset()
            async with TaskOwner("overlay") as owner:
                waits: list[asyncio.Task[Any]] = [owner.spawn("news", self._changed.wait())]
                if self._sent and self._connection is not None:
                    waits.append(owner.spawn("loss", self._connection.wait_lost()))
                await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)

    async def close(self) -> None:
        await self._shared.close()

    async def _ensure_connected(self) -> Connection:
        """Start the overlay process if necessary, and return a connection to it.

        After a reconnect, all tasks are marked for resending, because a restarted process has no record of them. Their
        IDs are kept, because a task that exited in the meantime may still have network resources to remove.
        """
        await self._start()
        try:
            async with asyncio.timeout(START_TIMEOUT_S):
                connection = await self._connect()
        except TimeoutError:
            raise Unavailable("the overlay network process did not start: see the node's log") from None
        if connection is not self._connection:
            self._connection, self._sent = connection, dict.fromkeys(self._sent)
        return connection

    async def _connect(self) -> Connection:
        back_off = BackOff()
        while True:
            try:
                return await self._shared.get_connection()
            except Unavailable:
                await back_off.wait()

    async def _sync_tasks(self) -> None:
        if not self._join_requests() and not self._sent:
            return
        connection = await self._ensure_connected()
        # Read the join requests again, so that a task that joined while the connection was being opened isn't treated
        # as removed.
        join_requests = self._join_requests()
        for task_id in [each for each in self._sent if each not in join_requests]:
            async with self._get_task_lock(task_id):
                await connection.call(overlay.LEAVE, LeaveNetworks(task_id=task_id))
                del self._sent[task_id]
        failed: SwarmError | None = None
        for task_id, request in join_requests.items():
            async with self._get_task_lock(task_id):
                if self._sent.get(task_id) != request:
                    try:
                        await self._send_join_request(connection, request)
                    # Remember the error and continue, so that one failure doesn't block the other tasks.
                    except SwarmError as error:
                        failed = error
        if failed is not None:
            raise failed

    async def _send_join_request(self, connection: Connection, request: JoinNetworks) -> JoinNetworksReply:
        """Send a task's join request to the overlay process.

        The task is recorded before the request is sent. If it exits before the response arrives, a leave request is
        then still sent, so its network resources don't leak.
        """
        self._sent[request.task_id] = None
        try:
            reply = await connection.call(overlay.JOIN, request)
        except BaseException:
            self.notify_tasks_changed()
            raise
        self._sent[request.task_id] = request
        return reply

    def _get_task_lock(self, task_id: TaskId) -> asyncio.Lock:
        return self._task_locks.setdefault(task_id, asyncio.Lock())
