"""The rebalancing loop. It gradually moves tasks to nodes that joined, returned, or changed.

To move a task, the loop adds a second task to its slot, which the scheduler places on the least loaded node. When the
new task is running, the original is stopped. If the new task can't be scheduled or fails, the original keeps running.

Automatic rebalancing must be enabled for both the service (``rebalance``) and the cluster (``moves_max``). Moves that a
user started are completed regardless of these settings. The control API uses the same logic to show and start moves
(see ``core/control/rebalance.py``).

A round is one search for moves across all services. The loop's work queue contains the key ``ROUND``, which requests a
round, and the slots that have a move in progress.

Invariants:

- No round starts while a move is in progress.
- A lease holder isn't moved.
- A balanced cluster isn't changed.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec import Struct

from swarmbus.dispatcher.core.leases.stored import find_lease_holder
from swarmbus.dispatcher.core.local_volumes.affinity import is_tied_to_volume
from swarmbus.dispatcher.core.local_volumes.bind_directories import list_task_directories
from swarmbus.dispatcher.core.orchestrator.global_mode import affects_placement
from swarmbus.dispatcher.core.planning.control_loop import (
    AtomicWriteStep,
    Key,
    PlannerView,
    ReconcilePlan,
    SlotKey,
    get_slot_key,
)
from swarmbus.dispatcher.core.planning.time_slicing import Slices, iter_batches
from swarmbus.dispatcher.core.scheduler.node_index.rebalance import RebalanceMove, rebalance, revert_moves
from swarmbus.dispatcher.core.scheduler.scheduler import Scheduler
from swarmbus.dispatcher.core.scheduler.scheduler_state import SchedulerState
from swarmbus.dispatcher.core.tasks.lifecycle import NewId, is_on_unusable_node, new_task, with_desired_state
from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.liveness import is_task_active, is_update_in_progress
from swarmbus.kit.model.objects import Node, Service, Task
from swarmbus.kit.model.specs import Replicated
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table

ROUND = "*"
"""The work queue key that requests a search for moves across all services."""
CHECK_INTERVAL_S = 1.0
"""The minimum interval between searches for moves."""
REBALANCED_REASON = "moved to rebalance the cluster"


class RebalanceLoop:
    name = "rebalance"
    tables = frozenset({Table.NODE, Table.SERVICE, Table.TASK, Table.CLUSTER})

    def __init__(self, new_id: NewId, scheduler: Scheduler) -> None:
        self._new_id = new_id
        self._scheduler = scheduler
        self._services: dict[ServiceId, None] = {}
        self._in_progress: dict[tuple[ServiceId, SlotKey], None] = {}
        """The slots with a move in progress. Each has two active tasks."""
        self._next_round = 0.0

    def load(self, view: PlannerView) -> Slices[list[Key]]:
        for service in view.services.values():
            yield
            if _is_auto_rebalance_enabled(service):
                self._services[service.id] = None
            if not can_rebalance(service):
                continue
            for batch in iter_batches(view.get_tasks_by_slot(service.id)):
                yield
                in_progress = (slot for slot in batch if is_rebalancing(view, service.id, slot))
                self._in_progress.update({(service.id, slot): None for slot in in_progress})
        return [ROUND, *self._in_progress]

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        """Request a search for moves when a node's placement attributes change or a service enables rebalancing."""
        match event.object:
            case Service():
                if event.new is None or not _is_auto_rebalance_enabled(event.object):
                    self._services.pop(event.object.id, None)
                    return ()
                self._services[event.object.id] = None
                return (ROUND,)
            case Node():
                if not affects_placement(event):
                    return ()
                return (ROUND, *self._in_progress) if self._services else tuple(self._in_progress)
            case _:
                return (ROUND,) if self._services else ()

    def on_task_change(self, view: PlannerView, task: Task, old: Task | None, new: Task | None) -> Iterable[Key]:
        """Track the progress of a move."""
        is_new = old is None
        if not task.slot or not (is_new or self._in_progress):
            return ()
        key = (task.service_id, get_slot_key(task))
        if (is_new or key in self._in_progress) and is_rebalancing(view, *key):
            self._in_progress[key] = None
            return (key,)
        if key in self._in_progress:
            del self._in_progress[key]
            return () if self._in_progress else (ROUND,)
        return ()

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> ReconcilePlan:
        """Finish the moves that are ready. If none are in progress, search for new ones."""
        steps: list[AtomicWriteStep] = []
        wakes: dict[Key, float] = {}
        for key in list(self._in_progress):
            if key in keys:
                steps += self._finish_task_move(view, key)
        if ROUND in keys and not self._in_progress:
            if now < self._next_round:
                wakes[ROUND] = self._next_round
            else:
                steps += self._start_next_task_moves(view, now)
        return ReconcilePlan(steps=steps, wakes=wakes)

    def _finish_task_move(self, view: PlannerView, key: tuple[ServiceId, SlotKey]) -> Iterable[AtomicWriteStep]:
        """Stop a slot's first task when the second is running, or remove the second if it can't be scheduled."""
        if not is_rebalancing(view, *key):
            return
        first, *others = [task for task in view.get_slot_tasks(*key) if is_task_active(task)]
        if is_on_unusable_node(view, first):
            return  # The restart loop decides when a drained node's task stops.
        if _holds_lease(view, first):  # It acquired the lease after the move started.
            for task in others:
                yield AtomicWriteStep(key=key, puts=(with_desired_state(task, TaskState.REMOVE, REBALANCED_REASON),))
            return
        if any(task.status.state is TaskState.RUNNING for task in others):
            yield AtomicWriteStep(key=key, puts=(with_desired_state(first, TaskState.SHUTDOWN, REBALANCED_REASON),))
            return
        for task in others:
            if task.status.state is TaskState.PENDING and task.status.error:
                yield AtomicWriteStep(key=key, puts=(with_desired_state(task, TaskState.REMOVE, REBALANCED_REASON),))

    def _start_next_task_moves(self, view: PlannerView, now: float) -> Iterable[AtomicWriteStep]:
        cluster = view.cluster
        if cluster is None or not cluster.spec.scheduling.moves_max:
            return
        services = [view.services[service] for service in self._services]
        found = find_best_task_moves(self._scheduler.state, view, services, cluster.spec.scheduling.moves_max, now)
        delay_s = cluster.spec.scheduling.moves_interval_s
        self._next_round = now + (delay_s if found else min(delay_s, CHECK_INTERVAL_S))
        for move in found:
            service = view.services[move.task.service_id]
            yield AtomicWriteStep(key=ROUND, puts=(new_task(view, service, move.task.slot, self._new_id(), now),))


