"""The rolling update loop. It updates a service's slots to the current spec, a few at a time.

Whether a slot is done, in progress, or failed is derived from its tasks (see ``update_progress.py``). A slot is in
progress until its new task has been RUNNING for the update delay, and it counts toward ``parallelism`` until then.

If too many new tasks fail, the update is paused or rolled back. The update is complete when every slot is done
and the monitor period has passed. The restart loop replaces tasks that fail in the meantime. A secret's
rotation first gives them time to recover (see ``rotation_crashes.py``).

An update with canary steps reaches this loop when it is promoted (see ``core/canary/loop.py``). A service with a
lease has its own order (see ``lease_order.py``).

The loop's work queue is keyed by service ID.

Invariant: an update stops a task only when its replacement is ready to start (see ``staged_tasks.py``). If no node can
accept the replacement, the task keeps running, and the update status gives the reason.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cache, partial

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.stack_history import replaces_broken_version
from swarmbus.dispatcher.core.local_volumes.affinity import can_overlap_on_volumes, find_pinned_node, starts_first
from swarmbus.dispatcher.core.orchestrator.lease_order import find_replaceable_slots
from swarmbus.dispatcher.core.orchestrator.rotation_crashes import CrashVerdict
from swarmbus.dispatcher.core.orchestrator.staged_tasks import cancel_staged_tasks, plan_staged_tasks
from swarmbus.dispatcher.core.orchestrator.update_progress import Progress, get_active_update_config
from swarmbus.dispatcher.core.planning.control_loop import (
    AtomicWriteStep,
    IndependentTaskWrites,
    Key,
    PlannerView,
    ReconcilePlan,
    SlotKey,
    can_node_keep_tasks,
    get_slot_key,
)
from swarmbus.dispatcher.core.planning.time_slicing import Slices, iter_batches
from swarmbus.dispatcher.core.scheduler.node_index.volumes import iter_matching_mount_sources, normalize_mount_source
from swarmbus.dispatcher.core.scheduler.replacement_dry_run import TaskReplacementDryRun
from swarmbus.dispatcher.core.scheduler.scheduler import Scheduler
from swarmbus.dispatcher.core.tasks.dependencies import list_unmet_dependencies
from swarmbus.dispatcher.core.tasks.eligible_nodes import is_node_eligible
from swarmbus.dispatcher.core.tasks.exit_reason import describe_exit, describe_task_location
from swarmbus.dispatcher.core.tasks.held_tasks import list_changed_holds
from swarmbus.dispatcher.core.tasks.lifecycle import (
    STAGED,
    NewId,
    has_run,
    is_staged,
    new_task,
    stop_task,
    with_desired_state,
)
from swarmbus.dispatcher.core.tasks.replacement import may_still_be_running
from swarmbus.dispatcher.core.versions.canary_transitions import IN_PROGRESS
from swarmbus.dispatcher.core.versions.secret_rotation import (
    build_rotation_failure_reason,
    describe_new_secrets,
    find_spec_before_rotation,
    is_undoing_rotation,
    rotation_rollback_writes,
    undo_rotation,
)
from swarmbus.dispatcher.core.versions.specs import (
    list_unstored_templates,
    roll_back_service,
    with_current_data,
    with_current_protections,
)
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.liveness import is_task_active, is_update_in_progress
from swarmbus.kit.model.networking.ingress import has_fixed_host_port
from swarmbus.kit.model.objects import Node, Object, Resource, Service, Task, UpdateStatus
from swarmbus.kit.model.retained_objects import is_retained
from swarmbus.kit.model.rollback_data import describe_data_change
from swarmbus.kit.model.specs import Mount, is_global, is_job
from swarmbus.kit.model.states import FailureAction, MountType, TaskState, UpdateState
from swarmbus.kit.model.status.reasons import ReasonCode, UpdateReason
from swarmbus.kit.model.status.status_reasons import get_update_reason
from swarmbus.kit.model.status.status_text import strip_numbers_from_message, with_update_reason
from swarmbus.kit.model.storage.local_volumes import has_mounts
from swarmbus.kit.model.storage.volumes import AccessSharing
from swarmbus.kit.model.workloads.canary import is_update_held
from swarmbus.kit.model.workloads.completion import Completion, get_completion
from swarmbus.kit.model.workloads.constraints import parse_constraints
from swarmbus.kit.model.workloads.spec_equivalence import is_same_work
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table

PLACEMENT_RETRY_S = 1.0
"""The retry interval for an update whose next task can't be scheduled."""
SCHEDULER_YIELD_S = 0.05
"""How long an update waits for other pending tasks to be scheduled first."""
STARTED_SLOTS_MAX = 250
"""The maximum number of slots whose update starts in one run of the loop. Starting them blocks all other work."""


