"""Handles nodes' requests to attach standalone containers to cluster networks.

The logic is in ``core/control/standalone_containers.py``.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from swarmbus.dispatcher.core.control import standalone_containers
from swarmbus.dispatcher.core.control.networks import remove_network
from swarmbus.dispatcher.core.control.services import remove_service
from swarmbus.dispatcher.shell.requests import RequestProcessor
from swarmbus.dispatcher.shell.watches import WatchStreams
from swarmbus.kit.bus.api import Context
from swarmbus.kit.errors import NotFound, SwarmError
from swarmbus.kit.messages.control import RemoveServiceRequest
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.messages.networks import REMOVE_NETWORK, RemoveNetworkRequest
from swarmbus.kit.messages.standalone_containers import (
    ADMIT,
    ADMIT_TIMEOUT_S,
    DISMISS,
    AttachContainer,
    AttachContainerReply,
    DetachContainer,
)
from swarmbus.kit.model.ids import NodeId, ServiceId

DETACH_TIMEOUT_S = 2.0
"""How long to wait for a removed container to detach from its networks."""


class StandaloneContainerApi:
    def __init__(self, requests: RequestProcessor, watches: WatchStreams) -> None:
        self._requests = requests
        self._state = requests.state
        self._watches = watches

    def serve(self) -> None:
        self._requests.table.on_call(ADMIT, self._attach_container)
        self._requests.table.on_call(DISMISS, self._detach_container)
        self._requests.table.on_call(REMOVE_NETWORK, self._remove_network)

    async def _attach_container(self, context: Context, request: AttachContainer) -> AttachContainerReply:
        """Attach a container and wait until its node is ready for it. A failed attachment is cleaned up."""
        requests, state = self._requests, self._state
        await requests.readable(stale=False, remaining_s=context.remaining_s)
        node_id, fresh = NodeId(context.caller.node_id), requests.runtime.ids.new("service")
        alias_warnings = tuple(standalone_containers.find_name_conflict_warnings(state, request))
        created = await requests.change(
            context, lambda: standalone_containers.attach_container(state, request, node_id, fresh, requests.now())
        )
        service_id = ServiceId(created.id)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout((context.remaining_s or ADMIT_TIMEOUT_S) * 0.8):
                    await self._watches.wait_until(
                        partial(standalone_containers.is_attachment_ready_or_failed, state, service_id)
                    )
            return replace(standalone_containers.build_attachment_reply(state, service_id), warnings=alias_warnings)
        except SwarmError, asyncio.CancelledError:  # CancelledError means that the caller stopped waiting.
            await self._remove_attachment_service(context, service_id)
            raise

    async def _detach_container(self, context: Context, request: DetachContainer) -> Empty:
        requests = self._requests
        await requests.readable(stale=False, remaining_s=context.remaining_s)
        service_id = standalone_containers.find_attachment_service(self._state, request, NodeId(context.caller.node_id))
        if service_id is not None:
            await self._remove_attachment_service(context, service_id)
        return Empty()

    async def _remove_network(self, context: Context, request: RemoveNetworkRequest) -> Empty:
        """Remove a network. If only standalone containers use it, wait briefly in case they have just exited."""
        requests, state = self._requests, self._state
        await requests.readable(stale=False, remaining_s=context.remaining_s)
        if standalone_containers.has_only_standalone_containers(state, request.network_id):
            with suppress(TimeoutError):
                async with asyncio.timeout(DETACH_TIMEOUT_S):
                    await self._watches.wait_until(
                        lambda: not standalone_containers.has_only_standalone_containers(state, request.network_id)
                    )
        await requests.change(context, lambda: remove_network(state, request))
        return Empty()

    async def _remove_attachment_service(self, context: Context, service_id: ServiceId) -> None:
        request = RemoveServiceRequest(service_id=service_id)
        with suppress(NotFound):  # The service may already have been removed when its task terminated.
            await self._requests.change(context, lambda: remove_service(self._state, request))
