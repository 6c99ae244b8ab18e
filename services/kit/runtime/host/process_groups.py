"""Kills a child process together with the processes that it started. Programs without an event loop use this too."""

from __future__ import annotations

import os
import signal
from contextlib import suppress


def kill_process_group(leader_pid: int) -> None:
    """Kill what remains of a process group. The caller must still reap the leader."""
    # macOS raises PermissionError for a group that has only zombies.
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(leader_pid, signal.SIGKILL)
