"""Requests cluster network attachments from the leader for the node's standalone containers."""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.bus.reconnect import BackOff, SharedConnection, make_local_dialer
from swarmbus.kit.bus.session import ManagerLink
from swarmbus.kit.errors import Unavailable
from swarmbus.kit.lifecycle.app import AppDependencies
from swarmbus.kit.messages.method import Call
from swarmbus.kit.messages.standalone_containers import (
    ADMIT,
    ADMIT_TIMEOUT_S,
    DISMISS,
    AttachContainer,
    AttachContainerReply,
    DetachContainer,
)
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.states import Role
from swarmbus.kit.model.value import Value


class ContainerAttachmentClient:
    """Calls the leader with this node's identity. A worker can request attachments only for its own containers."""

    def __init__(self, runtime: AppDependencies, control_socket: str) -> None:
        self._runtime = runtime
        self._link = ManagerLink(runtime.bus, runtime.node.facts.managers, rng=runtime.rng)
        self._local = SharedConnection(make_local_dialer(runtime.bus, control_socket))

    async def request_attachments(self, attachment: AttachContainer) -> AttachContainerReply:
        """Request network attachments for a container, and return them once this node has set them up.

        Raises NotFound if a network is unknown, PermissionDenied if a network isn't attachable, or the error that
        prevented the attachment.
        """
        return await self._call_leader(ADMIT, replace(attachment, request_id=self._runtime.ids.new("request")))

    async def release_attachments(self, task_id: TaskId) -> None:
        await self._call_leader(DISMISS, DetachContainer(task_id=task_id))

    async def close(self) -> None:
        await self._link.close()
        await self._local.close()

    async def _call_leader[RequestT: Value, ReplyT: Value](
        self, method: Call[RequestT, ReplyT], request: RequestT
    ) -> ReplyT:
        """Retry a call until the leader responds. The calls are idempotent."""
        clock, back_off = self._runtime.clock, BackOff()
        deadline = clock.monotonic() + ADMIT_TIMEOUT_S
        while True:
            connection: Connection | None = None
            left_s = max(0.0, deadline - clock.monotonic())
            try:
                connection = await self._get_leader_connection(left_s)
                return await connection.call(method, request, timeout_s=left_s)
            except Unavailable as error:
                if connection is not None:
                    await self._link.report(connection, error)
                if clock.monotonic() >= deadline:
                    raise
                await back_off.wait(max_delay_s=left_s)

    async def _get_leader_connection(self, timeout_s: float) -> Connection:
        facts = self._runtime.node.facts
        if facts.role is Role.MANAGER:
            return await self._local.get_connection()
        self._link.set_managers(facts.managers)
        return await self._link.wait_for_connection(timeout_s=timeout_s)
