"""Connects the dispatcher to the alerts process.

The controller reports to the supervisor whether any alerts exist, in which case that process must run. It also
gives the process each alert's destination, and forwards test notifications to it.
"""

from __future__ import annotations

import asyncio

from swarmbus.dispatcher.shell.controller_part import Controller, ControllerDependencies, ControllerPart
from swarmbus.features.alerts.config import PROCESS_NAME
from swarmbus.features.alerts.core.destinations import find_alert, find_destination, get_pause
from swarmbus.features.alerts.core.notices import list_notices
from swarmbus.features.alerts.messages import (
    DESTINATION,
    GET_PAUSE,
    NOTICES,
    SEND_TEST,
    TRY,
    TryAlertReply,
    TryAlertRequest,
)
from swarmbus.features.alerts.records import ALERT_KIND
from swarmbus.kit.bus.api import Context
from swarmbus.kit.bus.reconnect import SharedConnection, make_local_dialer, send_on_change
from swarmbus.kit.errors import SwarmError, Unavailable
from swarmbus.kit.messages.supervise import NodeReport
from swarmbus.kit.model.objects import Resource
from swarmbus.kit.store.replica import ChangeBatch


class AlertsController(Controller):
    def __init__(self, dependencies: ControllerDependencies) -> None:
        self._requests = requests = dependencies.requests
        socket = dependencies.settings.socket(PROCESS_NAME)
        self._process = SharedConnection(make_local_dialer(requests.runtime.bus, socket))
        self._resources_changed = asyncio.Event()
        dependencies.replica.add_listener(self._on_store_changes)
        requests.read(DESTINATION, lambda request: find_destination(requests.state, request.ref))
        requests.read(NOTICES, lambda _: list_notices(requests.state, requests.runtime.clock.wall()))
        requests.read(GET_PAUSE, lambda _: get_pause(requests.state))
        requests.table.on_call(TRY, self._forward_test_alert)

    def _on_store_changes(self, batch: ChangeBatch) -> None:
        if batch.reset or any(isinstance(event.object, Resource) for event in batch.events):
            self._resources_changed.set()

    async def run(self) -> None:
        """Report to the supervisor whether any alerts exist, until canceled.

        This runs on every manager, including followers and managers in safe mode.
        """
        try:
            await send_on_change(self._resources_changed, self._report_has_alerts)
        finally:
            await self._process.close()

    async def _report_has_alerts(self) -> None:
        has_alerts = any(each.spec.kind == ALERT_KIND for each in self._requests.state.resources.values())
        await self._requests.runtime.node.report_node(NodeReport(has_alerts=has_alerts))

    async def _forward_test_alert(self, context: Context, request: TryAlertRequest) -> TryAlertReply:
        await self._requests.readable(stale=False, remaining_s=context.remaining_s)
        find_alert(self._requests.state, request.name)
        try:
            connection = await self._process.get_connection()
        except SwarmError as error:  # Raise Unavailable, so that the gateway retries while the alerts process starts.
            raise Unavailable("the alerts process is not running: check `supervisor status` on the leader") from error
        return await connection.call(SEND_TEST, request, timeout_s=context.remaining_s)


PART = ControllerPart(start=AlertsController)
