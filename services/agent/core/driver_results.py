"""The result types that operations of a task driver, such as the docker driver, return to the agent."""

from __future__ import annotations

from dataclasses import dataclass
from signal import SIGKILL
from typing import NewType

from swarmbus.kit.model.objects import PortStatus, SavedVolume
from swarmbus.kit.model.status.reasons import Reason, ReasonCode
from swarmbus.kit.model.status.status_text import format_reason

Handle = NewType("Handle", bytes)
"""Opaque data, at most 4 KiB, that lets a driver find a started task again. It is stored before RUNNING is reported."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Exit:
    """A task's exit status. If both ``code`` and ``signal`` are None, the status is ``unknown``."""

    code: int | None = None
    signal: int | None = None
    oom: bool = False
    """Whether the task was killed for exceeding its memory limit."""
    finished_at: float = 0.0
    """Wall-clock seconds; 0 when unknown."""
    message: str = ""
    """Why the task exited, for users. It takes precedence over ``cause``."""
    cause: Reason | None = None
    """Why the task exited, if its code and signal don't explain that."""
    saved: tuple[SavedVolume, ...] = ()
    """For a backup task, the backups that exist after the task has finished."""
    warning: str = ""
    """A problem that didn't fail the task. It is reported as the error of the completed task."""

    @property
    def ok(self) -> bool:
        return self.code == 0

    @property
    def unknown(self) -> bool:
        """Whether the exit status was lost."""
        return self.code is None and self.signal is None

    @property
    def status(self) -> int | None:
        """The exit code as a shell reports it: 128 plus the signal number for a signal, or None if unknown."""
        if self.code is not None:
            return self.code
        return None if self.signal is None else 128 + self.signal

    @property
    def typed_reason(self) -> Reason | None:
        """The reason why the exit isn't ``ok``, or None if it has no ``ReasonCode`` of its own."""
        if self.message:
            return None
        if self.cause is not None:
            return self.cause
        if self.oom:
            return Reason(code=ReasonCode.OUT_OF_MEMORY)
        has_code = self.signal is None and self.code is not None
        return Reason(code=ReasonCode.EXITED, exit_code=self.code) if has_code else None

    @property
    def reason(self) -> str:
        """A human-readable reason why the exit isn't ``ok``."""
        if (typed := self.typed_reason) is not None:
            return format_reason(typed)
        if self.message:
            return self.message
        return "task: exit status unknown" if self.signal is None else f"task: killed by signal {self.signal}"


def build_node_exit(cause: ReasonCode) -> Exit:
    """Return the exit of a task that its node stopped. It has no exit code, so it never counts as a completion."""
    return Exit(cause=Reason(code=cause))


def exit_from_code(code: int, *, oom_killed: bool, finished_at: float, message: str) -> Exit:
    """Build an ``Exit`` from a shell-style exit code, in which 128 + n means that signal n killed the task.

    ``oom_killed`` means that the kernel's OOM killer killed one of the task's processes, which may have been a
    nonessential child. The task is reported as out of memory only if the code also shows that the main process received
    SIGKILL.
    """
    if oom_killed and code == 128 + SIGKILL:
        return Exit(signal=SIGKILL, oom=True, finished_at=finished_at)
    return Exit(code=code, finished_at=finished_at, message=message)


@dataclass(frozen=True, slots=True, kw_only=True)
class Observed:
    """The observed runtime details of a started task."""

    container_id: str = ""
    pid: int = 0
    ports: tuple[PortStatus, ...] = ()
    address: str = ""
    """The address at which the node reaches a task that has its own network. If empty, the node's address is used."""
    word: str = ""
    """A short note for users, which appears in the task's status while the task runs."""
    has_network: bool = True
    """False if the task neither uses the host network nor has its own address.

    The agent never connects to such a task.
    """
    needs_ready_call: bool = True
    """False if the controller's ``ready`` has nothing to wait for, which saves the call and a status report."""


NOT_OBSERVED = Observed()
