"""Defines the result of a control API request (the writes to commit), and the errors that users see on write conflicts."""

from __future__ import annotations

from swarmbus.kit import errors
from swarmbus.kit.model.objects import Object
from swarmbus.kit.model.value import Value
from swarmbus.kit.state.transaction import ConflictReason, Op, TxConflict, build_remove_op, build_update_op, create

ENVELOPE_BYTES = 4096
"""The maximum size of a transaction, excluding its objects."""


class RequestResult(Value, frozen=True, kw_only=True):
    """The writes of one transaction, and the requested object as it will be after they are committed."""

    ops: tuple[Op, ...] = ()
    obj: Object | None = None


def build_idempotent_create(existing: Object | None, obj: Object) -> RequestResult:
    """Return the write that creates an object, or no write if this request already created it."""
    return RequestResult(ops=(create(obj),), obj=obj) if existing is None else RequestResult(obj=existing)


def build_update_result(obj: Object) -> RequestResult:
    return RequestResult(ops=(build_update_op(obj),), obj=obj)


def build_removal_result(obj: Object) -> RequestResult:
    return RequestResult(ops=(build_remove_op(obj),), obj=obj)


def check_version(object_type: str, obj: Object, given: int) -> None:
    """Raise Conflict for an update that was based on an old version."""
    stored = obj.meta.version
    if given != stored:
        raise errors.Conflict(
            f"update out of sequence: the {object_type} is at version {stored}, the update is based on {given}; read it again"
        )


def conflict_to_user_error(conflict: TxConflict) -> errors.SwarmError:
    """Convert a store conflict to a user-facing error."""
    match conflict.reason:
        case ConflictReason.NAME | ConflictReason.EXISTS:
            return errors.AlreadyExists(conflict.message)
        case ConflictReason.PORT:
            hint = "choose another published port, or 0 for a free one"
            return errors.InvalidArgument.at("endpoint.ports", conflict.message, hint=hint)
        case ConflictReason.MISSING:
            return errors.NotFound(conflict.message)
        case ConflictReason.TOO_LARGE | ConflictReason.MALFORMED | ConflictReason.TOO_NEW:
            return errors.FailedPrecondition(conflict.message)
        case (
            ConflictReason.VERSION
            | ConflictReason.REFERENCE
            | ConflictReason.BACKWARD
            | ConflictReason.ADDRESS
            | ConflictReason.REPEATED
        ):
            return errors.Conflict(conflict.message)
