"""Keeps the state store's list of grants current, while this manager is the leader."""

from __future__ import annotations

import asyncio
from typing import Final

import msgspec

from swarmbus.dispatcher.shell.controller_part import ControllerDependencies
from swarmbus.dispatcher.shell.stored_work import connect_as_client
from swarmbus.features.recovery.core.access import has_access, plan_grants
from swarmbus.features.recovery.core.store_service import GRANTS_FILE, Grant, is_store_service
from swarmbus.kit.errors import SwarmError, Unavailable
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.objects import LocalVolume, Object, Service, Task
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.store.replica import ChangeBatch

_INTERVAL_S: Final = 0.1
_RETRY_S: Final = 1.0
_TIMEOUT_S: Final = 20.0
_WRITE: Final = ("sh", "-c", f'cat >"$$.grants" && mv "$$.grants" {GRANTS_FILE}')
_log = Log("recovery")


class GrantSender:
    def __init__(self, dependencies: ControllerDependencies) -> None:
        self._requests = dependencies.requests
        self._control_socket = dependencies.settings.control_socket
        self._changed = asyncio.Event()
        self._has_store = False
        dependencies.replica.add_listener(self._on_store_changes)

    def _on_store_changes(self, batch: ChangeBatch) -> None:
        if not self._changed.is_set() and (batch.reset or any(self._matters(each.object) for each in batch.events)):
            self._changed.set()

    def _matters(self, obj: Object) -> bool:
        if isinstance(obj, LocalVolume):
            return self._has_store
        service = self._requests.state.services.get(obj.service_id) if isinstance(obj, Task) else obj
        if not (isinstance(service, Service) and service.spec.task.container.secrets):
            return False
        return has_access(service.spec.task) or is_store_service(service.spec)

    async def run(self) -> None:
        sent = None
        while True:
            self._changed.clear()
            planned = plan_grants(self._requests.state)
            self._has_store = planned is not None
            if planned is not None and planned != sent:
                try:
                    sent = None
                    await self._send(*planned)
                    sent = planned
                except (SwarmError, TimeoutError) as error:
                    _log.warning("failed to send the grants to the state store", error=str(error))
                    await asyncio.sleep(_RETRY_S)
                    continue
            await asyncio.sleep(_INTERVAL_S)
            await self._changed.wait()

    async def _send(self, task_id: TaskId, grants: tuple[Grant, ...]) -> None:
        async with asyncio.timeout(_TIMEOUT_S), connect_as_client(self._requests, self._control_socket) as context:
            code, _, errors = await context.client.exec.run(task_id, _WRITE, msgspec.json.encode(grants))
        if code != 0:
            raise Unavailable(errors.decode(errors="replace"))
