"""Admits stored operations, limits their history, and decides their state changes.

An operation's writes are sent as its user's requests. So the rules here only decide who may lock, read, and cancel.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.results import RequestResult
from swarmbus.dispatcher.core.permissions.protection import Protection
from swarmbus.kit import errors
from swarmbus.kit.messages.stored_operations import CancelOperationRequest, ReportOperationRequest
from swarmbus.kit.model.derived_ids import derive_object_id
from swarmbus.kit.model.extensions import OPERATIONS_KIND, ExtensionSpec
from swarmbus.kit.model.ids import ExtensionId, ResourceId
from swarmbus.kit.model.objects import Extension, Resource, get_stack_name
from swarmbus.kit.model.security.stack_ownership import StackObjects, StackOwnership
from swarmbus.kit.model.security.users import User, UserRole, decode_user, user_resource_name
from swarmbus.kit.model.specs import Annotations
from swarmbus.kit.model.stacks import check_stack_access, matches_any_stack
from swarmbus.kit.model.stored_operations import (
    REPORT_INTERVAL_S,
    OperationRecord,
    OperationScope,
    OperationState,
    StoredError,
    StoredOperation,
    decode_operations,
    encode_operation,
    encode_value,
    limit_text,
)
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction import Op, build_remove_op, build_update_op, create

ACTIVE_PER_USER_MAX: Final = 32
FINISHED_PER_USER_MAX: Final = 50
RETAINED_S: Final = 30 * 86400.0
"""How long a finished operation is retained, and also the longest timeout."""
_SCOPE_BYTES_MAX: Final = 8 << 10
_EXTENSION: Final = Extension(
    id=ExtensionId(derive_object_id(Table.EXTENSION, OPERATIONS_KIND, "")),  # A restored backup has the same ID.
    spec=ExtensionSpec(annotations=Annotations(name=OPERATIONS_KIND), description="see `swarmctl operation ls`"),
)


def list_records(state: StoreState, user: User | None = None) -> list[OperationRecord]:
    """Return the operations that a user may list, oldest first."""
    return [each for each in decode_operations(state.resources.values()) if _is_visible(each, user)]


def _is_visible(record: OperationRecord, user: User | None) -> bool:
    if user is None or not user.stacks or _is_own(record, user):
        return True
    return matches_any_stack(record.operation.scope.stack, user.stacks)


def _is_own(record: OperationRecord, user: User | None) -> bool:
    if user is None or record.user is None:
        return user is record.user
    return user.name == record.user.name and user.has_permissions_of(record.user)


def _shares_limit(record: OperationRecord, new: OperationRecord) -> bool:
    return _is_own(record, new.user) and record.operation.scope.is_deployment == new.operation.scope.is_deployment


def is_listed(record: OperationRecord) -> bool:
    """Return whether ``operation ls`` shows a record. The history of a stack shows its finished deployments."""
    operation = record.operation
    is_open = operation.state.is_active or (operation.state is OperationState.FAILED and not record.is_acknowledged)
    return is_open or not operation.scope.is_deployment


def find_own_record(state: StoreState, ref: str, operator: User | None) -> OperationRecord:
    """Return the operation with an ID or ID prefix, which the caller must have started unless they are an admin."""
    matches = decode_operations(each for each in state.resources.values() if ref and each.id.startswith(ref))
    found = [each for each in matches if _is_visible(each, operator)]
    if not found:
        raise errors.NotFound(f"operation {ref!r} not found: run `swarmctl operation ls` to list operations")
    if len(found) > 1:
        raise errors.FailedPrecondition(f"{ref!r} matches {len(found)} operations: specify more of the ID")
    if operator is not None and not _is_own(found[0], operator):
        raise errors.PermissionDenied(f"operation {ref} was started by another user, or with other permissions")
    return found[0]


def find_user_key(state: StoreState, record: OperationRecord, now: float) -> bytes | None:
    """Return the key that an operation runs with, or None while its user has no access.

    A renewed or recreated user qualifies only with the original permissions, because the arguments are untrusted.
    """
    if record.user is None:
        return b""
    found = state.find_id_by_name(Table.RESOURCE, user_resource_name(record.user.name))
    user = None if found is None else decode_user(state.resources[ResourceId(found)])
    if user is None or now >= user.ends_at:
        return None
    return user.public_key if user.public_key == record.user.public_key or _is_own(record, user) else None


def start_operation(state: StoreState, new: OperationRecord, role: UserRole) -> RequestResult:
    """Return the writes that store an operation, or none if the identical request is already stored."""
    operation, user, records = new.operation, new.user, list_records(state)
    if user is not None and not user.role.covers(role):
        raise errors.PermissionDenied(f"{operation.kind} requires the role {role}: ask an admin")
    if operation.id in state.resources:
        if not any(each.operation.id == operation.id and _is_own(each, user) for each in records):
            raise errors.InvalidArgument.at("request_id", "was already used")
        return RequestResult(obj=state.resources[operation.id])
    scope = _admit_scope(state, operation.scope, user)
    active = [each for each in records if each.operation.is_run_by_leader]
    for other in (each for each in active if each.operation.scope.overlaps(scope)):
        if _is_repeated(other, new):
            return RequestResult(obj=state.resources[other.operation.id])
        raise _build_busy_error(other, scope, user)
    if sum(_shares_limit(each, new) for each in active) >= ACTIVE_PER_USER_MAX:
        raise errors.ResourceExhausted(
            f"you already have {ACTIVE_PER_USER_MAX} active operations: wait for one to finish"
        )
    new = _with_operation(new, scope=scope, deadline=operation.started_at + scope.timeout_s)
    return _create_record(state, new, records)


def _admit_scope(state: StoreState, scope: OperationScope, user: User | None) -> OperationScope:
    """Return a scope with the stack that all of its subjects are in. Raises an error if a user may not lock them."""
    names = (scope.title, *scope.subjects)
    if not all(map(str.isprintable, names)) or len(encode_value(scope, "scope")) > _SCOPE_BYTES_MAX:
        raise errors.InvalidArgument.at("arguments", "has a name that is too long or has control characters")
    if not scope.timeout_s > 0:
        raise errors.InvalidArgument.at("arguments", "must have a positive timeout")
    services = {name: state.find_service_by_name(name) for name in scope.subjects}
    if user is not None and user.role is not UserRole.ADMIN:
        if scope.is_deployment:
            check_stack_access(scope.stack, user.stacks)
        protection = Protection(state)
        ownership = StackOwnership(user, StackObjects(services=tuple(state.services.values())))
        for name, service in services.items():
            is_own_name = ownership.is_own_name(name) and (
                not scope.stack or matches_any_stack(scope.stack, user.stacks)
            )
            if user.stacks and not (ownership.owns(service) if service else is_own_name):
                raise errors.PermissionDenied(f"{name} is not in {ownership.stacks_description}")
            if reason := "applies to the whole cluster" if ":" in name else protection.get_reason("service", name):
                raise errors.PermissionDenied(f"only an admin can start the {scope.title}: {name} {reason}")
    stacks = {get_stack_name(each) if each else scope.stack for each in services.values()} or {scope.stack}
    return replace(scope, stack=stacks.pop() if len(stacks) == 1 else "", timeout_s=min(scope.timeout_s, RETAINED_S))


def _is_repeated(old: OperationRecord, new: OperationRecord) -> bool:
    def identify(record: OperationRecord) -> object:
        operation = record.operation
        return operation.kind, operation.state, operation.scope.request_key or record.arguments

    return _is_own(old, new.user) and identify(old) == identify(new)


def _build_busy_error(other: OperationRecord, scope: OperationScope, user: User | None) -> errors.SwarmError:
    operation, start = other.operation, f"cannot start the {scope.title}"
    if not _is_visible(other, user):
        return errors.FailedPrecondition(f"{start}: another user's operation is in progress; try again later")
    return errors.FailedPrecondition(
        f"{start}: the {operation.scope.title} is in progress; follow it with {operation.format_command('wait')}, "
        f"or stop it with {operation.format_command('cancel')}"
    )


def _create_record(state: StoreState, new: OperationRecord, records: Sequence[OperationRecord]) -> RequestResult:
    """Store a record and remove expired ones. The limit is for each user, so no user can hide another's failure."""
    now, resource = new.operation.started_at, Resource(id=new.operation.id, spec=encode_operation(new))
    finished = [each for each in records if not each.operation.is_run_by_leader]
    own = [each for each in finished if _shares_limit(each, new) and not each.operation.state.is_active]
    own.sort(key=lambda each: (each.operation.is_incomplete and not each.is_acknowledged, each.operation.finished_at))
    old = [each for each in finished if now - (each.operation.finished_at or each.operation.deadline) > RETAINED_S]
    expired = {each.operation.id for each in (*own[: 1 - FINISHED_PER_USER_MAX], *old[:FINISHED_PER_USER_MAX])}
    ops = [create(resource), *(build_remove_op(state.resources[each]) for each in sorted(expired))]
    if state.find_id_by_name(Table.EXTENSION, OPERATIONS_KIND) is None:
        ops.insert(0, create(_EXTENSION))
    return RequestResult(ops=tuple(ops), obj=resource)


