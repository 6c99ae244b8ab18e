"""The exit codes of swarmctl. A test checks that docs/troubleshooting/errors.md lists the same table."""

from __future__ import annotations

from enum import IntEnum


class CommandExitCode(IntEnum):
    OK = 0
    FAILED = 1
    USAGE = 2
    NOT_FOUND = 3
    CONFLICT = 4
    UNAVAILABLE = 5
    TIMED_OUT = 6
    DENIED = 7
    CHANGES = 8
    INTERRUPTED = 130


MEANINGS = {
    CommandExitCode.OK: "success",
    CommandExitCode.FAILED: "the operation failed, or the service cannot converge to its spec",
    CommandExitCode.USAGE: "invalid command line, spec, or stack file; nothing was changed",
    CommandExitCode.NOT_FOUND: "no such object",
    CommandExitCode.CONFLICT: "the name is already in use, or the object was changed concurrently",
    CommandExitCode.UNAVAILABLE: "the control socket is unavailable, or the cluster has no leader",
    CommandExitCode.TIMED_OUT: "timed out waiting for a response or for convergence; the change may have been applied",
    CommandExitCode.DENIED: "permission denied",
    CommandExitCode.CHANGES: "`--exit-code` found changes",
    CommandExitCode.INTERRUPTED: "interrupted; operations that already started continue in the cluster",
}
