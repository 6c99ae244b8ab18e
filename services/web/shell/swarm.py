"""Handlers for the ``/swarm`` and ``/nodes`` endpoints."""

from __future__ import annotations

from aiohttp import web

from swarmbus.kit.errors import Conflict, FailedPrecondition, Unimplemented
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.objects import Node, RootCa
from swarmbus.web.core import errors, to_docker
from swarmbus.web.core.errors import WrongNodeStateError
from swarmbus.web.core.filters import get_bool_filter, matches_any, matches_labels, matches_prefix, parse_filters
from swarmbus.web.core.from_docker import parse_node_spec, parse_swarm_spec
from swarmbus.web.shell.context import (
    HandlerContext,
    empty_response,
    get_by_ref,
    json_response,
    parse_bool_query_param,
    parse_object_version,
    read_json_body,
)
from swarmbus.web.shell.spec_version_cache import SpecVersionCache

NODE_FILTERS = ("archived", "id", "label", "node.label", "membership", "name", "role")


class SwarmHandlers:
    def __init__(self, context: HandlerContext) -> None:
        self._context = context

    async def inspect(self, request: web.Request) -> web.StreamResponse:
        cluster = await self._context.client.clusters.get()
        return json_response(
            to_docker.swarm_to_json(cluster, self._context.overlay_port, tokens=self._context.has_write_access(request))
        )

    async def update(self, request: web.Request) -> web.StreamResponse:
        clusters = self._context.client.clusters
        version = parse_object_version(request)
        cluster = await clusters.get()
        if cluster.meta.version != version:
            raise Conflict(errors.OUT_OF_SEQUENCE)
        rotates, body = parse_bool_query_param(request, "rotateManagerUnlockKey"), await read_json_body(request)
        spec = parse_swarm_spec(body, cluster.spec)
        await clusters.put(
            version,
            spec,
            rotate_worker=parse_bool_query_param(request, "rotateWorkerToken"),
            rotate_manager=parse_bool_query_param(request, "rotateManagerToken"),
            # Only an explicit ``AutoLockManagers: false`` changes this setting.
            disable_autolock=cluster.spec.auto_lock_managers and not spec.auto_lock_managers,
        )
        if rotates:
            await clusters.rotate_unlock_key()
        return empty_response()

    async def init(self, request: web.Request) -> web.StreamResponse:
        """Reject the request: the supervisor creates or joins a cluster before this process starts."""
        raise errors.make_already_in_swarm_error(str(self._context.state_dir), "supervisor up")

    async def reject_join(self, request: web.Request) -> web.StreamResponse:
        """Reject the request: a host joins a cluster through its supervisor."""
        remote_addrs = (await read_json_body(request)).get("RemoteAddrs")
        address = remote_addrs[0] if isinstance(remote_addrs, list) and remote_addrs else "HOST:PORT"
        raise errors.make_already_in_swarm_error(
            str(self._context.state_dir), f"supervisor up --join-addr {address} --join-token TOKEN"
        )

    async def reject_leave(self, request: web.Request) -> web.StreamResponse:
        """Reject the request: an HTTP client can't make the node leave."""
        raise Unimplemented(
            f"to leave the cluster, run `supervisor leave --state-dir {self._context.state_dir}` on the node's host"
        )

    async def get_unlock_key(self, request: web.Request) -> web.StreamResponse:
        """Return the unlock key, which is empty unless autolock is on."""
        self._context.require_write_access(request)
        return json_response({"UnlockKey": await self._context.client.clusters.unlock_key()})

    async def reject_unlock(self, request: web.Request) -> web.StreamResponse:
        """Reject the request: a node that serves this API is already unlocked."""
        raise WrongNodeStateError("swarm is not locked")


class NodeHandlers:
    def __init__(self, context: HandlerContext) -> None:
        self._context = context
        self._spec_cache = SpecVersionCache()

    async def list(self, request: web.Request) -> web.StreamResponse:
        wanted = parse_filters(request.query.get("filters", ""), NODE_FILTERS)
        archived = get_bool_filter(wanted, "archived")
        nodes = await self._context.client.nodes.list(Filters(archived=archived is True))
        root = await self._fetch_root_ca()
        for node in nodes:
            self._spec_cache.record(node)
        return json_response(
            [
                to_docker.node_to_json(node, root)
                for node in nodes
                if node.status.archived is (archived is True)
                and matches_prefix(wanted, "id", node.id)
                and matches_prefix(wanted, "name", node.name)
                and matches_any(wanted, "role", node.role.value)
                and matches_any(wanted, "membership", node.spec.membership.value)
                and matches_labels(wanted, "label", node.description.engine.labels)
                and matches_labels(wanted, "node.label", node.spec.annotations.labels)
            ]
        )

    async def inspect(self, request: web.Request) -> web.StreamResponse:
        node = await self._get_node(request.match_info["ref"])
        self._spec_cache.record(node)
        return json_response(to_docker.node_to_json(node, await self._fetch_root_ca()))

    async def update(self, request: web.Request) -> web.StreamResponse:
        body = await read_json_body(request)

        async def write_node_spec(node: Node, version: int) -> None:
            await self._context.client.nodes.put(node.id, version, parse_node_spec(body, node.spec))

        await self._spec_cache.write(
            lambda: self._get_node(request.match_info["ref"]), parse_object_version(request), write_node_spec
        )
        return empty_response()

    async def remove(self, request: web.Request) -> web.StreamResponse:
        node = await self._get_node(request.match_info["ref"])
        try:
            await self._context.client.nodes.remove(node.id, force=parse_bool_query_param(request, "force"))
        except FailedPrecondition:
            if node.manager_status is not None:
                raise FailedPrecondition(
                    f"node {node.id} is a cluster manager and is a member of the raft cluster."
                    " It must be demoted to worker before removal"
                ) from None
            raise FailedPrecondition(f"node {node.id} is not down and can't be removed") from None
        return empty_response()

    async def _fetch_root_ca(self) -> RootCa:
        return (await self._context.client.clusters.get()).root_ca

    async def _get_node(self, ref: str) -> Node:
        return await get_by_ref("node", ref, self._context.client.nodes.get)
