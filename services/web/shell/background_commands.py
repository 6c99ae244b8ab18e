"""Runs ``swarmctl`` commands that take minutes, and keeps their progress and outcome for the dashboard.

Use it only for a command that can be repeated after an interruption. The records are in memory, so they end with the
server. The page then shows the command line that finishes the work.

Invariants:

- A command outlives its request and its session. It runs in its user's name, so it never outlives their permissions.
- Only exit code 0 counts as success. A command that was stopped has an unknown outcome, and isn't a failure.
- The number of commands, their duration, and their output are bounded. They don't delay other commands.
- Only its user and admins see a command.
"""

from __future__ import annotations

import asyncio
import shlex
import signal
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

import msgspec

from swarmbus.client.connection import IN_NAME_OF
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.control import CallerInfo
from swarmbus.kit.model.security.shared_pool import SharedPool
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.ids import IdSource
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.operations.command_result import CUT_SHORT_EXIT_CODES, CommandResult
from swarmbus.spec.json import Json

TIMEOUT_S: Final = 12 * 3600.0
STOP_WAIT_S: Final = 2.0
"""The time that an interrupted command gets to exit."""
RUNNING_MAX: Final = 6
"""The number of running commands that the users of each role share."""
FINISHED_MAX: Final = 10
"""The number of finished commands that are kept for each user."""
KEEP_S: Final = 86400.0
OUTPUT_BYTES_MAX: Final = 8 << 10

StartProcess = Callable[[tuple[str, ...]], Awaitable[asyncio.subprocess.Process]]


class CommandState(StrEnum):
    RUNNING = "running"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    INTERRUPTED = "interrupted"
    """The command ended without a result. Its work in the cluster may continue."""


_STATES: Final = {0: CommandState.SUCCEEDED, **dict.fromkeys(CUT_SHORT_EXIT_CODES, CommandState.INTERRUPTED)}


class CommandRequest(Value, frozen=True, kw_only=True):
    title: str
    arguments: tuple[str, ...]
    """The page shows them, so they must not contain a secret."""
    subjects: tuple[str, ...]
    """The names of the objects that the command changes."""
    skips_prompt: bool = False
    """Whether to add ``--force``. The command line that the page shows lacks it, so a repetition prompts again."""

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
    """The end of the command's standard error."""
    result: str = ""

    def belongs_to(self, caller: CallerInfo) -> bool:
        return (self.caller.name, self.caller.public_key) == (caller.name, caller.public_key)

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


class BackgroundCommands:
    def __init__(
        self,
        start_process: StartProcess,
        owner: TaskOwner,
        clock: Clock,
        ids: IdSource,
        running: list[str] | None = None,
    ) -> None:
        """``running`` receives the title of each command for as long as it runs."""
        self._running = [] if running is None else running
        self._start_process = start_process
        self._owner = owner
        self._clock = clock
        self._ids = ids
        self._pools = {role: SharedPool("running operations", RUNNING_MAX) for role in UserRole}
        self._runs: dict[str, _Run] = {}
        self._log = Log("web")

    def start(self, caller: CallerInfo, request: CommandRequest) -> Json:
        """Start a command, and return its record. Raises FailedPrecondition or ResourceExhausted."""
        for run in self._runs.values():
            # Another user's command must not block an admin, or reveal a name. The workflows handle such conflicts.
            if run.state is CommandState.RUNNING and run.belongs_to(caller):
                for name in set(run.request.subjects) & set(request.subjects):
                    raise FailedPrecondition(f"another operation on {name} is still running: wait for it to finish")
        slot = ExitStack()
        slot.enter_context(self._pools[caller.role].hold(caller.name))
        self._running.append(request.title)
        slot.callback(self._running.remove, request.title)
        run = _Run(id=self._ids.new("operation"), request=request, caller=caller, started_at=self._clock.wall())
        self._runs[run.id] = run
        self._owner.spawn("background command", self._run(run, slot))
        return run.to_json()

    def list(self, caller: CallerInfo) -> list[Json]:
        """Return the commands that a user may see, newest first."""
        return [each.to_json() for each in reversed(self._runs.values()) if each.is_visible_to(caller)]

    async def _run(self, run: _Run, slot: ExitStack) -> None:
        if IN_NAME_OF.get() and run.caller.public_key:
            IN_NAME_OF.set(run.caller.public_key)
        state, result = CommandState.INTERRUPTED, "the command stopped without a result"
        try:
            async with asyncio.timeout(TIMEOUT_S):
                outcome = await self._run_process(run)
            state = _STATES.get(outcome.exit_code, CommandState.FAILED)
            result = f"{outcome.output}{outcome.error}".strip()[-OUTPUT_BYTES_MAX:]
        except TimeoutError:
            result = f"the dashboard stopped waiting after {TIMEOUT_S / 3600:g} hours"
        except (OSError, msgspec.DecodeError) as error:
            self._log.error("dashboard command crashed", command=run.request.command_line, cause=str(error))
        finally:
            if state is CommandState.INTERRUPTED:
                self._log.error("operation interrupted; run it again to finish", command=run.request.command_line)
            slot.close()
            run.state, run.result, run.ended_at = state, result, self._clock.wall()
            self._remove_old_runs(run.caller)

    async def _run_process(self, run: _Run) -> CommandResult:
        process = await self._start_process(run.request.arguments + (("--force",) if run.request.skips_prompt else ()))
        stdin, stdout, stderr = process.stdin, process.stdout, process.stderr
        assert stdin is not None and stdout is not None and stderr is not None, "the streams are pipes"  # noqa: PT018
        stdin.close()
        try:
            async with TaskOwner("command") as readers:
                output = readers.spawn("result", stdout.read())
                while chunk := await stderr.read(OUTPUT_BYTES_MAX):
                    run.progress = (run.progress + chunk)[-OUTPUT_BYTES_MAX:]
                await process.wait()
                return msgspec.json.decode(await output, type=CommandResult)
        finally:
            await _stop(process)

    def _remove_old_runs(self, caller: CallerInfo) -> None:
        finished = sorted((x for x in self._runs.values() if x.ended_at), key=lambda each: each.ended_at)
        surplus = [each for each in finished if each.belongs_to(caller)][:-FINISHED_MAX]
        for run in (*surplus, *(each for each in finished if each.ended_at < self._clock.wall() - KEEP_S)):
            self._runs.pop(run.id, None)


async def _stop(process: asyncio.subprocess.Process) -> None:
    """Interrupt a command as Ctrl+C does, so that it can delete its temporary files, and then kill it."""
    try:
        with suppress(ProcessLookupError, TimeoutError):
            process.send_signal(signal.SIGINT)
            async with asyncio.timeout(STOP_WAIT_S):
                await process.wait()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
