"""The client API for nodes. A ``ref`` is an ID, an exact name, or a unique ID prefix."""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from swarmbus.client.connection import ControlConnection, RetryBudget
from swarmbus.client.crud import Kind
from swarmbus.kit.messages import control
from swarmbus.kit.messages.host_usage import NODE_USAGE, NodeUsage, NodeUsageRequest
from swarmbus.kit.messages.method import Call
from swarmbus.kit.messages.node_storage import MEASURE_NODE, PRUNE_NODE, NodeStorage, NodeStorageRequest
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.specs import NodeSpec
from swarmbus.kit.model.states import Availability


class Nodes:
    """Lists, updates, and removes nodes. Available as ``client.nodes``."""

    def __init__(self, connection: ControlConnection) -> None:
        self._connection = connection
        self._all = Kind(connection, control.GET_NODE, lambda reply: reply.node)

    async def get(self, ref: str, *, stale: bool = False) -> Node:
        """Return one node; raises NotFound."""
        return await self._all.get(ref, stale=stale)

    async def list(self, filters: control.Filters = control.Filters(), *, stale: bool = False) -> tuple[Node, ...]:
        """Return nodes by hostname.

        >>> [node.description.hostname for node in await client.nodes.list()]  # doctest: +SKIP
        ['rack1-a', 'rack1-b']
        """
        request = control.ListRequest(filters=filters, stale=stale)
        return (await self._connection.call(control.LIST_NODES, request)).nodes

    async def get_image_copy_state(self, ref: str) -> control.ImageCopyState:
        """Return the progress of copying the images that only this node serves, or an empty string if there are none."""
        return (await self._connection.call(control.GET_NODE, control.GetRequest(ref=ref))).image_copies

    async def list_usage(self) -> tuple[NodeUsage, ...]:
        """Return the CPU, memory, and disk usage of each connected node's host, as of its last heartbeat.

        The result is empty for a user who is limited to certain stacks.
        """
        return (await self._connection.call(NODE_USAGE, NodeUsageRequest())).nodes

    async def measure_disks(self, ref: str) -> NodeStorage:
        """Return a node's disk usage by type. Raises FailedPrecondition if the node is down."""
        return await self._query_storage(MEASURE_NODE, ref)

    async def prune(self, ref: str) -> NodeStorage:
        """Delete a node's unneeded images and cached files, and measure its disks. Check the result's ``failures``."""
        return await self._query_storage(PRUNE_NODE, ref)

    async def _query_storage(self, method: Call[NodeStorageRequest, NodeStorage], ref: str) -> NodeStorage:
        # This read has the usual timeout, so that a cluster without a leader is reported promptly.
        request = NodeStorageRequest(ref=(await self.get(ref)).id)
        budget = RetryBudget(self._connection, method.timeout_s)
        return await self._connection.call(method, request, retry_budget=budget)

    async def update(self, ref: str, change: Callable[[NodeSpec], NodeSpec], *, force: bool = False) -> Node:
        """Update a node's spec: availability, labels, or desired role.

        Draining a node that a clustered service needs for its quorum raises FailedPrecondition unless ``force`` is set.
        """

        def build_request(node: Node) -> control.UpdateNodeRequest:
            spec = change(node.spec)
            return control.UpdateNodeRequest(node_id=node.id, version=node.meta.version, spec=spec, force=force)

        return await self._all.update(ref, control.UPDATE_NODE, build_request)

    async def put(self, node_id: NodeId, version: int, spec: NodeSpec) -> Node:
        """Replace a spec that was read at this version. Raises Conflict if the node has changed since."""
        request = control.UpdateNodeRequest(node_id=node_id, version=version, spec=spec)
        return await self._all.put(node_id, control.UPDATE_NODE, request)

    async def set_availability(self, ref: str, availability: Availability, *, force: bool = False) -> Node:
        """Set a node's availability: active (accepts tasks), pause (no new tasks), or drain (tasks move to other
        nodes).
        """
        return await self.update(ref, lambda spec: replace(spec, availability=availability), force=force)

    async def remove(self, ref: str, *, force: bool = False) -> Node:
        """Remove a node and return its last state.

        Removing a READY node raises FailedPrecondition unless ``force`` is set.
        """
        return await self._all.remove(
            ref, control.REMOVE_NODE, lambda node: control.RemoveNodeRequest(node_id=node.id, force=force)
        )
