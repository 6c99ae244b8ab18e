"""Reads process information from the kernel: a process's identity, its task, and its exit status if it isn't a child.

A process is identified by both its PID and its start time, because PIDs are reused.

Any process can choose its own name and environment, so neither is trusted. A name may be invalid UTF-8. A task ID in a
process's environment may be used only to stop that process, never to grant it anything.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import struct
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import NamedTuple

from swarmbus.agent.taskd.records import Exit

TASK_ID_VARIABLE = "SWARMBUS_TASK_ID"
"""Set in every task's environment, and used to find its processes if cgroups are unavailable."""

_PR_SET_CHILD_SUBREAPER = 36
_PIDFD_GET_INFO = (3 << 30) | (64 << 16) | (0xFF << 8) | 11
_PIDFD_INFO_EXIT = 1 << 3
_EXIT_CODE_OFFSET = 60


class ProcessStat(NamedTuple):
    """The fields of ``/proc/<pid>/stat`` that we use."""

    state: str
    parent: int
    session: int
    start_time: int
    """Clock ticks since the host booted."""
    stack: int
    """The start address of the stack, which changes on exec. It is 0 if the process can't be inspected."""
    exit_status: int
    """The status in the format of ``wait``. It is meaningful only for zombies that can be inspected."""


def become_subreaper() -> None:
    """Adopt orphaned descendants as children of this process."""
    ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def boot_id() -> str:
    """Return the ID that distinguishes one boot of the host from another."""
    with open("/proc/sys/kernel/random/boot_id") as file:
        return file.read().strip()


def read_proc_stat(pid: int) -> ProcessStat | None:
    try:
        with open(f"/proc/{pid}/stat", errors="replace") as file:
            fields = file.read().rpartition(")")[2].split()
    except FileNotFoundError, ProcessLookupError, PermissionError:
        return None
    return ProcessStat(fields[0], int(fields[1]), int(fields[3]), int(fields[19]), int(fields[25]), int(fields[49]))


def parse_wait_status(status: int, at: float) -> Exit:
    return Exit(signal=status & 0x7F, at=at) if status & 0x7F else Exit(code=status >> 8, at=at)


def reap(pid: int, at: float) -> Exit | None:
    """Reap a child and return its exit status, or None if it is running. Raises ChildProcessError for a non-child."""
    found, status = os.waitpid(pid, os.WNOHANG)
    return parse_wait_status(status, at) if found else None


def non_child_exit_status(pid: int, start_time: int, pidfd: int, at: float) -> Exit | None:
    """Return the exit status of a process that isn't a child of this one.

    Returns None if the process is still running, and an ``Exit`` without a code or signal if its status was lost. A
    zombie's status is readable by its own user and by root. After the zombie is reaped, Linux 6.15 and later report the
    status to every holder of a pidfd.
    """
    stat = read_proc_stat(pid)
    if stat is not None and stat.start_time == start_time:
        return parse_wait_status(stat.exit_status, at) if stat.state in "ZX" else None
    info = bytearray(64)
    struct.pack_into("=Q", info, 0, _PIDFD_INFO_EXIT)
    with suppress(OSError):
        fcntl.ioctl(pidfd, _PIDFD_GET_INFO, info)
        if struct.unpack_from("=Q", info)[0] & _PIDFD_INFO_EXIT:
            (status,) = struct.unpack_from("=i", info, _EXIT_CODE_OFFSET)
            return parse_wait_status(status, at)
    return Exit(at=at, message="task: it exited while taskd was down, and its exit status is not known")


def all_pids() -> list[int]:
    return [int(name) for name in os.listdir("/proc") if name.isdigit()]


def find_task_pids(task_id: str, session: int) -> list[int]:
    """Find a task's live processes: those in its session, their descendants, and those with its ID in their environment.

    Programs such as Redis and PostgreSQL overwrite their environment with a title, so the ID finds only some processes.
    Session IDs are reused. Pass 0 for ``session`` unless the session leader is known to belong to the task, or did
    until it just exited.
    """
    mark = f"{TASK_ID_VARIABLE}={task_id}\0".encode()
    stats = _read_all_stats()
    stats.pop(os.getpid(), None)
    family = _find_family([pid for pid, stat in stats.items() if session and stat.session == session], stats)
    live = (pid for pid, stat in stats.items() if stat.state not in "ZX")
    return [pid for pid in live if pid in family or has_env_entry_with_prefix(pid, mark)]


