"""A command in a task gets all of its input, or the session fails. It never waits for input that was lost."""

from __future__ import annotations

import asyncio
import errno
import os
from contextlib import asynccontextmanager

import pytest

from swarmbus.cli.formatting import terminal
from swarmbus.cli.subcommands import port_forward
from swarmbus.client.task_exec import Exec, ExecFailed
from swarmbus.kit.errors import DeadlineExceeded, FailedPrecondition, NotFound, Unavailable
from swarmbus.kit.messages.exec import ExecOutput, ForwardPort, OutputChunk, RunCommand
from swarmbus.operations.images import push
from tests.support.waiting import scaled


class Cat:
    """A connection to a task whose command prints its input at EOF."""

    def __init__(self, error=None, *, exits=False):
        self.error, self.data, self.outputs = error, b"", asyncio.Queue()
        self.exits, self.is_input_closed = exits, False

    async def call(self, _, item):
        self.is_input_closed = item.ended and self.error is None
        if self.is_input_closed or self.exits:
            chunks = (OutputChunk(data=self.data),)
            self.outputs.put_nowait(ExecOutput(conversation_id="1", pieces=chunks, done=True, exit_code=0))
        if self.error is not None:
            raise self.error
        self.data += item.data

    @asynccontextmanager
    async def stream(self, *_):
        self.outputs.put_nowait(ExecOutput(conversation_id="1"))
        yield self

    def __aiter__(self):
        return self

    async def __anext__(self):
        return await self.outputs.get()


def run(work):
    return asyncio.run(asyncio.wait_for(work, scaled(10)))


async def relay(cat):
    async with Exec(cat).open("task", RunCommand(argv=("cat",), input=True)) as session:
        await terminal.relay_session(session, with_input=True, terminal=False)


@pytest.fixture(autouse=True)
def _short_wait(monkeypatch):
    monkeypatch.setattr("swarmbus.client.task_exec.LAST_OUTPUT_S", 0.05)


@pytest.mark.parametrize("error", [DeadlineExceeded("no reply"), Unavailable("no reply")])
def test_lost_input_fails_session(error):
    with pytest.raises(ExecFailed, match="may not have received all of its input: no reply"):
        run(Exec(Cat(error)).run("task", ("cat",), b"rows"))


@pytest.mark.parametrize("error", [NotFound("closed"), Unavailable("no reply")])
def test_command_that_exits_without_its_input_succeeds(error):
    assert run(Exec(Cat(error, exits=True)).run("task", ("cat",), b"rows")) == (0, b"", b"")


def test_no_input_is_sent_after_lost_input():
    async def write_twice(cat):
        async with Exec(cat).open("task", RunCommand(argv=("cat",), input=True)) as session:
            for data in b"first", b"second":
                with pytest.raises(Unavailable):
                    await session.write(data)
                cat.error = None
        return cat.data

    assert run(write_twice(Cat(Unavailable("no reply")))) == b""


async def send_all(cat, source):
    async with Exec(cat).open("task", RunCommand(argv=("cat",), input=True)) as session:
        return await session.send_all(source)


async def stream(chunks):
    for chunk in chunks:
        yield chunk


@pytest.mark.parametrize("convert", [b"".join, bytearray().join, list, stream], ids=["bytes", "array", "list", "async"])
def test_send_all_closes_input_only_after_last_chunk(convert):
    assert run(send_all(cat := Cat(), convert([b"a", b"", b"b"]))) is None
    assert (cat.data, cat.is_input_closed) == (b"ab", True)


def test_send_all_stops_reading_when_session_is_closed():
    chunks, error = iter([b"a", b"b"]), NotFound("closed")
    assert run(send_all(Cat(error), chunks)) is error
    assert list(chunks) == [b"b"]


def test_send_all_leaves_input_open_when_source_fails():
    async def read_dump():
        yield b"half"
        raise NotFound("the source task is gone")

    with pytest.raises(NotFound, match="source task"):
        run(send_all(cat := Cat(), read_dump()))
    assert (cat.data, cat.is_input_closed) == (b"half", False)


def test_detaching_leaves_input_open(monkeypatch):
    async def attach(cat):
        async with Exec(cat).open("task", RunCommand(argv=("cat",), input=True)) as session:
            return await terminal._forward_stdin(session, detachable=True)

    monkeypatch.setattr(terminal, "read_input_chunks", lambda: stream([b"a\x10", b"\x11b"]))
    assert run(attach(cat := Cat()))
    assert (cat.data, cat.is_input_closed) == (b"a", False)


def replace_reads(monkeypatch, file, *results):
    remaining, read = list(results), os.read

    def read_next(descriptor, size):
        if descriptor != file.fileno():
            return read(descriptor, size)
        if isinstance(result := remaining.pop(0), OSError):
            raise result
        return result

    monkeypatch.setattr("sys.stdin", file)
    monkeypatch.setattr(os, "read", read_next)


def test_nonblocking_standard_input_is_read_completely(monkeypatch, capfdbinary):
    with open(os.devnull, "rb") as file:
        replace_reads(monkeypatch, file, BlockingIOError(), b"one", BlockingIOError(), b" two", b"")
        run(relay(Cat()))
    assert capfdbinary.readouterr().out == b"one two"


def test_write_only_standard_input_is_empty(monkeypatch):
    with open(os.devnull, "wb") as file:
        monkeypatch.setattr("sys.stdin", file)
        run(relay(cat := Cat()))
    assert cat.is_input_closed


@pytest.mark.parametrize("before", [(), (b"half",)])
def test_standard_input_that_breaks_off_fails_without_closing_command_input(monkeypatch, before):
    with open(__file__, "rb") as file:
        replace_reads(monkeypatch, file, *before, OSError(errno.EIO, "Input/output error"))
        with pytest.raises(FailedPrecondition, match="cannot read standard input: Input/output error"):
            run(relay(cat := Cat()))
    assert not cat.is_input_closed


def test_forwarded_port_is_closed_when_client_resets_connection():
    async def forward(cat):
        reader = asyncio.StreamReader()
        reader.set_exception(ConnectionResetError())
        async with Exec(cat).open("task", ForwardPort(port="80")) as session:
            await session.send_all(port_forward._read_client_input(reader))
        return cat.is_input_closed

    assert run(forward(Cat()))


def test_image_upload_ends_when_archive_is_unreadable():
    def read_archive():
        yield b"half"
        raise OSError(errno.EIO, "Input/output error")

    async def upload(cat):
        async with Exec(cat).open("task", RunCommand(argv=("cat",), input=True)) as session:
            failures = []
            await push._send_chunks(read_archive(), session, failures.append)
            return failures[0].errno, cat.is_input_closed

    assert run(upload(Cat())) == (errno.EIO, True)
