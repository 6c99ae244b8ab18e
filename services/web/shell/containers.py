"""Handles the Docker Engine API requests for containers that are attached to cluster networks."""

from __future__ import annotations

import json
from http import HTTPStatus
from urllib.parse import quote

from aiohttp import web

from swarmbus.kit.errors import NotFound, SwarmError, Unavailable
from swarmbus.kit.model.networking.engine_names import NETWORK_PREFIX, NODE_LABEL
from swarmbus.kit.runtime.host.resolver import standalone_resolver_path
from swarmbus.spec.json import BadRequest, Json
from swarmbus.web.core import errors
from swarmbus.web.core.standalone_containers import (
    build_attach_request,
    build_attachment_labels,
    build_endpoint_settings,
    engine_create_request,
    engine_network_name,
    find_recorded_attachment,
    is_never_started,
    networks_of_container,
    task_if_last_network,
    with_cluster_network_names,
)
from swarmbus.web.shell.context import HandlerContext, json_response, read_json_body
from swarmbus.web.shell.engine import EngineProxy

CREATE_ONLY_HINT = "accepts containers only when they are created: recreate the container with docker run"


class ContainerHandlers:
    def __init__(self, context: HandlerContext) -> None:
        self._context = context

    async def create(self, request: web.Request) -> web.StreamResponse:
        """Create a container in the engine, with attachments to any cluster networks that it requests."""
        engine, wanted = self._context.require_engine(request), await read_json_body(request)
        names = [each for each in networks_of_container(wanted) if await engine.find_network(each) is None]
        if not names:
            return await engine.forward_request(request)
        try:
            return await self._create_on_cluster_networks(names, request, engine, wanted)
        except NotFound:
            # The cluster doesn't have the network either, so let the engine report the error.
            return await engine.forward_request(request)
        except SwarmError as error:
            status, text = errors.to_http_error(error)
            return json_response({"message": f"Could not attach to network {', '.join(names)}: {text}"}, status=status)

    async def _create_on_cluster_networks(
        self, names: list[str], request: web.Request, engine: EngineProxy, wanted: Json
    ) -> web.StreamResponse:
        containers, facts = self._context.attachments, self._context.node_facts
        admitted = await containers.request_attachments(
            build_attach_request(wanted, request.query.get("name", ""), names)
        )
        attachments = dict(zip(names, admitted.places, strict=True))
        labels = {**build_attachment_labels(admitted), NODE_LABEL: facts.node_id}
        file = standalone_resolver_path(self._context.state_dir, admitted.task_id)
        create_request = engine_create_request(wanted, attachments, labels, str(file) if file.exists() else "")
        try:
            response = await engine.forward_request(request, new_body=create_request)
        except Unavailable:
            await containers.release_attachments(admitted.task_id)
            raise
        # Release the attachments if creation failed. The image may be missing, in which case the client pulls it and
        # retries.
        if response.status >= HTTPStatus.BAD_REQUEST:
            await containers.release_attachments(admitted.task_id)
            return response
        created = json.loads(response.text or "{}")
        return json_response(
            {**created, "Warnings": [*(created.get("Warnings") or ()), *admitted.warnings]}, status=response.status
        )

    async def inspect(self, request: web.Request) -> web.StreamResponse:
        """Inspect a container in the engine, and substitute the cluster's names for its networks."""
        engine = self._context.require_engine(request)
        response = await engine.forward_request(request)
        if response.status != HTTPStatus.OK or NETWORK_PREFIX not in (response.text or ""):
            return response
        return json_response(
            with_cluster_network_names(json.loads(response.text or ""), await engine.request_json("/networks") or ())
        )

    async def connect_network(self, request: web.Request) -> web.StreamResponse:
        """Connect a container to an engine network, or reconnect a new container to one of its cluster networks.

        Reconnecting is supported because Compose disconnects and reconnects containers before it starts them. Other
        containers can't join a cluster network after creation, because they resolve names through their engine, which
        doesn't know the cluster's names.
        """
        engine, wanted = self._context.require_engine(request), await read_json_body(request)
        ref = request.match_info["ref"]
        if await engine.find_network(ref) is not None:
            return await engine.forward_request(request)
        engine_name = engine_network_name(ref, await engine.request_json("/networks") or ())
        container = await _inspect_requested_container(engine, wanted)
        attachment = (
            find_recorded_attachment(engine_name, container)
            if engine_name and container and is_never_started(container)
            else None
        )
        if attachment is not None:
            body = {**wanted, "EndpointConfig": build_endpoint_settings(attachment, wanted.get("EndpointConfig"))}
            return await engine.forward_request(request, new_body=body, path=f"/networks/{engine_name}/connect")
        if engine_name or ref in await self._cluster_network_refs():
            raise BadRequest(f"network {ref} is a cluster network, which {CREATE_ONLY_HINT} --network {ref}")
        if not self._context.is_manager:
            raise NotFound(
                f"network {ref} not found on this node; if it is a cluster network, it {CREATE_ONLY_HINT} --network {ref}"
            )
        return await engine.forward_request(request)

    async def disconnect_network(self, request: web.Request) -> web.StreamResponse:
        """Disconnect a container from an engine network or a cluster network."""
        engine, wanted = self._context.require_engine(request), await read_json_body(request)
        ref = request.match_info["ref"]
        engine_name = (
            ""
            if await engine.find_network(ref)
            else engine_network_name(ref, await engine.request_json("/networks") or ())
        )
        if not engine_name:
            return await engine.forward_request(request)
        before = await _inspect_requested_container(engine, wanted)
        response = await engine.forward_request(request, path=f"/networks/{engine_name}/disconnect")
        if before is not None and not is_never_started(before) and response.status < HTTPStatus.BAD_REQUEST:
            task_id = task_if_last_network(engine_name, before)
            if task_id:
                await self._context.attachments.release_attachments(task_id)
        return response

    async def _cluster_network_refs(self) -> set[str]:
        """Return the names and IDs of the cluster's networks. Empty on a worker."""
        known = await self._context.client.networks.list() if self._context.is_manager else ()
        return {ref for each in known for ref in (each.id, each.spec.annotations.name)}


async def _inspect_requested_container(engine: EngineProxy, wanted: Json) -> Json | None:
    """Return the engine's description of the container that a network request names."""
    found: Json | None = await engine.request_json(
        f"/containers/{quote(str(wanted.get('Container') or ''), safe='')}/json"
    )
    return found
