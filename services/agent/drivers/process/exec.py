"""Runs a command inside a process task, as a child of the agent that joins the task's cgroups.

The command doesn't outlive the agent: if setpriv is installed, the kernel kills it when the agent exits. It also stops
with its task, because it is in the task's cgroups.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import signal
import struct
import termios
from collections.abc import AsyncGenerator, Iterable, Iterator
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from swarmbus.agent.drivers.api import Command, ExecSession, Failed, TaskGone, UsageSource
from swarmbus.agent.drivers.isolation.program_options import supports_option
from swarmbus.agent.drivers.isolation.sandbox import OWNER, build_enter_sandbox_command, open_owning_user_namespace
from swarmbus.agent.drivers.isolation.user_namespace import build_enter_user_namespace_args, create_user_namespace
from swarmbus.agent.taskd import launch
from swarmbus.agent.taskd.processes import find_sandbox_main_pid, read_proc_stat
from swarmbus.agent.taskd.records import TaskSpec, User
from swarmbus.kit import portable
from swarmbus.kit.model.states import LogStream
from swarmbus.kit.model.text import parse_assignments
from swarmbus.kit.runtime.tasks import TaskOwner

CHUNK_BYTES_MAX: Final = 64 << 10
QUEUED_CHUNKS_MAX: Final = 4
SANDBOX_CHECK_INTERVAL_S: Final = 0.01


class _ExecLaunchSettings(Struct, frozen=True, kw_only=True):
    """The settings that start a command in its task's context."""

    steps: tuple[tuple[str, str], ...]
    """Setup commands for the launching shell, each paired with the value that it receives as ``$1``."""
    wrapper_args: tuple[str, ...]
    """Wrapper programs and their arguments, which precede the user's command on the command line."""
    env: dict[str, str]
    user: User | None
    is_sandboxed: bool
    """Whether the command enters a sandbox."""
    owner: int | None = None
    """The descriptor of a user namespace that the command enters."""


class _TaskPidRecord(msgspec.Struct, frozen=True):
    """The fields that this module needs from ``pid.json``, which taskd writes when it starts a task."""

    pid: int
    groups: list[tuple[str, int, list[str]]] = []


def read_task_processes(task_dir: Path) -> UsageSource:
    """Return the main process and the cgroups of a task that taskd has started. Raises TaskGone."""
    try:
        record = msgspec.json.decode((task_dir / "pid.json").read_bytes(), type=_TaskPidRecord)
    except FileNotFoundError:
        raise TaskGone("cannot access the task: it was not started or has exited") from None
    return UsageSource(cgroups=tuple(f"{base}/{task_dir.name}" for base, _, _ in record.groups), pid=record.pid)


async def exec_in_running_task(
    spec: TaskSpec, task_dir: Path, command: Command, capabilities: Iterable[str] = (), *, as_mapped_root: bool = False
) -> ExecSession:
    """Start a command alongside a task, in its sandbox if it has one. Raises Failed or TaskGone.

    ``capabilities`` apply to a task that runs as root in a sandbox. With ``as_mapped_root``, the command of a confined
    task runs in a new user namespace, in which the task's user is root.
    """
    source = read_task_processes(task_dir)
    try:
        environment = launch.build_task_environment(spec)
    except FileNotFoundError:
        raise TaskGone("cannot access the task: it was not started or has exited") from None
    if command.user:
        raise Failed("cannot choose a user for exec: a command in a process task runs as the task's user")
    groups = source.cgroups
    enter: tuple[str, ...] = ()
    owner = None
    if spec.sandbox:
        inside = await _wait_for_sandbox_main_pid(source.pid)
        try:
            enter = (
                *_build_privilege_drop_args(),
                *build_enter_sandbox_command(inside, command.dir or spec.directory, capabilities, spec.user),
            )
            if command.terminal:
                # Start a new session inside the sandbox. A shell needs its terminal to be the controlling terminal of
                # its session, and it can't see a session that was created outside the sandbox.
                enter = (*enter, "setsid", "--ctty")
            owner = open_owning_user_namespace(inside)
        except FileNotFoundError, ProcessLookupError:
            raise TaskGone("cannot run the command: the task has exited") from None
    switch_user = _build_privilege_drop_args(spec)
    if as_mapped_root:
        assert spec.user is not None, "a confined task has its own user"
        owner = await create_user_namespace(spec.user)
        switch_user = (*build_enter_user_namespace_args(), *_build_privilege_drop_args())
    start = _ExecLaunchSettings(
        steps=tuple(_build_shell_setup_steps(spec, groups, "/" if enter else command.dir or spec.directory)),
        wrapper_args=(*launch.ulimit_args(spec), *spec.network, *enter, *switch_user),
        env=environment,
        user=spec.user,
        is_sandboxed=bool(enter),
        owner=owner,
    )
    try:
        return await (_spawn_with_terminal(start, command) if command.terminal else _spawn_with_pipes(start, command))
    except OSError as error:
        raise Failed(f"cannot run {command.argv[0]}: {error}") from error
    finally:
        if owner is not None:
            os.close(owner)


