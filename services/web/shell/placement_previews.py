"""Reads the cluster state for previews of placement, and serves the preview of a change to a node's labels."""

from __future__ import annotations

from aiohttp import web

from swarmbus.client.client import Client
from swarmbus.kit.errors import FailedPrecondition, reject
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.validation.validate import validate_node_spec
from swarmbus.spec.json import read_object_strictly
from swarmbus.web.core import placement_preview
from swarmbus.web.core.placement_preview import PlacementState
from swarmbus.web.shell.context import HandlerContext, get_by_ref, json_response, read_json_body


class PlacementPreviews:
    def __init__(self, context: HandlerContext) -> None:
        self._context = context

    async def list_service_warnings(
        self, request: web.Request, service: Service | None, spec: ServiceSpec
    ) -> tuple[str, ...]:
        # A user who is limited to stacks can't see the labels and resources of nodes, so no node would match.
        if self._context.require_caller(request).stacks or not placement_preview.restricts_placement(spec):
            return ()
        client = self._context.client
        if placement_preview.has_reservations(spec.task):
            state = await _fetch_state(client)
        else:  # A preview runs after each edit, so it lists all tasks only if it needs their reservations.
            state = PlacementState(nodes=await client.nodes.list())
        return tuple(placement_preview.iter_placement_warnings(state, None if service is None else service.id, spec))

    async def preview_node_labels(self, request: web.Request) -> web.StreamResponse:
        """Return the effects of replacing a node's labels ``before`` with ``after``, without applying the change."""
        client = self._context.client
        with read_object_strictly(await read_json_body(request)) as body:
            before, after = body.get_str_map("before"), body.get_str_map("after")
        old = await get_by_ref("node", request.match_info["ref"], client.nodes.get)
        if old.spec.annotations.labels != before:
            raise FailedPrecondition(f"the labels of {old.name} have changed since you opened them: reload them")
        new = placement_preview.with_labels(old, after)
        reject(validate_node_spec(new.spec))
        effects, warnings = placement_preview.describe_label_change(
            await _fetch_state(client), await client.services.list(), old, new
        )
        return json_response({"effects": effects, "warnings": warnings})


async def _fetch_state(client: Client) -> PlacementState:
    scheduling, found = (await client.clusters.get()).spec.scheduling, await client.tasks.list_with_specs()
    return PlacementState(
        nodes=await client.nodes.list(),
        tasks=found.tasks,
        versions=found.specs,
        volumes=[each.volume for each in await client.volumes.list_local()],
        cpu_overcommit=scheduling.cpu_overcommit,
        memory_overcommit=scheduling.memory_overcommit,
    )
