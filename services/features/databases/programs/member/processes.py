"""Finds and stops the PostgreSQL processes that Patroni started, which leave its session and its process group."""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmbus.features.databases.programs.server.postgres_process import is_accepting_connections
from swarmbus.features.databases.programs.server.task import START_POLL_INTERVAL_S
from swarmbus.kit.errors import Unavailable
from swarmbus.kit.runtime.clock import poll_blocking
from swarmbus.kit.runtime.files import read_text_or_empty

_PR_SET_CHILD_SUBREAPER: Final = 36
_SIGNAL_TIMEOUT_S: Final = 5.0


def adopt_orphans() -> None:
    """Keep PostgreSQL among this process's descendants, where the node finds it when it kills the task."""
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def reap_orphans(child: subprocess.Popen[bytes]) -> set[int]:
    """Collect exited processes, and return the IDs of those that failed. Patroni takes a zombie for a running server."""
    failed = set()
    with suppress(ChildProcessError):
        while exited := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
            if exited.si_pid == child.pid:
                child.wait()
            elif os.waitpid(exited.si_pid, 0)[1]:
                failed.add(exited.si_pid)
    return failed


def find_postgres_processes(data: Path) -> dict[int, str]:
    """Return the title of each PostgreSQL process of a data directory, by process ID."""
    found, directory = {}, data.resolve()
    for each in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (each / "cwd").readlink() == directory and (each / "exe").readlink().name.startswith("postgres"):
                found[int(each.name)] = read_text_or_empty(each / "cmdline").replace("\0", " ").strip()
    return found


def is_writable(data: Path) -> bool:
    return not (data / "standby.signal").exists() and is_accepting_connections(data)


def signal_postgres(data: Path, number: signal.Signals) -> bool:
    """Signal every process, because the postmaster may be frozen. Returns whether there was one."""
    processes = find_postgres_processes(data)
    for pid in processes:
        with suppress(ProcessLookupError):
            os.kill(pid, number)
    return bool(processes)


def abort_postgres(data: Path) -> None:
    """Stop PostgreSQL without a checkpoint, and remove its lock file. Raises Unavailable."""
    for number in (signal.SIGQUIT, signal.SIGKILL):
        for _ in poll_blocking(_SIGNAL_TIMEOUT_S, START_POLL_INTERVAL_S):
            if not signal_postgres(data, number):
                (data / "postmaster.pid").unlink(missing_ok=True)
                return
    raise Unavailable(f"failed to stop the PostgreSQL processes that use {data}")
