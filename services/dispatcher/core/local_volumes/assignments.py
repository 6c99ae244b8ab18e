"""Lists the pinned volumes that a task's assignment names, so that its node can protect their data."""

from __future__ import annotations

from swarmbus.dispatcher.core.local_volumes import affinity
from swarmbus.kit.model.data_mounts import list_slot_volume_mounts
from swarmbus.kit.model.objects import Service, SpecVersion, Task
from swarmbus.kit.model.storage.local_volumes import has_mounts
from swarmbus.kit.state.view import StoreView, get_task_node


def list_pinned_volumes(
    view: StoreView, service: Service, task: Task, spec: SpecVersion, required: tuple[str, ...]
) -> tuple[str, ...]:
    """Return the volumes that are pinned for a task's slot or to its node, or are about to be."""
    if not has_mounts(spec.task):
        return ()
    pinned = {each.name for each in affinity.find_slot_pinned_volumes(view, service, task.slot, spec)}
    pinned.update(required)
    return tuple(
        each.key.name
        for each in list_slot_volume_mounts(spec, service.id, task.slot)
        if affinity.get_volume_pin_setting(service.spec, each) is not False
        if each.key.name in pinned or not affinity.is_volume_unpinned(view, service.spec, each)
    )


def list_required_volumes(view: StoreView, task: Task, spec: SpecVersion) -> tuple[str, ...]:
    """Return the volumes that a task must not create, because an empty one would pass for the pinned data.

    This includes tasks that don't follow the pin, such as those of a global service.
    """
    node = get_task_node(view, task)
    if node is None or not has_mounts(spec.task) or not affinity.is_pinning_enabled(view):
        return ()
    volumes = (view.find_pinned_volume(each.key) for each in affinity.iter_local_volume_mounts(task, spec, node))
    return tuple(each.name for each in volumes if each and each.node_id == node.id and each.held.made_at)
