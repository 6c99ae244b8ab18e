"""Applies the pending store steps of ``swarmbus.migrations`` on the leader.

A new leader converts the store before its term opens, even if other managers have 0.5.0, which can read the result.
It records the last step later, because 0.5.0 can't store that number, and so can't return as a manager afterward.

Invariants:

- A service and its templates change in one transaction, so no leader finds its tasks outdated.
- A failed step or write delays only the migration, and not the term.
"""

from __future__ import annotations

import asyncio
from itertools import batched
from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.object_lookup import find_cluster
from swarmbus.dispatcher.core.control.apps import plan_imports, update_app
from swarmbus.dispatcher.core.permissions.users import find_user
from swarmbus.dispatcher.shell.controller_part import Controller
from swarmbus.dispatcher.shell.requests import RequestProcessor
from swarmbus.kit.bus.api import Context
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages.apps import UpdateAppRequest
from swarmbus.kit.model.grouping import group_values
from swarmbus.kit.model.objects import SpecVersion
from swarmbus.kit.model.previous_release.nodes import build_outdated_manager_error
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import Op, build_update_op
from swarmbus.migrations import steps

CHECK_S: Final = 60.0
CHECKS_BEFORE_RECORD: Final = 10
"""The number of consecutive checks without a manager on 0.5.0. Until then, a failed upgrade can be undone."""
CONCURRENT_WRITES_MAX: Final = 200


class StoreMigration(Controller):
    def __init__(self, requests: RequestProcessor) -> None:
        self._requests = requests
        self._log = Log("migration")
        self._is_converted = False

    async def convert(self, *, is_final: bool = False) -> None:
        """Apply the pending steps to all objects. ``is_final`` also removes what only 0.5.0 reads."""
        self._is_converted = False
        try:
            transactions = plan_migration(self._requests.state)
            imports = plan_imports(self._requests.state, is_final=is_final)
        except Exception as error:  # noqa: BLE001 - a bug in a step would otherwise stop every leader in turn
            self._log.crash("a migration step crashed", error)
        else:
            self._is_converted = await self._write(transactions) & await self._write(imports)

    async def run_as_leader(self) -> None:
        state, checks = self._requests.state, 0
        while _is_pending(state):
            await asyncio.sleep(CHECK_S)
            checks = 0 if self._requests.leader.raft is None or self._requests.has_outdated_manager else checks + 1
            if checks >= CHECKS_BEFORE_RECORD:
                await self.finish()
            elif not self._is_converted:
                await self.convert()

    async def finish(self) -> None:
        """Convert the store for the last time, and record that, after which no manager can return to 0.5.0."""
        await self.convert(is_final=True)
        if self._is_converted:
            cluster = find_cluster(self._requests.state, "")
            await self._write([[build_update_op(replace(cluster, migrated=len(steps.STEPS)))]])

    async def _write(self, transactions: list[list[Op]]) -> bool:
        """Return whether all transactions were stored. A rejected write holds back no other."""
        results: list[bool] = []
        for concurrent in batched(transactions, CONCURRENT_WRITES_MAX, strict=False):
            batch = await asyncio.gather(*map(self._commit, concurrent))
            results += batch
            if not any(batch):  # The store may be unavailable, and then each batch would wait for a timeout.
                break
        return all(results)

    async def _commit(self, ops: list[Op]) -> bool:
        try:
            if await self._requests.commit(ops, "migration"):
                return True
            cause = "the store rejected the write"
        except SwarmError as error:
            cause = str(error)
        self._log.warning("cannot migrate an object; retrying later", table=ops[0].table, id=ops[0].id, cause=cause)
        return False


async def prepare_app_change(requests: RequestProcessor, context: Context, request: UpdateAppRequest) -> None:
    """Make sure that no manager of 0.5.0, which would deploy an application without its record, can lead again."""
    await requests.leader.ensure_leader(context.remaining_s)
    if requests.has_outdated_manager:
        raise build_outdated_manager_error(request.stack)
    state = requests.state
    if _is_pending(state) and update_app(state, request, find_user(state, context.caller.addr), "unused").ops:
        await StoreMigration(requests).finish()


def _is_pending(state: StoreState) -> bool:
    return find_cluster(state, "").migrated < len(steps.STEPS)


def plan_migration(state: StoreState) -> list[list[Op]]:
    """Return the transactions that convert the store."""
    done = find_cluster(state, "").migrated
    transactions = group_values(
        (old.service_id if isinstance(old, SpecVersion) else old.id, build_update_op(new))
        for _, objects in (state.take_snapshot().tables if done < len(steps.STEPS) else ())
        for old in objects
        if (new := steps.upgrade_object(old, done, state.services.values(), state.resources.values())) is not old
    )
    return list(transactions.values())