class RollingUpdateLoop:
    name = "update"
    tables = frozenset({Table.SERVICE, Table.TASK, Table.NODE, Table.RESOURCE})

    def __init__(self, new_id: NewId, scheduler: Scheduler) -> None:
        self._new_id = new_id
        self._scheduler = scheduler
        self._running: dict[ServiceId, Progress | None] = {}
        """The services that are being updated, with their progress once it has been computed."""

    def load(self, view: PlannerView) -> Slices[list[Key]]:
        for batch in iter_batches(view.services.values()):
            yield
            self._running.update({service.id: None for service in batch if is_update_in_progress(service)})
        return list(view.services)

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        """Return the service that changed or, if a node changed, the services with tasks on it that need updating."""
        obj = event.object
        if isinstance(obj, Node):
            tasks = view.tasks_of_node(obj.id).values()
            return [
                task.service_id for task in tasks if self._mark_slot_stale(task) or _may_have_been_skipped(view, task)
            ]
        if isinstance(obj, Resource):
            changed = list_changed_holds(event)
            for progress in filter(None, map(self._running.get, changed)):
                progress.reload_holds()
            return changed
        assert isinstance(obj, Service)
        if event.new is not None and is_update_in_progress(obj):
            self._running.setdefault(obj.id)
        else:
            self._running.pop(obj.id, None)
        return (obj.id,) if event.old is not None and event.new is not None else ()

    def on_task_change(self, view: PlannerView, task: Task, old: Task | None, new: Task | None) -> Iterable[Key]:
        return (task.service_id,) if self._mark_slot_stale(task) else ()

    def _mark_slot_stale(self, task: Task) -> bool:
        """Mark a task's slot for recomputation. Return False if its service isn't being updated."""
        if task.service_id not in self._running:
            return False
        progress = self._running[task.service_id]
        if progress is not None:
            progress.mark_slot_stale(get_slot_key(task))
        return True

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> Slices[ReconcilePlan]:
        steps: list[AtomicWriteStep | IndependentTaskWrites] = []
        wakes: dict[Key, float] = {}
        has_claims = False
        for key in keys:
            yield
            service = view.services.get(ServiceId(str(key)))
            if service is None or is_job(service.spec):
                continue
            if is_update_held(service):
                steps += yield from cancel_staged_tasks(view, service)
                continue
            if not is_update_in_progress(service):
                if (yield from _has_outdated_slots(view, service, now)):
                    # Update the slots that an earlier update skipped, for example because their node was down. Use
                    # CONTINUE, so that a failure here doesn't roll back an update that had already completed.
                    started = UpdateStatus(
                        state=UpdateState.UPDATING,
                        started_at=now,
                        message=IN_PROGRESS,
                        on_failure=FailureAction.CONTINUE,
                    )
                    steps.append(AtomicWriteStep(key=key, puts=(replace(service, update_status=started),)))
                continue
            progress = yield from self._refresh_progress(view, service, now)
            trial = TaskReplacementDryRun(self._scheduler.state, view, service, now, is_first=not has_claims)
            try:
                taken = self._plan_update(view, service, progress, trial, now)
            finally:
                trial.undo()
            has_claims = has_claims or trial.has_claims
            steps += taken.steps
            wakes |= taken.wakes
        return ReconcilePlan(steps=steps, wakes=wakes)

    def _plan_update(
        self, view: PlannerView, service: Service, progress: Progress, trial: TaskReplacementDryRun, now: float
    ) -> ReconcilePlan:
        status = service.update_status
        assert status is not None
        crashes = CrashVerdict(view, service, progress, now)
        verdict = self._plan_state_transition(view, service, progress, crashes, now)
        if verdict is not None:
            return ReconcilePlan(steps=(verdict,))
        # Place the staged tasks first. The other trials assume that the old tasks that they release will stop.
        staged = plan_staged_tasks(view, service, progress, trial, find_replaceable_slots(view, service, progress))
        needs_stop_first = progress.is_blocked_on_placement and not can_run_extra_task(view, service)
        unplaced = progress.old_tasks_of_unscheduled_slot() if needs_stop_first else []
        is_held = needs_stop_first and not trial.can_replace(
            _get_pinned_node_or_slot(view, service, get_slot_key(unplaced[0])), unplaced
        )
        reason = get_update_reason(status)
        if needs_stop_first and not is_held and (reason.waiting_for_node or not reason.is_stop_first_fallback):
            fallback = replace(reason, is_stop_first_fallback=True, waiting_for_node="")
            return ReconcilePlan(steps=(_update_reason_step(service, fallback),))
        steps = [AtomicWriteStep(key=service.id, puts=(stop_task(task),)) for task in progress.get_old_tasks_to_stop()]
        steps += staged.steps
        if needs_stop_first and not is_held:
            # If no node can run a new task alongside the old ones, slots fall back to stop-first one at a time,
            # regardless of the configured order.
            steps.append(self._restage_slot(view, service, get_slot_key(unplaced[0]), unplaced, now))
        start_steps, is_waiting = self._start_next_slot_updates(view, service, progress, crashes, trial, now)
        wakes = list(self._next_wakeup_times(service, progress, crashes, now))
        if len(start_steps) >= STARTED_SLOTS_MAX:
            wakes.append(now)
        if is_held or is_waiting or staged.is_waiting:
            wakes.append(now + (PLACEMENT_RETRY_S if trial.is_conclusive else SCHEDULER_YIELD_S))
        is_stalled = is_waiting and not start_steps and not progress.in_progress
        wait = trial.rejection_reason if is_stalled or (staged.is_waiting and not staged.steps) else ""
        is_wait_new = strip_numbers_from_message(wait) != strip_numbers_from_message(reason.waiting_for_node)
        if is_wait_new and (start_steps or staged.steps or trial.rejection_reason):
            steps.append(_update_reason_step(service, replace(reason, waiting_for_node=wait)))
        return ReconcilePlan(steps=(*steps, *start_steps), wakes={service.id: min(wakes)} if wakes else {})

    def _restage_slot(
        self, view: PlannerView, service: Service, slot: SlotKey, old: Sequence[Task], now: float
    ) -> AtomicWriteStep:
        """Return the step that replaces a slot's unschedulable start-first task with a staged one."""
        unplaced = (task for task in view.get_slot_tasks(service.id, slot) if is_task_active(task) and task not in old)
        removed = (with_desired_state(task, TaskState.REMOVE) for task in unplaced)
        staged = new_task(view, service, slot, self._new_id(), now, desired=STAGED)
        return AtomicWriteStep(key=service.id, puts=(*removed, staged))

    def _refresh_progress(self, view: PlannerView, service: Service, now: float) -> Slices[Progress]:
        progress = self._running.get(service.id)
        if progress is None or not progress.is_for_current_update(service):
            progress = self._running[service.id] = Progress(view, service)
        yield from progress.refresh(now)
        return progress

    # -- planning

    def _plan_state_transition(
        self, view: PlannerView, service: Service, progress: Progress, crashes: CrashVerdict, now: float
    ) -> AtomicWriteStep | None:
        """Return the step that completes, pauses, or rolls back the update, if one is due."""
        status = service.update_status
        assert status is not None
        if (
            get_failure_action(service) is not FailureAction.CONTINUE
            and crashes.failed_task is not None
            and crashes.failure_ratio > get_active_update_config(service).max_failure_ratio
            and not _lacks_rollback_target(view, service)
        ):
            return _plan_failure_action(view, service, progress, crashes.failed_task, now)
        if progress.has_remaining_work or crashes.wakes or now < _compute_completion_time(service, progress):
            return None
        reason = replace(get_update_reason(status), is_stop_first_fallback=False, waiting_for_node="")
        if status.state is UpdateState.ROLLBACK_STARTED:
            state, summary = UpdateState.ROLLBACK_COMPLETED, "rollback completed"
        else:
            state, summary = UpdateState.COMPLETED, "update completed"
        done = replace(status, state=state, completed_at=now)
        done = with_update_reason(done, reason if reason.has_failed else replace(reason, detail=summary))
        return AtomicWriteStep(key=service.id, puts=(replace(service, update_status=done),))

    def _start_next_slot_updates(
        self,
        view: PlannerView,
        service: Service,
        progress: Progress,
        crashes: CrashVerdict,
        trial: TaskReplacementDryRun,
        now: float,
    ) -> tuple[list[AtomicWriteStep], bool]:
        """Return the steps that start updating slots, and whether other slots are waiting for a suitable node."""
        config = get_active_update_config(service)
        start_steps = []
        due = (slot for slot, again_at in progress.retry_times.items() if again_at <= now)
        for slot in dict.fromkeys((*due, *crashes.retries)):
            is_taken = any(map(is_task_active, view.get_slot_tasks(service.id, slot)))
            desired = STAGED if is_taken and not starts_first_in_slot(view, service, slot) else None
            fresh = new_task(view, service, slot, self._new_id(), now, desired=desired)
            start_steps.append(AtomicWriteStep(key=service.id, puts=(fresh,)))
        active = progress.in_progress - progress.retried + len(progress.delay_deadlines)
        free_capacity = progress.remaining_slot_count if config.parallelism == 0 else config.parallelism - active
        if (replaceable := find_replaceable_slots(view, service, progress)) is not None:
            free_capacity = len(replaceable)
        free_capacity = 0 if crashes.wakes else min(free_capacity, STARTED_SLOTS_MAX)
        is_waiting, get_unmet = False, cache(partial(list_unmet_dependencies, view, service))
        for slot, old in progress.iter_slots_to_update():
            if free_capacity <= 0:
                break
            if replaceable is not None and slot not in replaceable:
                continue
            live = [task for task in old if may_still_be_running(view, task)]
            is_taken = _is_slot_in_use(view, service, slot, old)
            stopped: list[Task] = []
            if is_taken and starts_first_in_slot(view, service, slot):
                desired = None
            elif not trial.can_replace(_get_pinned_node_or_slot(view, service, slot), live):
                is_waiting = True
                continue
            elif is_taken:
                desired = STAGED
            elif any(get_unmet(service.spec_version) and not get_unmet(task.spec_version) for task in old):
                is_waiting = True  # The old version can start when its volume's node returns, but the new one can't.
                continue
            else:
                stopped = [stop_task(task) for task in old]
                still = any(may_still_be_running(view, task) for task in view.get_slot_tasks(service.id, slot))
                desired = TaskState.READY if still else None
            fresh = new_task(view, service, slot, self._new_id(), now, desired=desired)
            start_steps.append(AtomicWriteStep(key=service.id, puts=(*stopped, fresh)))
            free_capacity -= 1
        return start_steps, is_waiting

    def _next_wakeup_times(
        self, service: Service, progress: Progress, crashes: CrashVerdict, now: float
    ) -> Iterable[float]:
        yield from crashes.wakes
        yield from (until for until in (*progress.delay_deadlines, *progress.retry_times.values()) if until > now)
        if not progress.has_remaining_work and not crashes.wakes:
            yield _compute_completion_time(service, progress)


