"""Maps errors to exit codes.

This is separate from ``exit_codes``, so that showing help doesn't import the error classes.
"""

from __future__ import annotations

from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.kit.errors import (
    AlreadyExists,
    Cancelled,
    Conflict,
    DeadlineExceeded,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    SwarmError,
    Unauthenticated,
    Unavailable,
)

_BY_ERROR: tuple[tuple[type[SwarmError], CommandExitCode], ...] = (
    (InvalidArgument, CommandExitCode.USAGE),
    (NotFound, CommandExitCode.NOT_FOUND),
    (AlreadyExists, CommandExitCode.CONFLICT),
    (Conflict, CommandExitCode.CONFLICT),
    (Unavailable, CommandExitCode.UNAVAILABLE),
    (DeadlineExceeded, CommandExitCode.TIMED_OUT),
    (Cancelled, CommandExitCode.INTERRUPTED),
    (PermissionDenied, CommandExitCode.DENIED),
    (Unauthenticated, CommandExitCode.DENIED),
)


def exit_code_for_error(error: SwarmError) -> CommandExitCode:
    if isinstance(error, Unavailable) and error.details.maybe_executed:
        return CommandExitCode.TIMED_OUT
    return next((outcome for kind, outcome in _BY_ERROR if isinstance(error, kind)), CommandExitCode.FAILED)
