"""Finds the new tasks that have yet to pass the check of a deployment. Updates and routes treat them as starting.

Invariants:

- A hold is part of the record of an active deployment, so it can't outlast that deployment.
- A hold never takes the traffic from a service's last running tasks, unless gateways hold its clients.
"""

from __future__ import annotations

from swarmbus.dispatcher.core.base.stack_history import read_holds
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.liveness import is_task_running
from swarmbus.kit.model.objects import Resource, Service, Task, get_stack_name
from swarmbus.kit.model.states import UpdateState
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.transaction_checks import is_being_updated
from swarmbus.kit.state.view import StoreView

_ROLLBACKS = frozenset({UpdateState.ROLLBACK_STARTED, UpdateState.ROLLBACK_PAUSED})


class HeldTasks:
    """The held tasks of one service. It is valid until ``list_changed_holds`` returns the service."""

    def __init__(self, view: StoreView, service: Service) -> None:
        records = view.resources.values() if is_being_updated(service) and get_stack_name(service) else ()
        holds = [*read_holds(record) for record in records]
        self._holds = [(hold, frozenset(hold.passed)) for hold in holds if hold.service_id == service.id]
        is_rollback = service.update_status is not None and service.update_status.state in _ROLLBACKS
        self._restored_version = service.spec_version if is_rollback else None

    def __contains__(self, task: Task) -> bool:
        if not self._holds or task.spec_version == self._restored_version:
            return False
        return any(hold.has_version(task.spec_version) and task.id not in passed for hold, passed in self._holds)

    def select_routable(self, tasks: list[Task], *, may_be_empty: bool = False) -> list[Task]:
        """Return those of a service's running tasks that may get traffic."""
        if not self._holds:
            return tasks
        free = [task for task in tasks if task not in self]
        return free if may_be_empty or any(map(is_task_running, free)) else tasks


def list_changed_holds(event: ObjectChangeEvent) -> list[ServiceId]:
    """Return the services whose hold an event adds, changes, or removes."""
    old, new = (set(read_holds(each) if isinstance(each, Resource) else ()) for each in (event.old, event.new))
    return sorted({hold.service_id for hold in old ^ new})
