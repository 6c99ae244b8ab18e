"""Tracks the progress of a rolling update: the state of each slot, and the totals that the update loop acts on.

Progress is derived from the tasks and never written to the store. The update loop caches it while a service is being
updated, so that a task change recomputes only one slot.

Invariant: the cached totals equal those of a full recomputation.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Collection, Iterable, Iterator

import msgspec
from msgspec.structs import replace

from swarmbus.dispatcher.core.local_volumes.affinity import find_pinned_node
from swarmbus.dispatcher.core.planning.control_loop import PlannerView, SlotKey, can_node_keep_tasks
from swarmbus.dispatcher.core.planning.time_slicing import Slices, iter_batches
from swarmbus.dispatcher.core.tasks.held_tasks import HeldTasks
from swarmbus.dispatcher.core.tasks.lifecycle import (
    exited_on_its_own,
    find_predecessor,
    get_restart_policy,
    has_run,
    is_in_future,
    is_on_unusable_node,
    is_staged,
    is_stopped_for_sleep,
    may_restart,
    restart_delay,
    was_stopped_by_node,
)
from swarmbus.dispatcher.core.tasks.replacement import is_being_prepared
from swarmbus.kit.model.ids import NodeId, TaskId
from swarmbus.kit.model.liveness import get_task_finish_time, is_task_active
from swarmbus.kit.model.objects import Node, Service, SpecVersion, Task
from swarmbus.kit.model.specs import UpdateConfig, is_global
from swarmbus.kit.model.states import Availability, NodeState, TaskState, UpdateState
from swarmbus.kit.model.status.status_reasons import lacked_disk_space
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.model.workloads.completion import (
    Completion,
    get_completion,
    runs_to_completion,
    was_running_continuously,
)
from swarmbus.kit.model.workloads.constraints import parse_constraints, satisfies_all_constraints
from swarmbus.kit.model.workloads.spec_equivalence import is_same_work
from swarmbus.kit.state.view import get_task_node, get_task_spec


class SlotProgress(FrozenStruct):
    """The update state of one slot."""

    is_todo: bool = False
    """Whether the slot still needs updating. ``old`` lists the tasks to replace."""
    old: tuple[TaskId, ...] = ()
    retry_at: float | None = None
    """When to retry, if the new task failed while the old one still runs. Such a slot doesn't block other slots."""
    finish: tuple[TaskId, ...] = ()
    """Old tasks that can be stopped, because the new task is running or newer tasks exist."""
    is_half_done: bool = False
    """Whether the slot still has old tasks alongside a new task that is starting."""
    is_in_progress: bool = False
    """Whether the slot's new task exists but isn't RUNNING yet, or is held (see ``held_tasks.py``)."""
    is_retried: bool = False
    """Whether the slot is being retried after its first new task failed. Such a slot doesn't block other slots."""
    is_unplaced: bool = False
    """Whether the new task isn't assigned to a node yet while the tasks in ``old`` are still running."""
    is_switching: bool = False
    """Whether the slot's new task is on a node and about to run, so that another slot's old task may have to wait."""
    staged_task: TaskId | None = None
    """The staged task, unless the slot only waits for a node to prepare it."""
    is_migration: bool = False
    """Whether the slot's previous version ran once to completion."""
    delayed_until: float = 0.0
    """When the update delay expires after the slot is done."""
    failed: tuple[TaskId, ...] = ()
    is_touched: bool = False
    """Whether the update has created a task in this slot."""
    done_at: float = 0.0


_NO_PROGRESS = SlotProgress()
_SortKey = tuple[bool, SlotKey]