def _is_slot_in_use(view: PlannerView, service: Service, slot: SlotKey, old: Sequence[Task]) -> bool:
    """Return whether an old task is on a node or restarts one that ran, so it stays until the new task is ready."""
    pinned = find_pinned_node(view, service, slot)
    if pinned is not None and not can_node_keep_tasks(view.nodes.get(pinned)):
        return False
    was_used = any(map(has_run, view.get_slot_tasks(service.id, slot)))
    return any(was_used or task.attempt or may_still_be_running(view, task) for task in old if not is_staged(task))


def starts_first_in_slot(view: PlannerView, service: Service, slot: SlotKey) -> bool:
    """Return whether a slot's new task starts next to the old one. Runs of a periodic service never overlap."""
    return (
        starts_first(service.spec, get_active_update_config(service))
        and can_overlap_on_volumes(view, service, slot)
        and get_completion(service.spec, view.get_slot_tasks(service.id, slot)) is not Completion.PERIODIC
    )


def _get_pinned_node_or_slot(view: PlannerView, service: Service, slot: SlotKey) -> SlotKey:
    """Return the node that a slot's new task is pinned to, or the slot if it isn't pinned."""
    return find_pinned_node(view, service, slot) or slot


def _may_have_been_skipped(view: PlannerView, task: Task) -> bool:
    """Return whether a task may be outdated because its node was unavailable, or because a drain was canceled."""
    service = view.services.get(task.service_id)
    return (
        service is not None
        and task.spec_version != service.spec_version
        and is_task_active(task)
        and (
            is_global(service.spec)
            or has_mounts(service.spec.task)
            or sum(map(is_task_active, view.get_slot_tasks(service.id, task.slot))) > 1
        )
    )


