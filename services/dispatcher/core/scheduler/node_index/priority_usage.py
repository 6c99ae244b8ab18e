"""Tracks each node's resource usage by task priority, to determine the capacity that preemption could free."""

from __future__ import annotations

from swarmbus.dispatcher.core.scheduler.node_index.task_group import ResourceKey, SchedulingGroup


class ResourceUsageByPriority:
    """The amounts in use, by task priority, resource, and node row."""

    __slots__ = ("_used",)

    def __init__(self) -> None:
        self._used: dict[int, dict[ResourceKey, dict[int, int]]] = {}

    def add(self, group: SchedulingGroup, row: int, tasks: int) -> None:
        """Add a group's tasks to a row, or remove them if ``tasks`` is negative."""
        band = self._used.setdefault(group.priority, {})
        resources: list[ResourceKey] = [need.resource for need in group.needs]
        for resource in resources + list(group.host_ports):
            rows = band.setdefault(resource, {})
            amount = rows.get(row, 0) + tasks * group.required_amount(resource)
            if amount:
                rows[row] = amount
            else:
                rows.pop(row, None)

    def list_priorities_below(self, priority: int) -> list[int]:
        """Return the lower priorities that have any usage, lowest first."""
        return sorted(each for each, band in self._used.items() if each < priority and any(band.values()))

    def get_used_amount(self, priority: int, resource: ResourceKey, row: int) -> int:
        """Return the amount that tasks of exactly this priority use on a row."""
        return self._used.get(priority, {}).get(resource, {}).get(row, 0)
