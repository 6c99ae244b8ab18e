"""Decides which logs of removed tasks a node retains, and which of them a search selects.

A removed task's log is stored in segments. Segments are deleted when they expire. If the rest need too much space, the
service that uses the most loses its oldest segments first, so that a verbose service can't displace the logs of others.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable
from typing import Final

from swarmbus.kit.messages.logs import RemovedLogSearch
from swarmbus.kit.model.ids import ServiceId, TaskId
from swarmbus.kit.model.objects import SpecVersion, Task, get_spec_stack
from swarmbus.kit.model.objects_part import get_data_store_name
from swarmbus.kit.model.stacks import matches_any_stack
from swarmbus.kit.model.value import Value

SEGMENTS_MAX: Final = 20_000
"""The number of segments is limited because the agent holds the header of each one in memory."""
BLOCK_BYTES: Final = 4096
FREE_BYTES_MIN: Final = 2 << 30
FREE_FRACTION_MIN: Final = 0.1
"""Retained logs leave ``FREE_BYTES_MIN`` or this fraction of the disk free, whichever is less."""


class LogSource(Value):
    """The task that wrote a log. It is stored with the log, because the cluster deletes its own record."""

    task_id: TaskId
    service_id: ServiceId
    service_name: str
    slot: int = 0
    stack: str = ""
    """The stack whose users may read the log after the service is removed. If empty, no stack-scoped user may."""
    is_private: bool = False
    """Whether only admins may read the log after the service is removed."""


class LogSegment(Value):
    """The header of a file with consecutive lines of one task."""

    source: LogSource
    number: int
    last_at: float
    """The latest timestamp of its lines."""
    lines: int
    size_bytes: int
    """The disk space that the file uses."""


def describe_log_source(task: Task, spec: SpecVersion, *, has_changed_stack: bool) -> LogSource:
    """Describe a task. If its service moved to another stack, neither stack owns all of the task's output."""
    return LogSource(
        task_id=task.id,
        service_id=task.service_id,
        service_name=spec.annotations.name,
        slot=task.slot,
        stack="" if has_changed_stack else get_spec_stack(spec),
        is_private=bool(get_data_store_name(spec.annotations)),
    )


def find_matching_refs(search: RemovedLogSearch, source: LogSource) -> tuple[str, ...] | None:
    """Return the search's references that name a task or its service, or None if the search doesn't select the task."""
    is_selected_service = source.service_id in search.service_ids
    if search.stacks and not is_selected_service and not matches_any_stack(source.stack, search.stacks):
        return None
    if search.omits_private and source.is_private and not is_selected_service:
        return None
    names = (source.service_name.lower(), source.service_id, source.task_id)
    refs = tuple(ref for ref in search.refs if ref.lower() in names)
    return refs if refs or is_selected_service or search.everything else None


def compute_size_budget(size_bytes_max: int, *, used_bytes: int, free_bytes: int, disk_bytes: int) -> int:
    """Return the space that retained logs may use, given that they already use ``used_bytes`` of the disk."""
    reserve = min(FREE_BYTES_MIN, int(disk_bytes * FREE_FRACTION_MIN))
    return max(0, min(size_bytes_max, used_bytes + free_bytes - reserve))


def select_segments_to_delete(
    segments: Iterable[LogSegment], *, expired_before: float, budget_bytes: int
) -> list[LogSegment]:
    """Return the segments that are expired, or that must be deleted to stay within the size and number limits."""
    deleted: list[LogSegment] = []
    by_service: dict[str, list[LogSegment]] = {}
    for segment in sorted(segments, key=lambda each: (each.last_at, each.number), reverse=True):
        if segment.last_at < expired_before:
            deleted.append(segment)
        else:
            by_service.setdefault(segment.source.service_name, []).append(segment)
    largest = [(-sum(each.size_bytes for each in own), own[-1].last_at, name) for name, own in by_service.items()]
    heapq.heapify(largest)
    used_bytes, count = -sum(each[0] for each in largest), sum(map(len, by_service.values()))
    while used_bytes > budget_bytes or count > SEGMENTS_MAX:
        negated_bytes, _, name = heapq.heappop(largest)
        own = by_service[name]
        deleted.append(oldest := own.pop())
        used_bytes, count = used_bytes - oldest.size_bytes, count - 1
        if own:
            heapq.heappush(largest, (negated_bytes + oldest.size_bytes, own[-1].last_at, name))
    return deleted