async def exec_before_task_start(spec: TaskSpec, command: Command) -> ExecSession:
    """Start a command with the environment and user of a task that hasn't started; raises Failed and OSError."""
    if spec.sandbox:
        raise Failed("cannot run a command before a sandboxed task starts: use --isolation none")
    start = _ExecLaunchSettings(
        steps=tuple(_build_shell_setup_steps(spec, (), spec.directory)),
        wrapper_args=(*launch.ulimit_args(spec), *spec.network, *_build_privilege_drop_args(spec)),
        env=launch.build_task_environment(spec),
        user=spec.user,
        is_sandboxed=False,
    )
    return await _spawn_with_pipes(start, command)


def _build_shell_setup_steps(spec: TaskSpec, groups: tuple[str, ...], directory: str) -> Iterator[tuple[str, str]]:
    yield from (('echo 0 >"$1/cgroup.procs"', group) for group in groups if Path(group).is_dir())
    yield from launch.oom_score_step(spec)
    yield 'cd "$1"', directory


async def _wait_for_sandbox_main_pid(pid: int) -> int:
    """Return the PID of a sandbox's main process, which appears shortly after the start. Raises TaskGone."""
    while not (inside := find_sandbox_main_pid(pid)):
        held = read_proc_stat(pid)
        if held is None or held.state in "ZX":
            raise TaskGone("cannot run the command: the task has exited")
        # Poll, because the kernel sends no notification when the sandbox's main process starts.
        await asyncio.sleep(SANDBOX_CHECK_INTERVAL_S)
    return inside


async def _spawn_with_terminal(start: _ExecLaunchSettings, command: Command) -> _ProcessExecSession:
    with contextlib.ExitStack() as child_resources, contextlib.ExitStack() as parent_resources:
        master, slave = os.openpty()
        child_resources.callback(os.close, slave)
        reader = await _open_pipe_reader(master, parent_resources)
        writer = await _open_pipe_writer(os.dup(master), parent_resources) if command.input else None
        name = os.ttyname(slave)
        if start.user is not None:
            os.fchown(slave, start.user.uid, -1)
        # Don't await after this point. A cancellation between spawning and returning would leak the process.
        pid = _spawn(start, command, terminal=name)
        return _ProcessExecSession(
            pid, ((LogStream.STDOUT, reader),), writer, parent_resources.pop_all(), terminal=master
        )


async def _spawn_with_pipes(start: _ExecLaunchSettings, command: Command) -> _ProcessExecSession:
    with contextlib.ExitStack() as child_resources, contextlib.ExitStack() as parent_resources:
        stdin, to_stdin = os.pipe2(os.O_CLOEXEC)
        child_resources.callback(os.close, stdin)
        writer = await _open_pipe_writer(to_stdin, parent_resources)
        pipes, readers = [stdin], []
        for stream in (LogStream.STDOUT, LogStream.STDERR):
            read, write = os.pipe2(os.O_CLOEXEC)
            child_resources.callback(os.close, write)
            pipes.append(write)
            readers.append((stream, await _open_pipe_reader(read, parent_resources)))
        # Don't await after this point. A cancellation between spawning and returning would leak the process.
        pid = _spawn(start, command, pipes=tuple(pipes))
        if not command.input:
            writer.close()
        return _ProcessExecSession(
            pid, tuple(readers), writer if command.input else None, parent_resources.pop_all(), terminal=None
        )


def _spawn(
    start: _ExecLaunchSettings,
    command: Command,
    *,
    pipes: tuple[int, ...] = (),
    terminal: str = "",
) -> int:
    """Spawn a shell that joins the task's cgroups and then execs the command. Returns the PID.

    User input is passed to the shell as positional parameters and is never interpolated into the script.
    """
    script = (
        "".join(f"{step} || exit {launch.LAUNCH_FAILED}; shift; " for step, _ in start.steps)
        + 'unset OLDPWD; exec "$@"'
    )
    environment = start.env | parse_assignments(command.env)
    if command.terminal:
        environment.setdefault("TERM", "xterm")
    actions: list[tuple[int, int, int] | tuple[int, int, str, int, int]] = [
        *((os.POSIX_SPAWN_DUP2, pipe, number) for number, pipe in enumerate(pipes)),
    ]
    if terminal:
        # Open the terminal in the child, which is a session leader, so that it becomes the controlling terminal and
        # Ctrl+C works. For a sandboxed task, prevent that with O_NOCTTY, because a new session inside the sandbox must
        # acquire the terminal instead.
        flags = os.O_RDWR | (os.O_NOCTTY if start.is_sandboxed else 0)
        actions += [(os.POSIX_SPAWN_OPEN, number, terminal, flags, 0) for number in range(3)]
    if start.owner is not None:
        # Duplicate the user namespace's descriptor last, because one of the pipes may currently have the target
        # descriptor number.
        actions.append((os.POSIX_SPAWN_DUP2, start.owner, OWNER))
    return portable.spawn_in_new_session(
        "/bin/sh",
        ("sh", "-c", script, "exec", *(argument for _, argument in start.steps), *start.wrapper_args, *command.argv),
        environment,
        file_actions=actions,
        setsigdef=launch.DEFAULT_SIGNALS,
    )


