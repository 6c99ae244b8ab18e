"""The control loop for replicated services, which have one slot per replica. Its work queue is keyed by service ID.

To scale up, the loop creates tasks in the lowest-numbered free slots (``autoscaled_slots`` has more rules for
autoscaled services). To scale down, it removes slots in this order:

- Slots without a running task. SwarmKit would instead stop a running task to keep nodes balanced.
- During a canary release, slots without a canary task.
- Slots to which no gateway has an open connection.
- Slots with several tasks.
- Slots on the nodes with the most tasks of the service, so that the rest stay balanced.

In a tie, the higher-numbered slot is removed. If slots have their own volumes, the highest-numbered slots are removed
first.

A slot whose last task exited and must not be restarted still counts as a replica, so that a finished service isn't
started again.

When autoscaling scales a service to zero, its last tasks are shut down but not removed, so that their logs remain
available. The next wake removes the slots that it doesn't reuse.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Mapping, Sequence
from itertools import islice
from operator import itemgetter

from msgspec.structs import replace

from swarmbus.dispatcher.core.local_volumes.affinity import slots_with_data
from swarmbus.dispatcher.core.local_volumes.bind_directories import list_slots_with_directories
from swarmbus.dispatcher.core.orchestrator.autoscaled_slots import iter_free_slots
from swarmbus.dispatcher.core.planning.control_loop import (
    AtomicWriteStep,
    Key,
    PlannerView,
    ReconcilePlan,
    SlotKey,
    get_slot_key,
    remove_from_index,
)
from swarmbus.dispatcher.core.planning.time_slicing import Slices, iter_batches
from swarmbus.dispatcher.core.tasks.lifecycle import (
    IDLE_REASON,
    NewId,
    is_stopped_for_sleep,
    may_restart,
    with_desired_state,
)
from swarmbus.dispatcher.core.tasks.replacement import build_task_for_empty_slot
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.specs import Replicated as ReplicatedMode
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads import scaling
from swarmbus.kit.model.workloads.canary import is_canary_task
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table

Slot = Mapping[TaskId, Task]
CREATED_MAX = 1000
"""The maximum number of tasks to create per service in one run of the loop, so that a large service doesn't delay
others.
"""
REMOVED_SLOTS_MAX = 1000
"""The maximum number of slots to remove per service in one run of the loop, so that a large service doesn't delay
others.
"""


class Replicated:
    name = "replicated"
    tables = frozenset({Table.SERVICE, Table.TASK})

    def __init__(self, new_id: NewId) -> None:
        self._new_id = new_id
        self.busy_tasks: dict[NodeId, Sequence[TaskId]] = {}
        """The tasks that had an open connection at each gateway's latest report."""
        self._idle: dict[ServiceId, dict[SlotKey, None]] = {}
        """The slots that have tasks, but no active task. Only these slots need to be checked for a missing task."""
        self._surplus: dict[ServiceId, list[SlotKey]] = {}
        """The slots that remain to be removed in a large scale-down.

        They are chosen once, and then removed in batches from the end of the list.
        """

    def load(self, view: PlannerView) -> Slices[list[Key]]:
        for batch in iter_batches(view.tasks.values()):
            yield
            for task in batch:
                if not is_task_active(task):
                    self._track_idle_slot(view, task)
        return list(view.services)

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        self._surplus.pop(ServiceId(event.object.id), None)
        return () if event.new is None else (event.new.id,)

    def on_task_change(self, view: PlannerView, task: Task, old: Task | None, new: Task | None) -> Iterable[Key]:
        """Return the service if one of its slots lost its last active task."""
        if new is not None and is_task_active(new):
            if self._idle:
                remove_from_index(self._idle, new.service_id, get_slot_key(new))
            return ()
        # Reconcile the service only if this change left the task's slot without an active task. That is rare, because
        # most tasks are replaced in the same write that stops them.
        was_wanted = old is not None and is_task_active(old)
        return (task.service_id,) if self._track_idle_slot(view, task) and was_wanted else ()

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> Slices[ReconcilePlan]:
        steps: list[AtomicWriteStep] = []
        wakes: dict[Key, float] = {}
        for key in keys:
            yield
            service = view.services.get(ServiceId(str(key)))
            if service is None or not isinstance(service.spec.mode, ReplicatedMode):
                continue
            replicas, slots = scaling.get_desired_replicas(service), view.get_tasks_by_slot(service.id)
            vacant = yield from self._find_vacant_slots(view, service, now)
            missing = replicas - len(slots) + len(vacant)
            if missing > CREATED_MAX or -missing > REMOVED_SLOTS_MAX:
                wakes[key] = now
            free = iter_free_slots(view, service, vacant)
            for number in islice(free, min(max(missing, 0), CREATED_MAX)):
                yield
                vacant.pop(number, None)
                steps.append(
                    AtomicWriteStep(
                        key=key, puts=(build_task_for_empty_slot(view, service, number, self._new_id, now),)
                    )
                )
            surplus: Sequence[SlotKey] = ()
            if missing < 0:
                surplus = yield from self._next_slots_to_remove(
                    view, service, replicas, vacant, min(-missing, REMOVED_SLOTS_MAX)
                )
            for slot in (*vacant, *surplus):
                yield
                stopped = _stop_slot_tasks(service, view.get_slot_tasks(service.id, slot))
                steps += (AtomicWriteStep(key=key, puts=(task,)) for task in stopped)
        return ReconcilePlan(steps=steps, wakes=wakes)

    def _find_vacant_slots(self, view: PlannerView, service: Service, now: float) -> Slices[dict[SlotKey, bool]]:
        """Return the slots that have old tasks but need a new one, each with whether the service slept in it."""
        slots = view.get_tasks_by_slot(service.id)
        vacant: dict[SlotKey, bool] = {}
        for slot in self._idle.get(service.id, ()):
            yield
            if not is_slot_filled(view, tasks := slots[slot], now):
                vacant[slot] = is_stopped_for_sleep(list(tasks.values())[-1])
        return vacant

    def _next_slots_to_remove(
        self, view: PlannerView, service: Service, replicas: int, vacant: Container[SlotKey], count: int
    ) -> Slices[list[SlotKey]]:
        """Return ``count`` filled slots to remove. The service has at least that many surplus slots."""
        slots = view.get_tasks_by_slot(service.id)
        chosen = self._surplus.pop(service.id, [])
        to_remove = [slot for slot in chosen[-count:] if slot in slots and slot not in vacant]
        if len(to_remove) < count:
            busy: set[TaskId] = set()
            for reported in list(self.busy_tasks.values()):
                yield
                busy.update(reported)
            chosen = yield from _choose_scale_down_slots(view, service, vacant, replicas, busy)
            to_remove = chosen[-count:]
        del chosen[-count:]
        if chosen:
            self._surplus[service.id] = chosen
        return to_remove

    def _track_idle_slot(self, view: PlannerView, task: Task) -> bool:
        """Track the slot of a task that is inactive or deleted. Return whether the slot has no active task."""
        tasks = view.get_slot_tasks(task.service_id, get_slot_key(task))
        if any(is_task_active(each) for each in tasks):
            return False
        if tasks:
            self._idle.setdefault(task.service_id, {})[get_slot_key(task)] = None
        else:
            remove_from_index(self._idle, task.service_id, get_slot_key(task))
        return True


