"""Determines which canary tasks a release has, and which tasks to start or stop for its current step.

A canary task runs in the slot of a stable task. Invariant: no write that this module plans stops a slot's last stable
task.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct, field

from swarmbus.dispatcher.core.orchestrator.update_progress import TaskSpecMatcher
from swarmbus.dispatcher.core.planning.control_loop import (
    PlannerView,
    SlotKey,
    can_node_keep_tasks,
)
from swarmbus.dispatcher.core.planning.time_slicing import Slices
from swarmbus.dispatcher.core.tasks.held_tasks import HeldTasks
from swarmbus.dispatcher.core.tasks.lifecycle import (
    CANARY_ENDED_REASON,
    NewId,
    exited_on_its_own,
    may_restart,
    new_task,
    with_desired_state,
)
from swarmbus.dispatcher.core.tasks.replacement import plan_task_replacement
from swarmbus.kit.model.ids import NodeId, TaskId
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.objects import Object, Service, Task
from swarmbus.kit.model.states import NodeState, TaskState
from swarmbus.kit.model.status.reasons import ReasonCode
from swarmbus.kit.model.status.status_reasons import get_status_reason
from swarmbus.kit.model.workloads.canary import (
    count_canary_tasks,
    find_canary_versions,
    with_stable_spec,
)
from swarmbus.kit.model.workloads.scaling import get_canary_status, get_desired_replicas
from swarmbus.kit.model.workloads.spec_equivalence import is_task_up_to_date
from swarmbus.kit.state.view import get_task_spec

STARTED_TASKS_MAX = 250
"""The maximum number of canary tasks to create in one run of the loop."""


class CanarySlots(Struct, kw_only=True):
    """The state of a release's tasks."""

    needed: int
    """The number of canary tasks that the current step needs."""
    running: dict[TaskId, NodeId] = field(default_factory=dict)
    """The canary tasks that can receive traffic, with their nodes."""
    stable_running: int = 0
    stable_task: TaskId | None = None
    """A stable task that can receive traffic."""
    failed: Task | None = None
    """A canary task whose exit is the release's fault."""
    unplaced: str = ""
    """Why a canary task can't be scheduled."""
    writes: list[tuple[Object, ...]] = field(default_factory=list)
    """The task changes that are due, in groups that must be applied atomically."""

    @property
    def is_ready(self) -> bool:
        return 0 < self.needed <= len(self.running)


