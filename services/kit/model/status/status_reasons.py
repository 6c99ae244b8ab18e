"""Returns the typed reason of a task, node, or update status.

A status without one is parsed. It comes from 0.5.0, has no code of its own, or is too frequent to be written unpacked,
like the status of a pending or running task.

Invariant: code that changes a status's text also sets or clears its ``reason``, which takes precedence.
"""

from __future__ import annotations

from swarmbus.kit.model.objects import NodeStatus, Task, TaskStatus, UpdateStatus
from swarmbus.kit.model.previous_release.status_parsing import parse_reason, parse_task_status, parse_update_message
from swarmbus.kit.model.states import NodeState, TaskState
from swarmbus.kit.model.status.reasons import NO_REASON, Reason, ReasonCode, UpdateReason
from swarmbus.kit.model.status.status_text import NODE_FORMATS, SHUTDOWN_FORMATS, WAIT_FORMATS

_KILLED_EXIT_CODE = 137


def get_status_reason(status: TaskStatus) -> Reason:
    """Return a task's error, or else its wait or its progress."""
    return status.reason or parse_task_status(status)


def lacked_disk_space(status: TaskStatus) -> bool:
    """Return whether a task was rejected because its node had no space for its files. Another node might have some."""
    return get_status_reason(status).code is ReasonCode.NO_DISK_SPACE


def was_killed(status: TaskStatus) -> bool:
    """Return whether a task that the cluster stopped exited only through SIGKILL."""
    return status.state is TaskState.SHUTDOWN and status.exit_code == _KILLED_EXIT_CODE


def get_wait_message(status: TaskStatus) -> str:
    """Return the message of a task that waits to be assigned to a node, or else an empty string."""
    is_held = status.state is TaskState.NEW and get_status_reason(status).code in WAIT_FORMATS
    return status.message if is_held or status.state is TaskState.PENDING else ""


def get_shutdown_reason(task: Task) -> Reason:
    """Return the reason that the cluster stops a task, if it recorded one."""
    return parse_reason(task.reason, SHUTDOWN_FORMATS, ReasonCode.OTHER) if task.reason else NO_REASON


def get_task_reason(task: Task) -> Reason:
    """Return a task's error, or else the reason that the cluster stops it, or else its wait or its progress."""
    return get_shutdown_reason(task) if task.reason and not task.status.error else get_status_reason(task.status)


def get_node_reason(status: NodeStatus) -> Reason:
    """Return the reason for a node's status."""
    if status.reason is None and not status.message:
        return NO_REASON
    reason = status.reason or parse_reason(status.message, NODE_FORMATS, ReasonCode.NOTE)
    is_restart_over = reason.code is ReasonCode.RESTARTING and status.state is not NodeState.DISCONNECTED
    return NO_REASON if is_restart_over else reason


def get_update_reason(status: UpdateStatus) -> UpdateReason:
    """Return the reason for an update's status."""
    return status.reason or parse_update_message(status.message)