class Progress:
    """The progress of one update across all slots of a service."""

    def __init__(self, view: PlannerView, service: Service) -> None:
        self._view = view
        self._service = service
        self._spec_match = TaskSpecMatcher(view, service)
        self._held = HeldTasks(view, service)
        self._slots: dict[SlotKey, SlotProgress] = {}
        self._stale: dict[SlotKey, None] = dict.fromkeys(sorted(view.get_tasks_by_slot(service.id), key=_slot_sort_key))
        self._todo: list[_SortKey] = []
        self.retry_times: dict[SlotKey, float] = {}
        """The retry time of each slot whose new task failed while the old one runs."""
        self._finish: dict[SlotKey, None] = {}
        self._unplaced: dict[SlotKey, None] = {}
        self._staged: dict[SlotKey, None] = {}
        self._delayed: dict[SlotKey, float] = {}
        self._failed: dict[SlotKey, None] = {}
        self._failures = 0
        self.half_done = 0
        self.in_progress = 0
        self.retried = 0
        self.touched = 0
        self._switching = 0
        self._done: set[SlotKey] = set()
        self.first_done = 0.0
        self.last_done = 0.0
        """The most recent time at which a slot finished updating.

        Only a slot's first finish counts, so that a slot that keeps failing doesn't delay the update's completion.
        """

    # -- maintenance

    def is_for_current_update(self, service: Service) -> bool:
        """Return whether this progress belongs to the service's current update."""
        return _update_identity_key(service) == _update_identity_key(self._service)

    def mark_slot_stale(self, slot: SlotKey) -> None:
        self._stale[slot] = None

    def reload_holds(self) -> None:
        before, self._held = self._held, HeldTasks(self._view, self._service)
        for slot, tasks in self._view.get_tasks_by_slot(self._service.id).items():
            if any((task in before) != (task in self._held) for task in tasks.values()):
                self.mark_slot_stale(slot)

    def refresh(self, now: float) -> Slices[None]:
        """Recompute the slots that changed, and drop expired delays."""
        stale, self._stale = self._stale, {}
        for slots in iter_batches(stale):
            yield
            for slot in slots:
                self._refresh_slot(slot, now)
        for slot in [slot for slot, until in self._delayed.items() if until <= now]:
            del self._delayed[slot]

    def _refresh_slot(self, slot: SlotKey, now: float) -> None:
        before = self._slots.pop(slot, _NO_PROGRESS)
        part = self._compute_slot_state(slot, now)
        if part != _NO_PROGRESS:
            self._slots[slot] = part
        self._update_totals(before, -1)
        self._update_totals(part, 1)
        self._update_indexes(slot, before, part)

    def _update_totals(self, part: SlotProgress, by: int) -> None:
        self.half_done += by * part.is_half_done
        self.in_progress += by * part.is_in_progress
        self.retried += by * part.is_retried
        self.touched += by * part.is_touched
        self._switching += by * part.is_switching
        self._failures += by * len(part.failed)

    def _update_indexes(self, slot: SlotKey, before: SlotProgress, part: SlotProgress) -> None:
        if part.is_todo and not before.is_todo:
            insort(self._todo, _slot_sort_key(slot))
        elif before.is_todo and not part.is_todo:
            del self._todo[bisect_left(self._todo, _slot_sort_key(slot))]
        if part.done_at and slot not in self._done:
            self._done.add(slot)
            self.first_done = min(self.first_done or part.done_at, part.done_at)
            self.last_done = max(self.last_done, part.done_at)
        _set_or_clear_slot_time(self.retry_times, slot, part.retry_at)
        _set_or_clear_slot_time(self._delayed, slot, part.delayed_until or None)
        for slots, holds in (
            (self._finish, part.finish),
            (self._unplaced, part.is_unplaced),
            (self._staged, part.staged_task),
            (self._failed, part.failed),
        ):
            slots.pop(slot, None)
            if holds:
                slots[slot] = None

    # -- queries

    @property
    def remaining_slot_count(self) -> int:
        """The number of slots that still need updating."""
        return len(self._todo)

    def iter_slots_to_update(self) -> Iterator[tuple[SlotKey, list[Task]]]:
        for _, slot in self._todo:
            yield slot, self._get_tasks_by_id(self._slots[slot].old)

    def list_unfinished_slots(self) -> list[SlotKey]:
        """Return the slots that still have an old task or a staged one: first the started ones, and last the retries."""
        started = (slot for slot, part in self._slots.items() if part.is_half_done or part.staged_task)
        waiting = sorted(self.retry_times, key=_slot_sort_key)
        return [*sorted(started, key=_slot_sort_key), *(slot for _, slot in self._todo), *waiting]

    @property
    def has_old_tasks_to_stop(self) -> bool:
        """Whether there are old tasks to stop."""
        return bool(self._finish)

    def get_old_tasks_to_stop(self) -> list[Task]:
        """Return the old tasks that can be stopped."""
        return [*self._get_tasks_by_id(self._slots[slot].finish) for slot in self._finish]

    @property
    def is_blocked_on_placement(self) -> bool:
        """Whether every slot in progress is waiting for a node while its old tasks run."""
        return bool(self._unplaced) and not self._finish and self.in_progress == len(self._unplaced)

    def old_tasks_of_unscheduled_slot(self) -> list[Task]:
        """Return the old tasks of the first slot whose new task isn't assigned to a node."""
        return self._get_tasks_by_id(self._slots[min(self._unplaced, key=_slot_sort_key)].old)

    def iter_staged_tasks(self) -> Iterator[tuple[Task, list[Task]]]:
        """Yield the staged tasks that may need a decision, each with the tasks that it replaces."""
        for part in (self._slots[slot] for slot in self._staged):
            assert part.staged_task is not None
            yield self._view.tasks[part.staged_task], self._get_tasks_by_id(part.old)

    @property
    def switching_slot_count(self) -> int:
        """The number of slots whose new task is starting, or whose update delay hasn't expired."""
        return self._switching + len(self._delayed)

    @property
    def has_failed_migration(self) -> bool:
        return any(self._slots[slot].is_migration for slot in self._failed)

    @property
    def delay_deadlines(self) -> Collection[float]:
        """The expiry times of the active update delays."""
        return self._delayed.values()

    @property
    def has_remaining_work(self) -> bool:
        """Whether work remains, other than waiting for time to pass."""
        has_slots = self._todo or self.retry_times or self._finish or self._staged or self.half_done
        return bool(has_slots) or self.in_progress > self.retried

    @property
    def failure_ratio(self) -> float:
        """The number of failed tasks, divided by the number of slots that the update has changed or will change."""
        total = self.touched + len(self._todo)
        return self._failures / total if total else 0.0

    def iter_failed_slots(self) -> Iterator[tuple[SlotKey, list[Task]]]:
        """Yield the slots in which new tasks have failed, each with those tasks, oldest first."""
        for slot in self._failed:
            yield slot, self._get_tasks_by_id(self._slots[slot].failed)

    def last_failed_task_id(self) -> TaskId:
        return self._slots[next(reversed(self._failed))].failed[-1]

    def _get_tasks_by_id(self, ids: Iterable[TaskId]) -> list[Task]:
        return [task for task_id in ids if (task := self._view.tasks.get(task_id)) is not None]

    # -- computing one slot's state

    def _compute_slot_state(self, slot: SlotKey, now: float) -> SlotProgress:
        service, spec_match = self._service, self._spec_match
        tasks = list(self._view.get_slot_tasks(service.id, slot))
        if not tasks:
            return _NO_PROGRESS
        if is_global(service.spec) and not _can_replace_global_task(self._view, slot, spec_match):
            is_starting = any(self._is_new_task_starting(task, tasks) for task in tasks)
            return SlotProgress(is_in_progress=is_starting, finish=_get_task_ids(filter(is_staged, tasks)))
        pinned_node_id = None if is_global(service.spec) else find_pinned_node(self._view, service, slot)
        if pinned_node_id is not None and not can_node_keep_tasks(self._view.nodes.get(pinned_node_id)):
            return self._progress_when_node_unavailable(tasks)
        started = now if service.update_status is None else service.update_status.started_at
        started = 0.0 if is_in_future(started, now) else started
        update_tasks = [
            task
            for task in tasks
            if task.spec_version == service.spec_version and task.desired_state < TaskState.REMOVE
            # A task can be older than the update's start if the update was resumed.
            if (task.meta.created_at or now) >= started
            or (counts_as_failure(service, task) and get_task_finish_time(task) > started)
        ]
        live = [task for task in tasks if is_task_active(task)]
        old = [task for task in live if not spec_match.matches(task)]
        tried = self._without_full_nodes(update_tasks, tasks, now)
        has_failed = any(task.status.state.terminal for task in tried)
        failed = [task for task in tried if counts_as_failure(service, task)]
        earlier = [task for task in tasks if task.spec_version != service.spec_version] if failed else []
        if failed and not was_running_continuously(self._service.spec, earlier):
            failed = [task for task in failed if not runs_to_completion(service.spec, (task,))]
        seen = SlotProgress(
            is_touched=bool(update_tasks),
            failed=_get_task_ids(failed),
            is_migration=bool(failed) and self._is_migration(earlier),
            done_at=_clamp_timestamp(get_task_finish_time(tried[-1]), now) if has_failed else 0.0,
        )
        if len(old) < len(live):
            return self._compute_state_with_new_task(seen, tasks, update_tasks, tried, now)
        if not live and not self._stopped_on_old_version(tasks[-1]):
            return seen
        if update_tasks:
            return replace(seen, retry_at=self._compute_retry_time(tasks, update_tasks[-1], now))
        return replace(seen, is_todo=True, old=_get_task_ids(old))

    def _compute_state_with_new_task(
        self, seen: SlotProgress, tasks: list[Task], update_tasks: list[Task], tried: list[Task], now: float
    ) -> SlotProgress:
        live = [task for task in tasks if is_task_active(task)]
        good = [task for task in live if self._spec_match.matches(task)]
        staying = [task for task in good if not is_on_unusable_node(self._view, task)]
        best = max(staying or good, key=lambda task: (task.status.state, task.desired_state, task.spec_version))
        # Treat tasks of other spec versions as old even if they match the spec, which can happen after their node
        # changes. Keep two tasks of the same version, because they mean that rebalancing is moving the task.
        old = [task for task in live if task.spec_version != best.spec_version or (is_staged(task) and task != best)]
        ended = [task for task in tried if task.status.state.terminal]
        if best.desired_state is TaskState.READY and self._waits_for_next_run(best, tasks):
            return replace(seen, finish=_get_task_ids(old))
        is_held = best.status.state is TaskState.RUNNING and best in self._held
        if is_held or best.status.state < TaskState.RUNNING or (old and best.status.state.terminal):
            # A task that was prepared after others were rejected has taken the slot from a working task, so the next
            # slots wait for it.
            has_crashed = any(has_run(task) and exited_on_its_own(task) for task in ended)
            has_switched = not old and best.status.state >= TaskState.READY and not has_crashed
            is_retried = bool(ended) and not has_switched
            return _in_progress_state(
                seen, best, old, self._held, is_from_this_update=best in update_tasks, is_retried=is_retried
            )
        if best not in update_tasks:
            return replace(seen, finish=_get_task_ids(old))
        done = _clamp_timestamp(best.status.applied_at or now, now)
        delay_s = 0.0 if ended else get_active_update_config(self._service).delay_s
        return replace(seen, finish=_get_task_ids(old), delayed_until=done + delay_s, done_at=seen.done_at or done)

    def _is_new_task_starting(self, task: Task, tasks: list[Task]) -> bool:
        is_due = task.desired_state is TaskState.RUNNING or task.status.state < TaskState.READY
        if task.desired_state is TaskState.READY and not task.attempt:  # It starts when the old task has exited.
            is_due = is_due or not self._waits_for_next_run(task, tasks)
        is_starting = is_due and is_task_active(task) and task.status.state < TaskState.RUNNING
        return is_starting and self._spec_match.matches(task)

    def _waits_for_next_run(self, task: Task, tasks: list[Task]) -> bool:
        """Return whether a periodic service's current version has run in a slot, and its next run is far away."""
        last = find_predecessor(tasks, task)
        has_exited = last is not None and has_run(last) and exited_on_its_own(last) and self._spec_match.matches(last)
        return has_exited and get_completion(self._service.spec, tasks) is Completion.PERIODIC

    def _is_migration(self, earlier: list[Task]) -> bool:
        previous = self._service.previous_spec
        is_once = previous is not None and get_completion(previous, earlier) is Completion.ONCE
        return is_once and not was_running_continuously(self._service.spec, earlier)

    def _without_full_nodes(self, update_tasks: list[Task], tasks: list[Task], now: float) -> list[Task]:
        """Return the update's tasks in a slot, except those that failed because their node was out of disk space.

        Such a failure isn't caused by the new version, so it doesn't count against the update. It does count if the
        same node was chosen again, or if the task won't be restarted, because no other node will be tried.
        """
        full: set[NodeId | None] = set()
        counted = []
        for task in update_tasks:
            is_first = lacked_disk_space(task.status) and task.node_id not in full
            if is_first and (task is not update_tasks[-1] or may_restart(self._view, task, tasks, now)):
                full.add(task.node_id)
            else:
                counted.append(task)
        return counted

    def _progress_when_node_unavailable(self, tasks: list[Task]) -> SlotProgress:
        """Return the state of a slot whose pinned node is unavailable. Only its unassigned tasks can be replaced."""
        waiting = [task for task in tasks if is_task_active(task) and task.status.state < TaskState.ASSIGNED]
        old = [task for task in waiting if not self._spec_match.matches(task)]
        if staged := _get_task_ids(filter(is_staged, tasks)):
            return SlotProgress(finish=staged)
        return SlotProgress(is_todo=True, old=_get_task_ids(old)) if old else _NO_PROGRESS

    def _stopped_on_old_version(self, last: Task) -> bool:
        """Return whether the last task of a slot with no active task was shut down with an outdated spec.

        The slots of a service that is scaled to zero don't count, because they must stay without a task.
        """
        is_stopped = last.desired_state is TaskState.SHUTDOWN and not is_stopped_for_sleep(last)
        return is_stopped and not self._spec_match.matches(last)

    def _compute_retry_time(self, tasks: list[Task], last: Task, now: float) -> float | None:
        """Return when the restart policy allows retrying a slot whose new task failed while the old one runs."""
        if not may_restart(self._view, last, tasks, now):
            return None
        return _clamp_timestamp(get_task_finish_time(last), now) + restart_delay(
            get_restart_policy(self._view, last), last
        )