def _build_privilege_drop_args(spec: TaskSpec | None = None) -> tuple[str, ...]:
    """Return the arguments that drop a task's privileges and kill the command when its parent exits."""
    if (setpriv := launch.find_setpriv()) is None:
        return ()
    # Use --pdeathsig only if setpriv supports it (util-linux 2.33 and later). Without the option, the exec command
    # still stops when its task does.
    options = ("--pdeathsig", "KILL") if supports_option(setpriv, "--pdeathsig") else ()
    return launch.build_privilege_drop_args(spec or TaskSpec("", ()), *options)


class _ProcessExecSession:
    """A child process with its pipes or terminal."""

    def __init__(
        self,
        pid: int,
        readers: tuple[tuple[LogStream, asyncio.StreamReader], ...],
        writer: asyncio.StreamWriter | None,
        held: contextlib.ExitStack,
        *,
        terminal: int | None,
    ) -> None:
        self._pid = pid
        self._readers = readers
        self._writer = writer
        self._held = held
        self._terminal = terminal
        self._pidfd = portable.pidfd_open(pid)
        self._code: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        asyncio.get_running_loop().add_reader(self._pidfd, self._reap)

    async def output(self) -> AsyncGenerator[tuple[LogStream, bytes]]:
        chunks: asyncio.Queue[tuple[LogStream, bytes]] = asyncio.Queue(QUEUED_CHUNKS_MAX)
        open_streams = len(self._readers)

        async def read(stream: LogStream, reader: asyncio.StreamReader) -> None:
            # Treat a read error as EOF. Reading a terminal fails with EIO once the last process has closed it.
            with contextlib.suppress(OSError):
                while data := await reader.read(CHUNK_BYTES_MAX):
                    await chunks.put((stream, data))
            await chunks.put((stream, b""))

        async with TaskOwner("exec output") as owner:
            for stream, reader in self._readers:
                owner.spawn(stream.value, read(stream, reader))
            while open_streams:
                chunk = await chunks.get()
                if chunk[1]:
                    yield chunk
                else:
                    open_streams -= 1

    async def write(self, data: bytes) -> None:
        if self._writer is not None and not self._writer.is_closing():
            with contextlib.suppress(OSError):
                self._writer.write(data)
                await self._writer.drain()

    async def close_input(self) -> None:
        """Close the input pipe, or send ^D to signal EOF on a terminal."""
        if self._terminal is not None:
            await self.write(b"\x04")
        elif self._writer is not None:
            self._writer.close()

    async def resize(self, rows: int, columns: int) -> None:
        if self._terminal is not None:
            with contextlib.suppress(OSError):
                fcntl.ioctl(self._terminal, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))

    async def wait(self) -> int | None:
        return await asyncio.shield(self._code)

    async def close(self) -> None:
        """Kill the command and its process group, and close its pipes."""
        if not self._code.done():
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self._pid, signal.SIGKILL)
            await asyncio.shield(self._code)
        self._held.close()

    def _reap(self) -> None:
        asyncio.get_running_loop().remove_reader(self._pidfd)
        os.close(self._pidfd)
        _, status = os.waitpid(self._pid, 0)
        code = os.waitstatus_to_exitcode(status)
        self._code.set_result(code if code >= 0 else 128 - code)


async def _open_pipe_reader(descriptor: int, held: contextlib.ExitStack) -> asyncio.StreamReader:
    loop = asyncio.get_running_loop()
    reader = asyncio.StreamReader(CHUNK_BYTES_MAX)
    transport, _ = await loop.connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(reader), os.fdopen(descriptor, "rb", 0)
    )
    held.callback(transport.close)
    return reader


async def _open_pipe_writer(descriptor: int, held: contextlib.ExitStack) -> asyncio.StreamWriter:
    loop = asyncio.get_running_loop()
    transport, protocol = await loop.connect_write_pipe(
        asyncio.streams.FlowControlMixin, os.fdopen(descriptor, "wb", 0)
    )
    held.callback(transport.close)
    return asyncio.StreamWriter(transport, protocol, None, loop)
