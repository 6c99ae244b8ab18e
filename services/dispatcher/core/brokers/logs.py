"""The log broker. It forwards a user's log subscription to nodes through their agent sessions, and returns their log
lines.

There is one broker per leadership term. A node that is disconnected gets the request when it reconnects, and lines that
it already sent aren't repeated. A node that stays unavailable is reported as missing, and never blocks the other nodes.

With ``follow``, a subscription includes new tasks and lasts until the user disconnects. Otherwise, it finishes when
every queried node has sent its logs. ``removed_logs.py`` adds the logs of tasks that are no longer in the store.
"""

from __future__ import annotations

from collections.abc import Container, Iterable

from msgspec import Struct, field
from msgspec.structs import replace

from swarmbus.dispatcher.core.brokers.removed_logs import SEARCH_SUFFIX, LogPermission, RemovedTaskSearch
from swarmbus.kit.errors import InvalidArgument, NotFound, PermissionDenied
from swarmbus.kit.messages.log_cursor import LogCursor
from swarmbus.kit.messages.logs import (
    LogBatch,
    LogLine,
    LogRequest,
    PublishLogs,
    SubscribeLogs,
    build_slow_pattern_error,
    format_request_source,
)
from swarmbus.kit.model.ids import NodeId, ServiceId, SubscriptionId, TaskId
from swarmbus.kit.model.liveness import is_node_up
from swarmbus.kit.model.objects import Node, Task
from swarmbus.kit.model.states import UNREACHABLE_STATES, NodeState, TaskState
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.view import StoreView, get_node_name

NodeLogRequest = tuple[NodeId, LogRequest]
"""A node, and the request to send to it."""


class _Subscription(Struct):
    request: SubscribeLogs
    can_read: LogPermission | None
    requested: dict[NodeId, dict[TaskId, None]] = field(default_factory=dict)
    waiting: dict[NodeId, None] = field(default_factory=dict)
    """The queried nodes that haven't finished sending their logs."""
    missing: dict[NodeId, None] = field(default_factory=dict)
    """Nodes that couldn't respond and haven't been reported to the user yet."""
    reported: set[NodeId] = field(default_factory=set)
    cursor: LogCursor = field(default_factory=LogCursor)
    search: RemovedTaskSearch | None = None
    unsearched: list[NodeId] = field(default_factory=list)
    """Nodes that couldn't be searched for removed tasks and haven't been reported to the user yet."""
    is_pattern_slow: bool = False


def get_user_subscription_id(node_subscription_id: SubscriptionId) -> SubscriptionId:
    """Return the subscription that a node's batch belongs to."""
    return SubscriptionId(node_subscription_id.removesuffix(SEARCH_SUFFIX))


