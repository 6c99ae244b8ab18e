"""Serves the methods of stored operations, and schedules the active ones while this manager is the leader."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.results import RequestResult
from swarmbus.dispatcher.core.control import stored_operations as rules
from swarmbus.dispatcher.core.permissions.users import find_named_user, find_user
from swarmbus.dispatcher.shell.requests import RequestProcessor, describe_caller
from swarmbus.dispatcher.shell.runner_jobs import RunnerCrashes, RunnerJobs
from swarmbus.dispatcher.shell.stored_work import EVENTS_PER_REPLY_MAX, RETRY_S, StoredWorkController
from swarmbus.kit import errors
from swarmbus.kit.bus.api import Context
from swarmbus.kit.messages import stored_operations as messages
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.messages.runner import SAVE_STEP, OperationAttempt, OperationEvent, SaveStepRequest
from swarmbus.kit.model.actors import split_actor
from swarmbus.kit.model.derived_ids import derive_object_id
from swarmbus.kit.model.ids import ResourceId
from swarmbus.kit.model.objects import Resource
from swarmbus.kit.model.security.users import User
from swarmbus.kit.model.status.transient import is_lasting
from swarmbus.kit.model.stored_operations import (
    LINES_MAX,
    VALUE_BYTES_MAX,
    OperationRecord,
    OperationState,
    StoredError,
    StoredOperation,
    decode_operations,
    encode_value,
    limit_text,
)
from swarmbus.kit.model.syntax.value_parsing import format_duration
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.tasks import contain_bug
from swarmbus.kit.state.transaction import Op
from swarmbus.kit.wire.codec import decode, decode_strict
from swarmbus.operations.stored.kinds import (
    AnyOperationKind,
    load_operation_kind,
)

RETRY_MAX_S: Final = 30.0
ATTEMPTS_MIN: Final = 3
"""How often a leader fails to finish or undo an operation before it reports that, even after the deadline."""

_Change = Callable[[OperationRecord], OperationRecord]


class _StoredJournal:
    """The dispatcher's side of one attempt to run or undo an operation."""

    def __init__(
        self,
        record: OperationRecord,
        update: Callable[[_Change], Awaitable[None]],
        now: Callable[[], float],
        print_line: Callable[[str], None],
    ) -> None:
        self._warnings = list(record.outcome.warnings)
        self._state = record.operation.state
        self._update = update
        self._now = now
        self._print_line = print_line

    def add_event(self, encoded: bytes) -> None:
        event = decode(OperationEvent, encoded)
        if not event.is_warning:
            self._print_line(event.text)
        elif event.text not in self._warnings and len(self._warnings) < LINES_MAX:
            self._warnings.append(event.text)

    async def save(self, request: SaveStepRequest) -> Empty:
        step, checkpoint = request.step, request.checkpoint
        await self.store(
            lambda old: rules.save_step(old, step, checkpoint, self._now(), forward_only=request.is_forward_only)
        )
        return Empty()

    async def store(self, change: _Change) -> None:
        """Change the record, unless the operation has left the state in which this attempt started."""

        def apply(record: OperationRecord) -> OperationRecord:
            if record.operation.state is not self._state:
                raise errors.Cancelled("the operation was canceled")
            return rules.with_outcome(change(record), warnings=tuple(self._warnings))

        await self._update(apply)


