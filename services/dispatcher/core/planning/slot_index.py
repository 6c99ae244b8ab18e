"""An index of tasks by slot, so that the control loops don't scan all tasks of a service. ``PendingState`` maintains
it.

The index stores only task IDs, so it changes only when a task is created, deleted, or moved to another slot. Nearly
every slot has one task, so a single ID is stored without a tuple.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from itertools import chain
from math import inf
from operator import attrgetter
from typing import cast

from swarmbus.dispatcher.core.planning.control_loop import SlotKey, get_slot_key
from swarmbus.dispatcher.core.planning.time_slicing import Slices, iter_batches
from swarmbus.kit.model.ids import ServiceId, TaskId
from swarmbus.kit.model.objects import Task

SLOTS_PER_SPAN = 1 << 15
"""The number of consecutive slots, called a span, that share one dict.

Slots are split across dicts because Python rebuilds a dict when it grows, and rebuilding a large one blocks for too
long.
"""
SlotEntry = TaskId | tuple[TaskId, ...]
"""The ID of a slot's only task, or the IDs of its tasks, oldest first."""
Spans = Mapping[int, Mapping[SlotKey, SlotEntry]]
"""The slots of one service, grouped by span number (see ``SLOTS_PER_SPAN``)."""
_NO_SLOTS: Mapping[SlotKey, SlotEntry] = frozendict()
_NO_SPANS: Spans = frozendict()

_age = attrgetter("meta.created_at", "id")


def get_slot_shard(slot: SlotKey) -> int:
    """Return the number of a slot's span. The slots of a global service, which are node IDs, share one span."""
    return slot // SLOTS_PER_SPAN if isinstance(slot, int) else 0


class TaskSlotIndex:
    """The IDs of all tasks, by service and slot."""

    def __init__(self) -> None:
        self._services: dict[ServiceId, dict[int, dict[SlotKey, SlotEntry]]] = {}

    def index_all_tasks(self, tasks: Mapping[TaskId, Task]) -> Slices[None]:
        """Index all tasks, oldest first within each slot."""
        self._services.clear()
        crowded: dict[tuple[ServiceId, SlotKey], None] = {}
        for batch in iter_batches(tasks.values()):
            yield
            for task in batch:
                if self.add_task(task):
                    crowded[task.service_id, get_slot_key(task)] = None
        for service, key in crowded:
            yield
            self._services[service][get_slot_shard(key)][key] = tuple(
                sorted(self.get_task_ids(service, key), key=lambda each: _age(tasks[each]))
            )

    def add_task(self, task: Task) -> bool:
        """Add a task unless it is already indexed. Return True if it was added to a slot that already had a task."""
        key: SlotKey = task.slot
        number = task.slot // SLOTS_PER_SPAN
        if not key:
            key = get_slot_key(task)
        spans = self._services.get(task.service_id)
        if spans is None:
            spans = self._services[task.service_id] = {}
        slots = spans.get(number)
        if slots is None:
            slots = spans[number] = {}
        held = slots.setdefault(key, task.id)
        if held is task.id:
            return False
        ids = held if isinstance(held, tuple) else (held,)
        if task.id in ids:
            return False
        slots[key] = (*ids, task.id)
        return True

    def sort_slot_by_age(self, task: Task, tasks: Mapping[TaskId, Task]) -> None:
        """Sort the given task's slot by age. Tasks that aren't stored yet count as the newest."""
        key, service = get_slot_key(task), task.service_id
        # A task can be missing if the same transaction removes it, and that event hasn't been indexed yet.
        ages = {each: tasks[each].meta.created_at for each in self.get_task_ids(service, key) if each in tasks}
        ids = sorted(self.get_task_ids(service, key), key=lambda each: ages.get(each) or inf)
        self._services[service][get_slot_shard(key)][key] = tuple(ids)

    def remove_task(self, task: Task) -> None:
        key, service = get_slot_key(task), task.service_id
        held = self.get_task_ids(service, key)
        left = tuple(each for each in held if each != task.id)
        if not held or left == held:
            return
        spans, number = self._services[service], get_slot_shard(key)
        if left:
            spans[number][key] = left if len(left) > 1 else left[0]
            return
        del spans[number][key]
        if not spans[number]:
            del spans[number]
        if not spans:
            del self._services[service]

    def get_task_ids(self, service: ServiceId, slot: SlotKey) -> tuple[TaskId, ...]:
        held = self._services.get(service, _NO_SPANS).get(get_slot_shard(slot), _NO_SLOTS).get(slot, ())
        return held if isinstance(held, tuple) else (held,)

    def of(self, service: ServiceId) -> Spans:
        return self._services.get(service, _NO_SPANS)


class ServiceSlotsView(Mapping[SlotKey, Mapping[TaskId, Task]]):
    """The slots of one service, with their tasks read on demand."""

    __slots__ = ("_find", "_spans")

    def __init__(self, spans: Spans, find: Callable[[TaskId], Task]) -> None:
        self._spans = spans
        self._find = find

    def __getitem__(self, slot: SlotKey) -> Mapping[TaskId, Task]:
        held = self._spans[get_slot_shard(slot)][slot]
        return {each: self._find(each) for each in held} if isinstance(held, tuple) else {held: self._find(held)}

    def __contains__(self, slot: object) -> bool:
        """Return whether a slot has tasks, without reading them."""
        return slot in self._spans.get(get_slot_shard(cast("SlotKey", slot)), _NO_SLOTS)

    def __iter__(self) -> Iterator[SlotKey]:
        return chain.from_iterable(self._spans.values())

    def __len__(self) -> int:
        return sum(map(len, self._spans.values()))
