"""The conditions on the states of nodes, services, and tasks that many rules share."""

from __future__ import annotations

from typing import TypeGuard

from swarmbus.kit.model.objects import Node, Service, Task
from swarmbus.kit.model.states import UPDATES_IN_PROGRESS, NodeState, TaskState


def is_node_up(node: Node | None) -> TypeGuard[Node]:
    """Return whether a node exists and isn't down."""
    return node is not None and node.status.state is not NodeState.DOWN


def is_node_ready(node: Node | None) -> TypeGuard[Node]:
    return node is not None and node.status.state is NodeState.READY


def is_leader_node(node: Node) -> bool:
    return node.manager_status is not None and node.manager_status.leader


def is_task_serving(task: Task) -> bool:
    """Return whether a task is running and is meant to keep running, unlike a job's task."""
    return task.status.state is task.desired_state is TaskState.RUNNING


def is_task_on_node(task: Task) -> bool:
    """Return whether a task has been assigned and hasn't ended, so it may be running and writing."""
    return TaskState.ASSIGNED <= task.status.state <= TaskState.RUNNING


def has_process(task: Task) -> bool:
    """Return whether a task may be listening, even if it isn't healthy yet or is being stopped."""
    return TaskState.STARTING <= task.status.state <= TaskState.RUNNING


def is_task_active(task: Task) -> bool:
    """Return whether a task is active, that is, it hasn't been marked for shutdown or removal.

    A job's completed task also counts as active.
    """
    return task.desired_state <= TaskState.COMPLETE


def is_task_live(task: Task) -> bool:
    """Return whether a task is active and hasn't ended."""
    return is_task_active(task) and not task.status.state.terminal


def is_task_running(task: Task) -> bool:
    """Return whether a task is running, and hasn't been marked for shutdown or removal."""
    return task.status.state is TaskState.RUNNING and task.desired_state <= TaskState.COMPLETE


def get_task_finish_time(task: Task) -> float:
    return task.status.applied_at or task.status.timestamp


def is_update_in_progress(service: Service) -> bool:
    """Return whether a service is being updated or rolled back, and isn't paused."""
    return service.update_status is not None and service.update_status.state in UPDATES_IN_PROGRESS