class CanarySlotPlanner:
    """Inspects the slots of one service once."""

    def __init__(self, view: PlannerView, service: Service, new_id: NewId, now: float) -> None:
        canary = get_canary_status(service)
        assert canary is not None
        self._view, self._service, self._new_id, self._now = view, service, new_id, now
        self._first_version = canary.version
        self._stable = with_stable_spec(service)
        self._versions = find_canary_versions(service, view.get_spec_versions(service.id))
        self._matcher = TaskSpecMatcher(view, service)
        self._held = HeldTasks(view, service)
        needed = count_canary_tasks(service.spec.update.canary, canary.step, get_desired_replicas(service))
        self._result = CanarySlots(needed=needed)
        self._occupied = 0
        self._removable: list[Task] = []
        """The canary tasks that can be stopped without leaving their slot empty."""
        self._free: list[tuple[bool, SlotKey]] = []
        """The slots that can take a canary task, each with whether it lacks a stable task."""

    def plan_slots(self) -> Slices[CanarySlots]:
        for slot, tasks in self._view.get_tasks_by_slot(self._service.id).items():
            yield
            self._inspect_slot(slot, list(tasks.values()))
        result = self._result
        missing = result.needed - self._occupied
        for _, slot in sorted(self._free)[: min(max(0, missing), STARTED_TASKS_MAX)]:
            result.writes.append((new_task(self._view, self._service, slot, self._new_id(), self._now),))
        self._removable.sort(key=lambda task: (task.id in result.running, -task.slot))
        for task in self._removable[: max(0, -missing)]:
            self._stop_task(task)
        return result

    def _inspect_slot(self, slot: SlotKey, tasks: Sequence[Task]) -> None:
        own = [task for task in tasks if task.spec_version in self._versions]
        others = [task for task in tasks if task.spec_version not in self._versions]
        canaries, stable = ([task for task in each if is_task_active(task)] for each in (own, others))
        serving = next((task.id for task in stable if self._can_receive_traffic(task)), None)
        is_stable_running = serving is not None
        self._result.stable_task = self._result.stable_task or serving
        self._result.stable_running += is_stable_running
        if len(stable) > 1:
            self._stop_superseded_tasks(stable)
        if not canaries:
            # A slot with two stable tasks is being rebalanced or still has a task of an earlier update. A slot whose
            # stable task won't be restarted can take a canary, so that a release can fix a service that has crashed.
            is_abandoned = not stable and tasks[-1].desired_state < TaskState.REMOVE and not self._may_replace(others)
            earlier = [task for task in own if task.spec_version >= self._first_version]
            if (len(stable) == 1 or is_abandoned) and self._may_replace(earlier):
                self._free.append((is_abandoned, slot))
            return
        self._occupied += 1
        if not stable and self._may_replace(others):
            self._result.writes.append((new_task(self._view, self._stable, slot, self._new_id(), self._now),))
        for task in canaries:
            self._inspect_canary_task(task, is_removable=is_stable_running)

    def _inspect_canary_task(self, task: Task, *, is_removable: bool) -> None:
        view, result = self._view, self._result
        if task.status.state.terminal:
            if self._is_failure_of_release(task):
                result.failed = task
            if task.desired_state is TaskState.RUNNING:  # The restart loop skips this task.
                lost = not self._is_on_available_node(task)
                result.writes.append(
                    plan_task_replacement(view, self._service, task, self._new_id, self._now, lost=lost).puts
                )
        elif not self._matcher.matches(task) and (is_removable or task.status.state < TaskState.RUNNING):
            self._stop_task(task)  # The placement or the registry credentials have changed since.
        else:
            if task.node_id is not None and self._can_receive_traffic(task):
                result.running[task.id] = task.node_id
            elif task.status.state is TaskState.PENDING:
                result.unplaced = result.unplaced or task.status.error
            if is_removable or task.status.state < TaskState.RUNNING:
                self._removable.append(task)

    def _stop_superseded_tasks(self, tasks: Sequence[Task]) -> None:
        """Stop the tasks next to a stable task that remain from a replaced canary or an unfinished update."""
        view, stable = self._view, self._stable
        current = [t for t in tasks if is_task_up_to_date(t, stable, get_task_spec(view, t))]
        is_running = any(task.status.state is TaskState.RUNNING for task in current)
        if not current:  # The slot's oldest running task takes the role of the stable task.
            oldest = min(tasks, key=lambda task: task.status.state is not TaskState.RUNNING)
            current, is_running = [task for task in tasks if task.spec_version == oldest.spec_version], True
        elif current[-1].status.state is TaskState.RUNNING:
            current = current[-1:]  # The slot has finished moving to another node.
        for task in tasks:
            if task not in current and (is_running or task.spec_version > stable.spec_version):
                self._stop_task(task)

    def _stop_task(self, task: Task) -> None:
        self._result.writes.append((with_desired_state(task, TaskState.SHUTDOWN, CANARY_ENDED_REASON),))

    def _may_replace(self, ended: Sequence[Task]) -> bool:
        """Return whether a slot can get a new task of the version that these inactive tasks had."""
        if not ended or ended[-1].reason or not exited_on_its_own(ended[-1]):
            return True
        return may_restart(self._view, ended[-1], ended, self._now)

    def _is_failure_of_release(self, task: Task) -> bool:
        is_fault_of_node = get_status_reason(task.status).code is ReasonCode.NO_DISK_SPACE
        return exited_on_its_own(task) and not is_fault_of_node and self._is_on_available_node(task)

    def _can_receive_traffic(self, task: Task) -> bool:
        return task.status.state is TaskState.RUNNING and task not in self._held and self._is_on_available_node(task)

    def _is_on_available_node(self, task: Task) -> bool:
        if task.node_id is None:
            return True
        node = self._view.nodes.get(task.node_id)
        return node is not None and can_node_keep_tasks(node) and node.status.state is not NodeState.DISCONNECTED
