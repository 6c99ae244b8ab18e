"""Selects the one task that a port or a virtual IP leads to, if that is a slot's task or the lease holder.

Health doesn't matter for such a task. The members of a clustered service need each other to become healthy, and a
member that is being stopped needs its clients and peers until it has handed over.

Invariant: the selection depends only on the store, so a new leader publishes the same routes.
"""

from __future__ import annotations

from swarmbus.dispatcher.core.leases.stored import find_lease_holder
from swarmbus.dispatcher.core.routing.slot_dns_names import get_slot_task_priority, is_task_on_live_node
from swarmbus.kit.model.liveness import has_process
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.state.view import StoreView


def list_single_backend(view: StoreView, service: Service, slot: int) -> list[Task]:
    """Return the current task of a slot, or the lease holder if ``slot`` is 0. The list is empty if there is none."""
    if not slot:
        holder = find_lease_holder(view, service)
        return [] if holder is None else [holder]
    tasks = [task for task in view.tasks_of_service(service.id).values() if task.slot == slot and has_process(task)]
    tasks.sort(key=lambda task: (is_task_on_live_node(view, task), get_slot_task_priority(view, task)))
    return tasks[-1:]