def get_active_update_config(service: Service) -> UpdateConfig:
    """Return the settings in effect: the rollback config during a rollback, otherwise the update config."""
    status = service.update_status
    rolling_back = status is not None and status.state is UpdateState.ROLLBACK_STARTED
    return service.spec.rollback if rolling_back else service.spec.update


def _update_identity_key(service: Service) -> tuple[object, ...]:
    status = service.update_status
    return service.spec_version, None if status is None else (status.state, status.started_at), service.spec


def _in_progress_state(
    seen: SlotProgress, best: Task, old: list[Task], held: HeldTasks, *, is_from_this_update: bool, is_retried: bool
) -> SlotProgress:
    """Return the state of a slot whose new task isn't running yet.

    The task can be from an earlier update if the service was changed again in the meantime.
    """
    superseded = _find_superseded_tasks(old, best, held)
    seen = replace(
        seen, is_in_progress=True, is_half_done=bool(old), is_retried=is_retried, finish=_get_task_ids(superseded)
    )
    if is_staged(best):
        retained = [task for task in old if task not in superseded]
        is_placed = bool(retained) and all(task.status.state >= TaskState.ASSIGNED for task in (best, *retained))
        is_idle = best.status.state.terminal or (is_placed and best.status.state < TaskState.READY)
        return replace(seen, staged_task=None if is_idle else best.id, old=_get_task_ids(retained))
    is_unplaced = bool(old) and is_from_this_update and best.status.state < TaskState.ASSIGNED
    is_switching = best.status.state >= TaskState.ASSIGNED and not is_retried
    return replace(
        seen, is_switching=is_switching, is_unplaced=is_unplaced, old=_get_task_ids(old) if is_unplaced else ()
    )