def _is_auto_rebalance_enabled(service: Service) -> bool:
    return service.spec.rebalance and can_rebalance(service)


class TaskMove(Struct, frozen=True):
    """A task and the node that it should move to."""

    task: Task
    target: NodeId


def find_best_task_moves(
    scheduler: SchedulerState, view: PlannerView, services: Iterable[Service], limit: int, now: float
) -> list[TaskMove]:
    """Return the best moves for these services' tasks. Services that are being updated are skipped.

    The search simulates the moves in the scheduler's node index, and reverts them afterward.
    """
    idle = (each for each in services if not is_update_in_progress(each) and get_canary_status(each) is None)
    keys = [(service.id, service.spec_version) for service in idle]
    groups = [group for key in keys if (group := scheduler.get_task_group(view, key)) is not None]
    improved = scheduler.fleet.improved
    found = rebalance(scheduler.fleet, groups, limit, now)
    revert_moves(scheduler.fleet, found)
    # Restore the flag that makes the scheduler retry pending tasks. The simulated moves may have set it, but they freed
    # no real capacity.
    scheduler.fleet.improved = improved
    chosen: dict[str, TaskMove] = {}
    for move in found:
        task = _find_task_to_move(scheduler, view, move, chosen)
        if task is not None:
            chosen[task.id] = TaskMove(task, scheduler.fleet.node_ids[move.target])
    return list(chosen.values())


def _find_task_to_move(
    scheduler: SchedulerState, view: PlannerView, move: RebalanceMove, chosen: Iterable[str]
) -> Task | None:
    """Return the newest task that matches a move, excluding tasks that are already chosen or pinned to their node."""
    found = [
        task
        for task in view.tasks_of_node(scheduler.fleet.node_ids[move.source]).values()
        if (task.service_id, task.spec_version) == move.group.key
        and task.id not in chosen
        and is_task_active(task)
        and task.status.state is TaskState.RUNNING
        and not is_rebalancing(view, task.service_id, task.slot)
        and not _holds_lease(view, task)
        and not is_tied_to_volume(view, service := view.services[task.service_id], task.slot, service.spec)
        and all(each.mount.read_only for each in list_task_directories(view, task))
    ]
    return max(found, key=lambda task: (task.meta.created_at, task.id), default=None)


def _holds_lease(view: PlannerView, task: Task) -> bool:
    holder = find_lease_holder(view, view.services[task.service_id])
    return holder is not None and holder.id == task.id


def is_rebalancing(view: PlannerView, service: ServiceId, slot: SlotKey) -> bool:
    """Return whether a slot has a move in progress, that is, two active tasks of the same spec version.

    Two active tasks of different versions indicate an update instead.
    """
    if not view.has_multiple_tasks(service, slot):
        return False
    held = view.services.get(service)
    if held is None or not can_rebalance(held):
        return False
    versions = [task.spec_version for task in view.get_slot_tasks(service, slot) if is_task_active(task)]
    return len(versions) > 1 and len(set(versions)) == 1


def can_rebalance(service: Service) -> bool:
    """Return whether a service's tasks can be moved, which requires slots that aren't tied to a node."""
    return isinstance(service.spec.mode, Replicated)
