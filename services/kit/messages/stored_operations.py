"""The control API messages that start, follow, list, and cancel stored operations."""

from __future__ import annotations

from swarmbus.kit.messages.idempotency import Order
from swarmbus.kit.messages.method import Empty, declare_user_query, declare_user_write
from swarmbus.kit.model.stored_operations import OperationOutcome, OperationScope, OperationState, StoredOperation
from swarmbus.kit.model.value import Value


class StartOperationRequest(Order):
    """Store an operation, which the leader then runs with the caller's permissions.

    If the caller's identical request is active, the reply has that operation. The call fails with Unimplemented if a
    manager couldn't run the operation.
    """

    kind: str
    arguments: bytes = b""
    request_id: str = ""


class OperationReply(Value):
    operation: StoredOperation


class FollowOperationRequest(Value):
    """Wait briefly for the output of the caller's own operation that follows ``cursor``, from the previous reply."""

    ref: str
    cursor: str = ""


class OperationProgress(Value):
    operation: StoredOperation
    cursor: str = ""
    lines: tuple[str, ...] = ()
    """Output for display, which is lost when the leader changes."""
    outcome: OperationOutcome | None = None
    """The stored outcome so far, or None if more lines precede it."""


class ListOperationsRequest(Value):
    """List the retained operations of the caller's stacks, oldest first."""

    stale: bool = False


class OperationList(Value):
    operations: tuple[StoredOperation, ...] = ()


class CancelOperationRequest(Order):
    """Undo the caller's own operation, or dismiss its failure. An admin can cancel any operation."""

    ref: str
    force: bool = False
    """Whether to stop the operation without undoing it."""


class ReportOperationRequest(Order):
    """Record the progress of an operation that the caller runs itself. It replaces the last one with these subjects."""

    kind: str
    scope: OperationScope
    step: str = ""
    state: OperationState = OperationState.RUNNING
    is_incomplete: bool = False


START_OPERATION = declare_user_write("control.start_operation", StartOperationRequest, OperationReply)
FOLLOW_OPERATION = declare_user_query("control.follow_operation", FollowOperationRequest, OperationProgress)
LIST_OPERATIONS = declare_user_query("control.list_operations", ListOperationsRequest, OperationList)
CANCEL_OPERATION = declare_user_write("control.cancel_operation", CancelOperationRequest, Empty)
REPORT_OPERATION = declare_user_write("control.report_operation", ReportOperationRequest, Empty)
