"""The process driver's client for taskd, the daemon that supervises native process tasks on a node.

It starts taskd if needed, and resends requests after a lost connection.

Every request in taskd's protocol is idempotent, so the caller doesn't notice if taskd restarts during a ``wait``.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final, cast

from swarmbus.agent.taskd import __file__ as taskd_package
from swarmbus.agent.taskd.build import compute_source_checksum
from swarmbus.agent.taskd.cgroups import NodeCgroups
from swarmbus.agent.taskd.launch import PYTHON_OPTIONS
from swarmbus.agent.taskd.records import (
    Json,
    MalformedRecord,
    TaskdVersionInfo,
    TaskInfo,
    TaskResourceUsage,
    TaskSpec,
    info_from_json,
    spec_to_json,
    usage_from_json,
    version_from_json,
)
from swarmbus.agent.taskd.subreaper import find_subreaper_pids
from swarmbus.agent.taskd.wire import FULL, INVALID, NOT_FOUND, PROTOCOL, FrameDecoder, encode_frame
from swarmbus.kit import errors, portable
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.files import make_directory
from swarmbus.kit.runtime.host.processes import watch_exit
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner

MAIN_FILE: Final = Path(taskd_package).with_name("__main__.py")
IDLE_EXIT_S: Final = 60.0
CONNECT_LIMIT_S: Final = 10.0
INHERITED_ENV: Final = ("PATH", "HOME", "LANG", "TZ", "USER")
"""The only variables that taskd, and therefore tasks, inherit from the agent's environment."""
REEXECS_MAX: Final = 2
"""Maximum number of re-exec requests that are sent to taskd.

An older taskd may need two re-execs: one to upgrade its code, and one to switch to a directory that was renamed.
"""
_RETRY_S: Final = 0.05
_READ_BYTES: Final = 256 << 10
_READY_FD: Final = 3
_STARTING: Final[dict[Path, asyncio.Event]] = {}
"""Tracks taskd launches in progress, keyed by socket path. Each event is set when that taskd listens or exits."""
_ERRORS: Final[dict[str, type[errors.SwarmError]]] = {
    NOT_FOUND: errors.NotFound,
    INVALID: errors.InvalidArgument,
    FULL: errors.ResourceExhausted,
}


class _ConnectionLost(Exception):
    """The connection closed before the response arrived."""