class OperationController(StoredWorkController[str]):
    def __init__(self, requests: RequestProcessor, runner: RunnerJobs) -> None:
        super().__init__("operation", requests, runner)
        runner.serve(SAVE_STEP)
        self._kinds: dict[str, AnyOperationKind] = {}
        self._timers: dict[ResourceId, asyncio.Timeout] = {}
        """The timeouts of the attempts that a user can cancel."""
        requests.table.on_call(messages.START_OPERATION, self._start)
        requests.table.on_call(messages.FOLLOW_OPERATION, self._follow)
        requests.table.on_call(messages.LIST_OPERATIONS, self._list)
        requests.table.on_call(messages.CANCEL_OPERATION, self._cancel)
        requests.table.on_call(messages.REPORT_OPERATION, self._report)

    # -- requests

    async def submit(self, kind: str, arguments: Value) -> StoredOperation:
        request = messages.StartOperationRequest(kind=kind, arguments=encode_value(arguments, "arguments"))
        admit = await self._prepare(request, "swarmbus")
        await self._requests.readable(stale=False)
        result = admit(None)
        await self._commit(lambda: result.ops)
        assert isinstance(result.obj, Resource), "an operation is stored as a resource"
        return decode_operations((result.obj,))[0].operation

    async def _start(self, context: Context, request: messages.StartOperationRequest) -> messages.OperationReply:
        await self._requests.readable(stale=False, remaining_s=context.remaining_s)
        admit = await self._prepare(request, describe_caller(context.caller))
        stored = await self._requests.change(context, lambda: admit(find_named_user(self._state, context.caller.addr)))
        assert isinstance(stored, Resource), "an operation is stored as a resource"
        return messages.OperationReply(operation=decode_operations((stored,))[0].operation)

    async def _prepare(
        self, request: messages.StartOperationRequest, actor: str
    ) -> Callable[[User | None], RequestResult]:
        """Validate a request, and return a function that admits it for a user."""
        if len(request.arguments) > VALUE_BYTES_MAX:
            raise errors.InvalidArgument.at("arguments", f"must be at most {VALUE_BYTES_MAX} bytes")
        try:
            kind = await self._load_kind(request.kind)
            scope = kind.describe(decode_strict(kind.arguments, request.arguments))
        except Exception as error:  # noqa: BLE001 - a failed assertion in a handler would exit the dispatcher
            raise contain_bug(error, "operation", request.kind) from None
        new_id = ResourceId(
            derive_object_id("operation", request.request_id, self._requests.runtime.ids.new("operation"))
        )

        def admit(user: User | None) -> RequestResult:
            by = split_actor(actor)[0]
            operation = StoredOperation(id=new_id, kind=kind.name, scope=scope, by=by, started_at=self._requests.now())
            user = user and replace(user, token_digest=b"")
            record = OperationRecord(operation=operation, user=user, actor=actor, arguments=request.arguments)
            result = rules.start_operation(self._state, record, kind.role)
            if result.ops:  # This check comes last, so that a command never runs work on a locked subject itself.
                self._check_can_run()
                if scope.is_deployment and self._requests.has_outdated_manager:
                    raise errors.Unimplemented("a manager has a version that can't prepare a release")
            return result

        return admit

    async def _load_kind(self, name: str) -> AnyOperationKind:
        if name not in self._kinds:
            # Importing a workflow takes long enough to delay heartbeats.
            if (kind := await asyncio.to_thread(load_operation_kind, name)) is None:
                raise errors.Unimplemented(f"the leader's version has no operation {name[:100]!r}")
            self._kinds[name] = kind
        return self._kinds[name]

    async def _list(self, context: Context, request: messages.ListOperationsRequest) -> messages.OperationList:
        await self._requests.readable(stale=request.stale, remaining_s=context.remaining_s)
        records = rules.list_records(self._state, find_user(self._state, context.caller.addr))
        return messages.OperationList(operations=tuple(each.operation for each in records if rules.is_listed(each)))

    async def _follow(self, context: Context, request: messages.FollowOperationRequest) -> messages.OperationProgress:
        await self._requests.readable(stale=False, remaining_s=context.remaining_s)
        operation = rules.find_own_record(
            self._state, request.ref, find_user(self._state, context.caller.addr)
        ).operation
        cursor, lines = await self._read_events(
            operation.id, request.cursor, context.remaining_s, is_active=operation.state.is_active
        )
        record = self._get_record(operation.id)
        operation, outcome = record.operation, None if len(lines) == EVENTS_PER_REPLY_MAX else record.outcome
        if outcome is not None and operation.state is OperationState.FAILED and not operation.is_incomplete:
            with suppress(errors.SwarmError):
                await self._update(operation.id, lambda old: replace(old, is_acknowledged=True))
        return messages.OperationProgress(operation=operation, cursor=cursor, lines=lines, outcome=outcome)

    async def _cancel(self, context: Context, request: messages.CancelOperationRequest) -> Empty:
        requests, cancel = self._requests, partial(rules.cancel_operation, self._state, request)
        await requests.change(context, lambda: cancel(find_user(self._state, context.caller.addr), requests.now()))
        return Empty()

    async def _report(self, context: Context, request: messages.ReportOperationRequest) -> Empty:
        requests, (by, _) = self._requests, split_actor(describe_caller(context.caller))
        await requests.change(context, lambda: rules.report_operation(self._state, request, by, requests.now()))
        return Empty()

    # -- running

    async def _select_active(self, running: Collection[ResourceId]) -> list[ResourceId]:
        active = [each.operation for each in rules.list_records(self._state) if each.operation.is_run_by_leader]
        for operation in (each for each in active if not each.can_be_undone):
            if (timer := self._timers.pop(operation.id, None)) and not timer.expired():
                remaining_s = operation.scope.timeout_s if operation.is_forward_only else 0.0
                timer.reschedule(asyncio.get_running_loop().time() + remaining_s)
        # Requests that were in flight together can both be stored. The one that was stored later then waits.
        active.sort(key=lambda each: (each.id not in running, self._state.resources[each.id].meta.created_at))
        return [
            each.id for at, each in enumerate(active) if not any(each.scope.waits_for(x.scope) for x in active[:at])
        ]

    def _get_record(self, operation_id: ResourceId) -> OperationRecord:
        return rules.find_own_record(self._state, operation_id, None)

    async def _update(self, operation_id: ResourceId, change: _Change) -> None:
        def build_writes() -> tuple[Op, ...]:
            return rules.update_record(self._state, change(self._get_record(operation_id)))

        await self._commit(build_writes)
        if log := self._logs.get(operation_id):
            log.changed.notify_all()

    async def _run(self, resource: Resource) -> None:
        failures = 0
        while True:
            with suppress(errors.SwarmError):
                await self._requests.readable(stale=False)  # The outcome of the last write can be unknown.
                record = self._get_record(resource.id)
                if not record.operation.state.is_active:
                    return
                await self._attempt(record, failures)
                if self._get_record(resource.id).operation.state is not record.operation.state:
                    failures = 0
                    continue
            failures += 1
            await asyncio.sleep(min(RETRY_S * failures, RETRY_MAX_S))

    async def _attempt(self, record: OperationRecord, failures: int) -> None:
        """Run or undo an operation once, and store the outcome."""
        operation, now = record.operation, self._requests.now
        journal = _StoredJournal(record, partial(self._update, operation.id), now, self._get_log(operation.id).add)
        if (user_key := rules.find_user_key(self._state, record, now())) is None:
            # Any other identity would give the user's arguments more permissions. The health checks report the wait.
            await journal.store(lambda old: rules.pause(old, now()))
            return
        try:
            attempt = await self._execute(record, user_key, journal)
        except errors.SwarmError as failure:
            attempt = OperationAttempt(
                error=StoredError.from_error(failure),
                is_temporary=not is_lasting(failure),
                is_abandoned=isinstance(failure, RunnerCrashes)
                and not self._get_record(operation.id).operation.can_be_undone,
            )
        if attempt.error is None:
            await journal.store(lambda old: rules.finish(old, attempt.result, now()))
        elif self._get_record(operation.id).operation.state is operation.state:
            error = attempt.error.to_error()
            self._log.warning(
                "operation attempt failed", operation=operation.id, kind=operation.kind, code=error.code.name
            )
            if attempt.is_abandoned:
                await journal.store(lambda old: rules.abandon(old, error, now()))
            else:
                await journal.store(
                    partial(self._record_failure, error, failures + 1, is_temporary=attempt.is_temporary)
                )

    def _record_failure(
        self, error: errors.SwarmError, failures: int, record: OperationRecord, *, is_temporary: bool
    ) -> OperationRecord:
        operation, now = record.operation, self._requests.now()
        if operation.can_be_undone and not is_temporary:
            return rules.start_undoing(record, error, now)
        self._get_log(operation.id).add(limit_text(f"retrying after an error: {error}"))
        if operation.can_be_undone or failures < ATTEMPTS_MIN * (3 if is_temporary else 1):
            return record
        if now >= operation.deadline:
            return rules.abandon(record, error, now)
        return rules.with_outcome(record, obstacle=StoredError.from_error(error))

    async def _execute(self, record: OperationRecord, user_key: bytes, journal: _StoredJournal) -> OperationAttempt:
        operation, scope = record.operation, record.operation.scope
        timeout_s = operation.deadline - self._requests.now() if operation.can_be_undone else scope.timeout_s
        timed_out = errors.DeadlineExceeded(f"the {scope.title} timed out after {format_duration(scope.timeout_s)}")
        if timeout_s <= 0:
            raise timed_out
        try:
            async with asyncio.timeout(timeout_s) as timer:
                if operation.can_be_undone:
                    self._timers[operation.id] = timer
                    self._changed.set()  # A user may have canceled the operation since its record was read.
                result = await self._runner.run(
                    "swarmbus.operations.stored.attempt:attempt_operation",
                    record,
                    key=operation.id,
                    user_key=user_key,
                    on_event=journal.add_event,
                    handlers={SAVE_STEP.name: journal.save},
                )
        except TimeoutError:
            raise timed_out from None
        finally:
            self._timers.pop(operation.id, None)
        return decode(OperationAttempt, result)