def _slot_sort_key(slot: SlotKey) -> _SortKey:
    return isinstance(slot, str), slot


def _get_task_ids(tasks: Iterable[Task]) -> tuple[TaskId, ...]:
    return tuple(task.id for task in tasks)


def _set_or_clear_slot_time(times: dict[SlotKey, float], slot: SlotKey, time: float | None) -> None:
    if time is None:
        times.pop(slot, None)
    else:
        times[slot] = time


def _clamp_timestamp(at: float, now: float) -> float:
    """Return a timestamp, or ``now`` if it was set by a leader whose clock was ahead."""
    return now if is_in_future(at, now) else at


def _find_superseded_tasks(old: list[Task], new: Task, held: HeldTasks) -> list[Task]:
    """Return the old tasks in a slot that can stop before the new one runs: all except the newest running task.

    Without this, each update in a rapid series would leave a task running. On a cluster with little spare capacity,
    those tasks would block the later updates. While the new task may still turn out to be unable to start, the restart
    of an old task is retained too.
    """
    running = [task for task in old if task.status.state is TaskState.RUNNING]
    newest_running = max(reversed(running), key=lambda task: (task not in held, task.spec_version), default=None)
    restarts = [
        task
        for task in old
        if not is_staged(task) and task.status.state < TaskState.RUNNING
        if newest_running is None or task.spec_version == newest_running.spec_version
    ]
    is_uncertain = is_staged(new) or is_being_prepared(new) or new.status.state is TaskState.REJECTED
    retained = (newest_running, *(restarts[-1:] if is_uncertain else ()))
    return [task for task in old if task not in retained]


