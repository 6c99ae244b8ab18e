"""Finds the pins that have become outdated, because a task that opted out of pinning writes to another copy.

Such a pin would return the service to its earlier data once pinning is on again, so ``pinning.py`` releases it. Each task
then stays on the copy that it uses until a user pins one.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from swarmbus.dispatcher.core.local_volumes.affinity import (
    get_volume_pin_setting,
    is_pinning_enabled,
    iter_pinned_volume_slots,
)
from swarmbus.dispatcher.core.tasks.replacement import is_node_lost
from swarmbus.kit.model.data_mounts import list_slot_volume_mounts
from swarmbus.kit.model.liveness import is_task_active, is_task_on_node
from swarmbus.kit.model.objects import LocalVolume, Task
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.storage.local_volumes import get_requested_pinning, get_volume_key
from swarmbus.kit.state.view import StoreView, get_task_spec


def iter_unpinned_writers(view: StoreView, pinned: LocalVolume, tasks: Iterable[Task]) -> Iterator[Task]:
    """Yield the tasks that write to another copy of a volume, because pinning is off for them or was at their creation."""
    key = get_volume_key(pinned.held)
    for task in tasks:
        is_writing = is_task_active(task) and is_task_on_node(task)
        if task.node_id == pinned.node_id or not is_writing or is_node_lost(view, task.node_id):
            continue
        service, template = view.services.get(task.service_id), get_task_spec(view, task)
        if service is None or template is None:
            continue
        for mounted in list_slot_volume_mounts(template, service.id, task.slot):
            settings = get_volume_pin_setting(service.spec, mounted), get_requested_pinning(mounted.mount)
            is_unpinned = False in settings or not is_pinning_enabled(view)
            if mounted.key == key and is_unpinned and not mounted.mount.read_only:
                yield task


def is_pin_outdated(view: StoreView, pinned: LocalVolume, tasks: Iterable[Task]) -> bool:
    """Return whether to release a pin. ``tasks`` are those that mount the volume.

    A pin stays while only other services follow it. So does a pin that a user chose over a running task's copy.
    """
    writers = [] if pinned.move is not None else list(iter_unpinned_writers(view, pinned, tasks))
    if not writers:
        return False
    slots = iter_pinned_volume_slots(view, pinned.node_id)
    followers = {service.id for volume, service, _ in slots if volume.id == pinned.id}
    if not followers:
        return not pinned.is_chosen or any(task.status.state < TaskState.RUNNING for task in writers)
    return not pinned.is_chosen and any(task.service_id in followers for task in writers)
