"""Chooses the slots that an autoscaled service grows into, including when it wakes after scaling to zero.

Invariants:

- A service that wakes uses the slots that it slept in first, because they may have its data.
- If tasks can write to a mount or listen on a fixed host port, a new task never bypasses one that is still stopping.
- No slot number exceeds twice the service's maximum number of replicas, unless the service already had that slot.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import chain, count

from swarmbus.dispatcher.core.local_volumes.affinity import slots_with_data
from swarmbus.dispatcher.core.planning.control_loop import (
    PlannerView,
    SlotKey,
)
from swarmbus.dispatcher.core.tasks.replacement import may_still_be_running
from swarmbus.kit.model.networking.ingress import has_fixed_host_port
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.workloads import scaling
from swarmbus.kit.model.workloads.canary import with_stable_spec


def iter_free_slots(view: PlannerView, service: Service, vacant: Mapping[SlotKey, bool]) -> Iterator[SlotKey]:
    """Yield the slots for new tasks, best first.

    ``vacant`` maps each slot that contains only old tasks to whether the last one stopped for the service's sleep.
    """
    slots, autoscale = view.get_tasks_by_slot(service.id), scaling.get_active_autoscale(service.spec)
    slept_in = sorted(slot for slot, has_slept in vacant.items() if has_slept)
    with_data = sorted(slots_with_data(view, service) or ())
    preferred = dict.fromkeys((*with_data, *slept_in))
    numbers = chain(preferred, (number for number in count(1) if number not in preferred))
    free = (number for number in numbers if number not in slots or number in vacant)
    if autoscale is None or not all(map(_can_overlap, (service.spec, with_stable_spec(service).spec))):
        yield from free
        return
    # Clients may be waiting, and a new task can't start until the earlier tasks in its slot have stopped.
    stopping: list[SlotKey] = []
    for number in free:
        if number not in preferred and int(number) > 2 * autoscale.max_replicas:
            yield from chain(stopping, (number,), free)
        elif any(may_still_be_running(view, task) for task in view.get_slot_tasks(service.id, number)):
            stopping.append(number)
        else:
            yield number


def _can_overlap(spec: ServiceSpec) -> bool:
    """Return whether a task can start while a task in another slot is still stopping."""
    has_data = any(
        mount.type is not MountType.TMPFS and not (mount.type is MountType.BIND and mount.read_only)
        for mount in spec.task.container.mounts
    )
    has_host_port = has_fixed_host_port(spec.endpoint)
    return not has_data and not has_host_port