def _can_replace_global_task(view: PlannerView, slot: SlotKey, spec_match: TaskSpecMatcher) -> bool:
    """Return whether a global service's task on a node can be replaced now. The node must be ready and eligible."""
    node = view.nodes.get(NodeId(str(slot)))
    return (
        node is not None
        and node.spec.availability is Availability.ACTIVE
        and node.status.state in {NodeState.READY, NodeState.UNKNOWN, NodeState.DISCONNECTED}
        and spec_match.can_run_on_node(node)
    )


def counts_as_failure(service: Service, task: Task) -> bool:
    """Return whether the end of a new task counts against the update in progress.

    A crash counts however long the task ran. The monitor period limits only clean exits, and crashes during a rollback,
    because pausing that would leave the rejected version running.
    """
    ended_badly = task.status.state > TaskState.RUNNING and task.status.state not in {
        TaskState.SHUTDOWN,
        TaskState.ORPHANED,
    }
    is_updating = service.update_status is not None and service.update_status.state is UpdateState.UPDATING
    is_crash = is_updating and task.status.state is TaskState.FAILED
    is_early = task.status.ran_s <= get_active_update_config(service).monitor_s
    return ended_badly and (is_crash or is_early) and not was_stopped_by_node(task)


class TaskSpecMatcher:
    """Checks whether a task matches its service's spec, like ``IsTaskDirty`` in SwarmKit. The comparison is cached per
    spec version.

    A task of the current version always matches. A task of an older version also matches, and isn't restarted, in two
    cases:

    - Only the placement differs, and the task's node satisfies the new constraints.
    - Only the registry credentials differ, and the task is already prepared.
    """

    def __init__(self, view: PlannerView, service: Service) -> None:
        self._view = view
        self._service = service
        self._constraints = parse_constraints(service.spec.task.placement.constraints)
        self._verdicts: dict[int, _SpecDifference] = {}

    def matches(self, task: Task) -> bool:
        if task.spec_version == self._service.spec_version:
            return True
        verdict = self._verdicts.get(task.spec_version)
        if verdict is None:
            spec = get_task_spec(self._view, task)
            verdict = self._verdicts[task.spec_version] = _compare_with_current_spec(spec, self._service)
        if verdict.essential:
            return False
        prepared = is_task_active(task) and TaskState.READY <= task.status.state <= TaskState.RUNNING
        if verdict.credentials and not prepared:
            return False
        if verdict.placement:
            node = get_task_node(self._view, task)
            return node is not None and self.can_run_on_node(node)
        return True

    def can_run_on_node(self, node: Node) -> bool:
        return satisfies_all_constraints(node, self._constraints)


class _SpecDifference(msgspec.Struct, frozen=True):
    essential: bool
    placement: bool
    credentials: bool


def _compare_with_current_spec(spec: SpecVersion | None, service: Service) -> _SpecDifference:
    new = service.spec
    if spec is None:
        return _SpecDifference(True, False, False)
    return _SpecDifference(
        essential=not is_same_work(spec, new),
        placement=spec.task.placement != new.task.placement,
        credentials=spec.task.container.registry_auth != new.task.container.registry_auth,
    )