def _has_outdated_slots(view: PlannerView, service: Service, now: float) -> Slices[bool]:
    """Return whether a service has slots that need updating."""
    if len(view.get_spec_versions(service.id)) < 2:
        return False
    progress = Progress(view, service)
    yield from progress.refresh(now)
    return bool(progress.remaining_slot_count or progress.has_old_tasks_to_stop or progress.half_done)


def _compute_completion_time(service: Service, progress: Progress) -> float:
    """Return the time at which an update whose slots are all done completes.

    That time is after the monitor period, during which task failures still count against the update.
    """
    if not progress.touched:
        return 0.0
    config = get_active_update_config(service)
    monitor_s = config.monitor_s if config.delay_s < config.monitor_s else config.delay_s + 1.0
    return max([progress.last_done + monitor_s, *progress.delay_deadlines])


def get_failure_action(service: Service) -> FailureAction:
    """Return the action to take when the failure ratio is exceeded."""
    status = service.update_status
    action = get_active_update_config(service).failure_action
    if status is not None and status.on_failure is not None:
        action = status.on_failure
    if action is FailureAction.ROLLBACK and is_retained(service.spec.annotations):
        return FailureAction.PAUSE  # The previous spec may use earlier data.
    return action


def _lacks_rollback_target(view: PlannerView, service: Service) -> bool:
    """Return whether a rollback would restore a version that never worked. A pause would also keep restarting it."""
    status = service.update_status
    if status is None or status.state is not UpdateState.UPDATING or status.on_failure is not None:
        return False
    rolls_back = get_failure_action(service) is FailureAction.ROLLBACK
    return rolls_back and replaces_broken_version(view, service)


