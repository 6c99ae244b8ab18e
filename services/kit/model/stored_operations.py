"""Stored operations: work with several steps, which the leader finishes or undoes even if its command exits.

Each operation is a resource that only the leader writes. See design record 0043.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from enum import StrEnum
from typing import Final, Literal

import msgspec

from swarmbus.kit import errors
from swarmbus.kit.errors import get_hints
from swarmbus.kit.model.extensions import OPERATIONS_KIND, ResourceSpec
from swarmbus.kit.model.ids import ResourceId
from swarmbus.kit.model.objects import Resource
from swarmbus.kit.model.security.users import User
from swarmbus.kit.model.specs import Annotations
from swarmbus.kit.model.status.remedy import NO_REMEDY, Remedy, swarmctl
from swarmbus.kit.model.value import Value

VALUE_BYTES_MAX: Final = 128 << 10
"""The size limit of an operation's arguments, of its checkpoint, and of its result."""
TEXT_LENGTH_MAX: Final = 2000
LINES_MAX: Final = 30
"""The number of warnings that an operation retains, and the number of notes of an error."""
REPORT_INTERVAL_S: Final = 30.0
"""How often a command that runs an operation itself reports that it is still running."""


class OperationState(StrEnum):
    RUNNING = "running"
    UNDOING = "undoing"
    SUCCEEDED = "succeeded"
    FAILED = "failed"

    @property
    def is_active(self) -> bool:
        return self in {OperationState.RUNNING, OperationState.UNDOING}


class OperationScope(Value):
    """Describes an operation and the objects that it changes. Viewers of its stack can read all of it."""

    title: str
    """A noun phrase, such as "upgrade of database shop_db"."""
    subjects: tuple[str, ...]
    """The objects that no other operation may change meanwhile. ``why`` shows the operation for each of them.

    A subject is the name of a service, which doesn't have to exist, or ``TYPE:NAME``, which requires an admin.
    """
    stack: str = ""
    """The stack of the services that don't exist yet. The leader looks up the stack of the others."""
    timeout_s: float = 3600.0
    """The time after which the operation is undone. Undoing has the same limit."""
    remedy: Remedy = NO_REMEDY
    """Advice after a failure, such as "run" and the command that starts the operation again."""
    request_key: str = ""
    """Identifies a repeated request, if its arguments can differ, as with a random name or a resolved time."""
    is_deployment: bool = False
    """Whether the operation prepares a release of ``stack``. Such operations are frequent, so they have their own
    limits, and are listed only until they need no more attention.
    """

    def overlaps(self, other: OperationScope) -> bool:
        return not {each.lower() for each in self.subjects}.isdisjoint(map(str.lower, other.subjects))

    def waits_for(self, earlier: OperationScope) -> bool:
        """Two deployments of a stack could create the same objects."""
        return self.overlaps(earlier) or (self.is_deployment and earlier.is_deployment and self.stack == earlier.stack)


class StoredError(Value):
    """A stored ``SwarmError``."""

    code: int
    message: str
    notes: tuple[str, ...] = ()
    problems: tuple[errors.Problem, ...] = ()

    @classmethod
    def from_error(cls, error: errors.SwarmError) -> StoredError:
        notes = tuple(map(limit_text, get_hints(error)[-LINES_MAX:]))
        problems = tuple(each for each in error.details.problems[:LINES_MAX] if limit_text(str(each)) == str(each))
        return cls(code=error.code, message=limit_text(error.message), notes=notes, problems=problems)

    def to_error(self) -> errors.SwarmError:
        error = errors.from_wire(self.code, self.message, errors.Details(problems=self.problems))
        for note in self.notes:
            error.add_note(note)
        return error


class StoredOperation(Value):
    """The part of an operation that viewers of its stack can read."""

    id: ResourceId
    kind: str
    scope: OperationScope
    by: str = ""
    """The user or node that started the operation."""
    state: OperationState = OperationState.RUNNING
    step: str = ""
    started_at: float = 0.0
    deadline: float = 0.0
    """When the current state times out, in seconds since the epoch."""
    finished_at: float = 0.0
    is_forward_only: bool = False
    """Whether the operation has passed the last step that can be undone."""
    is_incomplete: bool = False
    """Whether the operation failed, and was neither finished nor undone."""
    is_run_by_client: bool = False
    """Whether a command runs the operation, and only records its progress here."""

    @property
    def is_run_by_leader(self) -> bool:
        """Whether the operation is active, and locks its subjects."""
        return self.state.is_active and not self.is_run_by_client

    @property
    def can_be_undone(self) -> bool:
        return self.state is OperationState.RUNNING and not self.is_forward_only

    def is_abandoned(self, now: float) -> bool:
        """Return whether the command that ran the operation has stopped reporting."""
        return self.is_run_by_client and self.state.is_active and now > self.deadline

    def describe_progress(self) -> str:
        state = "is being undone" if self.state is OperationState.UNDOING else "is in progress"
        text = f"the {self.scope.title} {state}" + (f" (step: {self.step})" if self.step else "")
        if self.is_run_by_client:
            return f"{text}, in a command of {self.by}; if that command was stopped, {self.scope.remedy}"
        return f"{text}: follow it with {self.format_command('wait')}"

    def format_command(self, subcommand: Literal["wait", "cancel"], *flags: str) -> Remedy:
        ref = self.id[:12]
        return swarmctl("operation wait", ref) if subcommand == "wait" else swarmctl("operation cancel", *flags, ref)


class OperationOutcome(Value):
    """The part of an operation that only its user and admins can read, because it can contain the output of tasks."""

    result: bytes = b""
    error: StoredError | None = None
    obstacle: StoredError | None = None
    """The error that currently prevents the leader from finishing or undoing the operation."""
    warnings: tuple[str, ...] = ()


class OperationRecord(Value):
    operation: StoredOperation
    outcome: OperationOutcome = OperationOutcome()
    user: User | None = None
    """The user whose permissions apply. None for the control socket, and for the cluster itself."""
    actor: str = ""
    """The user, as the event log names them. The release that a deployment starts gets this author."""
    arguments: bytes = b""
    checkpoint: bytes = b""
    is_acknowledged: bool = False
    """Whether a user has seen the failure, so that it isn't an issue."""


def limit_text(text: str) -> str:
    """Return text that is short enough to store, and valid UTF-8."""
    return text.encode(errors="replace")[:TEXT_LENGTH_MAX].decode(errors="ignore")


def encode_value(value: object, name: str) -> bytes:
    """Encode an operation's arguments, checkpoint, or result. Raises ResourceExhausted if the value is too large."""
    encoded = msgspec.msgpack.encode(value, order="deterministic")
    if len(encoded) > VALUE_BYTES_MAX:
        raise errors.ResourceExhausted(f"cannot store the operation's {name}: the limit is {VALUE_BYTES_MAX} bytes")
    return encoded


def encode_operation(record: OperationRecord) -> ResourceSpec:
    annotations = Annotations(name=f"operation:{record.operation.id}")
    return ResourceSpec(annotations=annotations, kind=OPERATIONS_KIND, payload=msgspec.msgpack.encode(record))


def decode_operations(resources: Iterable[Resource]) -> list[OperationRecord]:
    """Return the operations among resources, oldest first. A record that can't be decoded is skipped."""
    records = []
    for resource in resources:
        if resource.spec.kind == OPERATIONS_KIND:
            with suppress(msgspec.DecodeError):
                record = msgspec.msgpack.decode(resource.spec.payload, type=OperationRecord)
                if record.operation.id == resource.id:
                    records.append(record)
    return sorted(records, key=lambda each: each.operation.started_at)