def is_slot_filled(view: PlannerView, slot: Slot, now: float) -> bool:
    """Return whether a slot is filled: it has an active task, or its last task exited and won't be restarted."""
    tasks = list(slot.values())
    if any(is_task_active(task) for task in tasks):
        return True
    last = tasks[-1]
    if last.desired_state is not TaskState.SHUTDOWN or is_stopped_for_sleep(last):
        return False
    return not may_restart(view, last, tasks, now)


def _stop_slot_tasks(service: Service, tasks: Sequence[Task]) -> list[Task]:
    """Return the changed tasks of a slot that the service no longer needs."""
    if scaling.is_asleep(service) and tasks and (any(map(is_task_active, tasks)) or is_stopped_for_sleep(tasks[-1])):
        stopped = [with_desired_state(task, TaskState.SHUTDOWN, IDLE_REASON) for task in tasks if is_task_active(task)]
        # The newest task's reason marks the slot as asleep. That task has already ended if a release was rolled back.
        is_marked = is_task_active(tasks[-1]) or is_stopped_for_sleep(tasks[-1])
        return stopped if is_marked else [*stopped, replace(tasks[-1], reason=IDLE_REASON)]
    return [with_desired_state(task, TaskState.REMOVE) for task in tasks if task.desired_state < TaskState.REMOVE]


def _choose_scale_down_slots(
    view: PlannerView, service: Service, vacant: Container[SlotKey], replicas: int, busy: Container[TaskId]
) -> Slices[list[SlotKey]]:
    """Return the filled slots to remove in a scale-down: all except the ``replicas`` slots with the highest priority.

    If slots have their own data, the choice must not depend on task placement, so the highest-numbered slots are
    removed.
    """
    slots, with_data = view.get_tasks_by_slot(service.id), slots_with_data(view, service)
    if owners := list_slots_with_directories(view, service):
        with_data = with_data or owners
    if with_data is not None:
        filled = [slot for slot in slots if slot not in vacant]
        return sorted(filled, key=lambda slot: (slot not in with_data, slot))[replicas:]
    live: list[tuple[int, SlotKey, str | None]] = []
    has_canary = scaling.get_canary_status(service) is not None
    canary_slots: set[SlotKey] = set()
    for key, slot in slots.items():
        yield
        if key not in vacant:
            tasks = [task for task in slot.values() if is_task_active(task)]
            is_running = any(task.status.state is TaskState.RUNNING for task in tasks)
            if has_canary and any(
                is_canary_task(task, service, view.spec(service.id, task.spec_version)) for task in tasks
            ):
                canary_slots.add(key)
            is_needed = key in canary_slots or any(task.id in busy for task in tasks)
            if not is_running:
                idleness = 2
            elif is_needed:
                idleness = 0
            else:
                idleness = 1
            live.append((idleness, key, tasks[0].node_id if len(tasks) == 1 else None))
    live.sort(key=itemgetter(0, 1))
    on_node: Counter[str] = Counter()
    order: list[tuple[int, float, int, SlotKey]] = []
    for rank, (idleness, key, node) in enumerate(live):
        yield
        if node is not None:
            on_node[node] += 1
        if key in canary_slots:
            crowding: float = 0
        elif node is None:
            crowding = float("inf")
        else:
            crowding = on_node[node]
        order.append((idleness, crowding, rank, key))
    order.sort()
    chosen = order[replicas:]
    if len(chosen) > REMOVED_SLOTS_MAX:  # Group the slots by node, so that each node gets a few large updates.
        chosen.sort(key=lambda each: live[each[2]][2] or "")
    return [key for *_, key in chosen]
