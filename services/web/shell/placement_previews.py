"""Reads the cluster state for previews of placement."""

from __future__ import annotations

from aiohttp import web

from swarmbus.client.client import Client
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.web.core import placement_preview
from swarmbus.web.core.placement_preview import PlacementState
from swarmbus.web.shell.context import HandlerContext


async def list_placement_warnings(
    context: HandlerContext, request: web.Request, service: Service | None, spec: ServiceSpec
) -> tuple[str, ...]:
    # A user who is limited to stacks can't see the labels and resources of nodes, so no node would match.
    if context.require_caller(request).stacks or not placement_preview.restricts_placement(spec):
        return ()
    if placement_preview.has_reservations(spec.task):
        state = await fetch_placement_state(context.client)
    else:  # A preview runs after each edit, so it lists all tasks only if it needs their reservations.
        state = PlacementState(nodes=await context.client.nodes.list())
    return tuple(placement_preview.iter_placement_warnings(state, None if service is None else service.id, spec))


async def fetch_placement_state(client: Client) -> PlacementState:
    scheduling, found = (await client.clusters.get()).spec.scheduling, await client.tasks.list_with_specs()
    return PlacementState(
        nodes=await client.nodes.list(),
        tasks=found.tasks,
        versions=found.specs,
        volumes=[each.volume for each in await client.volumes.list_local()],
        cpu_overcommit=scheduling.cpu_overcommit,
        memory_overcommit=scheduling.memory_overcommit,
    )