def update_record(state: StoreState, record: OperationRecord) -> tuple[Op, ...]:
    """Return the writes that store a changed record. A success also resolves earlier failures of the same work."""
    operation, changed = record.operation, [record]
    if operation.state is OperationState.SUCCEEDED:
        changed += (replace(x, is_acknowledged=True) for x in list_records(state) if _resolves(operation, x.operation))
    specs = ((state.resources[each.operation.id], encode_operation(each)) for each in changed)
    return tuple(build_update_op(replace(old, spec=spec)) for old, spec in specs if spec != old.spec)


def _resolves(success: StoredOperation, other: StoredOperation) -> bool:
    if other.kind != success.kind or other.id == success.id:
        return False
    if success.is_run_by_client:  # Such work can be repeated for only some of its subjects.
        has_failed = other.state is OperationState.FAILED or other.is_abandoned(success.finished_at)
        return has_failed and set(other.scope.subjects) <= set(success.scope.subjects)
    is_same_stack = success.scope.is_deployment and success.scope.stack == other.scope.stack
    return other.state is OperationState.FAILED and (is_same_stack or other.scope.overlaps(success.scope))


def _with_operation(record: OperationRecord, **changes: object) -> OperationRecord:
    return replace(record, operation=replace(record.operation, **changes))


def with_outcome(record: OperationRecord, **changes: object) -> OperationRecord:
    return replace(record, outcome=replace(record.outcome, **changes))