class TaskdClient:
    """A connection to the node's taskd, opened on first use and again whenever it is lost."""

    def __init__(
        self,
        *,
        worker_dir: Path,
        socket: Path,
        clock: Clock,
        log: Log,
        tasks: TaskOwner,
        idle_exit_s: float = IDLE_EXIT_S,
    ) -> None:
        self.tasks_dir = worker_dir / "tasks"
        self.version: TaskdVersionInfo | None = None
        """The version of the most recently connected taskd."""
        self._log_file = worker_dir / "taskd.log"
        self._socket = socket
        self._clock = clock
        self._log = log
        self._owner = tasks
        self._idle_exit_s = idle_exit_s
        self._connecting = asyncio.Lock()
        self._writer: asyncio.StreamWriter | None = None
        self._pending: dict[int, asyncio.Future[Json]] = {}
        self._last_seq = 0
        self._reader_task: asyncio.Task[None] | None = None
        self._child_watches: dict[int, Callable[[], None]] = {}
        """The functions that stop watching the taskd processes that this client started, by PID."""
        self._reexecs = 0
        """How many re-exec requests have been sent to taskd."""
        self._closed = False

    @property
    def is_connected(self) -> bool:
        """Whether a connection is open. If so, a request whose caller was canceled may still be on its way to taskd."""
        return self._writer is not None

    # -- requests -----------------------------------------------------------------------------------------------------

    async def get_version_and_capabilities(self) -> TaskdVersionInfo:
        """Return taskd's version and capabilities on this node. Raises Unavailable if taskd fails to start.

        If the node has no tasks, the result is computed without starting taskd. The exception is if an earlier taskd
        for the same tasks directory is still running without its socket. A new taskd is then started, because the
        earlier one must be stopped.
        """
        is_idle = not self._socket.exists() and not has_tasks(self.tasks_dir)
        if is_idle and not find_subreaper_pids(str(self.tasks_dir.absolute())):
            groups = NodeCgroups.of(str(self.tasks_dir))
            groups.remove()
            return TaskdVersionInfo(
                PROTOCOL,
                compute_source_checksum(),
                0,
                str(self.tasks_dir),
                groups.kill_mechanism,
                groups.unenforced_limits,
            )
        return await self.connect()

    async def connect(self) -> TaskdVersionInfo:
        """Connect, starting or upgrading taskd if needed. Raises Unavailable if it fails to start."""
        await self._ensure_connected()
        assert self.version is not None, "every connection starts with a version request"
        return self.version

    async def start(self, spec: TaskSpec) -> TaskInfo:
        """Start a task, or return the existing task with the same ID."""
        return info_from_json(await self._request("start", spec=spec_to_json(spec)))

    async def inspect(self, task_id: str) -> TaskInfo:
        """Return a task's state. Raises NotFound."""
        return info_from_json(await self._request("inspect", id=task_id))

    async def list_tasks(self) -> list[TaskInfo]:
        found: list[TaskInfo] = []
        more = True
        while more:
            page = await self._request("list", after=found[-1].id if found else "")
            found += map(info_from_json, cast("list[object]", page["tasks"]))
            more = bool(page["more"])
        return found

    async def wait(self, task_id: str) -> TaskInfo:
        """Wait for a task to exit. Raises NotFound."""
        return info_from_json(await self._request("wait", id=task_id))

    async def signal(self, task_id: str, number: int) -> None:
        await self._request("signal", id=task_id, number=number)

    async def stop(self, task_id: str, grace_s: float) -> TaskInfo:
        """Send the task's stop signal, kill all of its processes after the grace period, and return once it has exited."""
        return info_from_json(await self._request("stop", id=task_id, grace_s=grace_s))

    async def kill(self, task_id: str) -> TaskInfo:
        """Kill all of a task's processes, and return once it has exited."""
        return info_from_json(await self._request("kill", id=task_id))

    async def remove(self, task_id: str) -> None:
        """Stop a task if necessary and delete its directory. Raises NotFound."""
        await self._request("remove", id=task_id)

    async def wait_for_output_or_exit(self, task_id: str, segment: int, records: int) -> bool:
        """Wait until the log grows past a position or the task exits. Return whether the task has exited."""
        return bool((await self._request("await_log", id=task_id, segment=segment, records=records))["ended"])

    async def stats(self, task_id: str) -> TaskResourceUsage:
        return usage_from_json(await self._request("stats", id=task_id))

    async def quit_when_empty(self) -> None:
        """Make taskd exit once no tasks are running. Does nothing if there is no connection."""
        if self._writer is not None:
            with contextlib.suppress(_ConnectionLost):
                await self._request_once("quit_when_empty")

    async def close(self) -> None:
        """Close the connection. taskd and its tasks keep running."""
        self._closed = True
        self._drop_connection()
        if self._reader_task is not None:
            self._reader_task.cancel()
            await asyncio.gather(self._reader_task, return_exceptions=True)
        for stop_watching in self._child_watches.values():
            stop_watching()

    # -- connection

    async def _request(self, operation: str, **fields: object) -> Json:
        while True:
            await self._ensure_connected()
            try:
                return await self._request_once(operation, **fields)
            except _ConnectionLost:
                self._log.warning("lost connection to the task process monitor (taskd)", operation=operation)

    async def _request_once(self, operation: str, **fields: object) -> Json:
        """Send a request once on the current connection."""
        if self._writer is None:
            raise _ConnectionLost
        self._last_seq += 1
        seq = self._last_seq
        response: asyncio.Future[Json] = asyncio.get_running_loop().create_future()
        self._pending[seq] = response
        try:
            self._writer.write(encode_frame({"seq": seq, "op": operation, **fields}))
            return await response
        finally:
            self._pending.pop(seq, None)

    async def _ensure_connected(self) -> None:
        async with self._connecting:
            if self._writer is not None:
                return
            if self._closed:
                raise errors.Unavailable("the connection to the task process monitor (taskd) is closed")
            deadline = self._clock.monotonic() + CONNECT_LIMIT_S
            while not await self._try_connect():
                if self._clock.monotonic() > deadline:
                    raise errors.Unavailable(
                        f"the task process monitor (taskd) did not start in time; see {self._log_file}"
                    )
                if not await self._start_or_wait_for_taskd():
                    # Wait before retrying. The new taskd exited, or a previous taskd that is shutting down still holds
                    # the lock file.
                    await asyncio.sleep(_RETRY_S)

    async def _try_connect(self) -> bool:
        """Connect to a taskd of this build, upgrading an older one. Return False if nothing is listening."""
        try:
            reader, writer = await asyncio.open_unix_connection(self._socket)
        except FileNotFoundError, ConnectionRefusedError:
            return False
        self._writer = writer
        self._reader_task = self._owner.spawn("taskd-line", self._read_responses(reader, writer))
        is_current = False
        try:
            is_current = await self._check_version()
        except _ConnectionLost:
            self._log.warning("lost connection to the task process monitor (taskd)", operation="version")
            return False
        finally:
            if not is_current:
                self._drop_connection()
        # If a re-exec was requested, connect again. taskd keeps its listening socket across the re-exec, so the new
        # connection waits until the upgraded taskd accepts it.
        return is_current or await self._try_connect()

    async def _check_version(self) -> bool:
        """Check taskd's version. If it is older or its directory was renamed, request a re-exec and return False."""
        self.version = version_from_json(await self._request_once("version"))
        is_current = self.version.build == compute_source_checksum() and _is_same_directory(
            self.version.tasks_dir, self.tasks_dir
        )
        if is_current or self._reexecs >= REEXECS_MAX:
            return True
        self._log.info(
            "restarting the task process monitor (taskd) in place to match this version", pid=self.version.pid
        )
        self._reexecs += 1
        paths = {"tasks_dir": str(self.tasks_dir.absolute()), "socket": str(self._socket.absolute())}
        await self._request_once("reexec", executable=sys.executable, main=str(MAIN_FILE), **paths)
        return False

    async def _read_responses(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        unpacker = FrameDecoder()
        try:
            while data := await reader.read(_READ_BYTES):
                for message in unpacker.feed(data):
                    self._on_message(message)
        except (ConnectionError, MalformedRecord) as error:
            self._log.warning("failed to read from the task process monitor (taskd)", error=str(error))
        finally:
            if self._writer is writer:
                self._drop_connection()

    def _on_message(self, message: Json) -> None:
        response = self._pending.get(int(str(message.get("seq") or 0)))
        if response is None or response.done():
            # Ignore the response, because the caller has stopped waiting for it.
            return
        error = message.get("error")
        if error is None:
            response.set_result(cast("Json", message["result"]))
        else:
            details = cast("dict[str, str]", error)
            response.set_exception(_ERRORS.get(details["kind"], errors.Internal)(details["message"]))

    def _drop_connection(self) -> None:
        writer, self._writer = self._writer, None
        if writer is not None:
            writer.close()
        for response in self._pending.values():
            if not response.done():
                response.set_exception(_ConnectionLost())

    # -- process management

    async def _start_or_wait_for_taskd(self) -> bool:
        """Start taskd, or wait while another driver starts it.

        Return False if the caller should delay its next attempt.
        """
        if starting := _STARTING.get(self._socket):
            await starting.wait()
            return True
        started = _STARTING[self._socket] = asyncio.Event()
        try:
            return await self._spawn_taskd()
        finally:
            del _STARTING[self._socket]
            started.set()

    async def _spawn_taskd(self) -> bool:
        """Start taskd in a new session.

        Return True once it listens, or False if it exited or another taskd holds the lock.
        """
        make_directory(self.tasks_dir)
        ready, ready_in_child = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        try:
            pid = self._spawn_process(ready_in_child)
        except OSError as error:  # The host lacks the resources to create another process.
            os.close(ready)
            raise errors.Unavailable(f"cannot start the task process monitor (taskd): {error}") from error
        finally:
            os.close(ready_in_child)
        self._log.info("task process monitor (taskd) started", pid=pid)
        self._child_watches[pid] = watch_exit(pid, lambda: self._reap_child(pid))
        try:
            async with asyncio.timeout(CONNECT_LIMIT_S):
                await wait_until_readable(ready)
                # taskd writes to the pipe once it is listening. EOF means that it closed the pipe without doing so.
                return os.read(ready, 1) != b""
        except TimeoutError:
            return False
        finally:
            os.close(ready)

    def _spawn_process(self, ready: int) -> int:
        log_flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
        # Use posix_spawn. A fork would copy the agent's memory, and Popen expects its child to exit before the parent,
        # whereas taskd outlives the agent.
        return portable.spawn_in_new_session(
            sys.executable,
            (
                sys.executable,
                *PYTHON_OPTIONS,
                str(MAIN_FILE),
                f"--tasks-dir={self.tasks_dir.absolute()}",
                f"--socket={self._socket.absolute()}",
                f"--idle-exit-s={self._idle_exit_s}",
                f"--ready-fd={_READY_FD}",
            ),
            {name: os.environ[name] for name in INHERITED_ENV if name in os.environ},
            file_actions=(
                (os.POSIX_SPAWN_DUP2, ready, _READY_FD),
                (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
                (os.POSIX_SPAWN_OPEN, 1, str(self._log_file), log_flags, 0o600),
                (os.POSIX_SPAWN_DUP2, 1, 2),
            ),
        )

    def _reap_child(self, pid: int) -> None:
        self._child_watches.pop(pid, None)
        with contextlib.suppress(ChildProcessError):
            os.waitpid(pid, os.WNOHANG)


def _is_same_directory(reported_dir: str, tasks_dir: Path) -> bool:
    try:
        return tasks_dir.samefile(reported_dir)
    except FileNotFoundError:
        return False


def has_tasks(tasks_dir: Path) -> bool:
    """Return whether the directory contains any tasks."""
    return tasks_dir.is_dir() and any(not entry.name.startswith(".") for entry in tasks_dir.iterdir())


async def wait_until_readable(descriptor: int) -> None:
    loop = asyncio.get_running_loop()
    readable: asyncio.Future[None] = loop.create_future()

    def on_readable() -> None:
        if not readable.done():
            readable.set_result(None)

    loop.add_reader(descriptor, on_readable)
    try:
        await readable
    finally:
        loop.remove_reader(descriptor)
