"""Reads what only the leader knows, without stalling the dashboard while the cluster has no leader."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable

from swarmbus.kit.errors import DeadlineExceeded, FailedPrecondition, Unavailable

LEADER_TIMEOUT_S = 2.0


async def read_from_leader[ReplyT](read: Awaitable[ReplyT]) -> ReplyT | None:
    """Return the result of a read, or None if the leader is unreachable or in safe mode."""
    try:
        async with asyncio.timeout(LEADER_TIMEOUT_S):
            return await read
    except TimeoutError, Unavailable, DeadlineExceeded, FailedPrecondition:
        return None
