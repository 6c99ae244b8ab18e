"""Serves the lease requests of tasks during one leadership term. ``core/leases/keeper.py`` makes the decisions.

A request needs no agent session and no pass of the control loops, so neither can delay a renewal.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from swarmbus.dispatcher.core.leases.keeper import TICK_S, LeaseCall, LeaseKeeper
from swarmbus.dispatcher.shell.linearizable_reads import ReadBarrier
from swarmbus.kit.bus.api import Context
from swarmbus.kit.errors import FailedPrecondition, SwarmError
from swarmbus.kit.lifecycle.app import AppDependencies
from swarmbus.kit.messages.leases import TaskLeaseReply, TaskLeaseRequest
from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.workloads.leases import decode_lease_request
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.kit.state.state import ObjectChangeEvent, StoreState
from swarmbus.kit.state.transaction import Op
from swarmbus.kit.store.client import StoreClient

ATTEMPTS_MAX: Final = 8
CLAIMS_MAX: Final = 64
"""The maximum number of claims in flight. Further ones wait for a later tick."""


class LeaseServer:
    def __init__(
        self,
        state: StoreState,
        runtime: AppDependencies,
        store: StoreClient,
        reads: ReadBarrier,
        tasks: TaskOwner,
        forced_count: int,
    ) -> None:
        self._state = state
        self._now = runtime.clock.monotonic
        self._store = store
        self._reads = reads
        self._tasks = tasks
        self._keeper = LeaseKeeper(runtime.ids.new("keeper"), state, self._now(), forced_count)
        self._claiming: set[ServiceId] = set()
        self._needs_ticks = asyncio.Event()
        self._log = Log("leases")

    async def run(self) -> None:
        while True:
            for service_id, ops in self._keeper.tick(self._state, self._now()).items():
                if service_id not in self._claiming and len(self._claiming) < CLAIMS_MAX:
                    self._claiming.add(service_id)
                    self._tasks.spawn(f"claim-{service_id}", self._claim(service_id, ops))
            await asyncio.sleep(TICK_S)
            if not self._keeper.needs_ticks:
                self._needs_ticks.clear()
                await self._needs_ticks.wait()

    def on_store_event(self, event: ObjectChangeEvent) -> None:
        self._keeper.on_store_event(self._state, event, self._now())
        if self._keeper.needs_ticks:
            self._needs_ticks.set()

    async def handle_request(self, context: Context, message: TaskLeaseRequest) -> TaskLeaseReply:
        call = LeaseCall(
            node_id=NodeId(context.caller.node_id),
            task_id=message.task_id,
            request=decode_lease_request(message.request),
            release_ticket=message.release_ticket,
        )
        await self._reads.fresh()  # This confirms the leadership with a quorum, and appends nothing to the Raft log.
        self._needs_ticks.set()
        for _ in range(ATTEMPTS_MAX):
            decision = self._keeper.decide(self._state, call, self._now())
            is_committed = not decision.ops or await self._commit(decision.ops, f"lease {call.request.action}")
            if is_committed and decision.reply is not None:
                self._keeper.check_caller(self._state, call)
                return decision.reply
        raise FailedPrecondition("the request conflicted with other writes because the lease keeps changing: try again")

    async def _claim(self, service_id: ServiceId, ops: Sequence[Op]) -> None:
        try:
            await self._commit(ops, "lease claim")
        except SwarmError as error:
            self._log.warning("failed to start the timer of a lease", service=service_id, cause=str(error))
        finally:
            self._claiming.discard(service_id)

    async def _commit(self, ops: Sequence[Op], cause: str) -> bool:
        result = await self._store.propose(ops, raise_conflict=False, cause=cause)
        await self._reads.reached(result.version)
        return result.conflict is None
