"""Chooses the node of a task that must run on a manager (``kit/model/workloads/manager_tasks.py``)."""

from __future__ import annotations

from swarmbus.dispatcher.core.local_volumes.placement import VolumePlacement
from swarmbus.kit.model.liveness import is_node_ready
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.specs import TaskSpec
from swarmbus.kit.model.states import Availability, Role
from swarmbus.kit.state.view import StoreView


def choose_manager(view: StoreView, task: Task, template: TaskSpec) -> VolumePlacement:
    """Prefer an active manager. A task that has failed tries the next one."""
    managers = [
        each
        for each in view.nodes.values()
        if each.role is each.spec.desired_role is Role.MANAGER
        and is_node_ready(each)
        and template.driver in each.description.drivers
    ]
    if not managers:
        return VolumePlacement(waits_for=f"a manager that is ready and has the {template.driver} driver", is_brief=True)
    managers.sort(key=lambda each: (each.spec.availability is not Availability.ACTIVE, each.id))
    return VolumePlacement(node_id=managers[task.attempt % len(managers)].id, is_assigned=True)
