"""Serves log subscriptions on the leader: it receives batches of lines from agents, and streams them to users.

The logic is in ``core/brokers/logs.py``.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import AsyncExitStack
from functools import cache

from msgspec.structs import replace

from swarmbus.dispatcher.core.brokers.logs import LogBroker, NodeLogRequest, get_user_subscription_id
from swarmbus.dispatcher.core.brokers.removed_logs import list_nodes_to_search
from swarmbus.dispatcher.core.permissions.check import PermissionCheck
from swarmbus.dispatcher.core.permissions.users import find_user
from swarmbus.dispatcher.shell.agents import AgentStreams
from swarmbus.dispatcher.shell.request_recording import RequestRecording
from swarmbus.dispatcher.shell.routing import RoutingTablePublisher
from swarmbus.dispatcher.shell.stream_signals import StreamSignal, StreamSignalGroup, wait_for_buffer_space
from swarmbus.kit.bus.api import Context
from swarmbus.kit.messages.logs import LogBatch, LogLine, LogRequest, PublishLogs, SubscribeLogs
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.model.ids import NodeId, SubscriptionId
from swarmbus.kit.runtime.ids import IdSource
from swarmbus.kit.state.state import ObjectChangeEvent, StoreState

LINES_MAX = 4096
"""The number of lines buffered per user. A node that sends more is blocked until the user reads some."""


class _LogLineBuffer:
    """The buffered lines for one user."""

    def __init__(self, wake_up: StreamSignal) -> None:
        self.wake_up = wake_up
        self.lines: deque[LogLine] = deque()
        self.has_space = asyncio.Event()
        self.has_space.set()

    def put(self, lines: Sequence[LogLine]) -> None:
        self.lines.extend(lines)
        if len(self.lines) >= LINES_MAX:
            self.has_space.clear()
        self.wake_up.notify()

    def pop_all(self) -> tuple[LogLine, ...]:
        lines = tuple(self.lines)
        self.lines.clear()
        self.has_space.set()
        return lines


class LogStreams:
    """All log subscriptions of one leadership term."""

    def __init__(self, state: StoreState, ids: IdSource, agents: AgentStreams, routing: RoutingTablePublisher) -> None:
        self._state = state
        self._ids = ids
        self._agents = agents
        self._broker = LogBroker()
        self.recording = RequestRecording(routing)
        self.wake_ups = StreamSignalGroup()
        self._outboxes: dict[SubscriptionId, _LogLineBuffer] = {}

    async def subscribe(self, context: Context, request: SubscribeLogs) -> AsyncIterator[LogBatch]:
        """Yield log lines to a user until the subscription finishes."""
        broker, user = self._broker, find_user(self._state, context.caller.addr)
        # Each service gets a new check, because a check remembers which services were protected when it was made.
        can_read = None if user is None else cache(lambda each: PermissionCheck(user, self._state).can_read_log(each))
        absent = set(list_nodes_to_search(self._state, request.selector)) - self._agents.get_connected_nodes()
        await asyncio.gather(*map(self._agents.wait_for_session, sorted(absent)))
        subscription = SubscriptionId(self._ids.new("subscription"))
        outbox = _LogLineBuffer(self.wake_ups.add())
        cleanup = AsyncExitStack()
        try:
            requests = broker.subscribe(self._state, subscription, request, can_read)
            requests += broker.search_removed_tasks(self._state, subscription, self._agents.get_connected_nodes())
            self._outboxes[subscription] = outbox
            self._send_requests(requests)
            if request.options.requests:
                recording = self.recording.record(broker.list_request_services(subscription))
                yield LogBatch(recording="started" if await cleanup.enter_async_context(recording) else "continued")
            while True:
                batch = replace(broker.pop_notices(self._state, subscription), lines=outbox.pop_all())
                if batch != LogBatch():
                    yield batch
                    continue
                if broker.is_finished(subscription):
                    return
                await outbox.wake_up.wait()
        finally:
            self.wake_ups.remove(outbox.wake_up)
            self._outboxes.pop(subscription, None)
            outbox.has_space.set()
            self._send_requests(broker.unsubscribe(subscription))
            await cleanup.aclose()

    async def publish(self, context: Context, batch: PublishLogs) -> Empty:
        outbox = self._outboxes.get(get_user_subscription_id(batch.subscription_id))
        if outbox is not None and batch.lines:
            await wait_for_buffer_space(outbox.has_space, context, retry_ms=200)
        lines = self._broker.publish(NodeId(context.caller.node_id), batch)
        if outbox is not None:
            outbox.put(lines)
        return Empty()

    def on_node_connected(self, node: NodeId) -> list[LogRequest]:
        """Return the requests to send to a node that has opened a session."""
        return self._broker.on_node_connected(node)

    def on_store_events(self, events: Sequence[ObjectChangeEvent]) -> None:
        """Process store events, so that ``follow`` subscriptions get the logs of new tasks."""
        if self._outboxes:
            for event in events:
                self._send_requests(self._broker.on_store_event(event))
            self.wake_ups.notify()

    def _send_requests(self, requests: Iterable[NodeLogRequest]) -> None:
        for node, request in requests:
            self._agents.send_request(node, request)
