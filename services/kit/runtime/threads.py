"""Waits for blocking work in a thread to finish, even if the waiting asyncio task is canceled."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial


async def await_completion[ResultT](future: asyncio.Future[ResultT]) -> ResultT:
    """Wait for work in a thread to finish, even if the caller is cancelled.

    The work can't be interrupted, and later code must see its effects.
    """
    try:
        return await asyncio.shield(future)
    except asyncio.CancelledError:
        await asyncio.wait({future})
        if not future.cancelled():
            future.exception()
        raise


async def run_to_end[**P, ResultT](work: Callable[P, ResultT], *args: P.args, **kwargs: P.kwargs) -> ResultT:
    """Like ``asyncio.to_thread``, but a canceled caller first waits for the work."""
    return await await_completion(asyncio.get_running_loop().run_in_executor(None, partial(work, *args, **kwargs)))
