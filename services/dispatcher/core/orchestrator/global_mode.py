"""The control loop for global services, which run one task on every eligible node.

A node is eligible if it is READY and active, and meets the service's constraints. A paused node keeps its task but gets
no new one. If a node is down, drained, or no longer eligible, its task is stopped, and it gets a new one when it is
eligible again. The restart loop handles terminated tasks.

The loop's work queue is keyed by service ID.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from operator import attrgetter

from swarmbus.dispatcher.core.orchestrator.replicated import is_slot_filled
from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, Key, PlannerView, ReconcilePlan, SlotKey
from swarmbus.dispatcher.core.planning.time_slicing import Slices, iter_batches
from swarmbus.dispatcher.core.tasks.eligible_nodes import is_node_eligible
from swarmbus.dispatcher.core.tasks.lifecycle import NewId, with_desired_state
from swarmbus.dispatcher.core.tasks.replacement import build_task_for_empty_slot
from swarmbus.kit.model.grouping import group_values
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.liveness import is_node_up, is_task_active
from swarmbus.kit.model.objects import Node, Service, Task
from swarmbus.kit.model.specs import Global
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.constraints import parse_constraints, satisfies_all_constraints
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table

_placement_attributes = attrgetter("spec", "description", "role", "status.state", "status.addr")


class FilteredServiceLoop:
    """Base class for loops that manage only a subset of services."""

    def __init__(self, is_selected: Callable[[Service], bool]) -> None:
        self._is_selected = is_selected
        self._services: dict[ServiceId, None] = {}

    def load(self, view: PlannerView) -> Slices[list[Key]]:
        for batch in iter_batches(view.services.values()):
            yield
            self._services.update({service.id: None for service in batch if self._is_selected(service)})
        return list(self._services)

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        """Return the service that changed, or all managed services if another object changed."""
        obj = event.object
        if isinstance(obj, Service):
            if event.new is None or not self._is_selected(obj):
                self._services.pop(obj.id, None)
                return ()
            self._services[obj.id] = None
            return (obj.id,)
        return tuple(self._services)

    def on_task_change(self, view: PlannerView, task: Task, old: Task | None, new: Task | None) -> Iterable[Key]:
        """Return the service of a task that has finished or was deleted."""
        if task.service_id not in self._services:
            return ()
        is_finished = new is None or task.status.state.terminal or not is_task_active(task)
        return (task.service_id,) if is_finished else ()


class GlobalServiceLoop(FilteredServiceLoop):
    name = "global"
    tables = frozenset({Table.SERVICE, Table.TASK, Table.NODE})

    def __init__(self, new_id: NewId) -> None:
        super().__init__(lambda service: isinstance(service.spec.mode, Global))
        self._new_id = new_id

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        """Return the service that changed, or all global services if a node changed."""
        if isinstance(event.object, Service):
            return super().on_store_event(view, event)
        return tuple(self._services) if self._services and affects_placement(event) else ()

    def on_task_change(self, view: PlannerView, task: Task, old: Task | None, new: Task | None) -> Iterable[Key]:
        gone = new is None and task.service_id in self._services and is_task_active(task)
        return (task.service_id,) if gone else ()

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> Slices[ReconcilePlan]:
        steps: list[AtomicWriteStep] = []
        for key in keys:
            yield
            service = view.services.get(ServiceId(str(key)))
            if service is None or not isinstance(service.spec.mode, Global):
                continue
            for nodes in iter_batches(view.nodes.values()):
                yield
                steps += self._create_missing_tasks(view, service, nodes, now)
            for slots in iter_batches(view.get_tasks_by_slot(service.id).items()):
                yield
                steps += _stop_surplus_tasks(view, service, slots)
        return ReconcilePlan(steps=steps)

    def _create_missing_tasks(
        self, view: PlannerView, service: Service, nodes: Iterable[Node], now: float
    ) -> Iterable[AtomicWriteStep]:
        constraints = parse_constraints(service.spec.task.placement.constraints)
        slots = view.get_tasks_by_slot(service.id)
        for node in nodes:
            slot = slots.get(node.id)
            if is_node_eligible(node, constraints) and (slot is None or not self._is_slot_filled(view, slot, now)):
                yield AtomicWriteStep(
                    key=service.id, puts=(build_task_for_empty_slot(view, service, node.id, self._new_id, now),)
                )

    def _is_slot_filled(self, view: PlannerView, slot: Mapping[TaskId, Task], now: float) -> bool:
        """Return whether a node already has its task, or must not get another one.

        A task that the cluster shut down, for example because its node was lost, doesn't prevent a new one. A task that
        exited on its own prevents a new one if its restart policy doesn't allow a restart.
        """
        last = list(slot.values())[-1]
        if any(is_task_active(task) for task in slot.values()):
            return True
        was_stopped = last.status.state <= TaskState.RUNNING or last.status.state in {
            TaskState.SHUTDOWN,
            TaskState.ORPHANED,
        }
        return not was_stopped and is_slot_filled(view, slot, now)


def _stop_surplus_tasks(
    view: PlannerView, service: Service, slots: Iterable[tuple[SlotKey, Mapping[TaskId, Task]]]
) -> Iterable[AtomicWriteStep]:
    """Stop tasks on nodes that were removed or are no longer eligible, and stop duplicate tasks on a node."""
    constraints = parse_constraints(service.spec.task.placement.constraints)
    for key, slot in slots:
        slot_node = view.nodes.get(NodeId(str(key)))
        # The restart loop stops the task of a drained node, after the node's other tasks.
        if is_node_up(slot_node) and satisfies_all_constraints(slot_node, constraints):
            for task in _find_duplicate_tasks(slot):
                yield AtomicWriteStep(key=service.id, puts=(with_desired_state(task, TaskState.SHUTDOWN),))
            continue
        desired = TaskState.REMOVE if slot_node is None else TaskState.SHUTDOWN
        for task in slot.values():
            if task.desired_state < desired:
                yield AtomicWriteStep(key=service.id, puts=(with_desired_state(task, desired),))


def _find_duplicate_tasks(slot: Mapping[TaskId, Task]) -> Iterable[Task]:
    """Yield the duplicates among a node's active tasks.

    For each spec version, the task that is furthest along is retained.
    """
    by_version = group_values((task.spec_version, task) for task in slot.values() if is_task_active(task))
    for tasks in by_version.values():
        best = max(tasks, key=lambda task: (not task.status.state.terminal, task.status.state, -task.meta.created_at))
        yield from (task for task in tasks if task is not best)


def affects_placement(event: ObjectChangeEvent) -> bool:
    """Return whether a node changed in a way that affects task placement."""
    old, new = event.old, event.new
    return (
        not isinstance(old, Node)
        or not isinstance(new, Node)
        or _placement_attributes(old) != _placement_attributes(new)
    )