class LogBroker:
    """All log subscriptions of one leadership term."""

    def __init__(self) -> None:
        self._subscriptions: dict[SubscriptionId, _Subscription] = {}

    def subscribe(
        self,
        view: StoreView,
        subscription_id: SubscriptionId,
        request: SubscribeLogs,
        can_read: LogPermission | None = None,
    ) -> list[NodeLogRequest]:
        """Start a subscription and return the requests to send. Raises NotFound if a selected object doesn't exist.

        The logs that the user can't read are omitted. Raises PermissionDenied if the request selects only those.
        """
        _validate_log_selector(view, request)
        selector = request.selector
        named = {*selector.service_ids, *(view.tasks[each].service_id for each in selector.task_ids)}
        if can_read and named and not (selector.node_ids or selector.removed_refs or any(map(can_read, named))):
            raise PermissionDenied(
                "this log can contain stored data, so only users who can run commands in its tasks can read it: "
                "ask an admin"
            )
        subscription = _Subscription(request=request, can_read=can_read)
        self._subscriptions[subscription_id] = subscription
        if request.options.requests:
            for each in view.nodes.values():
                if is_node_up(each):
                    self._add_gateway(subscription_id, each.id)
        else:
            for task in _selected_tasks(view, request):
                self._add_task(subscription, task)
        for node in subscription.requested:
            if _is_node_unavailable(view.nodes.get(node), request):
                self._mark_node_unavailable(subscription, node)
        return [
            (node, self._build_log_request(subscription_id, subscription, tasks))
            for node, tasks in subscription.requested.items()
        ]

    def list_request_services(self, subscription_id: SubscriptionId) -> list[ServiceId]:
        """Return the selected services whose requests the user may read."""
        subscription = self._subscriptions[subscription_id]
        selected, can_read = subscription.request.selector.service_ids, subscription.can_read
        return [each for each in dict.fromkeys(selected) if can_read is None or can_read(each)]

    def _add_gateway(self, subscription_id: SubscriptionId, node: NodeId) -> None:
        subscription = self._subscriptions[subscription_id]
        if sources := [format_request_source(each, node) for each in self.list_request_services(subscription_id)]:
            subscription.requested[node], subscription.waiting[node] = dict.fromkeys(sources), None

    def search_removed_tasks(
        self, view: StoreView, subscription_id: SubscriptionId, connected: Container[NodeId]
    ) -> list[NodeLogRequest]:
        """Start the search for the removed tasks of a new subscription, and return the requests to send."""
        subscription = self._subscriptions[subscription_id]
        if not subscription.request.selector.include_removed:
            return []
        search = subscription.search = RemovedTaskSearch(
            view, subscription_id, subscription.request, subscription.requested, subscription.can_read
        )
        for node in tuple(search.waiting):
            if node not in connected and node not in subscription.waiting:
                self._abandon_search(subscription, node)
        return list(search.waiting.items())

    def unsubscribe(self, subscription_id: SubscriptionId) -> list[NodeLogRequest]:
        """Remove a finished or canceled subscription, and return close requests for the nodes that are still sending."""
        subscription = self._subscriptions.pop(subscription_id, None)
        if subscription is None:
            return []
        closing = LogRequest(subscription_id=subscription_id, closed=True)
        requests = [(node, closing) for node in subscription.waiting]
        if (search := subscription.search) is not None:
            requests += [(node, replace(closing, subscription_id=search.id)) for node in search.waiting]
        return requests

    def publish(self, node: NodeId, batch: PublishLogs) -> tuple[LogLine, ...]:
        """Process a batch from a node and return the lines for the user.

        Raises NotFound if the subscription is closed. Raises PermissionDenied if the node wasn't queried or sends
        another node's lines.
        """
        subscription = self._subscriptions.get(get_user_subscription_id(batch.subscription_id))
        if subscription is None:
            raise NotFound(f"log subscription {batch.subscription_id} is closed")
        if subscription.search is not None and batch.subscription_id == subscription.search.id:
            lines = subscription.search.publish(node, batch)
            subscription.is_pattern_slow |= batch.is_pattern_slow
            if batch.error:
                self._report_missing_node(subscription, node)
            return lines
        if node not in subscription.requested or any(line.node_id != node for line in batch.lines):
            raise PermissionDenied(f"node {node} sent log lines that the subscription did not request")
        subscription.is_pattern_slow |= batch.is_pattern_slow
        if batch.error:
            self._mark_node_unavailable(subscription, node)
        elif batch.done:
            subscription.waiting.pop(node, None)
        return subscription.cursor.filter_new_lines(batch.lines)

    def on_node_connected(self, node: NodeId) -> list[LogRequest]:
        """Return the requests to send to a node that has opened a session."""
        requests: list[LogRequest] = []
        for subscription_id, subscription in self._subscriptions.items():
            if subscription.search is not None:
                requests += subscription.search.resume(node)
            if subscription.request.options.requests and subscription.request.options.follow:
                self._add_gateway(subscription_id, node)
            tasks = subscription.requested.get(node)
            if tasks and (subscription.request.options.follow or node in subscription.waiting):
                subscription.waiting[node] = None
                request = self._build_log_request(subscription_id, subscription, tasks)
                requests.append(
                    replace(request, options=subscription.cursor.build_resume_options(request.options, tasks))
                )
        return requests

    def on_store_event(self, event: ObjectChangeEvent) -> list[NodeLogRequest]:
        """Process a store event, and return log requests for newly assigned tasks that match a ``follow`` subscription.

        Deleted tasks are dropped, and unavailable nodes are marked as missing.
        """
        task = event.object
        if isinstance(task, Node):
            self._on_node_change(task.id, task if event.new is not None else None)
        if not isinstance(task, Task) or task.node_id is None:
            return []
        requested: list[NodeLogRequest] = []
        for subscription_id, subscription in self._subscriptions.items():
            known = subscription.requested.get(task.node_id, {})
            if event.new is None:
                known.pop(task.id, None)
                subscription.cursor.remove(task.id)
            elif (
                subscription.request.options.follow
                and not subscription.request.options.requests
                and task.id not in known
                and _matches_selector(subscription.request, task)
            ):
                self._add_task(subscription, task)
                fresh = subscription.requested.get(task.node_id, {})
                if task.id in fresh and task.node_id in subscription.waiting:
                    # Request all lines of a task that was created after the subscription started, including the lines
                    # that it writes before the node starts reading.
                    options = replace(subscription.request.options, tail=-1, grep_tail=-1)
                    request = LogRequest(subscription_id=subscription_id, task_ids=(task.id,), options=options)
                    requested.append((task.node_id, request))
        return requested

    def _on_node_change(self, node_id: NodeId, node: Node | None) -> None:
        for subscription in self._subscriptions.values():
            if node_id in subscription.waiting and _is_node_unavailable(node, subscription.request):
                self._mark_node_unavailable(subscription, node_id)
            if node is None or node.status.state in UNREACHABLE_STATES:
                self._abandon_search(subscription, node_id)

    def pop_notices(self, view: StoreView, subscription_id: SubscriptionId) -> LogBatch:
        """Return a batch without lines that has the unreported results. Raises InvalidArgument for a slow pattern."""
        subscription = self._subscriptions[subscription_id]
        if subscription.is_pattern_slow:
            raise build_slow_pattern_error()
        unsearched, subscription.unsearched = subscription.unsearched, []
        return LogBatch(
            missing=self.pop_unavailable_nodes(view, subscription_id),
            unsearched=tuple(sorted(get_node_name(view, node) for node in unsearched)),
            found_refs=() if subscription.search is None else subscription.search.pop_found_refs(),
        )

    def pop_unavailable_nodes(self, view: StoreView, subscription_id: SubscriptionId) -> tuple[str, ...]:
        """Return the names of nodes that couldn't respond and haven't been reported yet."""
        subscription = self._subscriptions.get(subscription_id)
        if subscription is None:
            return ()
        missing, subscription.missing = subscription.missing, {}
        return tuple(sorted(get_node_name(view, node) for node in missing))

    def is_finished(self, subscription_id: SubscriptionId) -> bool:
        """Return whether the subscription has received all its lines."""
        subscription = self._subscriptions.get(subscription_id)
        if subscription is None:
            return True
        is_searching = subscription.search is not None and bool(subscription.search.waiting)
        return not (subscription.request.options.follow or subscription.waiting or is_searching)

    def _add_task(self, subscription: _Subscription, task: Task) -> None:
        if subscription.can_read and not subscription.can_read(task.service_id):
            return
        if task.node_id is not None and task.status.state >= TaskState.ASSIGNED:
            subscription.requested.setdefault(task.node_id, {})[task.id] = None
            subscription.waiting[task.node_id] = None

    def _mark_node_unavailable(self, subscription: _Subscription, node: NodeId) -> None:
        subscription.waiting.pop(node, None)
        self._report_missing_node(subscription, node)

    def _abandon_search(self, subscription: _Subscription, node: NodeId) -> None:
        was_waiting = subscription.search is not None and subscription.search.waiting.pop(node, None) is not None
        if was_waiting and node not in subscription.reported:
            subscription.unsearched.append(node)

    def _report_missing_node(self, subscription: _Subscription, node: NodeId) -> None:
        if node not in subscription.reported:
            subscription.missing[node] = None
            subscription.reported.add(node)

    def _build_log_request(
        self, subscription_id: SubscriptionId, subscription: _Subscription, tasks: Iterable[TaskId]
    ) -> LogRequest:
        return LogRequest(subscription_id=subscription_id, task_ids=tuple(tasks), options=subscription.request.options)


