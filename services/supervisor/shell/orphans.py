"""Makes a new supervisor wait until the child processes of the previous, killed supervisor have exited on their own.

All children and the fork server inherit one locked file descriptor for ``run/.children``. The lock is therefore held as
long as any of them is alive, even one that hasn't connected to the supervisor yet.
"""

from __future__ import annotations

import fcntl
import os
import signal
from contextlib import suppress
from pathlib import Path

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.host.processes import find_pids_with_open_files
from swarmbus.kit.runtime.polling import Poll

ORPHAN_EXIT_TIMEOUT_S = 15.0
"""How long to wait for the children of an earlier supervisor to exit. It is longer than their own shutdown timeout.

Any that remain are then killed, as their supervisor would have done.
"""
_KILL_TIMEOUT_S = 5.0
_POLL_INTERVAL_S = 0.02
"""The interval for polling the lock. A blocking wait isn't used, because it would tie up a thread."""


class ChildProcessFileLock:
    """A file lock that the supervisor and every child that it starts hold together."""

    def __init__(self, run_dir: Path, *, orphans_end_s: float = ORPHAN_EXIT_TIMEOUT_S) -> None:
        self._path = run_dir / ".children"
        self._orphans_end_s = orphans_end_s
        self.descriptor = -1

    async def acquire(self) -> None:
        """Wait until all children of an earlier run have exited, and kill any that hang.

        Raises FailedPrecondition if any remain.
        """
        self.descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o600)
        if await self._acquire_within(self._orphans_end_s):
            return
        for pid in self._find_orphan_pids():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        if not await self._acquire_within(_KILL_TIMEOUT_S):
            pids = ", ".join(map(str, self._find_orphan_pids()))
            raise FailedPrecondition(
                f"processes from an earlier run did not exit: {pids or 'their PIDs are not visible'}"
            )

    def release(self) -> None:
        """Release the lock. Idempotent."""
        if self.descriptor >= 0:
            os.close(self.descriptor)
            self.descriptor = -1

    async def _acquire_within(self, time_s: float) -> bool:
        async for _ in Poll(SystemClock(), time_s, _POLL_INTERVAL_S):
            if not self._is_held_by_other_process():
                return True
        return False

    def _is_held_by_other_process(self) -> bool:
        try:
            fcntl.flock(self.descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        return False

    def _find_orphan_pids(self) -> list[int]:
        return [
            pid
            for pid in find_pids_with_open_files({os.readlink(f"/proc/self/fd/{self.descriptor}")})
            if pid != os.getpid()
        ]
