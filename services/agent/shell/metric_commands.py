"""Runs the metric commands (``--metric``) that the leader assigns to this node. Heartbeats report the results.

A command starts through the same driver operation as a health check, so it has the task's user, environment, and
confinement.

Invariants:

- Two runs of one metric in one task never overlap, even if its command changes.
- The processes that a run starts are killed when it finishes. They are identified by a variable in their environment.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import signal
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import aclosing, asynccontextmanager, suppress
from weakref import WeakValueDictionary

from swarmbus.agent.core.metric_output import OUTPUT_BYTES_MAX, MetricFailed, parse_metric_output
from swarmbus.agent.core.probes import truncate_reason
from swarmbus.agent.drivers.api import Command, SupportsExec
from swarmbus.agent.shell.health import run_command
from swarmbus.agent.shell.managed_task import ManagedTask
from swarmbus.agent.taskd.processes import all_pids
from swarmbus.kit import portable
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages.service_load import METRIC_COMMANDS_MAX, MetricCommand, MetricValue
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.security.shared_pool import is_within_share
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import LogStream, TaskState
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner

INTERVAL_S = 5.0
TIMEOUT_S = 10.0
RESULT_AGE_MAX_S = 30.0
"""An older result isn't reported. Results get this old only if more commands are due than the node can run."""
CONCURRENT_MAX = 16
"""Health checks have a separate limit, so that slow metric commands can't delay them."""
TASK_CONCURRENT_MAX = 4
"""The part of ``CONCURRENT_MAX`` that one task can use, so that its hanging commands don't delay other services."""
RUN_VARIABLE = "SWARMBUS_METRIC_RUN"
KILL_ROUNDS_MAX = 10
_KILL_SCRIPT = 'for file in $(grep -ls "$1" /proc/[0-9]*/environ); do pid=${file%/*}; kill -9 "${pid##*/}"; done'

_Key = tuple[TaskId, str]


class SharedSlots:
    """Lets a stack take half of the slots that others leave. Stacks that have to wait take turns."""

    def __init__(self) -> None:
        self._holders: list[str] = []
        self._waiting: dict[str, asyncio.Event] = {}
        self._queues: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    @asynccontextmanager
    async def hold(self, stack: str) -> AsyncIterator[None]:
        """Wait for a slot. A canceled wait leaks its slot, so cancel only to shut down."""
        async with self._queues.setdefault(stack, asyncio.Lock()):
            granted = self._waiting[stack] = asyncio.Event()
            self._grant_slots()
            await granted.wait()
        try:
            yield
        finally:
            self._holders.remove(stack)
            self._grant_slots()

    def _grant_slots(self) -> None:
        # Later stacks can't get a slot, because each of these already has one or takes one now.
        for stack in list(self._waiting)[:CONCURRENT_MAX]:
            if is_within_share(self._holders.count(stack), len(self._holders), CONCURRENT_MAX):
                self._holders.append(stack)
                self._waiting.pop(stack).set()


class MetricCommandRunner:
    def __init__(
        self,
        clock: Clock,
        tasks: Mapping[TaskId, ManagedTask],
        *,
        interval_s: float = INTERVAL_S,
    ) -> None:
        self._clock = clock
        self._owner = TaskOwner("metrics")
        self._tasks = tasks
        self._interval_s = interval_s
        self._log = Log("metrics")
        self._commands: dict[_Key, MetricCommand] = {}
        self._active: set[_Key] = set()
        self._results: dict[MetricCommand, tuple[float, MetricValue]] = {}
        self._slots = SharedSlots()
        self._task_slots: WeakValueDictionary[TaskId, asyncio.Semaphore] = WeakValueDictionary()

    def set_commands(self, commands: Iterable[MetricCommand]) -> None:
        """Replace the commands to run. A run in progress finishes first, and its result is discarded."""
        wanted = tuple(commands)[:METRIC_COMMANDS_MAX]
        self._commands = {(each.task_id, each.name): each for each in wanted}
        self._results = {each: self._results[each] for each in wanted if each in self._results}
        for key in sorted(self._commands.keys() - self._active):
            self._active.add(key)
            self._owner.spawn(f"metric {key[1]} {key[0]}", self._run_periodically(key))

    def get_latest_values(self) -> tuple[MetricValue, ...]:
        oldest = self._clock.monotonic() - RESULT_AGE_MAX_S
        return tuple(value for at, value in self._results.values() if at >= oldest)

    async def close(self) -> None:
        """Kill the commands that are running."""
        await self._owner.close()

    async def _run_periodically(self, key: _Key) -> None:
        task_slots = self._task_slots.setdefault(key[0], asyncio.Semaphore(TASK_CONCURRENT_MAX))
        while key in self._commands:
            entry = self._tasks.get(key[0])
            stack = None if entry is None else entry.spec.annotations.labels.get(STACK_LABEL)
            async with task_slots, self._slots.hold(stack or key[0]):
                started_at = self._clock.monotonic()
                if (command := self._commands.get(key)) is not None:
                    value = await self._measure(command)
                    if value is None:
                        self._results.pop(command, None)
                    elif self._commands.get(key) == command:
                        self._results[command] = self._clock.monotonic(), value
            await asyncio.sleep(max(0.0, started_at + self._interval_s - self._clock.monotonic()))
        self._active.remove(key)

    async def _measure(self, command: MetricCommand) -> MetricValue | None:
        """Run a command once. Return None if its task isn't running, because the leader then chooses another task."""
        entry = self._tasks.get(command.task_id)
        if entry is None or entry.controller is None or not is_serving(entry):
            return None
        value, error = 0.0, ""
        try:
            if not isinstance(entry.controller, SupportsExec):
                raise MetricFailed(f"the {entry.spec.task.driver} driver cannot run commands in this task")
            value = await run_metric_command(entry.controller, command.command, TIMEOUT_S)
        except (MetricFailed, OSError, SwarmError) as failure:
            error = truncate_reason(str(failure)) or type(failure).__name__
        except Exception as bug:  # noqa: BLE001 - a driver bug must fail only this metric, not the node
            self._log.crash("driver crashed", bug, task=command.task_id, metric=command.name)
            error = f"the {entry.spec.task.driver} driver crashed: {type(bug).__name__}"
        if error and not is_serving(entry):
            return None
        return MetricValue(task_id=command.task_id, name=command.name, value=value, error=error)


