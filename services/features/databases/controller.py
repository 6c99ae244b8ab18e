"""Starts the operations that databases need without a command (``core/archiver_moves.py``)."""

from __future__ import annotations

import asyncio
from typing import Final

from swarmbus.dispatcher.shell.controller_part import Controller, ControllerDependencies, ControllerPart
from swarmbus.features.databases.core.archiver_moves import list_due_operations
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.log import Log

_INTERVAL_S: Final = 10.0
_log = Log("databases")


class ArchiveController(Controller):
    def __init__(self, dependencies: ControllerDependencies) -> None:
        self._dependencies = dependencies

    async def run_as_leader(self) -> None:
        while True:
            await asyncio.sleep(_INTERVAL_S)
            for kind, request in list(list_due_operations(self._dependencies.replica.state, SystemClock().wall())):
                try:
                    await self._dependencies.operations.submit(kind, request)
                except SwarmError as error:
                    _log.warning("failed to start an operation", kind=kind, database=request.name, error=str(error))


PART: Final = ControllerPart(start=ArchiveController)
