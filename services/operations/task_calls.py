"""Both sides of a ``TaskCall``: a caller sends requests to a program in a task, which replies with events.

The task can be untrusted, so the caller limits the size of each event. A truncated event is never accepted.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager, suppress
from typing import Any, Final, cast

import msgspec

from swarmbus.client.task_exec import ExecSession
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, SwarmError
from swarmbus.kit.messages.exec import RunCommand, TaskCall
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.states import LogStream
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.operations.context import Context

_ERROR_BYTES_MAX: Final = 4096


class ProgramFailed(FailedPrecondition):
    """A program exited without its event. The message is the end of its standard error."""

    exit_code: int | None = None


class InvalidEvent(FailedPrecondition):
    """A program sent an event that is too long, or can't be decoded."""


class OpenCall[Request, Event]:
    """The caller's side. ``report`` receives the program's standard error."""

    def __init__(self, call: TaskCall[Request, Event], session: ExecSession, report: Callable[[str], None]) -> None:
        self._call = call
        self._session = session
        self._report = report
        self._chunks = session.output()
        self._output = bytearray()
        self._errors = b""

    async def send(self, request: Request | bytes) -> None:
        """Send a request, or the bytes that the last one has announced."""
        with suppress(SwarmError):  # The output has the reason.
            await self._session.write(_encode(self._call, request))

    async def receive(self) -> Event:
        """Return the next event. Raises ProgramFailed, InvalidEvent, or the session's error."""
        while (end := self._output.find(b"\n")) < 0:
            if not await self._read():
                raise self._describe_exit()
        line = self._output[:end]
        del self._output[: end + 1]
        return self._decode(line)

    async def finish(self, request: Request | None) -> Event:
        """Send the last request, and wait for the program to succeed. Its event is the rest of the output."""
        async with TaskOwner("call") as owner:
            if request is not None:
                owner.spawn("request", self._session.send_all(_encode(self._call, request)))
            while await self._read():
                pass
        if self._session.exit_code != 0:
            raise self._describe_exit()
        return self._decode(self._output)

    async def aclose(self) -> None:
        await self._chunks.aclose()

    async def _read(self) -> bool:
        if len(self._output) > self._call.event_bytes_max:
            raise InvalidEvent(f"the task sent an invalid message: it exceeds {self._call.event_bytes_max} bytes")
        if (chunk := await anext(self._chunks, None)) is None:
            return False
        if chunk.stream is LogStream.STDERR:
            self._errors = (self._errors + chunk.data)[-_ERROR_BYTES_MAX:]
            self._report(chunk.data.decode(errors="replace").rstrip())
        else:
            self._output += chunk.data
        return True

    def _decode(self, data: bytearray) -> Event:
        try:
            return cast("Event", _decode(self._call, data, self._call.event))
        except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            raise InvalidEvent("the task sent an invalid message") from None

    def _describe_exit(self) -> ProgramFailed:
        errors = self._errors.decode(errors="replace").strip().removeprefix("error: ")
        failure = ProgramFailed(errors or f"exit code {self._session.exit_code}")
        failure.exit_code = self._session.exit_code
        return failure


@asynccontextmanager
async def open_call[Request, Event](
    context: Context, task_id: TaskId, call: TaskCall[Request, Event], report: Callable[[str], None] = lambda _: None
) -> AsyncIterator[OpenCall[Request, Event]]:
    """Start a call's program, which is killed when the context exits. Raises NotFound or FailedPrecondition."""
    command = RunCommand(argv=call.command, input=call.has_input)
    async with (
        context.client.exec.open(task_id, command) as session,
        aclosing(OpenCall(call, session, report)) as opened,
    ):
        yield opened


async def call_task[Request, Event](
    context: Context, task_id: TaskId, call: TaskCall[Request, Event], request: Request | None = None
) -> Event:
    """Run a program that replies once. Raises as ``open_call`` and ``OpenCall.receive`` do."""
    async with open_call(context, task_id, call) as opened:
        return await opened.finish(request)


class ProgramChannel[Request, Event]:
    """The program's side. It takes over the standard streams, so that other code can't read or write messages."""

    def __init__(self, call: TaskCall[Request, Event]) -> None:
        self._call = call
        self.input = os.fdopen(os.dup(0), "rb")
        self._output = os.fdopen(os.dup(1), "wb")
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(2, 1)

    def receive(self, kind: Any) -> Any:
        """Return the next request, or None once the caller has finished. Raises InvalidArgument."""
        data = self.input.read() if self._call.is_binary else self.input.readline()
        try:
            return _decode(self._call, data, kind) if data else None
        except msgspec.DecodeError as error:
            raise InvalidArgument(f"the input is not a valid request: {error}") from None

    def send(self, event: Event) -> None:
        self._output.write(_encode(self._call, event))
        self._output.flush()


def _encode(call: TaskCall[Any, Any], message: object) -> bytes:
    if isinstance(message, bytes):
        return message
    return msgspec.msgpack.encode(message) if call.is_binary else msgspec.json.encode(message) + b"\n"


def _decode(call: TaskCall[Any, Any], data: bytes | bytearray, kind: Any) -> object:
    if kind is bytes:
        return bytes(data)
    return msgspec.msgpack.decode(data, type=kind) if call.is_binary else msgspec.json.decode(data, type=kind)
