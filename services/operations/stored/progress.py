"""Records the progress of work that only a command can run, so that ``swarmctl why`` shows it if it is abandoned."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final

from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.stored_operations import REPORT_INTERVAL_S, OperationScope, OperationState
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.operations.context import Context

REPORT_TIMEOUT_S: Final = 5.0


class ProgressRecorder:
    """Reports steps to the leader. A failed report never stops the work, which may be restarting that leader."""

    def __init__(self, context: Context, kind: str, scope: OperationScope) -> None:
        self._context, self._kind, self._scope = context, kind, scope
        self._step = ""
        self.has_failed = False
        """Set this if the work returns a failure that it has handled."""

    async def start_step(self, step: str) -> None:
        self._step = step
        await self.report(OperationState.RUNNING)

    async def report(self, state: OperationState, *, is_incomplete: bool = False) -> None:
        if self._step or state is OperationState.SUCCEEDED:  # Work that fails before its first step changed nothing.
            with suppress(SwarmError, TimeoutError):
                async with asyncio.timeout(REPORT_TIMEOUT_S):
                    operations = self._context.client.operations
                    await operations.report(self._kind, self._scope, self._step, state, is_incomplete=is_incomplete)

    async def report_periodically(self) -> None:
        while True:
            await asyncio.sleep(REPORT_INTERVAL_S)
            await self.report(OperationState.RUNNING)


@asynccontextmanager
async def record_progress(context: Context, kind: str, scope: OperationScope) -> AsyncIterator[ProgressRecorder]:
    """Record the enclosed work. If it raises or is killed, it is an issue until a later run succeeds."""
    recorder = ProgressRecorder(context, kind, scope)
    try:
        async with TaskOwner("progress") as owner:
            owner.spawn("reports", recorder.report_periodically())
            yield recorder
    except Exception, asyncio.CancelledError, KeyboardInterrupt:
        await recorder.report(OperationState.FAILED, is_incomplete=True)
        raise
    await recorder.report(OperationState.FAILED if recorder.has_failed else OperationState.SUCCEEDED)
