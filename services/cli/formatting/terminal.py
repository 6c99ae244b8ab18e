"""Relays standard input and output in an exec session, unbuffered and with the terminal in raw mode.

Used by ``exec``, ``attach``, and ``cp``. Input is read with blocking calls on a thread, because the event loop can't
wait on every kind of file. It is a daemon thread, so a pending read doesn't prevent exit.
"""

from __future__ import annotations

import asyncio
import errno
import os
import select
import signal
import stat
import sys
import termios
import threading
import tty
from collections.abc import AsyncGenerator, Iterator
from concurrent.futures import CancelledError
from contextlib import contextmanager, suppress

from swarmbus.client.task_exec import ExecSession
from swarmbus.kit.errors import FailedPrecondition, SwarmError
from swarmbus.kit.messages.exec import CHUNK_BYTES_MAX, OutputChunk
from swarmbus.kit.model.states import LogStream
from swarmbus.kit.runtime.tasks import TaskOwner

DETACH = b"\x10\x11"
"""Ctrl-P, Ctrl-Q: detaches from a task and leaves it running."""


async def relay_session(session: ExecSession, *, with_input: bool, terminal: bool, detachable: bool = False) -> bool:
    """Relay input and output until the task exits.

    Returns False if the user detached first. Raises the session's error.
    """
    async with TaskOwner("talk") as owner:
        output_task = owner.spawn("output", _copy_output(session))
        waiting = {output_task}
        with _raw_terminal_mode(on=terminal and with_input):
            if terminal:
                owner.spawn("size", _forward_terminal_size(session))
            if with_input:
                waiting.add(owner.spawn("input", _forward_stdin(session, detachable=detachable and terminal)))
            while not output_task.done():
                done, _ = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
                waiting -= done
                if any(task.result() for task in done):
                    return False
    return True


async def _copy_output(session: ExecSession) -> bool:
    """Copy the task's output to standard output and standard error until EOF. Returns False (not detached)."""
    async for chunk in session.output():
        await asyncio.to_thread(_write_output_chunk, chunk)
    return False


async def read_input_chunks() -> AsyncGenerator[bytes]:
    """Yield chunks of standard input until EOF. Raises OSError if the input breaks off.

    Write-only input, as under ``nohup``, is empty. A terminal that has hung up is at its end.
    """
    loop = asyncio.get_running_loop()
    queue: asyncio.Queue[bytes | OSError] = asyncio.Queue(1)

    def read_stdin_into_queue() -> None:
        with suppress(RuntimeError, CancelledError):  # The event loop was closed.
            while True:
                result = _read_stdin()
                asyncio.run_coroutine_threadsafe(queue.put(result), loop).result()
                if not result or isinstance(result, OSError):
                    return

    threading.Thread(target=read_stdin_into_queue, name="standard-input", daemon=True).start()
    while result := await queue.get():
        if isinstance(result, OSError):
            raise result
        yield result


def _read_stdin() -> bytes | OSError:
    while True:
        try:
            return os.read(sys.stdin.fileno(), CHUNK_BYTES_MAX)
        except BlockingIOError:  # Another program has made the pipe or terminal nonblocking.
            select.select([sys.stdin], [], [])
        except OSError as error:
            is_hung_up = error.errno == errno.EIO and stat.S_ISCHR(os.fstat(sys.stdin.fileno()).st_mode)
            return b"" if is_hung_up or error.errno == errno.EBADF else error


async def _forward_stdin(session: ExecSession, *, detachable: bool) -> bool:
    """Send standard input to the task. Returns True if the user detaches."""
    try:
        await session.send_all(_read_until_detached() if detachable else read_input_chunks())
    except _Detached:
        return True
    except OSError as error:
        raise FailedPrecondition(f"cannot read standard input: {error.strerror or error}") from error
    return False


class _Detached(Exception):
    """The user pressed the detach keys. The task's input stays open."""


async def _read_until_detached() -> AsyncGenerator[bytes]:
    keys = _DetachKeyFilter()
    async for data in read_input_chunks():
        passed, detach = keys.filter(data)
        yield passed
        if detach:
            raise _Detached


class _DetachKeyFilter:
    """Detects the detach key sequence."""

    def __init__(self) -> None:
        self._held = b""

    def filter(self, data: bytes) -> tuple[bytes, bool]:
        """Return the bytes to forward, and whether to detach."""
        data, self._held = self._held + data, b""
        index = data.find(DETACH)
        if index >= 0:
            return data[:index], True
        if data.endswith(DETACH[:1]):
            data, self._held = data[:-1], DETACH[:1]
        return data, False


async def _forward_terminal_size(session: ExecSession) -> None:
    """Send the terminal size to the task, initially and whenever it changes."""
    changed = asyncio.Event()
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGWINCH, changed.set)
    try:
        while True:
            changed.clear()
            try:
                columns, rows = os.get_terminal_size(sys.stdout.fileno())
            except OSError:
                return  # Standard output isn't a terminal, so there is no size to send.
            await session.resize(rows, columns)
            await changed.wait()
    except SwarmError:
        return  # The exec session is closed, so stop sending size changes.
    finally:
        loop.remove_signal_handler(signal.SIGWINCH)


@contextmanager
def _raw_terminal_mode(*, on: bool) -> Iterator[None]:
    """Put the terminal in raw mode, and restore it afterward."""
    if not on or not sys.stdin.isatty():
        yield
        return
    descriptor = sys.stdin.fileno()
    before = termios.tcgetattr(descriptor)
    # Use TCSADRAIN, because the default (TCSAFLUSH) would discard input that the user typed while the task was being
    # looked up.
    tty.setraw(descriptor, termios.TCSADRAIN)
    try:
        yield
    finally:
        termios.tcsetattr(descriptor, termios.TCSADRAIN, before)


def _write_output_chunk(chunk: OutputChunk) -> None:
    stream = sys.stderr.buffer if chunk.stream is LogStream.STDERR else sys.stdout.buffer
    stream.write(chunk.data)
    stream.flush()
