"""The client API for stored operations."""

from __future__ import annotations

from swarmbus.client.connection import ControlConnection
from swarmbus.kit.messages import stored_operations as messages
from swarmbus.kit.messages.stored_operations import OperationProgress
from swarmbus.kit.model.stored_operations import OperationScope, OperationState, StoredOperation


class Operations:
    """Lists and cancels long operations, such as database restores. Available as ``client.operations``."""

    def __init__(self, connection: ControlConnection) -> None:
        self._connection = connection

    async def list(self, *, stale: bool = False) -> tuple[StoredOperation, ...]:
        """Return the active and recent operations, oldest first."""
        request = messages.ListOperationsRequest(stale=stale)
        return (await self._connection.call(messages.LIST_OPERATIONS, request)).operations

    async def start(self, kind: str, arguments: bytes, request_id: str = "") -> StoredOperation:
        """Start an operation on the leader. Workflows encode the arguments and call this."""
        request = messages.StartOperationRequest(kind=kind, arguments=arguments)
        return (await self._connection.create(messages.START_OPERATION, request, request_id)).operation

    async def follow(self, ref: str, cursor: str = "") -> OperationProgress:
        """Wait up to two seconds for an operation's next output, and return it with the outcome so far."""
        request = messages.FollowOperationRequest(ref=ref, cursor=cursor)
        return await self._connection.call(messages.FOLLOW_OPERATION, request)

    async def cancel(self, ref: str, *, force: bool = False) -> None:
        """Start to undo an operation, or dismiss its failure. ``force`` stops it without undoing anything."""
        await self._connection.order(messages.CANCEL_OPERATION, messages.CancelOperationRequest(ref=ref, force=force))

    async def report(
        self, kind: str, scope: OperationScope, step: str, state: OperationState, *, is_incomplete: bool = False
    ) -> None:
        """Record the progress of an operation that the caller runs itself. Only admins can call this."""
        request = messages.ReportOperationRequest(
            kind=kind, scope=scope, step=step, state=state, is_incomplete=is_incomplete
        )
        await self._connection.order(messages.REPORT_OPERATION, request)
