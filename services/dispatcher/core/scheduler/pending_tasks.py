"""Tracks the tasks that are waiting for a node. The scheduler updates this index from store events.

Tasks are indexed by their preassigned node if they have one, and otherwise by group (service and spec version).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain

from swarmbus.dispatcher.core.planning.slot_index import SLOTS_PER_SPAN
from swarmbus.dispatcher.core.scheduler.node_index.task_group import GroupKey
from swarmbus.kit.model.ids import NodeId, TaskId
from swarmbus.kit.model.objects import Task

_NO_TASKS: Mapping[TaskId, None] = {}
_NO_SPANS: Mapping[int, Mapping[TaskId, None]] = {}


def group_key(task: Task) -> GroupKey:
    return task.service_id, task.spec_version


class PendingTasks:
    """The tasks that aren't scheduled yet."""

    def __init__(self) -> None:
        self._groups: dict[GroupKey, dict[int, dict[TaskId, None]]] = {}
        """The tasks of each group, split across several dicts by slot number (see ``SLOTS_PER_SPAN``)."""
        self._preassigned: dict[TaskId, NodeId] = {}
        self._by_node: dict[NodeId, dict[TaskId, None]] = {}
        self._confirmable: dict[TaskId, NodeId] = {}

    def add(self, task: Task) -> bool:
        """Add a task. Return False if it is already pending."""
        if task.node_id is not None:
            if task.id in self._preassigned:
                return False
            self._preassigned[task.id] = self._confirmable[task.id] = task.node_id
            self._by_node.setdefault(task.node_id, {})[task.id] = None
            return True
        span = self._groups.setdefault(group_key(task), {}).setdefault(task.slot // SLOTS_PER_SPAN, {})
        if task.id in span:
            return False
        span[task.id] = None
        return True

    def add_all(self, key: GroupKey, tasks: Iterable[Task]) -> None:
        """Add a group's tasks that can run on any node."""
        spans = self._groups.setdefault(key, {})
        for task in tasks:
            spans.setdefault(task.slot // SLOTS_PER_SPAN, {})[task.id] = None

    def discard_all(self, key: GroupKey, tasks: Sequence[Task]) -> bool:
        """Remove a group's tasks that can run on any node. Return True if the group has no pending tasks left."""
        group = self._groups.get(key)
        if group is None:
            return False
        for task in tasks:
            span = group.get(task.slot // SLOTS_PER_SPAN)
            if span is not None:
                span.pop(task.id, None)
        if any(group.values()):
            return False
        del self._groups[key]
        return True

    def discard(self, task: Task) -> bool:
        """Remove a task. Return True if it was its group's last pending task."""
        node = self._preassigned.pop(task.id, None) if self._preassigned else None
        if node is not None:
            self._confirmable.pop(task.id, None)
            del self._by_node[node][task.id]
            if not self._by_node[node]:
                del self._by_node[node]
            return False
        return self.discard_all((task.service_id, task.spec_version), (task,))

    # -- tasks that can run on any node

    def of(self, group: GroupKey) -> Iterable[TaskId]:
        """Return a group's pending tasks in arrival order."""
        return chain.from_iterable(self._groups.get(group, _NO_SPANS).values())

    def count(self, group: GroupKey) -> int:
        return sum(map(len, self._groups.get(group, _NO_SPANS).values()))

    # -- preassigned tasks

    @property
    def has_ready_preassigned(self) -> bool:
        """Whether any preassigned task is ready to try on its node."""
        return bool(self._confirmable)

    def nodes(self) -> Collection[NodeId]:
        return self._by_node

    def retry_preassigned_task(self, task: TaskId) -> None:
        node = self._preassigned.get(task)
        if node is not None:
            self._confirmable[task] = node

    def retry_tasks_on_node(self, node: NodeId) -> None:
        self._confirmable.update(dict.fromkeys(self._by_node.get(node, _NO_TASKS), node))

    def pop_ready_preassigned(self, limit: int) -> Iterator[tuple[TaskId, NodeId]]:
        """Remove and yield preassigned tasks that are ready to try on their node."""
        for task in list(self._confirmable)[:limit]:
            yield task, self._confirmable.pop(task)
