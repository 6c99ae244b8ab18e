"""Serves the socket of each task that has a lease (``kit/model/workloads/leases.py``).

A socket is served from before its task is prepared until the task has terminated, with or without a session. The
socket that a request arrives on identifies its task, so ``drivers/task_files.py`` keeps other tasks from reaching it.
"""

from __future__ import annotations

import asyncio
import select
import socket
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec.structs import replace

from swarmbus.agent.drivers.api import Rejected
from swarmbus.agent.drivers.task_files import TaskFileStore
from swarmbus.agent.shell.managed_task import ManagedTask
from swarmbus.kit.errors import Cancelled, SwarmError
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.text import describe_exception
from swarmbus.kit.model.token_bucket import TokenBucket
from swarmbus.kit.model.workloads.leases import (
    REQUEST_BYTES_MAX,
    LeaseAction,
    LeaseReply,
    LeaseRequest,
    decode_lease_request,
    encode_lease_reply,
    has_lease,
)
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.notifier import wait_until_readable
from swarmbus.kit.runtime.tasks import TaskOwner

CONNECTIONS_MAX: Final = 16
"""The maximum number of a task's open connections. A further one gets an error, and is closed."""
CONNECTIONS_PER_S: Final = 200.0
REQUESTS_PER_S: Final = 20.0
BURST: Final = 50
"""Requests above the rate wait. Each action has its own limit, so that reads can't delay a renewal."""
ACCEPT_RETRY_S: Final = 0.5
_ORDERED: Final = frozenset({LeaseAction.ACQUIRE, LeaseAction.RENEW, LeaseAction.RELEASE})
"""These run one at a time, so that a release can't take effect after a renewal that the task sent later."""

SendRequest = Callable[[TaskId, LeaseRequest, float], Awaitable[LeaseReply]]


class TaskSockets:
    def __init__(
        self, files: TaskFileStore, send: SendRequest, find_task: Callable[[TaskId], ManagedTask | None]
    ) -> None:
        self._files = files
        self._send = send
        self._find_task = find_task
        self._owner = TaskOwner("sockets")
        self._servers: dict[TaskId, asyncio.Task[None]] = {}
        self._is_closed = False
        self._log = Log("sockets")

    def get_path(self, task_id: TaskId) -> str:
        return str(self._files.get_socket_path(task_id))

    def open(self, task_id: TaskId) -> None:
        """Serve a task's socket, unless it is served already. Raises Rejected."""
        if task_id in self._servers or self._is_closed:
            return
        try:
            listener = self._files.listen_on_socket(task_id)
        except OSError as error:
            raise Rejected(f"cannot create the socket for the task's lease: {error}") from error
        server = self._owner.spawn(task_id, TaskSocketServer(task_id, listener, self._send).run())
        server.add_done_callback(partial(_close_socket, listener))
        self._servers[task_id] = server

    def on_task_change(self, changed: ManagedTask) -> None:
        if not has_lease(changed.spec.task):
            return
        task_id = changed.task.id
        entry = self._find_task(task_id)
        if entry is None or entry.machine.status.state.terminal:
            if (server := self._servers.pop(task_id, None)) is not None:
                server.cancel()
            self._files.remove_socket(task_id)
            return
        try:
            self.open(task_id)
        except Rejected as error:  # A task that hasn't started is rejected when it is prepared.
            self._log.warning("failed to serve task socket", task=task_id, cause=str(error))

    async def close(self) -> None:
        """Stop serving. The files remain, because the tasks keep running and the next agent takes them over."""
        self._is_closed = True
        await self._owner.close()


class TaskSocketServer:
    """Serves one task's connections until it is canceled."""

    def __init__(self, task_id: TaskId, listener: socket.socket, send: SendRequest) -> None:
        self._task_id = task_id
        self._listener = listener
        self._send = send
        self._order = asyncio.Lock()
        self._budgets = defaultdict[LeaseAction | None, TokenBucket](partial(TokenBucket, REQUESTS_PER_S, BURST))
        self._note: str | None = None
        """Sent with every request, so that a new leader gets it too."""

    async def run(self) -> None:
        budget = TokenBucket(CONNECTIONS_PER_S, BURST)
        connections: set[asyncio.Task[None]] = set()
        async with TaskOwner(f"socket/{self._task_id}") as owner:
            while True:
                await _wait_for_token(budget)
                try:
                    connection = await self._accept()
                except OSError:  # For example, the agent has no free file descriptor.
                    await asyncio.sleep(ACCEPT_RETRY_S)
                    continue
                if len(connections) < CONNECTIONS_MAX:
                    work = owner.spawn("connection", self._serve_connection(connection))
                    connections.add(work)
                    work.add_done_callback(connections.discard)
                    work.add_done_callback(partial(_close_socket, connection))
                    continue
                with connection, suppress(OSError):
                    connection.send(
                        _encode_error(f"the task has more than {CONNECTIONS_MAX} connections to its socket")
                    )

    async def _accept(self) -> socket.socket:
        await wait_until_readable(self._listener)
        return self._listener.accept()[0]

    async def _serve_connection(self, connection: socket.socket) -> None:
        reader, writer = await asyncio.open_unix_connection(sock=connection, limit=REQUEST_BYTES_MAX)
        writer.transport.set_write_buffer_limits(0)
        try:
            with suppress(OSError):
                while True:
                    try:
                        line = await reader.readline()
                    except ValueError:
                        writer.write(_encode_error(f"the request has more than {REQUEST_BYTES_MAX} bytes"))
                        return
                    if not line:
                        return
                    writer.write(await self._handle_line(line, connection))
                    await writer.drain()
        finally:
            writer.transport.abort()

    async def _handle_line(self, line: bytes, connection: socket.socket) -> bytes:
        try:
            request = decode_lease_request(line)
        except SwarmError as error:
            await _wait_for_token(self._budgets[None])
            return _encode_error(str(error))
        if request.note is not None:
            self._note = request.note
        deadline = asyncio.get_running_loop().time() + request.timeout_s
        try:
            async with asyncio.timeout_at(deadline):
                await _wait_for_token(self._budgets[request.action])
                if request.action in _ORDERED:
                    await self._order.acquire()
        except TimeoutError:
            return _encode_error("timed out behind the task's other requests")
        try:
            if _has_hung_up(connection):
                raise Cancelled("the connection is closed")
            return encode_lease_reply(await self._send(self._task_id, replace(request, note=self._note), deadline))
        except SwarmError as error:
            return _encode_error(describe_exception(error))
        finally:
            if request.action in _ORDERED:
                self._order.release()


def _close_socket(opened: socket.socket, _: asyncio.Task[None]) -> None:
    """Close a socket when its asyncio task is done, even if that task was canceled before it started."""
    opened.close()


def _has_hung_up(connection: socket.socket) -> bool:
    """Return whether the task gave up on its request, such as one that waited while the agent was frozen.

    A client that only closed its sending side still waits for the reply.
    """
    if connection.fileno() < 0:
        return True
    poller = select.poll()
    poller.register(connection, select.POLLHUP)
    return bool(poller.poll(0))


async def _wait_for_token(budget: TokenBucket) -> None:
    while wait_s := budget.take(asyncio.get_running_loop().time()):  # noqa: ASYNC110 - it waits for a time, not an event
        await asyncio.sleep(wait_s)


def _encode_error(message: str) -> bytes:
    return encode_lease_reply(LeaseReply(error=message))
