"""The ways in which a service of a release fails, and their stored form."""

from __future__ import annotations

from msgspec import Struct

from swarmbus.kit import errors
from swarmbus.kit.errors import get_hints
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.port_responses import HttpResult
from swarmbus.kit.model.published_addresses import PublishedAddress
from swarmbus.kit.model.releases.records import ReleaseError
from swarmbus.kit.model.status.progress import Progress


class StartupFailed(errors.FailedPrecondition):
    """A service itself doesn't work. The notes are formatted lines with a task's output and with hints."""


class TaskFailure(Struct, frozen=True):
    """A task failed, and the service didn't recover."""

    task_id: TaskId
    progress: Progress
    crashes: int = 1


class PortFailure(Struct, frozen=True):
    """A task runs, but failed the check of a port."""

    task_id: TaskId
    port: int
    """The port in the task."""
    result: HttpResult
    waited_s: float
    addresses: tuple[PublishedAddress, ...] = ()


Failure = TaskFailure | PortFailure | errors.SwarmError


def is_broken(failure: Failure | None) -> bool:
    """Return whether a service doesn't work, as opposed to waiting for something such as a node."""
    return isinstance(failure, TaskFailure | PortFailure | StartupFailed)


def encode_error(error: errors.SwarmError, service: str = "") -> ReleaseError:
    return ReleaseError(
        service=service,
        code=error.code,
        message=error.message,
        notes=tuple(get_hints(error)),
        problems=error.details.problems,
        has_output=isinstance(error, StartupFailed),
    )


def decode_error(stored: ReleaseError) -> errors.SwarmError:
    details = errors.Details(problems=stored.problems)
    error = (
        StartupFailed(stored.message) if stored.has_output else errors.from_wire(stored.code, stored.message, details)
    )
    for note in stored.notes:
        error.add_note(note)
    return error
