"""Runs or undoes a stored operation once, in the runner process."""

from __future__ import annotations

from typing import Any

import msgspec

from swarmbus.kit.errors import Unimplemented
from swarmbus.kit.messages.runner import SAVE_STEP, OperationAttempt, OperationEvent, SaveStepRequest
from swarmbus.kit.model.status.transient import is_lasting
from swarmbus.kit.model.stored_operations import OperationRecord, OperationState, StoredError, encode_value, limit_text
from swarmbus.kit.runtime.tasks import contain_bug
from swarmbus.kit.wire.codec import decode_strict
from swarmbus.operations.context import CallbackReporter
from swarmbus.operations.stored.jobs import RunningJob
from swarmbus.operations.stored.kinds import HELD_SUBJECTS, STORED_JOURNAL, Journal, load_operation_kind


class _JobJournal(Journal[Any]):
    def __init__(self, job: RunningJob, record: OperationRecord) -> None:
        super().__init__()
        self.step = record.operation.step
        self.is_forward_only = record.operation.is_forward_only
        self.warnings = list(record.outcome.warnings)
        self._job = job

    async def save(self, step: str, checkpoint: Any, *, forward_only: bool = False) -> None:
        encoded = encode_value(checkpoint, "checkpoint")
        request = SaveStepRequest(step=limit_text(step), checkpoint=encoded, is_forward_only=forward_only)
        await self._job.call(SAVE_STEP, request)
        await super().save(step, checkpoint, forward_only=forward_only)

    def warn(self, text: str) -> None:
        super().warn(text)
        self._job.send_event(OperationEvent(text=limit_text(text), is_warning=True))


async def attempt_operation(job: RunningJob) -> OperationAttempt:
    record = job.decode_arguments(OperationRecord)
    journal = _JobJournal(job, record)
    job.context.output = CallbackReporter(lambda event: job.send_event(OperationEvent(text=limit_text(event.message))))
    try:
        return OperationAttempt(result=await _execute(job, record, journal))
    except Exception as error:  # noqa: BLE001 - a bug in one operation must not interrupt the others
        known = contain_bug(error, "operation", record.operation.id)
        return OperationAttempt(
            error=StoredError.from_error(known), is_temporary=not is_lasting(known), is_abandoned=journal.is_abandoned
        )


async def _execute(job: RunningJob, record: OperationRecord, journal: _JobJournal) -> bytes:
    operation = record.operation
    if (kind := load_operation_kind(operation.kind)) is None:
        raise Unimplemented(f"the leader's version has no operation {operation.kind!r}")
    arguments = decode_strict(kind.arguments, record.arguments)
    if record.checkpoint:
        journal.checkpoint = msgspec.msgpack.decode(record.checkpoint, type=kind.checkpoint)
    work = kind.run if operation.state is OperationState.RUNNING else kind.undo
    if work is None:
        return b""
    STORED_JOURNAL.set(journal)
    HELD_SUBJECTS.set(frozenset(map(str.lower, operation.scope.subjects)))
    return encode_value(await work(job.context, arguments, journal), "result")
