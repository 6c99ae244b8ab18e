"""Forwards the requests of ``swarmctl node df`` to a node's agent. It runs only on the leader."""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.object_lookup import find_node
from swarmbus.dispatcher.shell.agents import AgentStreams
from swarmbus.dispatcher.shell.node_questions import NodeQuestionBroker
from swarmbus.kit.bus.api import Context
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.node_storage import (
    RESPONSE_TIMEOUT_S,
    NodeStorage,
    NodeStorageRequest,
    StorageQuestion,
    StorageResult,
)
from swarmbus.kit.model.objects import format_node_name
from swarmbus.kit.runtime.ids import IdSource
from swarmbus.kit.state.state import StoreState


class NodeStorageBroker(NodeQuestionBroker[StorageResult]):
    def __init__(self, state: StoreState, ids: IdSource, agents: AgentStreams) -> None:
        super().__init__("disk measurement", ids, agents)
        self._state = state

    async def measure(self, context: Context, request: NodeStorageRequest) -> NodeStorage:
        return await self._query_node(request.ref, prunes=False)

    async def prune(self, context: Context, request: NodeStorageRequest) -> NodeStorage:
        return await self._query_node(request.ref, prunes=True)

    async def _query_node(self, ref: str, *, prunes: bool) -> NodeStorage:
        node = find_node(self._state, ref)
        await self._agents.wait_for_session(node.id)
        failure = f"cannot {'prune' if prunes else 'measure'} the disks of node {format_node_name(node)}"
        if node.id not in self._agents.get_connected_nodes():
            raise FailedPrecondition(f"{failure}: it is down or disconnected")
        question = StorageQuestion(question_id=self._new_id(), prunes=prunes)
        reply = await self._send(node.id, question, RESPONSE_TIMEOUT_S)
        return replace(reply.storage, node_id=node.id, hostname=node.name)
