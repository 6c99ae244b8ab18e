"""Sends questions on the session streams of nodes, and matches the nodes' replies to them."""

from __future__ import annotations

import asyncio

from swarmbus.dispatcher.shell.agents import AgentStreams
from swarmbus.kit.bus.api import Context
from swarmbus.kit.errors import FailedPrecondition, NotFound, ResourceExhausted, SwarmError
from swarmbus.kit.messages.images import ImageQuestion, ImageResult
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.messages.node_storage import StorageQuestion, StorageResult
from swarmbus.kit.model.ids import NodeId, QuestionId
from swarmbus.kit.runtime.ids import IdSource

QUESTIONS_MAX = 768
"""The maximum number of concurrent questions of one kind. Further ones are rejected."""


class NodeQuestionBroker[ReplyT: ImageResult | StorageResult]:
    def __init__(self, subject: str, ids: IdSource, agents: AgentStreams) -> None:
        """``subject`` names a question in errors."""
        self._subject = subject
        self._ids = ids
        self._agents = agents
        self._pending: dict[QuestionId, tuple[NodeId, asyncio.Future[ReplyT]]] = {}

    def _new_id(self) -> QuestionId:
        return QuestionId(self._ids.new("question"))

    async def _send(self, node: NodeId, question: ImageQuestion | StorageQuestion, timeout_s: float) -> ReplyT:
        if len(self._pending) >= QUESTIONS_MAX:
            raise ResourceExhausted(f"too many concurrent {self._subject}s: the limit is {QUESTIONS_MAX}")
        reply_future: asyncio.Future[ReplyT] = asyncio.get_running_loop().create_future()
        self._pending[question.question_id] = node, reply_future
        try:
            self._agents.send_request(node, question)
            async with asyncio.timeout(timeout_s):
                return await reply_future
        except TimeoutError:
            raise FailedPrecondition(
                f"node {node} did not respond to the {self._subject} within {timeout_s:g} s"
            ) from None
        finally:
            del self._pending[question.question_id]

    async def receive_reply(self, context: Context, reply: ReplyT) -> Empty:
        """Process a node's reply. Raises NotFound if the question wasn't sent to that node or has timed out."""
        node, reply_future = self._pending.get(reply.question_id, (None, None))
        if reply_future is None or node != context.caller.node_id:
            raise NotFound(f"received a reply to {self._subject} {reply.question_id!r}, which is not pending")
        if not reply_future.done():
            reply_future.set_result(reply)
        return Empty()

    def on_node_disconnected(self, node: NodeId) -> None:
        self._fail_pending(FailedPrecondition(f"node {node} lost its session"), node)

    def close(self, error: SwarmError) -> None:
        """Fail all pending questions."""
        self._fail_pending(error, None)

    def _fail_pending(self, error: SwarmError, node: NodeId | None) -> None:
        for queried_node, reply_future in self._pending.values():
            if node in {None, queried_node} and not reply_future.done():
                reply_future.set_exception(type(error)(error.message, error.details))
