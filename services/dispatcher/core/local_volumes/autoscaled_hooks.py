"""Keeps an autoscaled service's slot running for the hooks of a volume backup or move, which run in its task.

Skipping a hook instead would back up a stale database dump and report success.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, islice
from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.local_volumes.affinity import find_first_slot, find_slot_pinned_volumes, slots_with_data
from swarmbus.dispatcher.core.tasks.lifecycle import is_in_future
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.scaling_specs import ScaleStatus
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.storage.local_volumes import VolumeKey, get_volume_key, has_mounts
from swarmbus.kit.model.workloads.scaling import get_active_autoscale, get_desired_replicas
from swarmbus.kit.state.view import StoreView, get_task_spec

WAKE_WAIT_S: Final = 300.0
"""How long a copy waits for the service's task. It then starts anyway, so that its hook reports the failure."""


def find_service_to_await(view: StoreView, copier: Task, now: float) -> Service | None:
    """Return the autoscaled service in which a copy's hooks must run, if the volume's slot isn't running yet."""
    since, key = copier.meta.created_at or now, _find_hook_volume(view, copier)
    if key is None or now > since + WAKE_WAIT_S or is_in_future(since, now):
        return None
    for service in view.services.values():
        if any(each == key for _, each in _iter_volumes_above_minimum(view, service)):
            is_running = any(
                get_volume_key(volume.held) == key
                for task in view.tasks_of_service(service.id).values()
                if is_task_active(task) and task.status.state is TaskState.RUNNING
                for volume in find_slot_pinned_volumes(view, service, task.slot, service.spec)
            )
            return None if is_running else service
    return None


def scale_for_hooks(view: StoreView, service: Service, now: float) -> Service | None:
    """Return the service with the replicas that hooks need, or None if it already has them."""
    current, needed = get_desired_replicas(service), count_replicas_for_hooks(view, service)
    if needed <= current:
        return None
    reason = f"{'scaled out' if current else 'woken'} by a volume's backup hook"
    return replace(service, scale=ScaleStatus(replicas=needed, reason=reason, changed_at=now))


def count_replicas_for_hooks(view: StoreView, service: Service) -> int:
    """Return the number of replicas that the hooks of unfinished copies need, or 0 if the minimum is enough."""
    if not has_mounts(service.spec.task):
        return 0
    keys = {
        key
        for job in view.services.values()
        if job.spec.task.copies is not None
        for task in view.tasks_of_service(job.id).values()
        if is_task_active(task) and not task.status.state.terminal and (key := _find_hook_volume(view, task))
    }
    volumes = _iter_volumes_above_minimum(view, service) if keys else ()
    return max((replicas for replicas, key in volumes if key in keys), default=0)


def _find_hook_volume(view: StoreView, task: Task) -> VolumeKey | None:
    """Return the volume that a task copies, if the copy has hooks."""
    template = get_task_spec(view, task)
    copy = None if template is None else template.task.copies
    return get_volume_key(copy) if copy is not None and (copy.before or copy.after) else None


def _iter_volumes_above_minimum(view: StoreView, service: Service) -> Iterator[tuple[int, VolumeKey]]:
    """Yield the pinned volumes that autoscaling can leave without a task, each with the replicas that give it one."""
    autoscale = get_active_autoscale(service.spec)
    if autoscale is None or not has_mounts(service.spec.task):
        return
    with_data, first = slots_with_data(view, service), find_first_slot(view, service)
    others = () if with_data is None else (slot for slot in range(1, autoscale.max_replicas + 1) if slot != first)
    seen: set[VolumeKey] = set()
    for replicas, slot in enumerate(islice(chain((first,), others), autoscale.max_replicas), 1):
        keys = {get_volume_key(each.held) for each in find_slot_pinned_volumes(view, service, slot, service.spec)}
        if replicas > autoscale.min_replicas:
            yield from ((replicas, key) for key in keys - seen)
        seen |= keys
