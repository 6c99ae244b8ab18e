"""Runs a stored operation against any test cluster, and kills its runner at a chosen write."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any
from unittest.mock import patch

import msgspec

from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.stored_operations import encode_value
from swarmbus.operations.context import Context
from swarmbus.operations.stored.kinds import HELD_SUBJECTS, AnyOperationKind, Journal


class CrashOutcome(msgspec.Struct):
    has_crashed: bool = False
    """False if the operation has fewer writes than ``at_write``, which stops a loop over all writes."""
    result: Any = None
    error: SwarmError | None = None
    """The error after which the operation was undone."""


async def run_with_crash(
    context: Context, kind: AnyOperationKind, arguments: Any, *, at_write: int, cancels: bool = False
) -> CrashOutcome:
    """Run an operation as the leader does. Kill it right after a write, counted from 1, and resume it.

    Checkpoints and the writes of ``undo`` count too. With ``cancels``, the next leader undoes the operation if it can.
    An error that the leader would retry is raised.
    """
    outcome, journal, connection = CrashOutcome(), Journal[Any](), context.client._connection
    writes, is_dead = 0, False

    def reload(value: Any, value_type: Any) -> Any:
        return None if value is None else msgspec.msgpack.decode(encode_value(value, "value"), type=value_type)

    def count(write: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        async def write_or_crash(*args: Any, **options: Any) -> Any:
            nonlocal writes, is_dead
            if not is_dead:
                reply = await write(*args, **options)
                writes += 1
                if writes != at_write:
                    return reply
            outcome.has_crashed = is_dead = True
            raise asyncio.CancelledError

        return write_or_crash

    async def resume(work: Callable[..., Awaitable[Any]]) -> Any:
        nonlocal is_dead
        while True:
            is_dead, journal.checkpoint = False, reload(journal.checkpoint, kind.checkpoint)
            try:
                return await work(context, reload(arguments, kind.arguments), journal)
            except asyncio.CancelledError:
                if not is_dead:
                    raise
            if cancels and outcome.error is None and not journal.is_forward_only:
                raise SwarmError("the operation was canceled")

    token = HELD_SUBJECTS.set(frozenset(map(str.lower, kind.describe(arguments).subjects)))
    with (
        patch.object(connection, "create", count(connection.create)),
        patch.object(connection, "order", count(connection.order)),
        patch.object(journal, "save", count(journal.save)),
    ):
        try:
            outcome.result = reload(await resume(kind.run), kind.result)
        except SwarmError as error:
            if journal.is_forward_only:
                raise
            outcome.error = error
            if kind.undo is not None:
                await resume(kind.undo)
        finally:
            HELD_SUBJECTS.reset(token)
    return outcome
