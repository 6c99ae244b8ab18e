"""Reads what only the leader knows, without stalling the dashboard while the cluster has no leader."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from contextlib import suppress

from swarmbus.client.client import Client, call_method
from swarmbus.kit.errors import DeadlineExceeded, FailedPrecondition, PermissionDenied, Unavailable, Unimplemented
from swarmbus.kit.messages.control import CallerInfo
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.messages.permitted_actions import LIST_PERMITTED_ACTIONS, PermittedActions
from swarmbus.kit.model.security.users import UserRole

LEADER_TIMEOUT_S = 2.0


async def read_from_leader[ReplyT](read: Awaitable[ReplyT], timeout_s: float = LEADER_TIMEOUT_S) -> ReplyT | None:
    """Return the result of a read, or None if the leader is unreachable or in safe mode."""
    try:
        async with asyncio.timeout(timeout_s):
            return await read
    except TimeoutError, Unavailable, DeadlineExceeded, FailedPrecondition:
        return None


async def fetch_permitted_actions(client: Client, caller: CallerInfo | None) -> PermittedActions:
    """Return the caller's permitted actions. If the leader can't list an operator's, it judges each attempt instead."""
    if caller is None or caller.role is UserRole.VIEWER:
        return PermittedActions()
    if caller.role is UserRole.OPERATOR:
        with suppress(Unimplemented, PermissionDenied):  # The manager runs 0.5.0, whose gateway denies unknown methods.
            if (listed := await read_from_leader(call_method(client, LIST_PERMITTED_ACTIONS, Empty()))) is not None:
                return listed
    return PermittedActions(is_unrestricted=True)
