"""The control loops for jobs and their schedules. Their work queues are keyed by service ID.

A job's tasks run to completion. A replicated job has a total number of completions and a concurrency limit. A global
job runs one task on every eligible node.

Each run of a job has an iteration number. Tasks of an earlier iteration are stopped, unless the schedule allows runs to
overlap. Tasks of the latest few iterations are retained as history. Whether a slot is done, active, or permanently
failed is derived from its tasks. The restart loop replaces failed tasks.

Invariant: the numbers of completed tasks and live tasks never exceed the numbers that the job requests.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import islice

from msgspec.structs import replace

from swarmbus.dispatcher.core.orchestrator.global_mode import FilteredServiceLoop
from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, Key, PlannerView, ReconcilePlan, SlotKey
from swarmbus.dispatcher.core.planning.time_slicing import Slices, iter_batches
from swarmbus.dispatcher.core.tasks.eligible_nodes import is_node_eligible
from swarmbus.dispatcher.core.tasks.lifecycle import (
    FUTURE_TOLERANCE_S,
    NewId,
    get_task_history_limit,
    is_in_future,
    may_restart,
    with_desired_state,
)
from swarmbus.dispatcher.core.tasks.replacement import build_task_for_empty_slot
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.liveness import is_task_active, is_task_live
from swarmbus.kit.model.objects import JobStatus, Service, Task, get_job_iteration
from swarmbus.kit.model.paused_activities import get_schedule_activity, is_paused
from swarmbus.kit.model.specs import CronSchedule, GlobalJob, ReplicatedJob, is_job
from swarmbus.kit.model.states import Overlap, TaskState
from swarmbus.kit.model.status.health_summary import should_task_run
from swarmbus.kit.model.syntax.cron import parse_cron, parse_zone
from swarmbus.kit.model.workloads.constraints import parse_constraints, satisfies_all_constraints
from swarmbus.kit.model.workloads.standalone_containers import is_standalone
from swarmbus.kit.state.tables import Table

Slot = Mapping[TaskId, Task]


class JobLoop(FilteredServiceLoop):
    name = "jobs"
    tables = frozenset({Table.SERVICE, Table.TASK, Table.NODE, Table.CLUSTER})

    def __init__(self, new_id: NewId) -> None:
        super().__init__(lambda service: is_job(service.spec))
        self._new_id = new_id

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> Slices[ReconcilePlan]:
        steps: list[AtomicWriteStep] = []
        for key in keys:
            yield
            service = view.services.get(ServiceId(str(key)))
            if service is None or not is_job(service.spec):
                continue
            if is_standalone(service.spec.task) and _has_container_terminated(view, service):
                steps.append(AtomicWriteStep(key=key, removes=(service,)))
                continue
            cleanup_steps: list[AtomicWriteStep] = []
            for slots in iter_batches(view.get_tasks_by_slot(service.id).values()):
                yield
                cleanup_steps += self._remove_old_runs(view, service, slots)
            steps += cleanup_steps
            if cleanup_steps:
                continue  # Create no new tasks until the old ones have stopped. The loop runs again for these slots.
            if get_cron_schedule(service) is not None and get_job_iteration(service) == 0:
                continue  # The job's first scheduled run isn't due yet.
            if isinstance(service.spec.mode, ReplicatedJob):
                for number in (yield from _choose_next_job_slots(view, service, service.spec.mode, now)):
                    yield
                    steps.append(
                        AtomicWriteStep(
                            key=key, puts=(build_task_for_empty_slot(view, service, number, self._new_id, now),)
                        )
                    )
            else:
                steps += self._reconcile_global_job(view, service, now)
        return ReconcilePlan(steps=steps)

    def _remove_old_runs(self, view: PlannerView, service: Service, slots: Iterable[Slot]) -> Iterable[AtomicWriteStep]:
        iteration, schedule = get_job_iteration(service), get_cron_schedule(service)
        keep = get_task_history_limit(view) if schedule is None else schedule.keep_last
        overlaps = schedule is not None and schedule.overlap is Overlap.ALLOW
        for slot in slots:
            if len(slot) > 1:
                yield from _stop_redundant_tasks(service, slot)
            for task in slot.values():
                if task.job_iteration >= iteration or task.desired_state >= TaskState.REMOVE:
                    continue
                live = not task.status.state.terminal
                is_past_history_limit = keep >= 0 and task.job_iteration <= iteration - max(keep, 1)
                if (live and not overlaps) or (not live and is_past_history_limit):
                    yield AtomicWriteStep(key=service.id, puts=(with_desired_state(task, TaskState.REMOVE),))

    def _reconcile_global_job(self, view: PlannerView, service: Service, now: float) -> Iterable[AtomicWriteStep]:
        constraints = parse_constraints(service.spec.task.placement.constraints)
        slots = view.get_tasks_by_slot(service.id)
        for node in view.nodes.values():
            slot = slots.get(node.id, {})
            if is_node_eligible(node, constraints) and get_job_slot_state(view, service, slot, now) == FREE:
                yield AtomicWriteStep(
                    key=service.id, puts=(build_task_for_empty_slot(view, service, node.id, self._new_id, now),)
                )
        for key, slot in slots.items():
            slot_node = view.nodes.get(NodeId(str(key)))
            if slot_node is not None and satisfies_all_constraints(slot_node, constraints):
                continue
            for task in slot.values():
                if is_task_live(task):
                    yield AtomicWriteStep(key=service.id, puts=(with_desired_state(task, TaskState.SHUTDOWN),))


def _has_container_terminated(view: PlannerView, container_service: Service) -> bool:
    """Return whether a standalone container has exited, or its node is permanently lost.

    See ``kit.model.workloads.standalone_containers``.
    """
    return any(task.status.state.terminal for task in view.tasks_of_service(container_service.id).values())


def _stop_redundant_tasks(service: Service, slot: Slot) -> Iterable[AtomicWriteStep]:
    """Stop a slot's remaining tasks if one of its tasks has completed.

    This happens when a task was replaced because its node was unreachable, but completed anyway.
    """
    current = [task for task in slot.values() if task.job_iteration == get_job_iteration(service)]
    if any(task.status.state is TaskState.COMPLETE for task in current):
        for task in current:
            if is_task_live(task):
                yield AtomicWriteStep(key=service.id, puts=(with_desired_state(task, TaskState.SHUTDOWN),))


FREE, LIVE, DONE, LOST = "free", "live", "done", "lost"


def get_job_slot_state(view: PlannerView, service: Service, slot: Slot, now: float) -> str:
    """Return a slot's state in the job's current iteration: free, live, done, or lost (permanently failed)."""
    tasks = [task for task in slot.values() if task.job_iteration == get_job_iteration(service)]
    if any(task.status.state is TaskState.COMPLETE for task in tasks):
        return DONE
    if any(is_task_active(task) for task in tasks):
        return LIVE  # The task is running, or it failed and is about to be restarted.
    if not tasks or tasks[-1].status.state not in {TaskState.FAILED, TaskState.REJECTED}:
        return FREE  # Tasks that are being shut down or that lost their node don't occupy the slot.
    return FREE if may_restart(view, tasks[-1], tasks, now) else LOST


def _choose_next_job_slots(view: PlannerView, service: Service, mode: ReplicatedJob, now: float) -> Slices[list[int]]:
    """Return the slots for a replicated job's next tasks: the lowest slots that aren't done, live, or lost."""
    states: dict[SlotKey, str] = {}
    for slots in iter_batches(view.get_tasks_by_slot(service.id).items()):
        yield
        states.update({key: get_job_slot_state(view, service, slot, now) for key, slot in slots})
    done = sum(state == DONE for state in states.values())
    live = sum(state == LIVE for state in states.values())
    capacity = min(mode.max_concurrent - live, mode.total_completions - done - live)
    free = (n for n in range(1, mode.total_completions + 1) if states.get(n, FREE) == FREE)
    return list(islice(free, max(0, capacity)))


def is_job_run_active(view: PlannerView, service: Service, now: float) -> Slices[bool]:
    """Return whether a scheduled job's current run has tasks that are active or not created yet."""
    iteration = get_job_iteration(service)
    for slots in iter_batches(view.get_tasks_by_slot(service.id).values()):
        yield
        current = (task for slot in slots for task in slot.values() if task.job_iteration == iteration)
        if any(map(should_task_run, current)):
            return True
    # Treat a job as running also if it has slots that need a task, because right after a task finishes, the next task
    # may not exist yet.
    mode = service.spec.mode
    if iteration == 0 or not isinstance(mode, ReplicatedJob):
        return False
    return bool((yield from _choose_next_job_slots(view, service, mode, now)))


