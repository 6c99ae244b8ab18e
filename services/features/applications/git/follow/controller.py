"""Connects followed branches to the dispatcher, which loads their code only once it needs it."""
# ruff: noqa: PLW0108 - the lambdas delay that import

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, Final

from swarmbus.dispatcher.shell.controller_part import Controller, ControllerDependencies
from swarmbus.features.applications.core import follow_messages as messages
from swarmbus.features.applications.git.follow.status import Contacts
from swarmbus.features.applications.objects import FOLLOW_KIND
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.objects import Network, Resource, Service
from swarmbus.kit.state.tables import Table
from swarmbus.kit.store.replica import ChangeBatch

if TYPE_CHECKING:
    from swarmbus.features.applications.git.follow.leader import FollowLeader

RECONCILE_S: Final = 5.0
_PAUSE_S: Final = 0.2


class FollowController(Controller):
    def __init__(self, dependencies: ControllerDependencies) -> None:
        self._requests = requests = dependencies.requests
        self._contacts = requests.leader.feature_memory[Contacts] = Contacts()
        self._changed = asyncio.Event()
        dependencies.replica.add_listener(self._on_store_changes)
        on_call = requests.table.on_call
        on_call(messages.FOLLOW_BRANCH, lambda context, request: self._leader.follow(context, request))
        on_call(messages.UNFOLLOW_BRANCH, lambda context, request: self._leader.unfollow(context, request))
        on_call(messages.RETRY_BRANCH, lambda context, request: self._leader.retry(context, request))
        on_call(messages.REPORT_FOLLOWER, lambda context, request: self._leader.report(context, request))
        on_call(messages.LIST_FOLLOWS, lambda context, request: self._leader.list_follows(context, request))

    @cached_property
    def _leader(self) -> FollowLeader:
        from swarmbus.features.applications.git.follow.leader import FollowLeader  # noqa: PLC0415 - saves memory

        return FollowLeader(self._requests, self._contacts)

    def _on_store_changes(self, batch: ChangeBatch) -> None:
        if batch.reset or any(isinstance(each.object, Resource | Service | Network) for each in batch.events):
            self._changed.set()

    async def run_as_leader(self) -> None:
        try:
            while True:
                self._changed.clear()
                if is_used := bool(self._requests.state.find_id_by_name(Table.EXTENSION, FOLLOW_KIND)):
                    with suppress(SwarmError):
                        is_used = await self._leader.reconcile()
                    await asyncio.sleep(_PAUSE_S)
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._changed.wait(), RECONCILE_S if is_used else None)
        finally:
            self._contacts.clear()
