"""Searches the nodes for the logs of removed tasks, as part of a log subscription.

The store has no record of where removed tasks ran, so every connected node is queried. The search is a separate request
that never follows, so it releases the node's resources as soon as the node has responded.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

from msgspec.structs import replace

from swarmbus.kit.errors import PermissionDenied
from swarmbus.kit.messages.log_cursor import LogCursor
from swarmbus.kit.messages.logs import LogLine, LogRequest, LogSelector, PublishLogs, RemovedLogSearch, SubscribeLogs
from swarmbus.kit.model.ids import NodeId, ServiceId, SubscriptionId, TaskId
from swarmbus.kit.model.objects import get_stack_name
from swarmbus.kit.model.stacks import may_access_stack
from swarmbus.kit.state.view import StoreView

SEARCH_SUFFIX = "-removed"
"""Appended to a subscription's ID in the requests of its search."""
LogPermission = Callable[[ServiceId], bool]
"""Returns whether a viewer or an operator may read a service's log."""


def list_nodes_to_search(view: StoreView, selector: LogSelector) -> list[NodeId]:
    if not selector.include_removed:
        return []
    if not selector.service_ids and not selector.removed_refs:
        return list(selector.node_ids)
    return [node.id for node in view.nodes.values() if not node.status.archived]


class RemovedTaskSearch:
    """The search of one subscription."""

    def __init__(
        self,
        view: StoreView,
        subscription_id: SubscriptionId,
        request: SubscribeLogs,
        requested: Mapping[NodeId, Collection[TaskId]],
        can_read: LogPermission | None,
    ) -> None:
        """``requested`` has the tasks whose logs the subscription requests directly."""
        selector = request.selector
        self.id = SubscriptionId(subscription_id + SEARCH_SUFFIX)
        search = RemovedLogSearch(
            service_ids=tuple(filter(can_read, selector.service_ids)),
            omits_private=can_read is not None,
            refs=(*selector.removed_refs, *(view.services[each].name for each in selector.service_ids)),
            stacks=selector.stacks,
        )
        self.waiting = {
            node: LogRequest(
                subscription_id=self.id,
                options=replace(request.options, follow=False),
                search=replace(
                    search, everything=node in selector.node_ids, except_tasks=tuple(requested.get(node, ()))
                ),
            )
            for node in list_nodes_to_search(view, selector)
        }
        """The request for each node that hasn't finished responding."""
        self._cursors = {node: LogCursor() for node in self.waiting}
        self._refs = frozenset(selector.removed_refs)
        self._found_refs: set[str] = set()
        self._hidden_services = frozenset(
            service.id
            for service in (view.services.values() if selector.stacks or can_read else ())
            if not may_access_stack(get_stack_name(service), selector.stacks) or (can_read and not can_read(service.id))
        )
        """While a service exists, its current stack determines who can read its logs, including the retained ones."""

    def publish(self, node: NodeId, batch: PublishLogs) -> tuple[LogLine, ...]:
        """Process a batch from a node and return the lines for the user. Raises PermissionDenied."""
        if node not in self._cursors or any(line.node_id != node for line in batch.lines):
            raise PermissionDenied(f"node {node} sent log lines that the subscription did not request")
        if batch.done:
            self.waiting.pop(node, None)
        self._found_refs |= self._refs.intersection(batch.found_refs)
        visible = (line for line in batch.lines if line.service_id not in self._hidden_services)
        return self._cursors[node].filter_new_lines(visible)

    def resume(self, node: NodeId) -> list[LogRequest]:
        """Return the request to repeat for a node that has reconnected. Lines that it already sent are dropped."""
        request = self.waiting.get(node)
        if request is None:
            return []
        return [replace(request, options=self._cursors[node].build_resume_options(request.options))]

    def pop_found_refs(self) -> tuple[str, ...]:
        found, self._found_refs = self._found_refs, set()
        return tuple(sorted(found))
