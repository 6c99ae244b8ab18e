"""Decides when it is a running task's turn to leave a drained node. The restart loop calls this.

- A service moves one replica at a time: the next one waits while another replica of the service is starting.
- Global services, such as log collectors and proxies, stop after the node's other tasks have exited.

Turns are derived from the stored tasks, so a new leader continues in the same order. A task on a node that doesn't
respond never waits.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from math import inf

from swarmbus.dispatcher.core.local_volumes.affinity import find_pinned_node
from swarmbus.dispatcher.core.planning.control_loop import PlannerView, can_node_keep_tasks
from swarmbus.dispatcher.core.tasks.lifecycle import (
    exited_on_its_own,
    find_predecessor,
    is_in_future,
    is_on_unusable_node,
    is_staged,
    is_standalone_container_task,
    needs_no_stop,
)
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.liveness import is_task_active, is_task_serving
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.specs import Global, is_global, is_job
from swarmbus.kit.model.states import Availability, NodeState, TaskState
from swarmbus.kit.state.view import get_task_node

DRAIN_WAIT_S = 300.0
"""How long a drain waits for a running job to finish, or for a replacement to start."""
PLACEMENT_WAIT_S = 15.0
"""How long a drain waits for a node to accept a replacement. The old task may hold a volume that it needs."""
FAILURES_MAX = 3
"""The number of consecutive failures in a slot after which the service's other replicas no longer wait for it."""


class DrainOrder:
    def __init__(self) -> None:
        self._queued: dict[ServiceId | NodeId, dict[TaskId, None]] = {}
        """The tasks that wait for their turn, by the service or the node whose tasks they wait for."""
        self._starting: dict[ServiceId, dict[int, float]] = {}
        """For this pass, the slots that each service's replicas wait for, with the end of that wait."""

    def start_pass(self) -> None:
        self._starting = {}

    def pop_affected_tasks(self, changed: Task) -> Iterable[TaskId]:
        """Return the waiting tasks whose turn may have come because a task changed."""
        if not self._queued:
            return ()
        on_node = {} if changed.node_id is None else self._queued.pop(changed.node_id, {})
        return *self._queued.pop(changed.service_id, {}), *on_node

    def request_turn(self, view: PlannerView, service: Service, task: Task, now: float) -> float:
        """Return the time until which a task stays on its unusable node. If that has passed, the caller must move it."""
        node = get_task_node(view, task)
        is_running = is_task_serving(task)
        if node is None or node.status.state not in {NodeState.READY, NodeState.UNKNOWN} or not is_running:
            return 0.0
        if is_global(service.spec):
            if not any(_must_leave_first(view, other) for other in view.tasks_of_node(node.id).values()):
                return 0.0
            self._queued.setdefault(node.id, {})[task.id] = None
            return inf
        if is_job(service.spec) or find_pinned_node(view, service, task.slot) == node.id or not _has_target(view):
            return 0.0  # No replacement can start elsewhere, so there is nothing to wait for.
        if _is_moving(view, task):
            return 0.0
        if service.id not in self._starting:
            self._starting[service.id] = dict(_iter_starting_slots(view, service, now))
        starting = self._starting[service.id]
        until = max((at for slot, at in starting.items() if slot != task.slot), default=0.0)
        if now < until:
            self._queued.setdefault(service.id, {})[task.id] = None
        else:
            starting[task.slot] = now + PLACEMENT_WAIT_S
        return until


def _is_moving(view: PlannerView, task: Task) -> bool:
    """Return whether a start-first task has had its turn, and now waits for its replacement."""
    others = (other for other in view.get_slot_tasks(task.service_id, task.slot) if other.id != task.id)
    return any(is_task_active(other) and not is_staged(other) for other in others)


def _has_target(view: PlannerView) -> bool:
    """Return whether any node accepts tasks, or will when it has found a new leader."""
    return any(
        can_node_keep_tasks(node) and node.spec.availability is Availability.ACTIVE for node in view.nodes.values()
    )


def _must_leave_first(view: PlannerView, task: Task) -> bool:
    service = view.services.get(task.service_id)
    if needs_no_stop(task) or (service is not None and isinstance(service.spec.mode, Global)):
        return False
    return is_on_unusable_node(view, task) and not is_standalone_container_task(view, task)


def _iter_starting_slots(view: PlannerView, service: Service, now: float) -> Iterator[tuple[int, float]]:
    """Yield the slots whose task is expected to run soon, each with the time at which a drain stops waiting for it."""
    for task in view.tasks_of_service(service.id).values():
        state, since = task.status.state, task.meta.created_at or now
        if state is TaskState.RUNNING or not is_task_active(task) or is_staged(task) or is_in_future(since, now):
            continue
        last = find_predecessor(view.get_slot_tasks(service.id, task.slot), task)
        is_restart = last is not None and exited_on_its_own(last)
        if (
            last is not None
            and is_restart
            and (task.attempt >= FAILURES_MAX or last.status.state is TaskState.COMPLETE)
        ):
            continue
        yield task.slot, since + (PLACEMENT_WAIT_S if state < TaskState.ASSIGNED else DRAIN_WAIT_S)
