"""Keeps a service that can scale to zero awake for the hooks of a volume backup or move, which run in its task.

Skipping a hook instead would back up a stale database dump and report success.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.tasks import is_in_future, is_task_active
from swarmbus.dispatcher.core.volume_affinity import find_slot_pinned_volumes, slots_with_data
from swarmbus.kit.model.objects import LocalVolume, Service, Task
from swarmbus.kit.model.scaling_specs import ScaleStatus
from swarmbus.kit.model.specs import VolumeCopy
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.scaling import get_active_autoscale
from swarmbus.kit.state.view import StoreView

WAKE_WAIT_S: Final = 300.0
"""How long a copy waits for the service's task. It then starts anyway, so that its hook reports the failure."""


def find_service_to_await(view: StoreView, copier: Task, volume: LocalVolume, now: float) -> Service | None:
    """Return the sleeping or waking service in whose task a copy's hooks must run."""
    since = copier.meta.created_at or now
    if not _has_hooks_for(view, copier, volume) or now > since + WAKE_WAIT_S or is_in_future(since, now):
        return None
    for service in view.services.values():
        if any(each.id == volume.id for each in _iter_volumes_after_wake(view, service)):
            tasks = view.tasks_of_service(service.id).values()
            is_running = any(is_task_active(task) and task.status.state is TaskState.RUNNING for task in tasks)
            return None if is_running else service
    return None


def wake_for_hook(service: Service, now: float) -> Service:
    return replace(service, scale=ScaleStatus(replicas=1, reason="woken by a volume's backup hook", changed_at=now))


def is_needed_by_hook(view: StoreView, service: Service) -> bool:
    """Return whether a copy of one of a service's volumes is in progress and has hooks."""
    return any(
        is_task_active(task) and not task.status.state.terminal and _has_hooks_for(view, task, volume)
        for volume in _iter_volumes_after_wake(view, service)
        for task in view.tasks_of_node(volume.node_id).values()
    )


def _has_hooks_for(view: StoreView, task: Task, volume: LocalVolume) -> bool:
    template = view.spec(task.service_id, task.spec_version)
    copy = (None if template is None else template.task.copies) or VolumeCopy(name="")
    return bool(copy.before or copy.after) and (copy.engine, copy.name) == (volume.held.engine, volume.name)


def _iter_volumes_after_wake(view: StoreView, service: Service) -> Iterator[LocalVolume]:
    """Yield the pinned volumes of the first slot of a service that can scale to zero."""
    autoscale = get_active_autoscale(service.spec)
    if autoscale is not None and not autoscale.min_replicas and service.spec.task.container.mounts:
        slots = slots_with_data(view, service) or [task.slot for task in view.tasks_of_service(service.id).values()]
        yield from find_slot_pinned_volumes(view, service, min(slots, default=1), service.spec)
