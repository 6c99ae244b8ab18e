"""A response that exceeds a frame is sent in parts, on every bus and without an event loop.

Older peers get it in one frame.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.kit.bus.api import Limits
from swarmbus.kit.errors import DeadlineExceeded, InvalidArgument, NotFound, Unavailable
from swarmbus.kit.wire.chunking import join_parts
from swarmbus.kit.wire.codec import encode
from tests.support.components.buses import ECHO, KINDS, LIST, WHOLE, Line, Word, Words, line
from tests.support.running import run_async
from tests.support.waiting import eventually

FRAME = Limits(frame_bytes_max=1 << 20)
LONG = Word(number=5_000, data=b"x" * 500)
"""Produces a response of more than two frames."""
EXPECTED = Words(
    about="words", words=tuple(Word(number=n, data=LONG.data) for n in range(LONG.number)), others=("one", "two")
)
"""The same method as a newer client declares it."""


def run(kind: str, directory: Path, check: Callable[[Line], Awaitable[None]], limits: Limits = FRAME) -> None:
    async def main() -> None:
        async with line(kind, directory, limits) as opened:
            await check(opened)

    run_async(main())


@pytest.mark.parametrize("kind", KINDS)
def test_multipart_response_arrives_intact(kind: str, tmp_path: Path) -> None:
    async def check(on: Line) -> None:
        for method in (LIST, WHOLE):
            assert await on.connection.call(method, LONG) == EXPECTED
            assert await on.connection.call(method, Word()) == Words(about="words", others=("one", "two"))
        with pytest.raises(NotFound, match="no more words"):
            await on.connection.call(LIST, replace(LONG, text="not-found"))
        with pytest.raises(InvalidArgument, match="is wrong"):
            await on.connection.call(WHOLE, Word(text="problems"))

    run(kind, tmp_path, check)


def test_slow_reader_times_out_without_blocking_others(tmp_path: Path) -> None:
    async def check(on: Line) -> None:
        async with on.connection.open_raw(LIST.name, encode(LONG), timeout_s=60) as parts:
            await anext(parts)
            assert await on.connection.call(ECHO, Word(number=1)) == Word(number=1)
            await eventually(lambda: on.handlers.feeds_closed == 1)
            assert on.handlers.produced < 20, "the handler must not produce more than the buffers can hold"
            with pytest.raises(DeadlineExceeded, match=r"the caller didn't read any of the response to test\.list"):
                async for _ in parts:
                    pass

    run("zmq-local", tmp_path, check, replace(FRAME, part_timeout_s=0.2))


def test_call_deadline_is_extended_while_parts_of_response_keep_arriving(tmp_path: Path) -> None:
    async def check(on: Line) -> None:
        slowly = Word(number=3_000, data=b"x" * 700, text="slowly")
        response = await on.connection.call(LIST, slowly, timeout_s=0.6)
        assert [item.number for item in response.words] == [*range(3_000)]

    run("zmq-local", tmp_path, check)


def test_abandoned_response_cancels_handler(tmp_path: Path) -> None:
    async def check(on: Line) -> None:
        with pytest.raises(DeadlineExceeded):
            await on.connection.call(LIST, replace(LONG, number=100_000_000), timeout_s=0.2)
        await eventually(lambda: on.handlers.feeds_closed == 1)
        assert await on.connection.call(ECHO, Word(number=2)) == Word(number=2)

    run("memory-remote", tmp_path, check)


def test_call_is_retryable_when_response_ends_before_its_first_part() -> None:
    with pytest.raises(Unavailable, match="ended before any data arrived"):
        join_parts(iter(()))