def _update_reason_step(service: Service, reason: UpdateReason) -> AtomicWriteStep:
    """Return the step that sets the reason in the update's status."""
    assert service.update_status is not None
    status = with_update_reason(service.update_status, reason)
    return AtomicWriteStep(key=service.id, puts=(replace(service, update_status=status),))


def _plan_failure_action(
    view: PlannerView, service: Service, progress: Progress, failed: TaskId, now: float
) -> AtomicWriteStep:
    """Return the step for an update with too many failures."""
    status = service.update_status
    assert status is not None
    cause = build_task_failure_reason(view, failed)
    is_rollback = status.state is UpdateState.ROLLBACK_STARTED
    rolls_back = get_failure_action(service) is FailureAction.ROLLBACK and service.previous_spec is not None
    # A rollback would run the previous migration again, on data that the failed one may have changed.
    rolls_back = rolls_back and not progress.has_failed_migration
    if rolls_back and not is_rollback and service.previous_spec is not None:
        target = with_current_data(view, service).previous_spec
        if target is not None and target != service.previous_spec:
            # The update pauses if a rollback would change only the data, because that needs consent.
            rolls_back = not is_same_work(target, service.spec)
            change = describe_data_change(service.spec, service.previous_spec)
            cause = replace(cause, detail=f"{cause.detail}; it keeps its data, because a full rollback would {change}")
    if not is_rollback and (rolls_back or find_spec_before_rotation(view, service)):
        return AtomicWriteStep(key=service.id, puts=build_rollback_writes(view, service, cause, now))
    if is_undoing_rotation(service):
        cause = build_rotation_failure_reason(service, "the previous value after a rotation was undone", cause)
    state = UpdateState.ROLLBACK_PAUSED if is_rollback else UpdateState.PAUSED
    return _update_reason_step(replace(service, update_status=replace(status, state=state)), cause)


