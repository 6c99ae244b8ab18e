"""Runs the client's side of a stored operation for the dashboard, and keeps its progress and outcome.

That side uploads runtimes, which can take minutes, and then follows the leader. Its records are in memory. A server
that lacks one shows the stored operation instead.

Invariants:

- A command outlives its request and its session. It runs in its user's name, so it never outlives their permissions.
- A command that was stopped or disconnected has an unknown outcome, and isn't a failure.
- The number of commands, their duration, and their output are bounded. They don't delay other commands.
- Only its user and admins see a command.
"""

from __future__ import annotations

import asyncio
import math
import shlex
from collections.abc import Awaitable, Callable, Iterable
from contextlib import ExitStack
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from swarmbus.client.connection import IN_NAME_OF
from swarmbus.kit.errors import FailedPrecondition, SwarmError, get_hints
from swarmbus.kit.messages.control import CallerInfo
from swarmbus.kit.model.security.shared_pool import SharedPool
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.status.transient import is_transient
from swarmbus.kit.model.stored_operations import OperationState, StoredOperation
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.ids import IdSource
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.operations.context import ProgressReporter
from swarmbus.spec.json import Json

TIMEOUT_S: Final = 12 * 3600.0
RUNNING_MAX: Final = 6
"""The number of running commands that the users of each role share."""
FINISHED_MAX: Final = 10
"""The number of finished commands that are kept for each user."""
KEEP_S: Final = 86400.0
CLOCK_SKEW_S: Final = 5.0
OUTPUT_BYTES_MAX: Final = 8 << 10

Work = Callable[[ProgressReporter], Awaitable[str]]
"""Returns a description of its result."""


class CommandState(StrEnum):
    RUNNING = "running"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    INTERRUPTED = "interrupted"
    """The command ended without a result. Its work in the cluster may continue."""


_STATES: Final = {OperationState.SUCCEEDED: CommandState.SUCCEEDED, OperationState.FAILED: CommandState.FAILED}


class CommandRequest(Value):
    title: str
    arguments: tuple[str, ...]
    """The equivalent arguments of ``swarmctl``. The page shows them, so they must not contain a secret."""
    subjects: tuple[str, ...]
    """The names of the objects that the command changes."""
    kind: str = ""
    """The kind of the stored operation that it starts."""

    @property
    def command_line(self) -> str:
        return shlex.join(("swarmctl", *self.arguments))


@dataclass(slots=True, kw_only=True)
class _Run:
    id: str
    request: CommandRequest
    caller: CallerInfo
    started_at: float
    ended_at: float = 0.0
    state: CommandState = CommandState.RUNNING
    progress: bytes = b""
    """The end of the command's output."""
    result: str = ""
    on_interrupt: str = ""

    def print_to_stderr(self, text: str, /) -> None:
        self.progress = (self.progress + f"\n{text}".encode(errors="replace"))[-OUTPUT_BYTES_MAX:]

    def belongs_to(self, caller: CallerInfo) -> bool:
        return (self.caller.name, self.caller.public_key) == (caller.name, caller.public_key)

    def follows(self, operation: StoredOperation) -> bool:
        is_concurrent = (
            self.started_at - CLOCK_SKEW_S <= operation.started_at <= (self.ended_at or math.inf) + CLOCK_SKEW_S
        )
        is_same = self.request.kind == operation.kind and {*self.request.subjects} <= {*operation.scope.subjects}
        return is_concurrent and is_same and self.state is not CommandState.INTERRUPTED

    def is_visible_to(self, caller: CallerInfo) -> bool:
        return caller.role is UserRole.ADMIN or self.belongs_to(caller)

    def to_json(self) -> Json:
        return {
            "id": self.id,
            "title": self.request.title,
            "command": self.request.command_line,
            "arguments": self.request.arguments,
            "subjects": self.request.subjects,
            "by": self.caller.name,
            "state": self.state,
            "started_at": self.started_at,
            "ended_at": self.ended_at,
            "progress": self.progress.decode(errors="replace").strip(),
            "result": self.result,
        }


