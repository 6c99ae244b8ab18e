"""Collects resource usage from running tasks while the dashboard has viewers.

Viewers on the same HTTP listener who are signed in as the same user share a collector.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Iterable
from contextlib import aclosing, asynccontextmanager, suppress

from swarmbus.client.client import Client
from swarmbus.kit.errors import PermissionDenied, SwarmError
from swarmbus.kit.model.ids import NodeId, TaskId
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.web.core.resource_usage import ResourceUsage
from swarmbus.web.shell.leader_reads import read_from_leader

INTERVAL_S = 5.0
RETRY_S = 60.0
"""Delay before a task that couldn't be measured is tried again."""
PER_NODE_MAX = 32
"""The maximum number of tasks that are measured concurrently on one node. Any further tasks are measured in rotation.

Each measurement uses one of the node's 64 exec sessions, and some must remain available for users.
"""
TOTAL_MAX = 256


class StatsCollector:
    def __init__(self, client: Client, clock: Clock) -> None:
        self._client = client
        self._clock = clock
        self._viewers = 0
        self._owner: TaskOwner | None = None
        self._task_nodes: dict[TaskId, NodeId] = {}
        """The node of each running task, least recently measured first."""
        self._open: dict[TaskId, NodeId] = {}
        self._failed_at: dict[TaskId, float] = {}
        self._crowded: set[NodeId] = set()
        """Nodes with tasks that are waiting to be measured."""
        self._sampled_at = 0.0
        self._hosts_read_at = -INTERVAL_S
        self.use = ResourceUsage()

    @asynccontextmanager
    async def register_viewer(self) -> AsyncIterator[None]:
        """Register a viewer. Collection stops when the last viewer leaves."""
        self._viewers += 1
        if self._owner is None:
            self._owner = TaskOwner("gauge")
        try:
            yield
        finally:
            self._viewers -= 1
            if not self._viewers:
                owner, self._owner = self._owner, None
                self._task_nodes, self._open, self._failed_at, self.use = {}, {}, {}, ResourceUsage()
                self._hosts_read_at = -INTERVAL_S
                await owner.close()

    def set_measured_tasks(self, tasks: Iterable[Task]) -> None:
        """Set the tasks to measure. Tasks that aren't running are ignored."""
        running = {task.id: task.node_id for task in tasks if task.status.state is TaskState.RUNNING and task.node_id}
        known = {task: node for task, node in self._task_nodes.items() if task in running}
        self._task_nodes = {task: node for task, node in running.items() if task not in known} | known
        self._failed_at = {task: at for task, at in self._failed_at.items() if task in running}
        self.use.retain_only_tasks(running)
        self._start_measurements()

    def record_node_usage_history(self) -> None:
        """Add the current usage to each node's history, unless another viewer has just done so."""
        if self._clock.monotonic() - self._sampled_at >= INTERVAL_S * 0.9:
            self._sampled_at = self._clock.monotonic()
            self.use.record_node_usage(self._task_nodes)
            self._start_measurements()

    async def refresh_host_usage(self, *, has_leader: bool) -> None:
        """Read the usage of whole hosts, unless another viewer has just done so. Without a leader, it is unknown."""
        if self._clock.monotonic() - self._hosts_read_at < INTERVAL_S * 0.9:
            return
        self._hosts_read_at, found = self._clock.monotonic(), None
        if has_leader:
            # Ignore PermissionDenied, which a manager of an older release returns for a method that it doesn't have.
            with suppress(PermissionDenied):
                found = await read_from_leader(self._client.nodes.list_usage())
        self.use.hosts = found or ()

    def _start_measurements(self) -> None:
        assert self._owner is not None, "there is a viewer"
        now = self._clock.monotonic()
        by_node = Counter(self._open.values())
        self._crowded = set()
        for task, node in tuple(self._task_nodes.items()):
            if task in self._open or now - self._failed_at.get(task, -RETRY_S) < RETRY_S:
                continue
            if len(self._open) >= TOTAL_MAX:
                self._crowded = set(self._task_nodes.values())
                break
            if by_node[node] >= PER_NODE_MAX:
                self._crowded.add(node)
                continue
            by_node[node] += 1
            self._open[task] = self._task_nodes[task] = self._task_nodes.pop(task)
            self._owner.spawn(f"measure {task}", self._collect_task_stats(task, node, self.use))

    async def _collect_task_stats(self, task: TaskId, node: NodeId, use: ResourceUsage) -> None:
        samples = 0
        try:
            async with aclosing(self._client.exec.stats(task, INTERVAL_S)) as feed:
                async for measured in feed:
                    use.add(task, measured)
                    samples += 1
                    if samples > 1 and node in self._crowded:
                        break
        except SwarmError:
            pass  # Show no data for this task. It has exited, its driver has no stats, or the leader changed.
        finally:
            if use is self.use:
                del self._open[task]
                if not samples:
                    self._failed_at[task] = self._clock.monotonic()
