"""Stores the changes of leases that no task requests, and deletes the free leases of removed services.

``read_lease`` derives a holder's exit and a new scope from other objects. They are stored before that evidence is gone:
an exited task is deleted eventually, and a rollback can bring back an earlier scope.

The loop's work queue is keyed by service ID.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from swarmbus.dispatcher.core.leases.stored import (
    LEASES,
    get_leased_service_id,
    has_exited,
    read_lease,
    read_removed_lease,
)
from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, Key, PlannerView, ReconcilePlan
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table


class LeaseLoop:
    name = "leases"
    tables = frozenset({Table.SERVICE, Table.TASK, Table.RESOURCE})

    def __init__(self) -> None:
        self._stored: set[ServiceId] = set()
        """The services that have a stored lease."""

    def load(self, view: PlannerView) -> list[Key]:
        self._stored = set(filter(None, map(get_leased_service_id, view.resources.values())))
        return [*sorted(self._stored)]

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        if isinstance(event.object, Service):
            return (event.object.id,) if event.object.id in self._stored else ()
        if (service_id := get_leased_service_id(event.object)) is None:
            return ()
        if event.new is None:
            self._stored.discard(service_id)
            return ()
        self._stored.add(service_id)
        return (service_id,)

    def on_task_change(self, view: PlannerView, task: Task, old: Task | None, new: Task | None) -> Iterable[Key]:
        return (task.service_id,) if task.service_id in self._stored and has_exited(task) else ()

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> ReconcilePlan:
        steps: list[AtomicWriteStep] = []
        for key in map(str, keys):
            service, resource = view.services.get(ServiceId(key)), LEASES.find(view, key)
            if resource is None:
                continue
            if service is None:
                if not read_removed_lease(view, ServiceId(key)).holder_id:
                    steps.append(AtomicWriteStep(key=key, removes=(resource,)))
            elif (lease := read_lease(view, service)) != LEASES.read(view, key):
                steps.append(AtomicWriteStep(key=key, puts=LEASES.build(view, key, lease)))
        return ReconcilePlan(steps=steps)