def build_task_failure_reason(view: PlannerView, task: TaskId) -> UpdateReason:
    """Return the reason for an update that fails because of a task."""
    failed = view.tasks.get(task)
    name, how = ("", "") if failed is None else (describe_task_location(view, failed), describe_exit(failed))
    return UpdateReason(code=ReasonCode.TASK_FAILED, task_id=task, task_name=name, detail=how)


def build_rollback_writes(view: PlannerView, service: Service, cause: UpdateReason, now: float) -> tuple[Object, ...]:
    """Return the writes of an automatic rollback. The first one is the restored service."""
    if before := find_spec_before_rotation(view, service):
        reason = build_rotation_failure_reason(service, describe_new_secrets(view, service, before), cause)
        restored = undo_rotation(view, service, before, reason, now)
    else:
        status = with_update_reason(UpdateStatus(state=UpdateState.ROLLBACK_STARTED, started_at=now), cause)
        target = with_current_protections(view, with_current_data(view, service))
        restored = replace(roll_back_service(target, keep_previous=False, now=now), update_status=status)
    return restored, *list_unstored_templates(view, restored), *rotation_rollback_writes(view, service, now)


def can_run_extra_task(view: PlannerView, service: Service) -> bool:
    """Return whether any node can run one more task of a service while its current tasks are running.

    If no node can, a start-first update would deadlock, so it stops the old tasks first.

    This checks the three things that old tasks can hold: the limit on tasks per node, host-mode ports, and cluster
    volumes that aren't shared. It ignores other unmet requirements, such as resources or labels. Those either remain
    after the old task stops, or are caused by other services.
    """
    max_replicas = service.spec.task.placement.max_replicas
    has_ports = has_fixed_host_port(service.spec.endpoint)
    if not all(_is_volume_available(view, mount) for mount in service.spec.task.container.mounts):
        return False
    if not max_replicas and not has_ports:
        return True
    if is_global(service.spec):
        # A global service's task can run only on its own node, so other nodes don't matter.
        return not has_ports and max_replicas > 1
    counts: dict[NodeId, int] = {}
    for slot in view.get_tasks_by_slot(service.id).values():
        for task in slot.values():
            holds = has_ports or is_task_active(task)
            if task.node_id is not None and holds and not task.status.state.terminal:
                counts[task.node_id] = counts.get(task.node_id, 0) + 1
    limit = 1 if has_ports else max_replicas
    constraints = parse_constraints(service.spec.task.placement.constraints)
    return any(counts.get(node.id, 0) < limit for node in view.nodes.values() if is_node_eligible(node, constraints))


def _is_volume_available(view: PlannerView, mount: Mount) -> bool:
    """Return whether a mount can get a volume that is free or shareable."""
    if mount.type is not MountType.CLUSTER:
        return True
    candidates = [
        volume
        for volume in view.volumes.values()
        if normalize_mount_source(mount.source) in iter_matching_mount_sources(volume)
    ]
    taken = {use.volume_id for task in view.tasks.values() if not task.status.state.terminal for use in task.volumes}
    shared = {AccessSharing.ALL, *((AccessSharing.READ_ONLY, AccessSharing.ONE_WRITER) if mount.read_only else ())}
    return not candidates or any(v.id not in taken or v.spec.access_mode.sharing in shared for v in candidates)