def _is_node_unavailable(node: Node | None, request: SubscribeLogs) -> bool:
    """Return whether a subscription should stop waiting for a node.

    With ``follow``, the subscription keeps waiting for a node that is only restarting.
    """
    unavailable = {NodeState.DOWN} if request.options.follow else UNREACHABLE_STATES
    return node is None or node.status.state in unavailable


def _validate_log_selector(view: StoreView, request: SubscribeLogs) -> None:
    selector = request.selector
    if request.options.requests and (selector.task_ids or selector.node_ids or selector.include_removed):
        raise InvalidArgument.at("selector", "must have only existing services for a request log")
    for noun, ids, known in (
        ("service", selector.service_ids, view.services),
        ("task", selector.task_ids, view.tasks),
        ("node", selector.node_ids, view.nodes),
    ):
        for each in ids:
            if each not in known:
                raise NotFound(f"there is no {noun} {each!r}")


def _selected_tasks(view: StoreView, request: SubscribeLogs) -> list[Task]:
    selector = request.selector
    chosen: dict[TaskId, Task] = {}
    for service in selector.service_ids:
        chosen |= view.tasks_of_service(service)
    for node in selector.node_ids:
        chosen |= view.tasks_of_node(node)
    for task in selector.task_ids:
        chosen[task] = view.tasks[task]
    return list(chosen.values())


def _matches_selector(request: SubscribeLogs, task: Task) -> bool:
    selector = request.selector
    return task.service_id in selector.service_ids or task.id in selector.task_ids or task.node_id in selector.node_ids