def save_step(
    record: OperationRecord, step: str, checkpoint: bytes, now: float, *, forward_only: bool
) -> OperationRecord:
    if forward_only and record.operation.can_be_undone:
        record = _with_operation(record, is_forward_only=True, deadline=now + record.operation.scope.timeout_s)
    if checkpoint != record.checkpoint:  # The operation has made progress.
        record = with_outcome(record, obstacle=None)
    return _with_operation(replace(record, checkpoint=checkpoint), step=limit_text(step))


def finish_preparation(
    state: StoreState, request_id: str, stack: str, user: User | None, now: float
) -> tuple[str, tuple[Op, ...]]:
    """If a deployment starts its release, return its author, and the write after which it can't be canceled."""
    resource = state.resources.get(ResourceId(derive_object_id("operation", request_id, "")))
    for record in decode_operations(() if resource is None else (resource,)):
        scope, user_key = record.operation.scope, b"" if user is None else user.public_key
        if not scope.is_deployment or scope.stack != stack or find_user_key(state, record, now) != user_key:
            raise errors.InvalidArgument.at("request_id", "was already used")
        if not record.operation.can_be_undone:
            raise errors.FailedPrecondition(f"the {scope.title} has stopped")
        started = save_step(record, "the release has started", record.checkpoint, now, forward_only=True)
        return record.actor, update_record(state, started)
    return "", ()


def start_undoing(record: OperationRecord, error: errors.SwarmError, now: float) -> OperationRecord:
    record = with_outcome(record, error=StoredError.from_error(error), obstacle=None)
    return _with_operation(record, state=OperationState.UNDOING, deadline=now + record.operation.scope.timeout_s)


def finish(record: OperationRecord, result: bytes, now: float) -> OperationRecord:
    """Return the record after ``run`` or ``undo`` has returned."""
    state = OperationState.SUCCEEDED if record.operation.state is OperationState.RUNNING else OperationState.FAILED
    record = with_outcome(replace(record, arguments=b"", checkpoint=b""), result=result, obstacle=None)
    return _with_operation(record, state=state, finished_at=now)


