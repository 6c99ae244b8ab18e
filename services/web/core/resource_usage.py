"""Computes CPU and memory usage: per task, summed over each node's tasks for a few minutes, and per whole host."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable, Mapping

from swarmbus.kit.messages.exec import Measured
from swarmbus.kit.messages.host_usage import NodeUsage
from swarmbus.kit.model.ids import NodeId, TaskId
from swarmbus.spec.json import Json

HISTORY_MAX = 60
"""The number of samples that are retained for each node."""


class ResourceUsage:
    def __init__(self) -> None:
        self._last: dict[TaskId, Measured] = {}
        self._cpus: dict[TaskId, float] = {}
        self._nodes: dict[NodeId, deque[tuple[float, int]]] = {}
        self.hosts: tuple[NodeUsage, ...] = ()

    def add(self, task: TaskId, measured: Measured) -> None:
        """Record a measurement. CPU usage is available from the second measurement on."""
        before = self._last.get(task)
        self._last[task] = measured
        if before is not None and measured.at > before.at:
            self._cpus[task] = max(0.0, measured.cpu_s - before.cpu_s) / (measured.at - before.at)

    def retain_only_tasks(self, tasks: Iterable[TaskId]) -> None:
        """Discard the measurements of all other tasks."""
        for gone in self._last.keys() - set(tasks):
            del self._last[gone]
            self._cpus.pop(gone, None)

    def record_node_usage(self, task_nodes: Mapping[TaskId, NodeId]) -> None:
        """Append the current usage of each node's tasks to the node's history."""
        cpus: Counter[NodeId] = Counter()
        memory: Counter[NodeId] = Counter()
        for task, used in self._cpus.items():
            if task in task_nodes:
                cpus[task_nodes[task]] += used  # type: ignore[assignment]
                memory[task_nodes[task]] += self._last[task].memory_bytes
        self._nodes = {node: self._nodes.get(node, deque(maxlen=HISTORY_MAX)) for node in cpus}
        for node, history in self._nodes.items():
            history.append((round(cpus[node], 3), memory[node]))

    def to_json(self) -> Json:
        """Return the usage as JSON: ``[CPUs, bytes]`` for each task, and a list of such pairs, oldest first, for each
        node's tasks. ``hosts`` has the usage of whole hosts, and omits the nodes whose usage is unknown.
        """
        return {
            "tasks": {task: [round(cpus, 3), self._last[task].memory_bytes] for task, cpus in self._cpus.items()},
            "nodes": {node: list(map(list, history)) for node, history in self._nodes.items()},
            "hosts": {
                each.node_id: {
                    "cpus": each.host.cpus,
                    "cpus_used": each.host.busy_millicpus / 1000,
                    "memory": each.host.memory_bytes,
                    "memory_used": each.host.used_memory_bytes,
                }
                for each in self.hosts
                if each.host.cpus > 0 and each.host.memory_bytes > 0
            },
        }