def is_serving(entry: ManagedTask) -> bool:
    return entry.machine.status.state is TaskState.RUNNING and is_task_active(entry.task)


async def run_metric_command(controller: SupportsExec, line: str, timeout_s: float) -> float:
    """Run a shell command in a task, and return the number that it prints. Raises MetricFailed or a driver error."""
    if "\0" in line:
        raise MetricFailed("the command contains a NUL character")
    try:
        return parse_metric_output(*await run_shell_command(controller, line, timeout_s, OUTPUT_BYTES_MAX))
    except TimeoutError as error:
        raise MetricFailed(str(error)) from None


async def run_shell_command(
    controller: SupportsExec, line: str, timeout_s: float, bytes_max: int
) -> tuple[int | None, bytes, bytes]:
    """Run a shell command in a task, and return its exit code, stdout, and stderr. Status commands use this too.

    A command is stopped when its stdout exceeds ``bytes_max``. Raises TimeoutError or a driver error.
    """
    token = secrets.token_hex(16)
    earlier_pids = await asyncio.to_thread(all_pids)
    try:
        async with asyncio.timeout(timeout_s):
            command = Command(argv=("/bin/sh", "-c", line), env=(f"{RUN_VARIABLE}={token}",))
            return await _collect_output(controller, command, bytes_max)
    except TimeoutError:
        # Kill from inside the task too, because the agent can't signal the processes of a remote Docker engine, or
        # those of another user. Otherwise, a command that always hangs would fill the task with processes.
        with suppress(OSError, SwarmError):
            await run_command(controller, ("/bin/sh", "-c", _KILL_SCRIPT, "sh", token), TIMEOUT_S)
        raise TimeoutError(f"the command did not finish within {timeout_s:g} s") from None
    finally:
        await asyncio.to_thread(_kill_marked_processes, token.encode(), earlier_pids)


async def _collect_output(
    controller: SupportsExec, command: Command, bytes_max: int
) -> tuple[int | None, bytes, bytes]:
    """Return a command's exit code and the start of its stdout and stderr."""
    stdout, stderr = bytearray(), bytearray()
    session = await controller.open_exec(command)
    try:
        async with aclosing(session.output()) as chunks:
            async for stream, chunk in chunks:
                received = stdout if stream is LogStream.STDOUT else stderr
                received += chunk[: bytes_max + 1 - len(received)]
                if len(stdout) > bytes_max:
                    return None, bytes(stdout), bytes(stderr)
        return await session.wait(), bytes(stdout), bytes(stderr)
    finally:
        await session.close()


def _kill_marked_processes(token: bytes, earlier_pids: list[int]) -> None:
    """Kill the processes that have a token in their environment, including those that they start in the meantime."""
    checked = set(earlier_pids)
    for _ in range(KILL_ROUNDS_MAX):
        new = set(all_pids()) - checked
        checked |= new
        if not sum(_kill_if_marked(pid, token) for pid in new):
            return


def _kill_if_marked(pid: int, token: bytes) -> bool:
    # Open the pidfd before reading the environment, so that a process that reuses the PID is never signaled.
    with suppress(OSError):
        pidfd = portable.pidfd_open(pid)
        try:
            with open(f"/proc/{pid}/environ", "rb") as file:
                if token in file.read():
                    portable.pidfd_send_signal(pidfd, signal.SIGKILL)
                    return True
        finally:
            os.close(pidfd)
    return False
