"""Holds the tasks of a service that takes over data until the previous writer has stopped. Used by the allocator.

The node has a similar rule (``agent/core/volume_locks.py``), but it learns of a shutdown only after the gateways have
drained the old task. A renamed service with a published port would start in that time.
"""

from __future__ import annotations

from swarmbus.dispatcher.core.planning.control_loop import PlannerView
from swarmbus.dispatcher.core.tasks.lifecycle import may_have_started
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.liveness import is_node_up, is_task_active, is_task_on_node
from swarmbus.kit.model.objects import Service, SpecVersion, Task
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.writers import DataSource, is_turned_off, map_written_data
from swarmbus.kit.state.transaction_checks import is_being_updated


class DataHandovers:
    def __init__(self) -> None:
        self._writers: dict[ServiceId, None] = {}
        """The services whose tasks may have mounts that the service no longer needs."""

    def track(self, view: PlannerView, service_id: ServiceId) -> None:
        """Record that a service or its tasks exist, changed, or were removed."""
        if _has_unneeded_mounts(view, service_id):
            self._writers[service_id] = None

    def describe_previous_writer(self, view: PlannerView, service: Service) -> str:
        """Describe the task that a service's new tasks must wait for, or return an empty string."""
        taken = _list_untouched_data(view, service)
        if not taken:
            return ""
        for service_id in tuple(self._writers):
            if not _has_unneeded_mounts(view, service_id):
                del self._writers[service_id]
                continue
            if service_id == service.id:
                continue
            for template in view.get_spec_versions(service_id).values():
                shared = taken & map_written_data(template).keys()
                if shared and (task := _find_leaving_task(view, template, shared)):
                    return f"task {task.id} of {template.annotations.name} to stop writing to {min(shared)}"
        return ""


def _has_unneeded_mounts(view: PlannerView, service_id: ServiceId) -> bool:
    """Return whether a service's tasks have mounts that it no longer needs: it is removed, stopped, or changed."""
    service = view.services.get(service_id)
    needed = () if service is None or is_turned_off(service.spec) else service.spec.task.container.mounts
    templates = view.get_spec_versions(service_id).values()
    return any(each.task.container.mounts not in ((), needed) for each in templates)


def _list_untouched_data(view: PlannerView, service: Service) -> set[DataSource]:
    """Return the data that a service writes to, and that none of its tasks has started on."""
    untouched = set(map_written_data(service.spec))
    if untouched:
        started = {task.spec_version for task in view.tasks_of_service(service.id).values() if may_have_started(task)}
        for template in filter(None, (view.spec(service.id, version) for version in started)):
            untouched -= map_written_data(template).keys()
    return untouched


def _find_leaving_task(view: PlannerView, template: SpecVersion, shared: set[DataSource]) -> Task | None:
    """Return a task that writes to the data, and that is due to stop and has no successor there.

    The tasks of a paused update count, because an update pauses with its old tasks running if an image is missing.
    """
    service = view.services.get(template.service_id)
    is_unneeded = service is None or not shared <= map_written_data(service.spec).keys()
    for task in view.tasks_of_service(template.service_id).values():
        will_stop = service is None or is_being_updated(service) or not is_task_active(task)
        is_leaving = task.desired_state is TaskState.REMOVE or (is_unneeded and will_stop)
        is_live = task.spec_version == template.version and is_task_on_node(task)
        # A node that is down applies the rule itself when it returns.
        if is_leaving and is_live and task.node_id is not None and is_node_up(view.nodes.get(task.node_id)):
            return task
    return None