def abandon(record: OperationRecord, error: errors.SwarmError, now: float) -> OperationRecord:
    """Return the record of an operation that is neither finished nor undone."""
    record = replace(record, arguments=b"", checkpoint=b"", is_acknowledged=False)
    record = with_outcome(record, obstacle=StoredError.from_error(error))
    return _with_operation(record, state=OperationState.FAILED, is_incomplete=True, finished_at=now)


def pause(record: OperationRecord, now: float) -> OperationRecord:
    """Return the record of an operation whose user has no access. At its deadline, it releases its subjects."""
    error = errors.FailedPrecondition(f"the user of the {record.operation.scope.title} no longer has access")
    error.add_note("`swarmctl why` shows how to continue")
    if now >= record.operation.deadline or record.operation.scope.is_deployment:  # That has nothing to undo.
        return abandon(record, error, now)
    return with_outcome(record, obstacle=StoredError.from_error(error))


def cancel_operation(
    state: StoreState, request: CancelOperationRequest, operator: User | None, now: float
) -> RequestResult:
    record = find_own_record(state, request.ref, operator)
    operation, title = record.operation, record.operation.scope.title
    error = errors.FailedPrecondition(f"the {title} was canceled")
    if operation.state is OperationState.SUCCEEDED:
        raise errors.FailedPrecondition(f"cannot cancel the {title}: it has already succeeded")
    if operation.is_run_by_client and operation.state.is_active and not operation.is_abandoned(now):
        raise errors.FailedPrecondition(f"cannot cancel the {title}: interrupt the command of {operation.by} instead")
    if operation.state.is_active and (request.force or operation.is_run_by_client):
        record = abandon(record, error, now)
    elif operation.state.is_active and find_user_key(state, record, now) is None:
        raise errors.FailedPrecondition(
            f"cannot undo the {title}, because its user no longer has access: run `swarmctl why` to see how to "
            f"restore that, or leave the operation incomplete with {operation.format_command('cancel', '--force')}"
        )
    elif operation.can_be_undone:
        record = start_undoing(record, error, now)
    elif operation.state is OperationState.RUNNING:
        raise errors.FailedPrecondition(
            f"the {title} can no longer be undone: wait for it, or leave it incomplete with "
            f"{operation.format_command('cancel', '--force')}"
        )
    ops = update_record(state, replace(record, is_acknowledged=True))
    return RequestResult(ops=ops, obj=state.resources[operation.id])


def report_operation(state: StoreState, request: ReportOperationRequest, by: str, now: float) -> RequestResult:
    """Return the write that records the progress of an operation that a command runs."""
    scope = _admit_scope(state, request.scope, None)
    record_id = ResourceId(derive_object_id("reported-operation", "/".join((request.kind, *scope.subjects)), "unnamed"))
    records = list_records(state)
    old = next(
        (each.operation for each in records if each.operation.id == record_id and not each.is_acknowledged), None
    )
    # A run that fails early doesn't complete the work of an earlier run.
    is_incomplete = request.is_incomplete or (old is not None and (old.is_incomplete or old.is_abandoned(now)))
    operation = StoredOperation(
        id=record_id,
        kind=limit_text(request.kind),
        scope=scope,
        by=by,
        state=request.state,
        step=limit_text(request.step),
        started_at=old.started_at if old and old.state.is_active and not old.is_abandoned(now) else now,
        deadline=now + 4 * REPORT_INTERVAL_S,
        finished_at=0.0 if request.state.is_active else now,
        is_incomplete=is_incomplete and request.state is not OperationState.SUCCEEDED,
        is_run_by_client=True,
    )
    record = OperationRecord(operation=operation, is_acknowledged=not (request.state.is_active or is_incomplete))
    if record_id not in state.resources:
        return _create_record(state, record, records)
    return RequestResult(ops=update_record(state, record), obj=state.resources[record_id])


def stop_restored_operation(resource: Resource, now: float) -> Resource:
    """Return a backup's resource, with its operation stopped. The volumes can be newer than its checkpoint."""
    for record in decode_operations((resource,)):
        if record.operation.state.is_active:
            error = errors.FailedPrecondition(
                "the cluster was restored from a backup that was taken during the operation"
            )
            return replace(resource, spec=encode_operation(abandon(record, error, now)))
    return resource
