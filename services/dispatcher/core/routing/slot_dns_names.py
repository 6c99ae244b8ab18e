"""Determines which task a slot's DNS name, such as ``db.1``, resolves to.

A slot can have several tasks at the same time: a task that is stopping, and its replacement, which may be waiting or
already running.

Invariant: while a slot has an assigned task that hasn't terminated, the name resolves to such a task. It resolves to a
reachable task if there is one. A canary task of a service with a published port has the name only if it is alone.
"""

from __future__ import annotations

from collections.abc import Iterable

from swarmbus.dispatcher.core.routing.canary_traffic import is_hidden_canary_task
from swarmbus.dispatcher.core.tasks.held_tasks import HeldTasks
from swarmbus.kit.model.ids import ServiceId, TaskId
from swarmbus.kit.model.liveness import is_node_up, is_task_active
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.state.view import StoreView


def is_task_on_live_node(view: StoreView, task: Task) -> bool:
    """Return whether a task is assigned, hasn't terminated, and is on a node that isn't down."""
    if task.node_id is None or task.status.state < TaskState.ASSIGNED or task.status.state.terminal:
        return False
    node = view.nodes.get(task.node_id)
    return is_node_up(node)


class SlotDnsNames:
    def __init__(self) -> None:
        self._tasks: dict[tuple[ServiceId, int], tuple[TaskId, ...]] = {}
        """The tasks that haven't terminated, by slot."""

    def apply(self, task: Task, *, is_gone: bool) -> Iterable[TaskId]:
        """Record a task's current state, and return the tasks in its slot, whose names may have changed."""
        if not task.slot:
            return ()
        key = task.service_id, task.slot
        known = self._tasks.get(key, ())
        if is_gone or task.status.state.terminal:
            left = tuple(each for each in known if each != task.id)
        else:
            left = known if task.id in known else (*known, task.id)
        if left:
            self._tasks[key] = left
        else:
            self._tasks.pop(key, None)
        return known

    def get_tasks_in_slot(self, task: Task) -> Iterable[TaskId]:
        return self._tasks.get((task.service_id, task.slot), ())

    def resolves_to_task(self, view: StoreView, task: Task) -> bool:
        """Return whether the slot's DNS name resolves to this task. ``is_task_on_live_node`` must be true for the task."""
        if not task.slot:
            return False
        others = (view.tasks.get(each) for each in self.get_tasks_in_slot(task) if each != task.id)
        return not any(
            other
            and is_task_on_live_node(view, other)
            and get_slot_task_priority(view, other) > get_slot_task_priority(view, task)
            for other in others
        )


def get_slot_task_priority(view: StoreView, task: Task) -> tuple[bool, bool, bool, bool, float, TaskId]:
    """Return a sort key that is highest for the task that represents its slot."""
    has_started = task.status.state >= TaskState.STARTING
    wanted = is_task_active(task)
    is_serving = wanted and task.status.state is TaskState.RUNNING
    if is_serving and (service := view.services.get(task.service_id)) is not None:
        is_serving = task not in HeldTasks(view, service)
    return not is_hidden_canary_task(view, task), is_serving, has_started, wanted, task.meta.created_at, task.id
