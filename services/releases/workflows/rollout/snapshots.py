"""Reads the state of a stack for its release, and runs the checks of its ports in the background."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from math import inf
from typing import Final

from swarmbus.client.connection import RUNS_ON_LEADER
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.messages.diagnosis import WhyReply
from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.objects import Node, Service, SpecVersion, Task
from swarmbus.kit.model.port_responses import HttpResult
from swarmbus.kit.model.status.transient import is_transient
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.operations.context import Context, fetch_cluster_time
from swarmbus.operations.stacks import list_stack_services
from swarmbus.releases.core.rollout.events import Observe, Probe, Snapshot
from swarmbus.releases.workflows.rollout import http_check

CACHE_PER_NODE_S: Final = 0.001
"""How long the list of nodes is reused, because listing thousands takes much of the leader's time."""
PROBES_MAX: Final = 8
"""The number of checks in progress. Each takes one of the user's exec sessions."""


class SnapshotReader:
    def __init__(self, context: Context, stack: str, owner: TaskOwner) -> None:
        self._context = context
        self._stack = stack
        self._owner = owner
        self._specs: dict[ServiceId, dict[int, SpecVersion | None]] = defaultdict(dict)
        self._nodes: dict[NodeId, Node] = {}
        self._nodes_at = -inf
        self._sessions = asyncio.Semaphore(PROBES_MAX)
        self._probes: dict[asyncio.Task[HttpResult | None], Probe] = {}

    def start_probe(self, probe: Probe) -> None:
        self._probes[self._owner.spawn(probe.task_id, self._run_probe(probe))] = probe

    async def _run_probe(self, probe: Probe) -> HttpResult | None:
        async with self._sessions:
            with suppress(SwarmError):
                return await http_check.check_port(self._context.client, probe)
        return None

    async def read(self, request: Observe) -> Snapshot:
        if self._probes:
            await asyncio.wait(self._probes, timeout=request.pause_s)
        else:
            await asyncio.sleep(request.pause_s)
        # Collect the results first, so that the tasks in the snapshot are at least as recent.
        results = tuple((self._probes.pop(each), each.result()) for each in tuple(self._probes) if each.done())
        at = await _fetch_time(self._context)
        nodes = await self._list_nodes() if request.with_nodes else None
        services = {each.name: each for each in await list_stack_services(self._context, self._stack)}
        observed = [each for name, each in services.items() if name in request.with_tasks]
        tasks = await self._list_tasks(observed)
        return Snapshot(
            at=at,
            services=services,
            tasks={each.name: tuple(tasks[each.id]) for each in observed},
            specs={each.name: tuple(filter(None, self._specs[each.id].values())) for each in observed},
            diagnoses={
                each.name: await self._diagnose(each) for each in observed if each.name in request.with_diagnosis
            },
            nodes=nodes,
            results=results,
        )

    async def _list_nodes(self) -> dict[NodeId, Node]:
        now = self._context.clock.monotonic()
        if now >= self._nodes_at + CACHE_PER_NODE_S * len(self._nodes):
            self._nodes, self._nodes_at = (
                {each.id: each for each in await self._context.client.nodes.list(stale=True)},
                now,
            )
        return self._nodes

    async def _diagnose(self, service: Service) -> WhyReply:
        try:
            return await self._context.client.why(service.id)
        except SwarmError as error:
            if is_transient(error):
                raise
            return WhyReply(noun="service", name=service.name)  # It was removed.

    async def _list_tasks(self, services: Sequence[Service]) -> dict[ServiceId, list[Task]]:
        """Return the tasks of services, and fetch the templates that are needed to compare them with the services."""
        client, found = self._context.client, defaultdict[ServiceId, list[Task]](list)
        if services:
            for task in await client.tasks.list(Filters(service_ids=tuple(each.id for each in services))):
                found[task.service_id].append(task)
        for service in services:
            known, versions = self._specs[service.id], {each.spec_version for each in found[service.id]}
            if missing := versions - {service.spec_version} - known.keys():
                listed = await client.tasks.list_with_specs(Filters(service_ids=(service.id,)))
                known |= dict.fromkeys(missing) | {each.version: each for each in listed.specs}
        return found


async def _fetch_time(context: Context) -> float:
    """Return the time by the clock that stamps tasks. It follows a change of the host's clock only slowly."""
    return context.clock.wall() if RUNS_ON_LEADER.get() else await fetch_cluster_time(context)