def _describe_stored(operation: StoredOperation) -> _Run:
    title, arguments = operation.scope.title, ("operation", "wait", operation.id)
    state = _STATES.get(operation.state, CommandState.RUNNING)
    return _Run(
        id=operation.id,
        request=CommandRequest(
            title=title[:1].upper() + title[1:], arguments=arguments, subjects=operation.scope.subjects
        ),
        caller=CallerInfo(name=operation.by),
        started_at=operation.started_at,
        ended_at=operation.finished_at,
        state=state,
        progress=b"undoing" if operation.state is OperationState.UNDOING else operation.step.encode(),
        result=f"read the error with {operation.format_command('wait')}" if state is CommandState.FAILED else "",
    )


class BackgroundCommands:
    def __init__(
        self,
        owner: TaskOwner,
        clock: Clock,
        ids: IdSource,
        running: list[str] | None,
    ) -> None:
        """``running`` receives the title of each command for as long as it runs."""
        self._running = [] if running is None else running
        self._owner = owner
        self._clock = clock
        self._ids = ids
        self._pools = {role: SharedPool("running operations", RUNNING_MAX) for role in UserRole}
        self._runs: dict[str, _Run] = {}
        self._log = Log("web")

    def start(self, caller: CallerInfo, request: CommandRequest, work: Work) -> Json:
        """Start a command, and return its record. Raises FailedPrecondition or ResourceExhausted."""
        for run in self._runs.values():
            # Another user's command must not block an admin, or reveal a name. The leader rejects such conflicts.
            if run.state is CommandState.RUNNING and run.belongs_to(caller):
                for name in set(run.request.subjects) & set(request.subjects):
                    raise FailedPrecondition(f"another operation on {name} is still running: wait for it to finish")
        slot = ExitStack()
        slot.enter_context(self._pools[caller.role].hold(caller.name))
        self._running.append(request.title)
        slot.callback(self._running.remove, request.title)
        run = _Run(id=self._ids.new("operation"), request=request, caller=caller, started_at=self._clock.wall())
        self._runs[run.id] = run
        self._owner.spawn("background command", self._run(run, slot, work))
        return run.to_json()

    def list(self, caller: CallerInfo, stored: Iterable[StoredOperation] = ()) -> list[Json]:
        """Return the commands that a user may see, and the recent operations that none of them follows, newest first."""
        runs = [each for each in reversed(self._runs.values()) if each.is_visible_to(caller)]
        recent = (each for each in stored if each.state.is_active or self._clock.wall() - each.finished_at < KEEP_S)
        runs += [_describe_stored(each) for each in recent if not any(run.follows(each) for run in runs)]
        return [each.to_json() for each in sorted(runs, key=lambda each: -each.started_at)]

    async def _run(self, run: _Run, slot: ExitStack, work: Work) -> None:
        if IN_NAME_OF.get() and run.caller.public_key:
            IN_NAME_OF.set(run.caller.public_key)
        state, result = CommandState.INTERRUPTED, "the command stopped without a result"
        try:
            async with asyncio.timeout(TIMEOUT_S):
                state, result = CommandState.SUCCEEDED, await work(run)
        except SwarmError as error:
            state = CommandState.INTERRUPTED if is_transient(error) else CommandState.FAILED
            result = "\n  hint: ".join((f"error: {error}", *get_hints(error)))[:OUTPUT_BYTES_MAX]
        except TimeoutError:
            result = f"the dashboard stopped waiting after {TIMEOUT_S / 3600:g} hours"
        except Exception as error:  # noqa: BLE001 - a bug in one command must not stop the server
            self._log.error("dashboard command crashed", command=run.request.command_line, cause=str(error))
        finally:
            slot.close()
            run.state, run.result, run.ended_at = state, result, self._clock.wall()
            self._remove_old_runs(run.caller)

    def _remove_old_runs(self, caller: CallerInfo) -> None:
        finished = sorted((x for x in self._runs.values() if x.ended_at), key=lambda each: each.ended_at)
        surplus = [each for each in finished if each.belongs_to(caller)][:-FINISHED_MAX]
        for run in (*surplus, *(each for each in finished if each.ended_at < self._clock.wall() - KEEP_S)):
            self._runs.pop(run.id, None)
