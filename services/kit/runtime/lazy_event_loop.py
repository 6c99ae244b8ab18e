"""Starts an asyncio event loop only on demand, because importing asyncio takes longer than most CLI commands do.

``run`` starts without a loop.

Invariant: code that waits for a timer, a stream, or concurrent operations first awaits ``ensure_started``, which does nothing if
a loop is already running.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Generator
from contextvars import ContextVar
from types import coroutine
from typing import Any, TypeVar

ResultT = TypeVar("ResultT")

_is_missing = ContextVar("_is_missing", default=False)


def run(work: Coroutine[Any, Any, ResultT]) -> ResultT:
    """Run a coroutine to completion like ``asyncio.run``, but start the loop only at the first ``ensure_started``."""
    before = _is_missing.set(True)
    try:
        work.send(None)
    except StopIteration as end:
        result: ResultT = end.value
        return result
    finally:
        _is_missing.reset(before)
    return asyncio.run(_finish_coroutine_in_loop(work))


def is_loop_not_started() -> bool:
    return _is_missing.get()


async def ensure_started() -> None:
    if is_loop_not_started():
        await _wait_for_loop()


@coroutine
def _wait_for_loop() -> Generator[None, None, None]:
    """Suspend the coroutine, so that ``run`` starts the loop."""
    yield


async def _finish_coroutine_in_loop(work: Coroutine[Any, Any, ResultT]) -> ResultT:
    result: ResultT = await _resume_coroutine(work)
    return result


@coroutine
def _resume_coroutine(work: Any) -> Generator[Any, Any, Any]:
    """Continue a coroutine that has already started. A plain ``await`` would reject such a coroutine."""
    return (yield from work)
