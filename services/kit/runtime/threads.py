"""Waits for blocking work in a thread to finish, even if the waiting asyncio task is canceled."""

from __future__ import annotations

import asyncio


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
