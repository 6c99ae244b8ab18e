"""The part of a feature that declares its kinds of stored operation, and the journal that they record progress in."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, Final, TypeVar

from swarmbus.client.api_part import import_attribute
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.features import FeaturePart, load_parts
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.stored_operations import OperationScope
from swarmbus.kit.model.value import Value

if TYPE_CHECKING:
    from swarmbus.operations.context import Context

ArgumentsT = TypeVar("ArgumentsT", bound=Value)
CheckpointT = TypeVar("CheckpointT")
ResultT = TypeVar("ResultT")

HELD_SUBJECTS: ContextVar[frozenset[str]] = ContextVar("held_subjects", default=frozenset())
"""The lowercase subjects of the operation that the current task runs."""


class Journal[CheckpointT]:
    """The progress of one operation. This base class keeps it in memory, and the leader's subclass stores it."""

    def __init__(self) -> None:
        self.step = ""
        self.checkpoint: CheckpointT | None = None
        """The last saved checkpoint, or None before the first."""
        self.is_forward_only = False
        self.is_abandoned = False
        """Set this before raising an error that only a user can fix. The operation then ends as incomplete."""
        self.warnings: list[str] = []

    async def save(self, step: str, checkpoint: CheckpointT, *, forward_only: bool = False) -> None:
        """Record the step that starts now, such as "stopping the server", and all that is needed to repeat or undo it.

        Viewers can read ``step``. After a save with ``forward_only``, the operation is never undone: ``run`` is retried
        after any error. Raises a SwarmError, which the caller must not catch, if the operation may not continue here.
        """
        self.step, self.checkpoint = step, checkpoint
        self.is_forward_only |= forward_only

    def warn(self, text: str) -> None:
        """Add a warning that the command prints at the end. It is stored with the next checkpoint or the outcome."""
        if text not in self.warnings:
            self.warnings.append(text)


STORED_JOURNAL: ContextVar[Journal[Any] | None] = ContextVar("stored_journal", default=None)
"""The journal of the operation that the current task runs on the leader."""


def report_warning(context: Context, text: str) -> None:
    """Print a warning. On the leader, store it with the operation instead, because no command may be following."""
    if (journal := STORED_JOURNAL.get()) is None:
        context.output.print_to_stderr(f"warning: {text}")
    else:
        journal.warn(text)


@dataclass(frozen=True, kw_only=True)
class OperationKind[ArgumentsT: Value, CheckpointT, ResultT]:
    """A kind of stored operation. Its three types are stored, so new fields need defaults.

    Only the arguments may have secrets. No method returns them, and they are erased when the operation finishes.

    ``run`` and ``undo`` execute in the leader's runner process, as a client with the user's permissions:

    - They can be canceled at any ``await``, and are then called again with the last checkpoint. So each step must be
      repeatable, and cleanup belongs in ``undo``, never in ``finally``.
    - They must not prompt, block, download, or use the host's files or environment.
    - The arguments are untrusted, because a user can send any value of their type.
    """

    name: str
    """A stored identifier, such as ``database.upgrade``."""
    arguments: type[ArgumentsT]
    checkpoint: type[CheckpointT]
    result: type[ResultT]
    describe: Callable[[ArgumentsT], OperationScope]
    """A pure function, which the leader calls to authorize a request. It can raise InvalidArgument."""
    run: Callable[[Context, ArgumentsT, Journal[CheckpointT]], Awaitable[ResultT]]
    undo: Callable[[Context, ArgumentsT, Journal[CheckpointT]], Awaitable[None]] | None = None
    """Runs after an error, a timeout, or a cancellation, even if no checkpoint was saved. It is retried if it fails."""
    role: UserRole = UserRole.OPERATOR
    """The lowest role that may start the operation."""


AnyOperationKind = OperationKind[Any, Any, Any]
_CORE_KINDS: Final = {"stack.deploy": "swarmbus.releases.workflows.deploying.operation:DEPLOYMENT"}


class OperationsPart(FeaturePart, frozen=True, kw_only=True):
    MODULE: ClassVar[str] = "stored_operations"

    kinds: Mapping[str, str] = {}
    """Each ``OperationKind`` as ``MODULE:NAME``, by its name. The leader imports only the workflows that it runs."""
    server_checks: str = ""
    """The ``ServerChecks`` of every release, as ``MODULE:NAME``. At most one feature has them."""
    deployment_notice: str = ""
    """A coroutine function with the parameters of ``print_deployment_notices``, as ``MODULE:NAME``."""


def load_operation_kind(name: str) -> AnyOperationKind | None:
    kinds = {**part.kinds for part in load_parts(OperationsPart)} | _CORE_KINDS
    return import_attribute(kinds[name]) if name in kinds else None


async def print_deployment_notices(context: Context, stack: str, earlier: Sequence[Service]) -> None:
    """Print advice for a stack that doesn't expire. ``earlier`` has its services from before the deployment."""
    for path in filter(None, (part.deployment_notice for part in load_parts(OperationsPart))):
        with suppress(SwarmError):  # Advice must not fail a deployment, for example of a user who is limited to stacks.
            await import_attribute(path)(context, stack, earlier)
