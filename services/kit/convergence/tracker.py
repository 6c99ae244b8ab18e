"""Determines whether a service has converged to its spec, given the service, its tasks, and later changes to them.

This module does no I/O. ``Services.progress`` and ``Services.wait`` use it, and confirm CONVERGED with the
leader's issues.

Invariant: only tasks that run the service's current task template count toward CONVERGED. Their spec version doesn't
matter, because a change to only the replica count creates a new version without replacing tasks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from swarmbus.kit.model.ids import SpecVersionId, TaskId, build_spec_version_id
from swarmbus.kit.model.liveness import get_task_finish_time
from swarmbus.kit.model.objects import Object, Service, SpecVersion, Task, get_job_iteration
from swarmbus.kit.model.specs import (
    Global,
    GlobalJob,
    Replicated,
    ReplicatedJob,
    RestartPolicy,
    ServiceSpec,
    is_global,
    is_job,
)
from swarmbus.kit.model.states import UPDATES_IN_PROGRESS, RestartCondition, TaskState, UpdateState
from swarmbus.kit.model.status.health_summary import SlotKey, get_slot_key
from swarmbus.kit.model.status.progress import Progress, SlotProgress, Stage
from swarmbus.kit.model.status.reasons import ReasonCode, describe_reason
from swarmbus.kit.model.status.status_reasons import get_status_reason, get_update_reason
from swarmbus.kit.model.workloads.canary import describe_canary_step, is_waiting_for_promotion
from swarmbus.kit.model.workloads.completion import Completion, get_completion, get_permitted_completion
from swarmbus.kit.model.workloads.restarts import is_crash_loop
from swarmbus.kit.model.workloads.scaling import get_canary_status, get_desired_replicas, is_asleep
from swarmbus.kit.model.workloads.spec_equivalence import is_same_code, is_task_up_to_date
from swarmbus.kit.state.transaction import Action

ATTEMPTS_MAX = 10
"""Waiting stops after this many consecutive exits of a task, or earlier if ``is_crash_loop``. The cluster keeps retrying."""
Group = tuple[Task, ...]
"""The tasks of one slot, with the current task first."""

_FAILED_UPDATES = {
    UpdateState.PAUSED: "the update is paused",
    UpdateState.ROLLBACK_PAUSED: "the rollback is paused",
    UpdateState.ROLLBACK_COMPLETED: "the update failed and was rolled back",
}


class Convergence:
    """Tracks one service and its tasks. Set ``rollback`` if the user requested a rollback.

    With ``ignore_canary``, a service converges during a canary release once each slot runs either version.
    ``canary_spec`` continues an earlier tracker's ``canary_spec``. With ``is_between_runs``, the caller judges the
    exits of a service's tasks: a slot whose last task passes that test is done, and no number of attempts is a failure.
    """

    def __init__(
        self,
        service: Service,
        tasks: Iterable[Task],
        specs: Iterable[SpecVersion],
        *,
        rollback: bool = False,
        ignore_canary: bool = False,
        canary_spec: ServiceSpec | None = None,
        is_between_runs: Callable[[Task], bool] | None = None,
    ) -> None:
        self._service = service
        self._tasks: dict[TaskId, Task] = {task.id: task for task in tasks}
        self._specs: dict[SpecVersionId, SpecVersion] = {spec.id: spec for spec in specs}
        self._rollback = rollback
        self._ignore_canary = ignore_canary
        self._is_between_runs = is_between_runs
        self._removed = False
        self._iteration = get_job_iteration(service)
        """The run of a job that is judged. It remains after its end, although the next one may start at that moment."""
        self._failures: dict[SlotKey, list[Task]] = {}
        """The tasks that failed while this tracker watched. The cluster's task history can be shorter."""
        self.canary_spec = canary_spec
        """The spec of the first canary release that was seen. Its update doesn't succeed if another one replaces it."""
        self._record_canary()

    def _record_canary(self) -> None:
        if self.canary_spec is None and not self._ignore_canary and get_canary_status(self._service) is not None:
            self.canary_spec = self._service.spec

    @property
    def is_canary_running(self) -> bool:
        """Whether a canary step is in progress, during which no task is expected to change."""
        canary = get_canary_status(self._service)
        return canary is not None and canary.started_at > 0 and not self._ignore_canary

    @property
    def _is_canary_ignored(self) -> bool:
        return self._ignore_canary and get_canary_status(self._service) is not None

    def absorb(self, action: str, thing: Object) -> None:
        """Apply one change. Outdated changes and those of other services are ignored."""
        removed = action == Action.REMOVE
        match thing:
            case Service() if thing.id == self._service.id:
                if removed:
                    self._removed = True
                elif thing.meta.version >= self._service.meta.version:
                    self._service = thing
                    self._record_canary()
            case Task() if thing.service_id == self._service.id:
                known = self._tasks.get(thing.id)
                if removed:
                    self._tasks.pop(thing.id, None)
                elif known is None or thing.meta.version >= known.meta.version:
                    self._tasks[thing.id] = thing
                    if _has_failed(thing) and not (known is not None and _has_failed(known)):
                        self._failures.setdefault(get_slot_key(thing), []).append(thing)
            case SpecVersion() if thing.service_id == self._service.id and not removed:
                self._specs[thing.id] = thing
            case _:
                pass

    def progress(self) -> Progress:
        groups = self._group_tasks_by_slot()
        if self._iteration != get_job_iteration(self._service) and not self._has_run_ended(groups):
            self._iteration = get_job_iteration(self._service)
            groups = self._group_tasks_by_slot()
        done, desired = self._count_done_and_desired(groups)
        if self._is_idle_until_next_run(groups):
            desired = done
        stage, message = self._compute_stage(groups, done, desired)
        return Progress(
            service_id=self._service.id,
            name=self._service.name,
            stage=stage,
            done=done,
            desired=desired,
            slots=tuple(self._compute_slot_progress(group) for group in groups),
            message=message,
            job=self._is_job,
            has_finished=self._has_finished(groups),
        )

    def _has_run_ended(self, groups: tuple[Group, ...]) -> bool:
        """Return whether a job's run has completed or failed, and was not cut short by another run."""
        done, desired = self._count_done_and_desired(groups)
        return 0 < done == desired or bool(self._find_slot_failure(groups))

    def _group_tasks_by_slot(self) -> tuple[Group, ...]:
        """Return the tasks grouped by slot, current task first. Slots with only obsolete tasks are omitted."""
        by_slot: dict[tuple[int, str], list[Task]] = {}
        for task in self._tasks.values():
            if not self._is_job or task.job_iteration == self._iteration:
                key = (task.slot, "" if task.slot else task.node_id or task.id)
                by_slot.setdefault(key, []).append(task)
        ordered = (tuple(sorted(by_slot[key], key=self._task_sort_key, reverse=True)) for key in sorted(by_slot))
        return tuple(
            group
            for group in ordered
            if self._is_job or _is_desired_running(group[0]) or self._has_slot_exited_permanently(group)
        )

    def _task_sort_key(self, task: Task) -> tuple[bool, bool, float, str]:
        return _is_desired_running(task), self.has_current_spec(task), task.meta.created_at, task.id

    def _compute_slot_progress(self, group: Group) -> SlotProgress:
        head = group[0]
        status_reason = get_status_reason(head.status)
        if head.status.state == TaskState.RUNNING:
            is_note = status_reason.code in {ReasonCode.NOTE, ReasonCode.RUNS_AS_ROOT}
            reason = describe_reason(status_reason) if is_note else ""
        elif head.status.state == TaskState.COMPLETE:
            reason = ""  # The slot has completed, so don't show the errors of its earlier tasks.
        else:
            error = _find_latest_error(group) if self.has_current_spec(head) else ""
            reason = error or ("" if status_reason.code is ReasonCode.NONE else head.status.message)
        return SlotProgress(
            slot=head.slot,
            node_id=head.node_id,
            task_id=head.id,
            state=head.status.state,
            current=self.has_current_spec(head),
            reason=reason,
            has_failed=any(_has_failed(task) and task.spec_version == head.spec_version for task in group[:2]),
        )

    def _count_done_and_desired(self, groups: tuple[Group, ...]) -> tuple[int, int]:
        complete = sum(group[0].status.state == TaskState.COMPLETE for group in groups)
        ready = sum(map(self._is_slot_done, groups))
        match self._service.spec.mode:
            case Replicated():
                return ready, get_desired_replicas(self._service)
            case Global():
                return ready, len(groups)
            case ReplicatedJob(total_completions=total):
                return complete, total
            case GlobalJob():
                return complete, len(groups)

    def _is_slot_done(self, group: Group) -> bool:
        if self._is_slot_completed(group) or self._is_slot_between_runs(group):
            return True
        if self._is_canary_ignored:
            return any(task.status.state == task.desired_state == TaskState.RUNNING for task in group)
        return self._is_running_current_spec(group[0])

    def _is_slot_between_runs(self, group: Group) -> bool:
        """Return whether a slot's last run succeeded, and its next one waits for the restart delay."""
        if self._is_job or group[0].status.state is TaskState.RUNNING:
            return False
        is_periodic = get_permitted_completion(self._service.spec) is Completion.PERIODIC
        if not (is_periodic or self._is_between_runs):
            return False
        started = (task for task in group if task.status.state >= TaskState.STARTING and self.has_current_spec(task))
        last = max(started, key=lambda task: task.meta.created_at, default=None)
        if last is None or last.status.state is not TaskState.COMPLETE:
            return False
        return is_periodic or (self._is_between_runs is not None and self._is_between_runs(last))

    def _compute_stage(self, groups: tuple[Group, ...], done: int, desired: int) -> tuple[Stage, str]:
        if self._removed:
            return Stage.FAILED, "the service was removed"
        if self._is_canary_ignored:
            stage = Stage.CONVERGED if done == desired == len(groups) else Stage.WORKING
            return stage, f"the update continues: {describe_canary_step(self._service)}"
        update = self._service.update_status
        if update is not None and update.state in _FAILED_UPDATES and not self._is_requested_rollback(update.state):
            why = f": {update.message}" if update.message else ""
            return Stage.FAILED, _FAILED_UPDATES[update.state] + why
        if failure := self._describe_replaced_canary() or self._find_slot_failure(groups):
            return Stage.FAILED, failure
        if step := self._describe_step_awaiting_promotion():
            return Stage.AWAITING_PROMOTION, step
        if update is not None and update.state in UPDATES_IN_PROGRESS:
            return Stage.WORKING, update.message
        if self._is_idle_until_next_run(groups):
            return Stage.CONVERGED, "waiting for its next run"
        if not groups and is_global(self._service.spec):
            return Stage.WORKING, "waiting for the first task"
        if done == desired and (self._is_job or len(groups) == desired):
            return Stage.CONVERGED, self._describe_converged_state(groups)
        return Stage.WORKING, ""

    def _describe_converged_state(self, groups: tuple[Group, ...]) -> str:
        if self._has_finished(groups):
            return "its tasks have exited with code 0, and are not restarted"
        if groups and all(map(self._is_slot_between_runs, groups)):
            return "waiting for its next run"
        if not self._is_job and (completed := sum(map(self._is_slot_completed, groups))):
            return f"{completed} of its tasks exited with code 0"
        update = self._service.update_status
        note = "" if update is None else get_update_reason(update).canary_note
        return note or ("asleep" if is_asleep(self._service) else "")

    def _describe_replaced_canary(self) -> str:
        """Return a failure if the service has another version than its canary had. A rollback has its own result."""
        update = self._service.update_status
        if self.canary_spec is None or is_same_code(self.canary_spec, self._service.spec):
            return ""
        if update is not None and update.state in {UpdateState.ROLLBACK_STARTED, UpdateState.ROLLBACK_COMPLETED}:
            return ""
        return "another update replaced the canary release"

    def _describe_step_awaiting_promotion(self) -> str:
        """Describe the canary step that doesn't finish without a user, or return an empty string."""
        canary, is_empty = get_canary_status(self._service), self._service.spec.mode == Replicated(replicas=0)
        if canary is None or not (is_empty or is_waiting_for_promotion(self._service)):
            return ""
        return describe_canary_step(self._service) + (" without replicas" if is_empty else "")

    def _find_slot_failure(self, groups: tuple[Group, ...]) -> str:
        """Return the reason that a slot won't converge, or an empty string."""
        for group in groups:
            if (self._is_job or self._is_between_runs is None) and (failure := self._describe_crash_loop(group)):
                return failure
            if self._has_slot_exited_permanently(group) and not self._is_slot_completed(group):
                status = group[0].status
                why = status.error or f"its final state is {status.state.name.lower()}"
                return f"a task failed and its restart policy does not replace it: {why}"
        return ""

    def _describe_crash_loop(self, group: Group) -> str:
        head = group[0]
        if not (head.attempt or self._failures) or not self.has_current_spec(head) or self._is_slot_done(group):
            return ""
        seen = self._failures.get(get_slot_key(head), ())
        failures = [task for task in seen if task.job_iteration == head.job_iteration and self.has_current_spec(task)]
        # A long run resets the number of attempts, but a job that fails after one has not recovered.
        count = max(head.attempt, len(failures) if self._is_job else 0)
        # Only a replacement's number of attempts includes the last failure.
        is_replaced = not head.status.state.terminal
        if count < ATTEMPTS_MAX and not (is_replaced and is_crash_loop(self._service.spec.task, failures, count)):
            return ""
        why = next((task.status.error for task in (*group[:2], *failures[-1:]) if task.status.error), _CLEAN_EXIT_HINT)
        return f"a task exited {count} times in a row and is being restarted: {why}"

    def _has_finished(self, groups: tuple[Group, ...]) -> bool:
        """Return whether a service that is used instead of a job, as is common in Swarm, has completed all tasks."""
        is_once = not self._is_job and get_completion(self._service.spec, self._tasks.values()) is Completion.ONCE
        return is_once and bool(groups) and all(map(self._is_slot_completed, groups))

    def _is_idle_until_next_run(self, groups: tuple[Group, ...]) -> bool:
        """Return whether a scheduled job has nothing to do until its next run."""
        mode, status = self._service.spec.mode, self._service.job_status
        scheduled = isinstance(mode, ReplicatedJob | GlobalJob) and mode.schedule is not None
        has_started = bool(groups) or status is None or not status.iteration
        return scheduled and has_started and all(group[0].status.state.terminal for group in groups)

    @property
    def _is_job(self) -> bool:
        return is_job(self._service.spec)

    def _is_running_current_spec(self, task: Task) -> bool:
        return task.status.state == TaskState.RUNNING and self.has_current_spec(task)

    def _is_requested_rollback(self, state: UpdateState) -> bool:
        return self._rollback and state is UpdateState.ROLLBACK_COMPLETED

    def has_current_spec(self, task: Task) -> bool:
        template = self._specs.get(build_spec_version_id(task.service_id, task.spec_version))
        return is_task_up_to_date(task, self._service, template)

    def _is_slot_completed(self, group: Group) -> bool:
        return self._has_slot_exited_permanently(group) and group[0].status.state == TaskState.COMPLETE

    def _has_slot_exited_permanently(self, group: Group) -> bool:
        """Return whether a slot's task has exited and the restart policy won't replace it."""
        head = group[0]
        if not self.has_current_spec(head):
            return False
        policy = self._service.spec.task.restart
        match head.status.state:
            case TaskState.COMPLETE:
                return self._is_job or policy.condition is not RestartCondition.ANY
            case TaskState.FAILED | TaskState.REJECTED:
                return policy.condition is RestartCondition.NONE or 0 < policy.max_attempts <= _count_restarts(
                    policy, group
                )
            case _:
                return False


def _count_restarts(policy: RestartPolicy, group: Group) -> int:
    """Return the number of restarts in a slot that count toward the restart policy's limit."""
    head = group[0]
    kind = (head.spec_version, head.job_iteration)
    same = sorted(task.meta.created_at for task in group if (task.spec_version, task.job_iteration) == kind)
    ended_at = get_task_finish_time(head)
    since = ended_at - policy.window_s if policy.window_s else 0.0
    return sum(created_at >= since for created_at in same[1:])


def _find_latest_error(group: Group) -> str:
    """Return the error of a slot's task, or of the task that it retries.

    A rollback restores an earlier template under a new version, so only the version identifies the update.
    """
    attempts = [task for task in group if task.spec_version == group[0].spec_version]
    return next((task.status.error for task in attempts[:2] if task.status.error), "")


def _has_failed(task: Task) -> bool:
    status = task.status
    return status.state in {TaskState.FAILED, TaskState.REJECTED} and not get_status_reason(status).is_caused_by_node


def _is_desired_running(task: Task) -> bool:
    return task.desired_state <= TaskState.RUNNING


_CLEAN_EXIT_HINT = "its process exited with code 0; a server must stay in the foreground, and other work needs a job"