def pids_with_env_entry(entry: str) -> list[int]:
    """Find the live processes that have this ``NAME=value`` in their environment."""
    return [pid for pid in all_pids() if has_env_entry_with_prefix(pid, f"{entry}\0".encode())]


def find_descendant_pids(pid: int) -> list[int]:
    """Find all live descendants of a process. Unlike a process's environment, ancestry can't be forged or overwritten."""
    stats = _read_all_stats()
    return [each for each in _find_family([pid], stats) if each != pid and stats[each].state not in "ZX"]


def _read_all_stats() -> dict[int, ProcessStat]:
    return {pid: stat for pid in all_pids() if (stat := read_proc_stat(pid)) is not None}


def _find_family(roots: list[int], stats: dict[int, ProcessStat]) -> dict[int, None]:
    """Return an ordered set of processes and their descendants."""
    children: dict[int, list[int]] = {}
    for pid, stat in stats.items():
        children.setdefault(stat.parent, []).append(pid)
    family = list(roots)
    for parent in family:  # The loop appends each process's children to the list, so it visits all descendants.
        family += children.pop(parent, ())
    return dict.fromkeys(family)


def has_same_user_and_pid_namespace(pid: int) -> bool:
    """Return whether a process has our real user ID and PID namespace. Raises OSError if we can't inspect it."""
    with open(f"/proc/{pid}/status", "rb") as file:
        uid = next(int(line.split()[1]) for line in file if line.startswith(b"Uid:"))
    return uid == os.getuid() and os.path.samefile(f"/proc/{pid}/ns/pid", "/proc/self/ns/pid")


def find_sandbox_main_pid(pid: int) -> int:
    """Return the main process of the sandbox that a process has started, or 0 if there is none.

    Every health check calls this, so it scans the host only if the kernel's lists of children are missing or incomplete.
    """
    return sandbox_main_pid(_iter_listed_descendants(pid)) or sandbox_main_pid(find_descendant_pids(pid))


def _iter_listed_descendants(pid: int) -> Iterator[int]:
    family = [pid]
    for parent in family:
        children: list[int] = []
        with suppress(OSError), open(f"/proc/{parent}/task/{parent}/children") as file:
            children = [int(each) for each in file.read().split()]
        for child in children:
            if (stat := read_proc_stat(child)) and stat.parent == parent and stat.state not in "ZX":
                family.append(child)
                yield child


def sandbox_main_pid(pids: Iterable[int]) -> int:
    """Return the process that has PID 2 in a direct child PID namespace, or 0 if there is none.

    In a sandbox, that is the main process, which runs alongside the init process.
    """
    for pid in pids:
        with suppress(OSError), open(f"/proc/{pid}/status", errors="replace", newline="\n") as file:
            numbers = next((line.split()[1:] for line in file if line.startswith("NSpid:")), [])
            if len(numbers) == 2 and numbers[1] == "2":
                return pid
    return 0


def read_private_memory_bytes(pid: int) -> int:
    """Return the resident memory of a process without mapped files and shared memory, or 0 if it is gone."""
    with suppress(OSError, ValueError), open(f"/proc/{pid}/statm", "rb", buffering=0) as file:
        _, resident, shared, *_ = file.read(256).split()
        return max(0, int(resident) - int(shared)) * os.sysconf("SC_PAGE_SIZE")
    return 0


def read_cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process and its reaped children, or 0 if it is gone."""
    with suppress(OSError), open(f"/proc/{pid}/stat", errors="replace") as file:
        fields = file.read().rpartition(")")[2].split()
        return sum(int(field) for field in fields[11:15]) / os.sysconf("SC_CLK_TCK")
    return 0.0


def has_env_entry_with_prefix(pid: int, mark: bytes) -> bool:
    """Return whether an entry in a process's environment starts with ``mark``. Matches inside a value are ignored."""
    try:
        with open(f"/proc/{pid}/environ", "rb") as file:
            return b"\0" + mark in b"\0" + file.read()
    except OSError:
        return False
