"""Sends the lease requests of the node's tasks to the leader, through any manager that responds.

It doesn't use the session's connection. A session tolerates a silent manager, and backs off, for longer than a lease
lasts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import msgspec

from swarmbus.kit.bus.api import Bus
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.bus.ports import get_remote_address
from swarmbus.kit.bus.reconnect import SharedConnection
from swarmbus.kit.bus.session import DIAL_TIMEOUT_S
from swarmbus.kit.errors import DeadlineExceeded, SwarmError, Unavailable
from swarmbus.kit.messages.leases import USE_LEASE, TaskLeaseReply, TaskLeaseRequest
from swarmbus.kit.model.ids import NodeId, TaskId
from swarmbus.kit.model.objects import ManagerPeer
from swarmbus.kit.model.workloads.leases import LeaseAction, LeaseReply, LeaseRequest

FIRST_ATTEMPT_S: Final = 1.0
"""How long a manager has to respond before the next one is tried. It doubles after each timeout of a request."""
RETRY_DELAY_S: Final = 0.1
_UNREPEATABLE: Final = frozenset({LeaseAction.WRITE, LeaseAction.RELEASE})
"""If such an action has taken effect, a repetition would report that it hasn't."""


class LeaseClient:
    def __init__(self, bus: Bus, node_id: NodeId, list_managers: Callable[[], Sequence[ManagerPeer]]) -> None:
        self._bus = bus
        self._list_managers = list_managers
        self._preferred = node_id
        self._connections: dict[ManagerPeer, SharedConnection] = {}

    async def send(self, task_id: TaskId, request: LeaseRequest, deadline: float) -> LeaseReply:
        """Return the leader's reply by ``deadline``, which is in the event loop's time. Raises SwarmError."""
        message = TaskLeaseRequest(task_id=task_id, request=msgspec.json.encode(request))
        while True:
            result = await self._call_leader(message, deadline, is_repeatable=request.action not in _UNREPEATABLE)
            if not result.release_ticket:
                return result.reply
            message = msgspec.structs.replace(message, release_ticket=result.release_ticket)

    async def close(self) -> None:
        while self._connections:
            await self._connections.popitem()[1].close()

    async def _call_leader(self, message: TaskLeaseRequest, deadline: float, *, is_repeatable: bool) -> TaskLeaseReply:
        now, attempt_s, problem = asyncio.get_running_loop().time, FIRST_ATTEMPT_S, "timed out"
        while now() < deadline:
            peer, is_sent = await self._select_manager(), False
            until = min(deadline, now() + attempt_s)
            try:
                async with asyncio.timeout_at(until):
                    connection = await self._connections[peer].get_connection()
                is_sent = True
                return await connection.call(
                    USE_LEASE, message, timeout_s=(until if is_repeatable else deadline) - now()
                )
            except TimeoutError, DeadlineExceeded:
                attempt_s, problem, may_have_run = attempt_s * 2, "timed out", is_sent
            except SwarmError as error:
                if is_sent and not isinstance(error, Unavailable):
                    raise
                problem, may_have_run = str(error), is_sent and error.details.maybe_executed
            self._prefer_next_manager(peer)
            if may_have_run and not is_repeatable:
                break
            await asyncio.sleep(min(RETRY_DELAY_S, deadline - now()))
        raise Unavailable(f"no reply from the cluster's leader: {problem}")

    async def _select_manager(self) -> ManagerPeer:
        for gone in self._connections.keys() - set(self._list_managers()):
            if (shared := self._connections.pop(gone, None)) is not None:
                await shared.close()
        managers = self._list_managers()
        if not managers:
            raise Unavailable("no manager is known: this node has no manager address")
        peer = next((each for each in managers if each.node_id == self._preferred), managers[0])
        self._preferred = peer.node_id
        if peer not in self._connections:
            self._connections[peer] = SharedConnection(partial(self._dial, peer))
        return peer

    def _prefer_next_manager(self, failed: ManagerPeer) -> None:
        ids = sorted(each.node_id for each in self._list_managers())
        if ids and self._preferred == failed.node_id:
            self._preferred = next((each for each in ids if each > failed.node_id), ids[0])

    async def _dial(self, peer: ManagerPeer) -> Connection:
        address = get_remote_address(peer)
        return await self._bus.dial(address, timeout_s=DIAL_TIMEOUT_S)
