"""Prepares the new task of a stop-first update while the old one keeps running. The rolling update loop calls this.

1. The update creates a staged task (``lifecycle.STAGED``). The allocator holds it until its dependencies are met.
2. This module assigns it to a node as if the old task had stopped, so the two can have the same host port, volume, or
   reservation. The node pulls the image and prepares the task, but doesn't start it.
3. When the task is prepared, one write stops the old task and makes the new one an ordinary replacement. The restart
   loop starts it after the old task has exited.

If the node rejects the task, the update fails, and the old task is unaffected.

Invariants:

- A staged task uses only the claims of its own slot, because the other slots' old tasks may never be stopped.
- A slot has a staged task only while an update is in progress and not paused.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence
from functools import cached_property
from math import inf

from msgspec import Struct, field
from msgspec.structs import replace

from swarmbus.dispatcher.core.local_volumes.handovers import DataHandovers
from swarmbus.dispatcher.core.orchestrator.update_progress import Progress, get_active_update_config
from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, PlannerView, SlotKey, get_slot_key
from swarmbus.dispatcher.core.planning.time_slicing import Slices, iter_batches
from swarmbus.dispatcher.core.scheduler.replacement_dry_run import TaskReplacementDryRun
from swarmbus.dispatcher.core.tasks.dependencies import iter_awaited_services, list_unmet_dependencies
from swarmbus.dispatcher.core.tasks.lifecycle import is_staged, stop_task, with_desired_state
from swarmbus.dispatcher.core.tasks.replacement import may_still_be_running
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.reasons import ReasonCode
from swarmbus.kit.model.status.status_reasons import get_status_reason, get_wait_message
from swarmbus.kit.model.workloads.writers import map_written_data
from swarmbus.kit.state.view import get_task_spec


class StagingPlan(Struct):
    steps: list[AtomicWriteStep] = field(default_factory=list)
    is_waiting: bool = False
    """Whether a task waits for a node or for another service, so that the caller must retry."""


def plan_staged_tasks(
    view: PlannerView,
    service: Service,
    progress: Progress,
    trial: TaskReplacementDryRun,
    replaceable: Container[SlotKey] | None,
) -> StagingPlan:
    """Assign the staged tasks to nodes, and switch the slots whose staged task is prepared.

    Unless ``replaceable`` is None, it determines which running tasks may stop, instead of ``parallelism``.
    """
    plan, unplaced, switchable = StagingPlan(), [], []
    held = _HeldTasks(view, service)
    for task, old in progress.iter_staged_tasks():
        state = task.status.state
        if state is TaskState.READY or not old or held.waits_for_old(task, old):
            switchable.append((task, old))
        elif state is TaskState.PENDING:
            if (assigned := trial.assign_alongside(task, old)) is None:
                unplaced.append((task, old))
            else:
                plan.steps.append(AtomicWriteStep(key=service.id, puts=(assigned,)))
        elif state >= TaskState.ASSIGNED:
            plan.steps += _assign_restarts(task, old, trial)
    plan.is_waiting = held.gives_up_data
    for task, old in unplaced:
        # A task can't be prepared in advance if it needs a preemption, or an exclusive volume on another node.
        live = [each for each in old if may_still_be_running(view, each)]
        if trial.can_schedule(task.node_id or task.slot, live):
            switchable.append((task, old))
        else:
            plan.is_waiting = True
    # Retries don't wait for each other, so several can become ready together, such as after a registry's outage.
    free = (get_active_update_config(service).parallelism or inf) - progress.switching_slot_count
    for task, old in switchable:
        has_turn = free > 0 if replaceable is None else get_slot_key(task) in replaceable
        if has_turn or not any(each.status.state is TaskState.RUNNING for each in old):
            plan.steps.append(_switch_slot(view, task, old))
            free -= 1
    return plan


def _assign_restarts(staged: Task, old: Sequence[Task], trial: TaskReplacementDryRun) -> Iterator[AtomicWriteStep]:
    """Let the restart of an old task use the port or resources that the staged task holds.

    On another node, the restart could take the place that another slot needs. If it doesn't fit, the scheduler tries.
    """
    for task in old:
        if task.status.state is TaskState.PENDING and task.node_id in {None, staged.node_id} and trial.has_needs(task):
            assigned = trial.assign_alongside(replace(task, node_id=staged.node_id), (staged,))
            if assigned is not None:
                yield AtomicWriteStep(key=task.service_id, puts=(assigned,))


def _switch_slot(view: PlannerView, task: Task, old: Sequence[Task]) -> AtomicWriteStep:
    others = (each for each in view.get_slot_tasks(task.service_id, get_slot_key(task)) if each.id != task.id)
    desired = TaskState.READY if any(may_still_be_running(view, each) for each in others) else TaskState.RUNNING
    return AtomicWriteStep(key=task.service_id, puts=(*map(stop_task, old), with_desired_state(task, desired)))


class _HeldTasks:
    """Finds the staged tasks that the allocator may hold until the old tasks have stopped.

    The facts about the whole service are computed once, because thousands of its tasks can be held.
    """

    def __init__(self, view: PlannerView, service: Service) -> None:
        self._view, self._service = view, service
        self.gives_up_data = False
        """Whether a held task lacks data that an old one writes to, so that another service may start to wait for it."""

    def waits_for_old(self, task: Task, old: Sequence[Task]) -> bool:
        """Return whether the old tasks have a network's last addresses, or data that another service must get first."""
        if task.status.state is not TaskState.NEW or not get_wait_message(task.status):
            return False
        if get_status_reason(task.status).code is ReasonCode.WAITING_FOR_ADDRESS:
            return any(each.networks for each in old) and not self._has_unmet_dependencies
        templates = filter(None, (get_task_spec(self._view, each) for each in old))
        if all(map_written_data(each).keys() <= map_written_data(self._service.spec).keys() for each in templates):
            return False
        self.gives_up_data = True
        return self._waits_for_new_writer

    @cached_property
    def _has_unmet_dependencies(self) -> bool:
        return bool(list_unmet_dependencies(self._view, self._service))

    @cached_property
    def _waits_for_new_writer(self) -> bool:
        """Whether the service swaps its data with another one, or depends on a service that takes over its data."""
        view, handovers = self._view, DataHandovers()
        if not self._has_unmet_dependencies:
            for service_id in view.services:
                handovers.track(view, service_id)
            return bool(handovers.describe_previous_writer(view, self._service))
        handovers.track(view, self._service.id)
        return any(
            each is not None
            and handovers.describe_previous_writer(view, each)
            and not list_unmet_dependencies(view, each)
            for _, each in iter_awaited_services(view, self._service)
        )


def cancel_staged_tasks(view: PlannerView, service: Service) -> Slices[list[AtomicWriteStep]]:
    """Remove the staged tasks of an update that is paused, or was replaced by a canary release."""
    steps: list[AtomicWriteStep] = []
    for tasks in iter_batches(view.tasks_of_service(service.id).values()):
        yield
        steps += (AtomicWriteStep(key=service.id, puts=(stop_task(task),)) for task in tasks if is_staged(task))
    return steps