def get_cron_schedule(service: Service) -> CronSchedule | None:
    mode = service.spec.mode
    return mode.schedule if isinstance(mode, ReplicatedJob | GlobalJob) else None


class CronScheduleLoop(FilteredServiceLoop):
    """Starts a run of each scheduled job when it is due.

    A run starts with one write to the service, which sets the next iteration and the time that it was due. The write is
    conditional on the service version, so each due run starts exactly once, even across leader changes. If runs were
    missed while there was no leader, only the latest one is started, and only within the schedule's window.
    """

    name = "cron"
    tables = frozenset({Table.SERVICE, Table.TASK, Table.CLUSTER})

    def __init__(self) -> None:
        super().__init__(lambda service: get_cron_schedule(service) is not None)

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> Slices[ReconcilePlan]:
        steps: list[AtomicWriteStep] = []
        wakes: dict[Key, float] = {}
        for key in keys:
            yield
            service = view.services.get(ServiceId(str(key)))
            schedule = None if service is None else get_cron_schedule(service)
            if service is None or schedule is None or schedule.suspended:
                continue
            if is_paused(view.cluster, get_schedule_activity(service.spec)):
                continue
            cron, zone = parse_cron(schedule.cron), parse_zone(schedule.time_zone)
            last = 0.0 if service.job_status is None else service.job_status.last_execution
            due = cron.last_due_time(now, now - FUTURE_TOLERANCE_S if is_in_future(last, now) else last, zone)
            is_due = due is not None and now - due <= schedule.missed_window_s
            if is_due and schedule.overlap is Overlap.FORBID:
                is_due = not (yield from is_job_run_active(view, service, now))
            if due is not None and is_due:
                steps.append(AtomicWriteStep(key=key, puts=(_start_next_job_iteration(service, due),)))
            following = cron.next_due_time(now, zone)
            if following is not None:
                wakes[key] = following
        return ReconcilePlan(steps=steps, wakes=wakes)


def _start_next_job_iteration(service: Service, due: float) -> Service:
    status = service.job_status or JobStatus()
    return replace(service, job_status=replace(status, iteration=status.iteration + 1, last_execution=due))
