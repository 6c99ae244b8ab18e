"""The exit codes of the node processes, which determine how the supervisor reacts."""

from __future__ import annotations

import errno
from enum import IntEnum

from swarmbus.kit.errors import DataLoss, FailedPrecondition, InvalidArgument, Outdated, SwarmError, Unauthenticated


class ExitCode(IntEnum):
    OK = 0
    CRASH = 1
    """A broken invariant or an unexpected error. The process is restarted with backoff."""
    USAGE = 64
    """Invalid settings were detected at startup. A restart wouldn't help."""
    IDENTITY_LOST = 65
    """The node was removed, or its certificate is rejected. The node stops and reports this."""
    STORE_DAMAGED = 66
    """The store on disk is corrupt. The node stops with an error, and never starts with partial data."""
    LOCKED = 67
    """The state directory is in use, or is encrypted with the unlock key."""
    UNREACHABLE = 68
    """None of the given addresses responds."""
    DISK_FULL = 69
    """Writes to the disk fail. The process is restarted with backoff, and the cluster continues without this node."""
    OUTDATED = 70
    """The store has data from a newer version. The manager stops before its state can diverge."""

    @property
    def is_permanent(self) -> bool:
        """Whether restarting the process can't help."""
        return self in {
            ExitCode.USAGE,
            ExitCode.IDENTITY_LOST,
            ExitCode.STORE_DAMAGED,
            ExitCode.LOCKED,
            ExitCode.OUTDATED,
        }


_BY_ERROR: tuple[tuple[type[SwarmError], ExitCode], ...] = (
    (InvalidArgument, ExitCode.USAGE),
    (Unauthenticated, ExitCode.IDENTITY_LOST),
    (DataLoss, ExitCode.STORE_DAMAGED),
    (Outdated, ExitCode.OUTDATED),
    (FailedPrecondition, ExitCode.LOCKED),
)


def exit_code_from_error(error: BaseException, *, is_serving: bool = False) -> ExitCode:
    """Return the exit code for the error that stopped a process.

    An unexpected error counts as a crash, after which the supervisor restarts the process.

    InvalidArgument indicates invalid settings only during startup. Once the process is serving, InvalidArgument is
    caused by external input, and so is any error received from another process. Both then count as a crash, so that
    external input can't prevent a restart.
    """
    if is_serving and (isinstance(error, InvalidArgument) or (isinstance(error, SwarmError) and error.is_answer)):
        return ExitCode.CRASH
    if isinstance(error, OSError) and error.errno in {errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.EROFS}:
        return ExitCode.DISK_FULL
    return next((code for kind, code in _BY_ERROR if isinstance(error, kind)), ExitCode.CRASH)
