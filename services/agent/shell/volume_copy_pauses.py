"""Pauses the tasks that write to a volume, while a backup copies their last changes.

A task is frozen through its cgroup, which it can't notice. Without a writable cgroup, its processes get SIGSTOP.

Invariant: no task stays paused. The command that resumes a task is added to a script before the task is paused. A
shell in its own session runs that script when the time is up, or as soon as the agent closes its input or dies. If that
shell is killed, the agent runs the script, and if both are, the next agent does.
"""

from __future__ import annotations

import asyncio
import os
import shlex
import signal
import subprocess
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from math import inf
from pathlib import Path
from typing import Final, NamedTuple, Protocol

import msgspec

from swarmbus.agent.drivers import api
from swarmbus.agent.shell.managed_task import ManagedTask
from swarmbus.agent.taskd.processes import find_task_pids, read_proc_stat
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.specs import VolumeCopy
from swarmbus.kit.model.storage.volume_copies import PAUSE_FILE, PAUSE_MAX_S, Pause
from swarmbus.kit.model.workloads.leases import get_lease_duration_s
from swarmbus.kit.runtime.clock import Clock, SystemClock, poll_blocking
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.threads import run_to_end

LEASE_SHARE: Final = 0.25
"""The longest pause as a share of a task's lease, so that a holder that renews at half of it is never late."""
RECOVERY_S: Final = 1.0
"""The time that tasks get to catch up after a pause. Failed probes don't count yet, and no other pause starts."""
_RESUME_SHARE: Final = 0.1
"""The share of a pause's limit that is left for resuming the tasks."""
_POLL_S: Final = 0.002
_GUARD: Final = 'trap : HUP INT TERM; timeout "$1" cat; . "$2"'
_CLOCK: Final = SystemClock()


class _Freezer(NamedTuple):
    control_file: str
    frozen: str
    thawed: str
    status_file: str
    frozen_status: str


_FREEZERS: Final = (
    _Freezer("freezer.state", "FROZEN", "THAWED", "freezer.state", "FROZEN"),
    _Freezer("cgroup.freeze", "1", "0", "cgroup.events", "frozen 1"),
)


class VolumeWriters(Protocol):
    def hold_volume_writers(self, volume: VolumeCopy) -> AbstractAsyncContextManager[list[ManagedTask]]: ...
    async def get_controller(self, entry: ManagedTask) -> api.Controller: ...


class WriterPauses:
    """Serves the requests of a node's backups, one at a time. The backup's job limits how often it sends one."""

    def __init__(self, worker_dir: Path, clock: Clock, get_tasks: Callable[[], VolumeWriters]) -> None:
        self._script = worker_dir / "copies" / "resume"
        self._clock = clock
        self._get_tasks = get_tasks
        self._lock = asyncio.Lock()
        self._recovered_at = -inf
        self._log = Log("copies")

    def was_paused_since(self, at: float) -> bool:
        """Return whether any task was paused or catching up since a wall-clock time."""
        return at < self._recovered_at

    async def resume_leftovers(self) -> None:
        """Resume the tasks of a pause that didn't finish."""
        if self._script.exists() and not self._lock.locked():
            async with self._lock:
                with suppress(OSError):  # The script remains for the next attempt.
                    await run_to_end(_run_script, self._script)
                self._recovered_at = self._clock.wall() + RECOVERY_S

    async def serve(self, volume: VolumeCopy, request: Path) -> None:
        """Pause a volume's writers until the backup deletes the reply, or the time is up. Raises OSError."""
        reply, tasks = request.with_name(PAUSE_FILE), self._get_tasks()
        await self.resume_leftovers()
        async with tasks.hold_volume_writers(volume) as writers, self._lock:
            try:
                await run_to_end(request.unlink)  # The backup withdraws a request that has waited too long.
                sources: dict[str, api.UsageSource] = {}
                for each in writers:
                    with suppress(api.TaskGone):
                        sources[each.task.id] = await _locate(await tasks.get_controller(each))
                leases = filter(None, (get_lease_duration_s(each.spec.task) for each in writers))
                limit_s = min([PAUSE_MAX_S, *(each * LEASE_SHARE for each in leases)])
                self._recovered_at = inf
                paused_s = await run_to_end(pause_tasks, sources, limit_s, self._script, reply)
                self._log.info("paused tasks for backup", volume=volume.name, tasks=len(writers), seconds=paused_s)
            except (OSError, SwarmError) as error:
                _replace_file(reply, msgspec.json.encode(Pause(error=str(error))))
            finally:
                self._recovered_at = self._clock.wall() + RECOVERY_S
            await asyncio.sleep(RECOVERY_S)


