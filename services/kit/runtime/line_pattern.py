"""Matches log lines against a user's regular expression, without letting the expression block this process.

A regular expression can take exponential time. It therefore runs in a child process that has a reduced scheduling
priority and a CPU time limit. Plain text needs no child process.
"""

from __future__ import annotations

import asyncio
import marshal
import re
import signal
import sys
from collections.abc import Sequence
from contextlib import suppress

from swarmbus.kit.errors import Internal, InvalidArgument
from swarmbus.kit.messages.logs import PATTERN_LENGTH_MAX
from swarmbus.kit.runtime import line_pattern_worker

CPU_LIMIT_S = 1.0
"""The CPU time that a pattern may use for one batch of lines."""
_SPECIAL_CHARACTERS = frozenset(r".^$*+?{}[]\|()")


def validate_pattern(pattern: str) -> None:
    """Raise InvalidArgument if a pattern is too long or isn't a regular expression."""
    if len(pattern) > PATTERN_LENGTH_MAX:
        raise InvalidArgument.at("grep", f"must have at most {PATTERN_LENGTH_MAX} characters")
    try:
        pattern.encode()
        re.compile(pattern)
    except (re.error, ValueError, OverflowError, RecursionError) as error:
        hint = r"to match a special character, put a backslash before it, as in \("
        raise InvalidArgument.at("grep", f"is not a regular expression: {error}", hint=hint) from None


class SlowPattern(Exception):
    """A pattern exceeded its CPU time limit."""


class LinePattern:
    """A pattern that concurrent readers can share. Call ``aclose`` to stop its child process."""

    def __init__(self, pattern: str) -> None:
        self._pattern = pattern.encode()
        self._is_plain_text = _SPECIAL_CHARACTERS.isdisjoint(pattern)
        self._worker: asyncio.subprocess.Process | None = None
        self._lock = asyncio.Lock()

    async def match(self, lines: Sequence[bytes]) -> Sequence[int]:
        """Return a true value for each line that contains a match. Raises SlowPattern."""
        if self._is_plain_text or not lines:
            return [self._pattern in line for line in lines]
        async with self._lock:
            worker = self._worker or await self._start_worker()
            assert worker.stdout is not None, "the worker's output is a pipe"
            if worker.returncode is None:
                with suppress(asyncio.IncompleteReadError):
                    _send_message(worker, list(lines))
                    return await worker.stdout.readexactly(len(lines))
            if await worker.wait() == -signal.SIGPROF:
                raise SlowPattern
            raise Internal(f"the process that matches log lines exited with code {worker.returncode}")

    async def aclose(self) -> None:
        if self._worker is not None:
            with suppress(ProcessLookupError):
                self._worker.kill()
            assert self._worker.stdin is not None, "the worker's input is a pipe"
            self._worker.stdin.close()
            await self._worker.wait()

    async def _start_worker(self) -> asyncio.subprocess.Process:
        self._worker = await asyncio.create_subprocess_exec(
            sys.executable,
            "-I",
            "-S",
            line_pattern_worker.__file__,
            str(CPU_LIMIT_S),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.DEVNULL,
            start_new_session=True,
        )
        _send_message(self._worker, [self._pattern])
        return self._worker


def _send_message(worker: asyncio.subprocess.Process, lines: list[bytes]) -> None:
    assert worker.stdin is not None, "the worker's input is a pipe"
    data = marshal.dumps(lines)
    worker.stdin.write(len(data).to_bytes(line_pattern_worker.LENGTH_BYTES) + data)
