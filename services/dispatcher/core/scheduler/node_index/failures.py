"""Tracks recent task failures on each node, separately for each service and spec version.

As in SwarmKit, a node on which a group's tasks keep failing is chosen only as a last resort.
"""

from __future__ import annotations

from swarmbus.dispatcher.core.scheduler.node_index.task_group import GroupKey

FAILURES_MAX = 5
WINDOW_S = 300.0
"""A node counts as failing for a group if ``FAILURES_MAX`` of the group's tasks failed on it within this window."""
_RECORDED_MAX = 64
"""The maximum number of failures recorded per group and node. More would have no effect."""


class RecentTaskFailures:
    """The times of recent task failures, by group and by the node's row in the index."""

    __slots__ = ("_times",)

    def __init__(self) -> None:
        self._times: dict[GroupKey, dict[int, list[float]]] = {}

    def add(self, group: GroupKey, row: int, now: float, times: int = 1) -> None:
        rows = self._times.setdefault(group, {})
        recent = [at for at in rows.get(row, ()) if at > now - WINDOW_S]
        rows[row] = [*recent, *(now,) * times][-_RECORDED_MAX:]

    def failure_counts_by_node(self, group: GroupKey, now: float) -> dict[int, int]:
        """Return the number of recent failures of each row that counts as failing."""
        rows = self._times.get(group)
        if rows is None:
            return {}
        recent = {row: sum(at > now - WINDOW_S for at in times) for row, times in rows.items()}
        return {row: count for row, count in recent.items() if count >= FAILURES_MAX}

    def remove_task_group(self, group: GroupKey) -> None:
        """Remove the failures of a deleted group."""
        self._times.pop(group, None)

    def remove_node(self, row: int) -> None:
        """Remove the failures on a row whose node was removed."""
        for key in [key for key, rows in self._times.items() if row in rows]:
            del self._times[key][row]
            if not self._times[key]:
                del self._times[key]
