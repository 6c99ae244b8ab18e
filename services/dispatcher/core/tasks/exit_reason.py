"""Describes how a task exited, in a short phrase.

The phrase appears in the status of failed updates, in ``swarmctl why``, and in commands that wait for a service.
"""

from __future__ import annotations

from swarmbus.kit.model.objects import Task, format_node_name
from swarmbus.kit.model.status.reasons import describe_reason
from swarmbus.kit.model.status.status_reasons import get_status_reason
from swarmbus.kit.model.status.status_text import has_exit_code
from swarmbus.kit.state.view import StoreView, get_task_node


def describe_exit(task: Task) -> str:
    """Return the exit code or a more informative error, or an empty string if neither is known."""
    status = task.status
    text = describe_reason(get_status_reason(status)) if status.error else ""
    if status.exit_code and not has_exit_code(text):
        return f"exit code {status.exit_code}" + (f" ({text})" if text else "")
    return text


def describe_task_location(view: StoreView, task: Task) -> str:
    """Return a task's short name and its node: ``web.1 on n2``."""
    service, node = view.services.get(task.service_id), get_task_node(view, task)
    name = task.service_id if service is None else service.name
    node_suffix = "" if node is None else f" on {format_node_name(node)}"
    return f"{name}.{task.slot}{node_suffix}" if task.slot else f"{name}{node_suffix}"
