"""The client API for exec sessions: running commands, attaching, copying files, forwarding ports, and reading resource
usage.

In an exec session, a stream carries the task's output, and sequential calls carry the user's input. A session can't
resume after a lost connection or a leader change, because data could be lost. It fails with an error instead, and the
caller must open a new session.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Iterable, Sequence
from contextlib import aclosing, asynccontextmanager

from swarmbus.client.connection import RUNS_ON_LEADER, ControlConnection
from swarmbus.kit.errors import FailedPrecondition, NotFound, ResourceExhausted, SwarmError
from swarmbus.kit.messages import exec as messages
from swarmbus.kit.messages.exec import Act, ExecOutput, ExecSource, Measured, OpenExec, OutputChunk, TerminalSize
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.runtime.tasks import TaskOwner

RETRY_DELAY_S = 0.05
LEADER_OUTPUT_BYTES_MAX = 4 << 20
"""A stored operation gets only the end of a longer output, so that a task can't exhaust the leader's memory."""
LAST_OUTPUT_S = 2.0
"""How long a session whose input was lost waits for more output from a command that may not need that input."""


class ExecFailed(FailedPrecondition):
    """The task's node rejected the operation, or the operation was interrupted. The message gives the reason."""


class ExecSession:
    """One exec session in a task."""

    def __init__(self, connection: ControlConnection, outputs: AsyncIterator[ExecOutput], first: ExecOutput) -> None:
        self._connection = connection
        self._outputs = outputs
        self._id = first.conversation_id
        self._sequence = 0
        self._send_lock = asyncio.Lock()
        self._input_error: SwarmError | None = None
        self._reading: asyncio.Timeout | None = None
        self.exit_code: int | None = None
        """The command's exit code, set when its output finishes. None if no command ran or the code is unknown."""

    async def output(self) -> AsyncGenerator[OutputChunk]:
        """Yield the task's output until it finishes.

        Raises ExecFailed if the operation was rejected or interrupted.
        """
        async for output in self.outputs():
            for chunk in output.pieces:
                yield chunk

    async def outputs(self) -> AsyncGenerator[ExecOutput]:
        """Yield output messages as they arrive. Raises ExecFailed if the operation was rejected or interrupted."""
        while (output := await self._read_output()) is not None:
            yield output
            if output.done:
                self.exit_code = output.exit_code
                if output.error:
                    raise ExecFailed(output.error)
                return

    async def _read_output(self) -> ExecOutput | None:
        try:
            async with asyncio.timeout(None if self._input_error is None else LAST_OUTPUT_S) as self._reading:
                return await anext(self._outputs, None)
        except TimeoutError:
            if self._input_error is None:
                raise
            raise ExecFailed(
                f"the task may not have received all of its input: {self._input_error}"
            ) from self._input_error
        finally:
            self._reading = None

    async def write(self, data: bytes) -> None:
        """Send input, and wait until it is accepted. Raises NotFound if the session is closed.

        After any other error, the output fails too, because the command may wait for that input forever.
        """
        for start in range(0, len(data), messages.CHUNK_BYTES_MAX):
            await self._send_input(data=data[start : start + messages.CHUNK_BYTES_MAX])

    async def close_input(self) -> None:
        """Close the task's input."""
        await self._send_input(ended=True)

    async def send_all(self, source: bytes | Iterable[bytes] | AsyncIterable[bytes]) -> SwarmError | None:
        """Send all of ``source``, one chunk at a time, and close the input. An iterable is read in a thread.

        If the session stops accepting input, this returns the error, and the output reports the outcome. An error of
        ``source`` is raised and leaves the input open, so that partial data never looks complete.
        """
        async with aclosing(_read_chunks(source)) as chunks:
            async for chunk in chunks:
                try:
                    await self.write(chunk)
                except SwarmError as error:
                    return error
        try:
            await self.close_input()
        except SwarmError as error:
            return error
        return None

    async def resize(self, rows: int, columns: int) -> None:
        """Set the size of the task's terminal."""
        await self._send_input(size=TerminalSize(rows=rows, columns=columns))

    async def _send_input(self, *, data: bytes = b"", ended: bool = False, size: TerminalSize | None = None) -> None:
        async with self._send_lock:
            if self._input_error is not None:
                raise self._input_error
            self._sequence += 1
            item = messages.ExecInput(
                conversation_id=self._id, sequence=self._sequence, data=data, ended=ended, size=size
            )
            while True:
                try:
                    await self._connection.call(messages.INPUT, item)
                except ResourceExhausted as error:
                    await asyncio.sleep(error.details.retry_ms / 1000 or RETRY_DELAY_S)
                except NotFound:
                    raise
                except SwarmError as error:
                    self._input_error = error
                    if self._reading is not None:
                        self._reading.reschedule(asyncio.get_running_loop().time() + LAST_OUTPUT_S)
                    raise
                else:
                    return


class Exec:
    """Runs commands in tasks and reads their resource usage. Available as ``client.exec``."""

    def __init__(self, connection: ControlConnection) -> None:
        self._connection = connection

    @asynccontextmanager
    async def open(self, task_id: TaskId, act: Act, *, source: ExecSource | None = None) -> AsyncIterator[ExecSession]:
        """Open an exec session, which closes when the context exits. Raises NotFound or FailedPrecondition.

        ``source`` is a command in a task on the same node. The node pipes your input through it.
        """
        request = OpenExec(task_id=task_id, act=act, source=source)
        async with self._connection.stream(messages.OPEN, request) as outputs:
            yield ExecSession(self._connection, outputs, await anext(outputs))

    async def run(self, task_id: TaskId, argv: Sequence[str], data: bytes = b"") -> tuple[int | None, bytes, bytes]:
        """Run a command with ``data`` as its input, and return its exit code, standard output, and standard error.

        >>> code, out, err = await swarm.exec.run(task.id, ["cat", "/etc/hostname"])  # doctest: +SKIP
        """
        captured: dict[str, bytearray] = {"stdout": bytearray(), "stderr": bytearray()}
        act = messages.RunCommand(argv=tuple(argv), input=bool(data))
        async with self.open(task_id, act) as session, TaskOwner("input") as owner:
            if data:
                owner.spawn("feed", session.send_all(data))
            async for chunk in session.output():
                captured[chunk.stream.value] += chunk.data
                if RUNS_ON_LEADER.get():
                    del captured[chunk.stream.value][:-LEADER_OUTPUT_BYTES_MAX]
            return session.exit_code, bytes(captured["stdout"]), bytes(captured["stderr"])

    async def stats(self, task_id: TaskId, interval_s: float = 0.0) -> AsyncGenerator[Measured]:
        """Yield a task's resource usage, once or every ``interval_s`` seconds."""
        async with self.open(task_id, messages.Measure(interval_s=interval_s)) as session:
            async for output in session.outputs():
                if output.measured is not None:
                    yield output.measured


async def _read_chunks(source: bytes | Iterable[bytes] | AsyncIterable[bytes]) -> AsyncGenerator[bytes]:
    if isinstance(source, bytes | bytearray | memoryview):
        yield bytes(source)
    elif isinstance(source, AsyncIterable):
        async for chunk in source:
            yield chunk
    else:
        chunks = iter(source)
        while (data := await asyncio.to_thread(next, chunks, None)) is not None:
            yield data
