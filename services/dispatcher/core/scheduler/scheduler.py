"""The scheduler loop. It assigns PENDING tasks to nodes, or records in their status why no node is suitable.

The loop maintains the node index (see ``node_index``) from store events. Pending tasks are retried when a change could
help them.

Each run places a limited number of stored tasks, and leaves the rest for later runs. Tasks that other loops have just
created and that aren't stored yet are exempt from this limit, so that each is created and assigned in a single write.

If a write is rejected, it is retried by its key: the (service ID, spec version) of its tasks, or the ID of a
preassigned task.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from swarmbus.dispatcher.core.planning.control_loop import (
    IndependentTaskWrites,
    Key,
    PlannerView,
    ReconcilePlan,
    get_slot_key,
)
from swarmbus.dispatcher.core.planning.time_slicing import Slices, iter_batches, run_to_completion
from swarmbus.dispatcher.core.scheduler.node_index.build import build
from swarmbus.dispatcher.core.scheduler.node_index.failures import FAILURES_MAX
from swarmbus.dispatcher.core.scheduler.node_index.index import NodeIndex
from swarmbus.dispatcher.core.scheduler.node_index.reservations import Placement
from swarmbus.dispatcher.core.scheduler.node_index.task_group import GroupKey, SchedulingGroup
from swarmbus.dispatcher.core.scheduler.pending_tasks import group_key
from swarmbus.dispatcher.core.scheduler.scheduler_state import SchedulerState
from swarmbus.dispatcher.core.scheduler.scheduling_pass import ALL, EXPLAIN, SchedulingPass
from swarmbus.dispatcher.core.tasks.lifecycle import STAGED, is_staged, is_staged_on_same_node, lacked_directory
from swarmbus.kit.model.cluster_specs import SchedulingConfig
from swarmbus.kit.model.grouping import group_values
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId, VolumeId
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.objects import Cluster, Node, SpecVersion, Task, Volume
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.reasons import ReasonCode
from swarmbus.kit.model.status.status_reasons import get_shutdown_reason, lacked_disk_space
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table

_FAILED = frozenset({TaskState.FAILED, TaskState.REJECTED})
_PENDING, _ASSIGNED, _RUNNING, _COMPLETE = (
    TaskState.PENDING,
    TaskState.ASSIGNED,
    TaskState.RUNNING,
    TaskState.COMPLETE,
)


def _needs_node(task: Task) -> bool:
    """Return whether the scheduler must place a task. The update loop places staged tasks."""
    return task.status.state is _PENDING and STAGED < task.desired_state <= _COMPLETE


def _holds_resources(task: Task) -> bool:
    """Return whether an assigned task holds its reservations."""
    return _ASSIGNED <= task.status.state <= _RUNNING


def _has_only_group_reservation(task: Task) -> bool:
    """Return whether a task is active and has no generic resources or volumes assigned to it individually."""
    return _holds_resources(task) and STAGED < task.desired_state <= _COMPLETE and not (task.generic or task.volumes)


class Scheduler:
    name = "schedule"
    tables = frozenset({Table.CLUSTER, Table.NODE, Table.TASK, Table.SPEC, Table.VOLUME})

    def __init__(self, seed: int = 0) -> None:
        self._seed = seed
        """The random seed for breaking ties between equal nodes."""
        self._settings = SchedulingConfig()
        self.state = SchedulerState(NodeIndex(seed))

    # -- inputs

    def load(self, view: PlannerView, only: Node | None = None) -> Slices[list[Key]]:
        """Index all nodes and tasks, or ``only`` one node and its tasks."""
        self._settings = SchedulingConfig()
        present: list[Node] = []
        for batch in iter_batches(view.nodes.values() if only is None else (only,)):
            yield
            present += [node for node in batch if not node.status.archived]
        self.state = SchedulerState((yield from build(self._seed, present)))
        self._apply_settings(view.cluster)
        for volume in view.volumes.values():
            yield
            self.state.fleet.storage.put(volume)
        yield from self._load_tasks(view, (view.tasks if only is None else view.tasks_of_node(only.id)).values())
        return [ALL]

    def _load_tasks(self, view: PlannerView, all_tasks: Iterable[Task]) -> Slices[None]:
        """Index tasks.

        For speed, two kinds are added in bulk: pending tasks without a preassigned node, and assigned tasks without
        generic resources or volumes.
        """
        evicted: list[Task] = []
        for batch in iter_batches(all_tasks):
            yield
            waiting: dict[GroupKey, list[Task]] = {}
            placed: dict[GroupKey, dict[NodeId, list[TaskId]]] = {}
            others: list[Task] = []
            for task in batch:
                key, node = (task.service_id, task.spec_version), task.node_id
                if node is None and _needs_node(task):
                    waiting.setdefault(key, []).append(task)
                elif node is None or not _has_only_group_reservation(task):
                    others.append(task)
                else:
                    placed.setdefault(key, {}).setdefault(node, []).append(task.id)
            for key, tasks in waiting.items():
                yield
                self.state.waiting.add_all(key, tasks)
                self._enqueue(view, tasks[0])
            for key, by_node in placed.items():
                yield
                group = self.state.get_task_group(view, key)
                if group is not None:
                    self.state.reservations.reserve_for_tasks(group, by_node)
            for task in others:
                yield
                self._index_task(view, task)
            evicted += [task for task in batch if task.reason]
        self._restore_evictions(view, evicted)

    def _restore_evictions(self, view: PlannerView, tasks: Iterable[Task]) -> None:
        """Restore the preemptions that the previous leader had in progress.

        They count toward the eviction limit, and keep the freed capacity reserved for the higher-priority service.
        """
        victims = group_values(
            ((reason.subject, task.node_id), task.id)
            for task in tasks
            if (reason := get_shutdown_reason(task)).code is ReasonCode.PREEMPTED
            and task.id in self.state.reservations.entries
            and task.node_id is not None
        )
        for (name, node), ids in victims.items():
            service = view.find_service_by_name(name)
            group = None if service is None else self.state.get_task_group(view, (service.id, service.spec_version))
            if group is not None:
                self.state.evictions.add(group, self.state.fleet.get_or_assign_position(node), ids)

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        match event.object:
            case Node(status=status) if event.new is None or status.archived:
                self.state.fleet.remove_node(event.object.id)
            case Node():
                self.state.fleet.add_or_update_node(event.object)
            case Cluster():
                self._apply_settings(event.object)
            case Volume() if event.new is None:
                self.state.fleet.storage.remove_volume(VolumeId(event.object.id))
            case Volume():
                self.state.fleet.improved |= self.state.fleet.storage.put(event.object) & self.state.fleet.known
            case SpecVersion(service_id=service_id, version=version) if event.new is None:
                self.state.groups.pop((service_id, version), None)
                self.state.tried_nodes.pop((service_id, version), None)
                self.state.fleet.failures.remove_task_group((service_id, version))
            case _:
                pass
        return self._get_pending_work_keys()

    def _get_pending_work_keys(self) -> Iterable[Key]:
        should_explain = self.state.queue.has_blocked_groups and self.state.explanations.request_refresh()
        return (*((ALL,) if self._has_work else ()), *((EXPLAIN,) if should_explain else ()))

    @property
    def _has_work(self) -> bool:
        if self.state.queue.has_ready_groups or self.state.waiting.has_ready_preassigned:
            return True
        return bool(self.state.fleet.improved and (self.state.queue.has_blocked_groups or self.state.waiting.nodes()))

    def _apply_settings(self, cluster: Cluster | None) -> None:
        if cluster is None or cluster.spec.scheduling == self._settings:
            return
        self._settings = cluster.spec.scheduling
        self.state.fleet.set_overcommit(self._settings.cpu_overcommit, self._settings.memory_overcommit)
        for groups in self.state.queue.iter_blocked_groups():
            for group in groups:
                self.state.queue.ready(group)

    def on_task_change(self, view: PlannerView, task: Task, old: Task | None, new: Task | None) -> Iterable[Key]:
        self._apply_task_change(view, task, old, new)
        return self._get_pending_work_keys()

    def _apply_task_change(self, view: PlannerView, task: Task, old: Task | None, new: Task | None) -> None:
        if new is None or task.status.state.terminal:
            self.state.evictions.remove_victim(task.id)
        if new is None:
            self._remove_pending(task)
            self.state.reservations.release(task.id)
            return
        if old is not None and task.status.state in _FAILED and old.status.state not in _FAILED and task.slot:
            row = None if task.node_id is None else self.state.fleet.row_of.get(task.node_id)
            if row is not None:
                # Mark the node as failing immediately if it is out of disk space, because the next task would fail
                # there too.
                times = FAILURES_MAX if lacked_disk_space(task.status) else 1
                self.state.fleet.failures.add(group_key(task), row, task.status.applied_at, times)
            if task.node_id is not None and (lacked_disk_space(task.status) or lacked_directory(task)):
                self.state.tried_nodes.setdefault(group_key(task), {}).setdefault(task.slot, set()).add(task.node_id)
        self._index_task(view, task)
        if task.status.state.terminal:  # A staged task on the same node now counts instead of this one.
            for staged in filter(is_staged, view.get_slot_tasks(task.service_id, get_slot_key(task))):
                self._index_task(view, staged)

    def _index_task(self, view: PlannerView, task: Task) -> None:
        """Update the indexes for a task's current state."""
        if _needs_node(task):
            if self.state.waiting.add(task):
                self.state.reservations.release(task.id)
                self._enqueue(view, task)
            return
        self._remove_pending(task)
        if task.node_id is None or not _holds_resources(task):
            self.state.reservations.release(task.id)
            return
        group = self.state.get_task_group(view, group_key(task))
        if group is not None:
            counted = task.desired_state <= TaskState.COMPLETE and not is_staged_on_same_node(view, task)
            placement = Placement(task.node_id, task.generic, task.volumes)
            self.state.reservations.reserve_for_task(task.id, group, placement, counted=counted)

    def _enqueue(self, view: PlannerView, task: Task) -> None:
        if task.node_id is not None:
            return
        key = group_key(task)
        if not self.state.queue.is_ready(key):
            group = self.state.get_task_group(view, key)
            if group is None:
                return
            self.state.queue.ready(group)
        if not task.meta.version:
            self.state.created_this_pass[key] = None

    def _remove_pending(self, task: Task) -> None:
        if self.state.waiting.discard(task):
            key = group_key(task)
            self.state.queue.remove(key)
            self.state.explanations.reset(key)

    # -- outputs

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> Slices[ReconcilePlan]:
        for key in keys:
            yield from self._revert_failed_writes(view, key)
        yield from self._requeue_blocked_tasks()
        work = SchedulingPass(self.state, view, now)
        yield from work.schedule_preassigned_tasks()
        yield from work.place_ready_groups()
        freed = self.state.evictions.remove_finished(self._has_unplaced_task)
        self.state.fleet.improved |= freed & self.state.fleet.known
        yield from work.preempt()
        if EXPLAIN in keys:
            yield from work.refresh_pending_reasons()
        yield from self._dequeue_placed_tasks(work)
        self.state.created_this_pass.clear()
        if self._has_work:
            work.wakes[ALL] = now
        return ReconcilePlan(steps=work.steps, wakes=work.wakes)

    def _dequeue_placed_tasks(self, work: SchedulingPass) -> Slices[None]:
        """Remove the tasks that this pass placed from the pending set. ``_revert_failed_writes`` adds them back if the write fails."""
        for step in work.steps:
            yield
            if isinstance(step, IndependentTaskWrites):
                key = (step.puts[0].service_id, step.puts[0].spec_version)
                if self.state.waiting.discard_all(key, step.puts):
                    self.state.queue.remove(key)
                    self.state.explanations.reset(key)
                if self.state.queue.has_blocked_groups and self.state.explanations.request_refresh():
                    work.wakes[EXPLAIN] = work.now

    def _revert_failed_writes(self, view: PlannerView, key: Key) -> Slices[None]:
        """Revert placements and evictions whose writes failed."""
        if isinstance(key, str):
            task = view.tasks.get(TaskId(key))
            # Check that the task is still pending, because it may have been placed in the meantime.
            if key not in {ALL, EXPLAIN} and (task is None or _needs_node(task)):
                self.state.reservations.release(TaskId(key))
                self.state.waiting.retry_preassigned_task(TaskId(key))
            return
        group = self.state.get_task_group(view, (ServiceId(key[0]), int(key[1])))
        if group is None:
            return
        for slot in view.get_tasks_by_slot(group.service).values():
            yield
            for task in slot.values():
                if task.node_id is None and task.spec_version == group.version and _needs_node(task):
                    self.state.reservations.release(task.id)
                    self.state.waiting.add(task)
        if self.state.waiting.count(group.key):
            for victim in self.state.evictions.list_victims(group):
                if victim not in view.tasks or is_task_active(view.tasks[victim]):
                    self.state.evictions.remove_victim(victim)
            self.state.queue.ready(group)

    def _has_unplaced_task(self, group: SchedulingGroup) -> bool:
        return any(task not in self.state.reservations.entries for task in self.state.waiting.of(group.key))

    def _requeue_blocked_tasks(self) -> Slices[None]:
        """Queue the pending tasks that may fit on nodes whose capacity or attributes have improved."""
        improved = self.state.fleet.improved
        self.state.fleet.improved = 0
        yield from self.state.queue.unblock_fitting_groups(improved)
        if improved:
            for node in list(self.state.waiting.nodes()):
                row = self.state.fleet.row_of.get(node)
                if row is not None and improved >> row & 1:
                    self.state.waiting.retry_tasks_on_node(node)


def build_scheduler_state(view: PlannerView, only: Node | None = None) -> SchedulerState:
    """Build scheduler state from a view, for queries that can't use the leader's. ``only`` limits it to one node."""
    scheduler = Scheduler()
    run_to_completion(scheduler.load(view, only))
    return scheduler.state
