"""Identifies the system tasks whose secrets no worker may have. They run on a manager, even if all are drained."""

from __future__ import annotations

from typing import Final

from swarmbus.kit.model.spec_edits import replace_container, replace_task
from swarmbus.kit.model.specs import Placement, ServiceSpec, TaskSpec

MANAGER_TASK_LABEL: Final = "swarmbus.manager-task"
"""A container label, which only admins can set."""


def is_manager_task(task: TaskSpec) -> bool:
    return MANAGER_TASK_LABEL in task.container.labels


def constrain_to_managers(spec: ServiceSpec) -> ServiceSpec:
    """The constraint moves the task off a demoted manager."""
    spec = replace_container(spec, labels={**spec.task.container.labels, MANAGER_TASK_LABEL: ""})
    return replace_task(spec, placement=Placement(constraints=("node.role==manager",)))
