"""Opens an ``ExecSession`` for a user's request to exec in, attach to, copy files of, or forward a port to a task.

Features that drivers don't provide are built on those that they do. Files are copied by running ``tar`` inside the
task. If a driver can't attach to a task, the task's logs are followed instead.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from contextlib import aclosing
from pathlib import PurePosixPath

from swarmbus.agent.drivers import api
from swarmbus.agent.shell.port_locator import PortLocator
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages import exec as messages
from swarmbus.kit.messages.logs import LogOptions
from swarmbus.kit.model.states import LogStream
from swarmbus.kit.runtime.tasks import TaskOwner

CONNECT_TIMEOUT_S = 10.0


async def open_exec_session(controller: api.Controller, action: messages.Act, node_addr: str) -> api.ExecSession:
    """Open the session. Raises Failed with the reason, or a driver error."""
    match action:
        case messages.RunCommand():
            return await _open_command_session(controller, _build_exec_command(action))
        case messages.Attach():
            if isinstance(controller, api.SupportsAttach):
                return await controller.attach()
            if isinstance(controller, api.SupportsLogs) and not action.input:
                return LogFollowSession(controller, controller)
            raise api.Failed("the driver of this task does not support attaching to its input")
        case messages.ReadFiles(path=path):
            source = PurePosixPath(path)
            argv = ("tar", "-C", str(source.parent), "-cf", "-", "--", source.name or ".")
            return await _open_command_session(controller, api.Command(argv=argv))
        case messages.WriteFiles(path=path):
            return await _open_command_session(
                controller, api.Command(argv=("tar", "-C", path, "-xf", "-"), input=True)
            )
        case messages.ForwardPort(port=port):
            return await PortLocator(node_addr).connect(port, await controller.inspect(), PortForwardSession.open)
        case messages.Measure():
            raise AssertionError("cannot open an exec session for a task statistics request")


def _build_exec_command(action: messages.RunCommand) -> api.Command:
    return api.Command(
        argv=action.argv, env=action.env, dir=action.dir, user=action.user, terminal=action.terminal, input=action.input
    )


async def _open_command_session(controller: api.Controller, command: api.Command) -> api.ExecSession:
    if not isinstance(controller, api.SupportsExec):
        raise api.Failed("the driver of this task does not support exec")
    if not command.argv:
        raise api.Failed("no command specified for the exec session")
    return await controller.open_exec(command)


class PipedSession:
    """Two commands, of which the first one's standard output is the second one's input."""

    def __init__(self, source: api.ExecSession, target: api.ExecSession) -> None:
        self._source = source
        self._target = target
        self._source_exit_code: int | None = None
        self.write = source.write
        self.close_input = source.close_input
        self.resize = target.resize

    async def output(self) -> AsyncGenerator[tuple[LogStream, bytes]]:
        async with TaskOwner("pipe") as owner, aclosing(self._target.output()) as chunks:
            owner.spawn("copy", self._copy())
            async for chunk in chunks:
                yield chunk

    async def _copy(self) -> None:
        try:
            async with aclosing(self._source.output()) as chunks:
                async for stream, data in chunks:
                    if stream is LogStream.STDOUT:
                        await self._target.write(data)
            self._source_exit_code = await self._source.wait()
        except SwarmError, OSError:
            self._source_exit_code = 1
        await self._target.close_input()

    async def wait(self) -> int | None:
        """Return the second command's exit code. Raises Failed if its input may have been truncated."""
        if self._source_exit_code:
            raise api.Failed(f"the command that supplies the input exited with code {self._source_exit_code}")
        return await self._target.wait()

    async def close(self) -> None:
        try:
            await self._source.close()
        finally:
            await self._target.close()


class LogFollowSession:
    """An output-only session that follows a task's log from now on."""

    def __init__(self, controller: api.Controller, logs: api.SupportsLogs) -> None:
        self._controller = controller
        self._logs = logs

    async def output(self) -> AsyncGenerator[tuple[LogStream, bytes]]:
        async with aclosing(self._logs.logs(LogOptions(follow=True, tail=0))) as batches:
            async for batch in batches:
                for line in batch:
                    yield line.stream, line.data + b"\n"

    async def write(self, data: bytes) -> None:
        """Discard the data, because the session has no input."""

    async def close_input(self) -> None:
        """Do nothing, because the session has no input."""

    async def resize(self, rows: int, columns: int) -> None:
        """Do nothing, because the session has no terminal."""

    async def wait(self) -> int | None:
        """Return the task's exit code. The output ends when the task exits."""
        with contextlib.suppress(api.TaskGone):
            return (await self._controller.wait()).status
        return None

    async def close(self) -> None:
        """Do nothing, because there are no local resources."""


class PortForwardSession:
    """A TCP connection to a port of a task."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    @classmethod
    async def open(cls, host: str, port: int) -> PortForwardSession:
        """Connect to the port. Raises Failed."""
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                return cls(*await asyncio.open_connection(host, port))
        except TimeoutError:
            raise api.Failed(f"the connection to port {port} of the task timed out") from None
        except OSError as error:
            raise api.Failed(f"cannot connect to port {port} of the task: {error.strerror or error}") from error

    async def output(self) -> AsyncGenerator[tuple[LogStream, bytes]]:
        with contextlib.suppress(OSError):
            while data := await self._reader.read(messages.CHUNK_BYTES_MAX):
                yield LogStream.STDOUT, data

    async def write(self, data: bytes) -> None:
        with contextlib.suppress(OSError):
            self._writer.write(data)
            await self._writer.drain()

    async def close_input(self) -> None:
        if not self._writer.is_closing():
            with contextlib.suppress(OSError):
                self._writer.write_eof()

    async def resize(self, rows: int, columns: int) -> None:
        """Do nothing, because a connection has no terminal."""

    async def wait(self) -> int | None:
        """Return None, because a connection has no exit code."""
        return None

    async def close(self) -> None:
        self._writer.transport.abort()
