"""Starts the operations that databases need without a command (``core/archiver_moves.py``, ``core/operator_backups.py``)."""

from __future__ import annotations

import asyncio
from typing import Final

from swarmbus.dispatcher.shell.controller_part import Controller, ControllerDependencies, ControllerPart
from swarmbus.features.databases.core.archiver_moves import ArchiveRequest, list_due_operations
from swarmbus.features.databases.core.operator_backups import JobRequest, list_due_job_updates
from swarmbus.features.databases.handlers import register_handlers
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.log import Log

_INTERVAL_S: Final = 10.0
_log = Log("databases")


class DatabaseController(Controller):
    def __init__(self, dependencies: ControllerDependencies) -> None:
        self._dependencies = dependencies
        register_handlers(dependencies.requests)

    async def run_as_leader(self) -> None:
        while True:
            await asyncio.sleep(_INTERVAL_S)
            state, now = self._dependencies.replica.state, SystemClock().wall()
            due: list[tuple[str, ArchiveRequest | JobRequest]] = [
                *list_due_operations(state, now),
                *list_due_job_updates(state, now),
            ]
            for kind, request in due:
                try:
                    await self._dependencies.operations.submit(kind, request)
                except SwarmError as error:
                    _log.warning("failed to start an operation", kind=kind, database=request.name, error=str(error))


PART: Final = ControllerPart(start=DatabaseController)
