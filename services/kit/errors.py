"""All operational errors of swarmbus, with the numeric codes that identify them on the wire.

The bus converts an error to an ERROR frame, and back to the same class on the other side. Programming errors are
``AssertionError`` and are never sent.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import IntEnum, StrEnum
from typing import ClassVar, Final, Self

import msgspec


class Code(IntEnum):
    """Wire codes, which use gRPC's numbering."""

    CANCELLED = 1
    INTERNAL = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    CONFLICT = 10
    UNIMPLEMENTED = 12
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


class ErrorReason(StrEnum):
    """Distinguishes errors that have the same code."""

    TIMED_OUT = "timed-out"
    """A call on the bus exceeded its deadline."""
    DUPLICATE_IDENTITY = "duplicate-identity"
    """Another host is connected with this node's identity."""
    IMAGE_MISSING = "image-missing"
    """The registry responded that it doesn't have the image."""
    LOGIN_REJECTED = "login-rejected"
    """The registry responded that a login is invalid."""
    SUPERSEDED = "superseded"
    """A new cluster was forced without this manager, so only another manager can serve the call."""


class Problem(msgspec.Struct, frozen=True, kw_only=True):
    """One validation error in a user's input."""

    path: str
    """The dotted path of the field, for example ``task.resources.limits.memory_bytes``."""
    reason: str
    """A description of the error, as one sentence without a final period."""
    value: str = ""
    """The invalid value as the user wrote it, possibly truncated."""
    hint: str = ""
    """How to fix the error."""

    def __str__(self) -> str:
        value = f" (got {self.value})" if self.value else ""
        hint = f"; {self.hint}" if self.hint else ""
        return f"{self.path}: {self.reason}{value}{hint}"


class Dependents(msgspec.Struct, frozen=True, kw_only=True):
    """The objects that prevent the removal of another object."""

    target_type: str
    target: str
    """The name of the object that is in use."""
    noun: str
    """The type of the dependents, in the plural if there are several."""
    names: str
    """The first few names, as the message lists them."""


class Details(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Structured data that accompanies an error's message."""

    problems: tuple[Problem, ...] = ()
    leader: str = ""
    """The node ID of the leader to retry with."""
    leader_addr: str = ""
    """The leader's remote API address, as ``host:port``."""
    leader_certificate: bytes = b""
    """The leader's certificate, for a node that doesn't have this manager in its list yet."""
    retry_ms: int = 0
    """The minimum delay before a retry."""
    maybe_executed: bool = False
    """Whether the call may have taken effect."""
    reason: str = ""
    """An ``ErrorReason``, as a string so that later releases can add values."""
    local_digests: tuple[str, ...] | None = None
    """For a failed image lookup, the value of ``ImageResult.local_digests``."""
    dependents: Dependents | None = None


NO_DETAILS = Details()


class SwarmError(Exception):
    """The base class of all operational errors."""

    code: ClassVar[Code] = Code.INTERNAL
    is_answer = False
    """Whether the error was received from another process."""

    def __init__(self, message: str, details: Details = NO_DETAILS, *, hint: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.details = details
        if hint:
            self.add_note(hint)

    def __str__(self) -> str:
        return self.message


def get_hints(error: BaseException) -> list[str]:
    """Return the notes of an error, which tell the user what to do about it."""
    return getattr(error, "__notes__", [])


UNKNOWN_FIELD: Final = "is unknown here"


class InvalidArgument(SwarmError):
    """The request is invalid. ``problems`` lists every error that was found."""

    code = Code.INVALID_ARGUMENT

    @classmethod
    def of(cls, problems: tuple[Problem, ...]) -> Self:
        """Create an error from a non-empty list of problems."""
        assert problems, "an InvalidArgument needs a problem"
        return cls("; ".join(str(p) for p in problems), Details(problems=problems))

    @classmethod
    def at(cls, path: str, reason: str, value: str = "", hint: str = "") -> Self:
        """Create an error from a single problem."""
        return cls.of((Problem(path=path, reason=reason, value=value, hint=hint),))

    @property
    def problems(self) -> tuple[Problem, ...]:
        """All errors found in the input."""
        return self.details.problems

    def has_unknown_field(self, *paths: str) -> bool:
        """Return whether the receiver rejected one of these fields as unknown, as an earlier version does."""
        return any(each.path in paths and each.reason == UNKNOWN_FIELD for each in self.problems)


def reject(problems: Iterable[Problem]) -> None:
    """Raise InvalidArgument with all problems, if there are any."""
    found = tuple(problems)
    if found:
        raise InvalidArgument.of(found)


class NotFound(SwarmError):
    """The object doesn't exist."""

    code = Code.NOT_FOUND


class AlreadyExists(SwarmError):
    """The name or ID is already in use."""

    code = Code.ALREADY_EXISTS


class PermissionDenied(SwarmError):
    """The caller is authenticated but isn't allowed to do this."""

    code = Code.PERMISSION_DENIED


class Unauthenticated(SwarmError):
    """The caller couldn't be authenticated."""

    code = Code.UNAUTHENTICATED


class Distrusted(Unauthenticated):
    """The peer presented an untrusted certificate. This error is only raised locally and is never sent."""


class FailedPrecondition(SwarmError):
    """The cluster's current state doesn't allow this operation."""

    code = Code.FAILED_PRECONDITION


class Outdated(FailedPrecondition):
    """A newer version stored data that this version can't read. This error is only raised locally and is never sent."""


class Conflict(SwarmError):
    """The object was modified after it was read. Read it again and retry."""

    code = Code.CONFLICT


class ResourceExhausted(SwarmError):
    """A documented limit was reached."""

    code = Code.RESOURCE_EXHAUSTED


class Unavailable(SwarmError):
    """The request can't be served by this node or at this time.

    ``details`` may name the leader and indicate whether the call may have run.
    """

    code = Code.UNAVAILABLE


class DeadlineExceeded(SwarmError):
    """The deadline passed. The call may have run."""

    code = Code.DEADLINE_EXCEEDED


class Cancelled(SwarmError):
    """The caller canceled the request."""

    code = Code.CANCELLED


class Unimplemented(SwarmError):
    """The peer doesn't support this method or feature."""

    code = Code.UNIMPLEMENTED


class DataLoss(SwarmError):
    """Stored data is corrupt. It was left unmodified."""

    code = Code.DATA_LOSS


class Internal(SwarmError):
    """A bug in the peer. Only the exception's class name is sent."""

    code = Code.INTERNAL


BY_CODE: dict[int, type[SwarmError]] = {
    leaf.code: leaf
    for leaf in (
        InvalidArgument,
        NotFound,
        AlreadyExists,
        PermissionDenied,
        Unauthenticated,
        FailedPrecondition,
        Conflict,
        ResourceExhausted,
        Unavailable,
        DeadlineExceeded,
        Cancelled,
        Unimplemented,
        DataLoss,
        Internal,
    )
}


def from_wire(code: int, message: str, details: Details = NO_DETAILS) -> SwarmError:
    """Return the error that a peer sent. An unknown code becomes Internal."""
    error = BY_CODE.get(code, Internal)(message, details)
    error.is_answer = True
    return error


def with_maybe_executed(error: SwarmError) -> SwarmError:
    """Return a copy of an error with ``maybe_executed`` set.

    Use it when an earlier attempt of the same request had an unknown outcome.
    """
    return from_wire(error.code, error.message, msgspec.structs.replace(error.details, maybe_executed=True))