async def _locate(controller: object) -> api.UsageSource:
    source = await controller.locate_usage() if isinstance(controller, api.SupportsUsageSource) else None
    if source is None:
        raise api.Failed("the node cannot access the processes of a task")
    return source


def pause_tasks(sources: Mapping[str, api.UsageSource], limit_s: float, script: Path, reply: Path) -> float:
    """Pause tasks, write the reply, and resume them when it is deleted. Return the duration. Blocks; raises OSError."""
    started_at, available_s = _CLOCK.monotonic(), limit_s * (1 - _RESUME_SHARE)
    pause = _PauseInProgress(script, reply, started_at + available_s)
    command = ("/bin/sh", "-c", _GUARD, "sh", f"{available_s:.3f}", str(script))
    try:
        with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL, start_new_session=True):
            for task_id, source in sources.items():
                pause.add_task(task_id, source)
            _replace_file(reply, msgspec.json.encode(Pause(ends_at=pause.ends_at, tasks=len(sources))))
            with suppress(TimeoutError):
                pause.wait_until(lambda: not reply.exists())
    finally:
        _run_script(script)
    return round(_CLOCK.monotonic() - started_at, 3)


class _PauseInProgress:
    def __init__(self, script: Path, reply: Path, ends_at: float) -> None:
        self.ends_at = ends_at
        self._script = script
        self._commands = [f"rm -f {shlex.quote(str(reply))}"]
        self._add_resume_command(":")

    def _add_resume_command(self, command: str) -> None:
        """Make a command the first that resumes anything. Resuming takes only the shell's built-in commands."""
        self._commands.insert(1, command)
        _replace_file(self._script, os.fsencode("\n".join(self._commands)))

    def wait_until(self, is_done: Callable[[], bool]) -> None:
        remaining_s = self.ends_at - _CLOCK.monotonic()
        if remaining_s <= 0 or not any(is_done() for _ in poll_blocking(remaining_s, _POLL_S)):
            raise TimeoutError("a task did not pause in time")

    def add_task(self, task_id: str, source: api.UsageSource) -> None:
        with suppress(FileNotFoundError):  # The task has exited.
            for freezer in _FREEZERS:
                for cgroup in source.cgroups:
                    if os.access(Path(cgroup, freezer.control_file), os.W_OK):
                        self._freeze(Path(cgroup), freezer)
                        return
            self._stop_processes(partial(_list_pids, task_id, source))

    def _freeze(self, cgroup: Path, freezer: _Freezer) -> None:
        control = cgroup / freezer.control_file
        if control.read_text().strip() == freezer.thawed:  # A container that a user has paused stays paused.
            self._add_resume_command(f"echo {freezer.thawed} > {shlex.quote(str(control))}")
            control.write_text(freezer.frozen)
        self.wait_until(lambda: freezer.frozen_status in (cgroup / freezer.status_file).read_text())

    def _stop_processes(self, list_pids: Callable[[], list[int]]) -> None:
        """Stop parents before their children, and resume them afterward.

        A parent such as a shell, ``su``, or ``nsenter`` would otherwise see its child stop, and then stop itself.
        """
        while running := {x: stat.parent for x in list_pids() if not _is_stopped(x) and (stat := read_proc_stat(x))}:
            while level := [pid for pid, parent in running.items() if parent not in running]:
                self._add_resume_command(f"kill -CONT {' '.join(map(str, level))}")
                for pid in level:
                    del running[pid]
                    with suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGSTOP)
                self.wait_until(lambda: all(map(_is_stopped, level)))


def _list_pids(task_id: str, source: api.UsageSource) -> list[int]:
    if source.cgroups:
        return [int(each) for each in Path(source.cgroups[0], "cgroup.procs").read_text().split()]
    return find_task_pids(task_id, source.pid)


def _is_stopped(pid: int) -> bool:
    """Return whether all threads of a process have stopped or exited."""
    with suppress(FileNotFoundError, ProcessLookupError):
        threads = filter(None, (read_proc_stat(int(each)) for each in os.listdir(f"/proc/{pid}/task")))
        return all(each.state in "TtZX" for each in threads)
    return True


def _run_script(script: Path) -> None:
    if subprocess.run(("/bin/sh", str(script)), stderr=subprocess.DEVNULL, check=False).returncode == 0:
        script.unlink()


def _replace_file(path: Path, content: bytes) -> None:
    """Write a file atomically. A sync would lengthen the pause, and no pause outlasts a reboot."""
    new = path.with_suffix(".new")
    new.write_bytes(content)
    new.replace(path)
