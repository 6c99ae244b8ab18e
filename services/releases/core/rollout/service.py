"""The state machine of one service in a release. ``service_states.py`` has its states.

Invariant: every state that waits has a deadline, and its error gives the reason for the wait.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from functools import partial
from typing import Final, assert_never

from msgspec.structs import replace

from swarmbus.kit.convergence import verdicts
from swarmbus.kit.convergence.tracker import Convergence
from swarmbus.kit.errors import DeadlineExceeded, FailedPrecondition, SwarmError
from swarmbus.kit.messages.diagnosis import WhyReply
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.liveness import is_task_serving
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.port_responses import HttpResult, Reach
from swarmbus.kit.model.releases.records import PlanAction, ReleasePlan, ReleaseStep
from swarmbus.kit.model.releases.steps import has_rollback_state
from swarmbus.kit.model.specs import Global, is_job
from swarmbus.kit.model.states import FailureAction, NodeState, RestartCondition, TaskState, UpdateState
from swarmbus.kit.model.status.health_summary import format_occurrence_count
from swarmbus.kit.model.status.issues import describe_finding
from swarmbus.kit.model.status.progress import Progress, Stage
from swarmbus.kit.model.status.reasons import ReasonCode
from swarmbus.kit.model.status.status_reasons import get_update_reason, was_killed
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.model.workloads.completion import Completion, get_completion
from swarmbus.kit.model.workloads.scaling import get_canary_status, is_asleep
from swarmbus.releases.core.rollout import limits
from swarmbus.releases.core.rollout.crashes import CrashCount
from swarmbus.releases.core.rollout.events import Action, Note, Probe, ReportHeldTask, Resume, Snapshot
from swarmbus.releases.core.rollout.failures import Failure, PortFailure, TaskFailure
from swarmbus.releases.core.rollout.ports import HasAllowedHosts, PortChecks
from swarmbus.releases.core.rollout.rollback import keeps_deployment
from swarmbus.releases.core.rollout.service_states import (
    Baseline,
    Checks,
    Converging,
    Failed,
    Followed,
    Left,
    Open,
    Pending,
    Rechecking,
    Removed,
    Restored,
    Restoring,
    ServiceState,
    Starting,
    Tolerated,
    Verdict,
    Verified,
    Verifying,
    Version,
)
from swarmbus.releases.core.rollout.task_checks import ServerErrors, TaskChecks

WATCH_RESTARTS_MAX: Final = 5
PORT_WAIT_S: Final = 5.0
"""How long a problem with a port or volume can last before it fails a deployment."""
RECONNECT_S: Final = 1.0
"""How long a node that has reconnected gets to report a crash."""
_ABSENT: Final = frozenset({NodeState.UNKNOWN, NodeState.DISCONNECTED})


class OtherServices(FrozenStruct):
    """The state of the other services of a release, as it affects one service."""

    has_turn: bool
    """Whether the release shows this service's progress. ``--timeout`` applies to each service in turn."""
    awaits_dependency: bool = False
    """Whether one of its dependencies is still converging, under a deadline of its own."""
    lost_dependencies: tuple[str, ...] = ()
    has_peer: Callable[[], bool]
    """Returns whether another program of the release is starting, which this service may need."""
    has_unready_peer: Callable[[], bool]
    """Returns whether such a program hasn't responded to a check."""
    is_stack_ready: Callable[[], bool]
    """Returns whether the new tasks of the other services have started."""
    can_probe: bool = False
    """Whether a request tests the whole new stack. An unchanged service also waits for the verdicts of the others."""


class ServiceRelease:
    """One service, from its step to its verdict. ``observe`` appends the resulting actions to ``out``."""

    def __init__(
        self, step: ReleaseStep, plan: ReleasePlan, out: list[Action], has_allowed_hosts: HasAllowedHosts
    ) -> None:
        self.step = step
        self.name = step.name
        self.state: ServiceState = Pending()
        self.request: Resume | None = None
        """The request that the last snapshot calls for, until it is sent."""
        self.task_checks: TaskChecks | None = None
        """The checks of its new tasks, until it first converges."""
        self._has_passed = False
        self._errors = ServerErrors()
        self._plan = plan
        self._has_allowed_hosts = has_allowed_hosts
        self._out = out

    @property
    def service(self) -> Service | None:
        return self.state.version.service if isinstance(self.state, Followed) else None

    @property
    def progress(self) -> Progress | None:
        return self.state.progress if isinstance(self.state, Followed) else None

    @property
    def checks(self) -> Checks | None:
        return self.state.checks if isinstance(self.state, Converging | Verifying | Verdict) else None

    @property
    def ports(self) -> PortChecks | None:
        owner = self.state if isinstance(self.state, Rechecking) else self.checks
        return None if owner is None else owner.ports

    @property
    def last_own_state(self) -> ServiceState:
        """Its state, or the one in which another client took it from the release."""
        return self.state.last if isinstance(self.state, Left) else self.state

    @property
    def is_new(self) -> bool:
        return isinstance(self.state, Followed) and self.state.version.baseline.is_new

    @property
    def is_optional(self) -> bool:
        return isinstance(self.state, Followed) and self.state.version.baseline.is_optional

    @property
    def is_open(self) -> bool:
        return isinstance(self.state, Open)

    @property
    def is_converging(self) -> bool:
        return isinstance(self.state, Starting)

    @property
    def awaits_promotion(self) -> bool:
        is_judged = isinstance(self.state, Verifying | Verified)
        return is_judged and self.progress is not None and self.progress.stage is Stage.AWAITING_PROMOTION

    @property
    def has_converged(self) -> bool:
        return self.checks is not None

    @property
    def has_crashed(self) -> bool:
        return isinstance(self.state, Followed) and self.state.version.crashes.total > 0

    @property
    def has_canary(self) -> bool:
        return self.service is not None and get_canary_status(self.service) is not None

    @property
    def has_started(self) -> bool:
        slots = () if self.progress is None else self.progress.slots
        return any(each.current and TaskState.STARTING <= each.state <= TaskState.COMPLETE for each in slots)

    @property
    def is_held(self) -> bool:
        return self.is_converging and self.task_checks is not None and self.task_checks.is_held

    @property
    def has_responded(self) -> bool:
        """Whether it has converged, and all of its checked ports work."""
        if self.ports is None:
            return self._has_passed
        reaches = {reach for _, _, reach in self.ports.list_results()}
        return bool(reaches) and reaches <= {Reach.CONNECTED, Reach.RESPONDED}

    @property
    def has_server_errors(self) -> bool:
        state = self.state
        return isinstance(state, Followed) and self._errors.find_longest(state.version.baseline.ports) is not None

    def record_result(self, now: float, probe: Probe, result: HttpResult | None) -> None:
        """Record the end of a probe. The result is None if it shows nothing about the version."""
        ports = self.task_checks.ports.get(probe.task_id) if self.task_checks else self.ports
        if ports is not None:
            ports.record(now, probe, result)
            if result is not None:
                self._errors.record(now, probe, result)

    def start(self, service: Service, baseline: Baseline, since: float, *, is_restored: bool = False) -> None:
        """Begin to wait for a service that has received its step, or its rollback. ``since`` is the cluster's time."""
        # A rollback to the spec in the stack file counts as success. Any other leaves the service different from the file.
        is_left = self.step.verb is PlanAction.LEAVE and service.spec == self.step.spec
        version = Version(
            service=service,
            baseline=baseline,
            crashes=CrashCount(service.spec, self._plan, self.step, since),
            is_rollback_expected=is_restored or (is_left and has_rollback_state(service)),
        )
        self.state = Restoring(version) if is_restored else Converging(version)

    def accept(self, progress: Progress | None = None) -> None:
        self.state = Verified(self._get_version(), progress or self.progress, self.checks)

    def fail(self, failure: Failure) -> None:
        self.state, self.request = Failed(self._get_version(), self.progress, self.checks, failure), None

    def leave(self) -> None:
        self.state, self.request = Left(self.last_own_state), None

    def reopen(self, wait: Converging) -> None:
        """Discard the result of the last snapshot, so that the service continues its wait and is judged again later."""
        wants_diagnosis = wait.wants_diagnosis and self.state is wait
        self.state = replace(wait, checks=self.checks, turn_at=None, wants_diagnosis=wants_diagnosis)

    def describe_problem(self) -> str:
        if isinstance(self.state, Failed) and isinstance(self.state.failure, SwarmError):
            return str(self.state.failure)
        progress = self.progress
        if progress is None:
            return "its tasks fail"
        reason = next(filter(None, (*(slot.reason for slot in progress.slots), progress.message)), "")
        return f"{progress.done} of {progress.desired} tasks run" + (reason and f" ({reason})")

    def tolerate(self, problem: str = "") -> None:
        problem = problem or self.describe_problem()
        self.state = Tolerated(self._get_version(), self.progress, self.checks)
        self._note(f"warning: {self.name} is unchanged, and has a problem that this release didn't cause: {problem}")
        self._note(f"  hint: run `swarmctl why {self.name}` for a suggested fix")

    def observe(self, now: float, snapshot: Snapshot, others: OtherServices) -> None:
        self._get_version().service, self.request = snapshot.services[self.name], None
        match state := self.state:
            case Converging() | Restoring():
                self._converge(state, now, snapshot, others)
            case Verifying():
                self._verify(state, now, snapshot, others)
            case Rechecking():
                self._recheck(state, now, snapshot)
            case Pending() | Removed() | Verified() | Tolerated() | Failed() | Left() | Restored():
                pass
            case _:
                assert_never(state)

    def _get_version(self) -> Version:
        assert isinstance(self.state, Followed), "only a service that has received its step is judged"
        return self.state.version

    def _note(self, text: str) -> None:
        self._out.append(Note(text))

    def _read_tasks(self, version: Version, snapshot: Snapshot) -> tuple[Convergence, list[Task]]:
        """Return a view of the service, and the tasks of its current version."""
        tasks = snapshot.tasks[self.name]
        view = Convergence(
            snapshot.services[self.name],
            tasks,
            snapshot.specs.get(self.name, ()),
            rollback=version.is_rollback_expected,
            canary_spec=version.canary,
            is_between_runs=version.crashes.is_between_runs,
        )
        version.canary, current = view.canary_spec, {each.id: each for each in tasks if view.has_current_spec(each)}
        version.crashes.read_history(each for each in tasks if each.id not in current and each.status.state.terminal)
        version.running_task = next((each.id for each in current.values() if is_reachable(snapshot, each)), None)
        return view, list(current.values())

    # -- converging

    def _converge(self, state: Starting, now: float, snapshot: Snapshot, others: OtherServices) -> None:
        service, (view, tasks) = snapshot.services[self.name], self._read_tasks(state.version, snapshot)
        progress = view.progress()
        if progress != state.tasks_progress or view.is_canary_running:
            state.tasks_progress, state.changed_at = progress, now
            self._record_advance(state, now, progress, is_certain=view.is_canary_running)
        if others.has_turn and state.turn_at is None:
            state.turn_at = now
        is_resumable = self._is_paused_by_crash(service, tasks)
        if is_resumable:
            progress = replace(progress, stage=Stage.WORKING, message="")
        if self._has_failed_by_crashes(state.version, now, snapshot, progress, tasks, others):
            return
        if is_resumable:
            self._resume_if_recovered(state.version, snapshot, tasks)
        if progress.stage is Stage.WORKING and self._has_lost_dependency(state, now, tasks, others):
            return
        if isinstance(state, Converging) and progress.stage is Stage.WORKING:
            self._check_new_tasks(state, now, snapshot, tasks, others)
            if self.state is not state:
                return
        stalled_s = now - state.changed_at
        reply = snapshot.diagnoses.get(self.name)
        state.wants_diagnosis = verdicts.needs_diagnosis(progress, stalled_s)
        if state.wants_diagnosis and reply is None:
            if state.progress is None or not progress.ended:
                state.progress = replace(progress, stage=Stage.WORKING)
        else:
            self._conclude_wait(state, now, snapshot, self._diagnose(state, progress, reply, stalled_s, tasks), tasks)
        if self.is_converging:
            self._check_deadlines(state, now, service, reply)

    def _check_new_tasks(
        self, state: Converging, now: float, snapshot: Snapshot, tasks: Sequence[Task], others: OtherServices
    ) -> None:
        if (checks := self.task_checks) is None or snapshot.nodes is None:
            return
        if checks.is_waiting:  # A check has its own deadline, which ends in a rollback.
            state.changed_at = state.advanced_at = now
            if state.turn_at is not None:
                state.turn_at = min(now, state.turn_at + now - checks.checked_at)
        targets = [] if has_rollback_state(state.version.service) else _list_targets(snapshot, tasks)
        create = partial(self._create_port_checks, state.version, snapshot)
        failure = checks.advance(now, targets, create, is_stack_ready=others.is_stack_ready())
        is_served = any(is_reachable(snapshot, x) and x.id not in checks.ports for x in snapshot.tasks[self.name])
        errors, limit_s = self._find_errors(state.version, checks.ports, others)
        if checks.is_held and is_served:  # No client gets these errors, so a slow starter has its whole deadline.
            if errors and errors.waited_s >= limits.ERRORS_S and not (failure or checks.has_reported_errors):
                checks.has_reported_errors = True
                self._out.append(ReportHeldTask(state.version.service, errors))
            errors = None
        if failure := failure or (errors if errors and errors.waited_s >= limit_s else None):
            state.checks = Checks(ports=checks.ports[failure.task_id])
            self.fail(failure)
        else:
            self._send_probes(checks.plan_probes(now), errors, limit_s)

    def _create_port_checks(self, version: Version, snapshot: Snapshot) -> PortChecks:
        return PortChecks(
            version.service,
            list((snapshot.nodes or {}).values()),
            self._plan,
            version.baseline.ports,
            has_allowed_hosts=self._has_allowed_hosts,
            is_new=version.baseline.is_new,
            had_rejected_host=version.baseline.had_rejected_host,
        )

    def _find_errors(
        self, version: Version, targets: Container[TaskId], others: OtherServices
    ) -> tuple[PortFailure | None, float]:
        """Return the server errors that no slow start explains, and how long they may last."""
        self._errors.retain(targets)
        errors = self._errors.find_longest(version.baseline.ports)
        # Scaling or restarting starts a version that has worked, so its errors are likely to end.
        if errors is not None and (keeps_deployment(self._plan, self.step) or others.has_unready_peer()):
            self._errors.restart()
            errors = None
        return errors, limits.get_error_limit(version.service.spec)

    def _send_probes(self, actions: Iterable[Action], errors: PortFailure | None, limit_s: float) -> None:
        for action in actions:
            if errors is not None and isinstance(action, Note):
                self._note(f"{self.name}: {errors.result}; retrying for up to {limit_s:g} s")
            else:
                self._out.append(action)

    def _record_advance(self, state: Starting, now: float, progress: Progress, *, is_certain: bool) -> None:
        """Restart the clock of the stall limit, unless the service has been in the same situation before."""
        situation = progress.done, progress.desired, frozenset(each.state for each in progress.slots if each.current)
        if is_certain or situation not in state.situations:
            state.advanced_at = now
        state.situations.add(situation)

    def _has_lost_dependency(self, state: Starting, now: float, tasks: Sequence[Task], others: OtherServices) -> bool:
        """Fail a service whose tasks wait for a dependency that won't start. While it may, stop this service's clock."""
        if self.has_crashed or any(TaskState.NEW < each.status.state <= TaskState.RUNNING for each in tasks):
            return False
        if others.awaits_dependency:
            state.changed_at = state.advanced_at = now
        is_held = now - state.changed_at >= verdicts.DIAGNOSE_AFTER_S or any(
            each.status.state is TaskState.NEW for each in tasks
        )
        if not (others.lost_dependencies and is_held):
            return False
        reason = f"waits for {', '.join(others.lost_dependencies)}, and starts when its dependencies are ready"
        self.fail(FailedPrecondition(f"{self.name}: {reason}"))
        return True

    def _diagnose(
        self, state: Starting, progress: Progress, reply: WhyReply | None, stalled_s: float, tasks: Sequence[Task]
    ) -> Progress:
        if reply is None or not state.wants_diagnosis:
            return progress
        if progress.stage is Stage.CONVERGED:
            # The checks of the ports judge tasks that may still be starting, and have a deadline that the user can set.
            # To the leader, a worker that exits after each batch looks like one that keeps failing.
            is_recycling = any(map(state.version.crashes.is_between_runs, tasks))
            issues = () if is_recycling else tuple(each for each in reply.issues if not each.may_be_starting)
            reply = replace(reply, issues=issues)
        idle_s = self._plan.idle_s if self._plan.timeout_s is None else None
        return verdicts.apply_diagnosis(progress, reply, stalled_s=stalled_s, idle_s=idle_s)

    def _conclude_wait(
        self, state: Starting, now: float, snapshot: Snapshot, progress: Progress, tasks: Sequence[Task]
    ) -> None:
        state.progress = progress
        if progress.stage is Stage.FAILED:
            update = snapshot.services[self.name].update_status
            failed = (each.task_id for each in progress.slots if each.state in {TaskState.FAILED, TaskState.REJECTED})
            has_update_failed = (
                update is not None
                and update.state is not UpdateState.COMPLETED
                and not state.version.is_rollback_expected
            )
            task_id = (
                progress.failed_task
                or next(failed, "")
                or (update and has_update_failed and get_update_reason(update).task_id)
            )
            is_own = task_id and not progress.is_timed_out
            self.fail(TaskFailure(TaskId(str(task_id)), progress) if is_own else verdicts.build_wait_error(progress))
        elif progress.ended:
            state.changed_at = now
            if isinstance(state, Converging):
                running = (each for each in tasks if is_task_serving(each))
                watched = frozenset(() if progress.job else (each.id for each in running))
                self._has_passed = self.task_checks is not None and watched <= self.task_checks.passed
                checks, self.task_checks = state.checks or Checks(), None
                self.state = Verifying(state.version, progress, state.tasks_progress, checks, now, watched)
            elif progress.desired and any(each > Reach.REFUSED for each in state.version.baseline.ports.values()):
                self.state = Rechecking(state.version, progress, now)
            else:
                self.state = Restored(state.version, progress)

    def _check_deadlines(self, state: Starting, now: float, service: Service, reply: WhyReply | None) -> None:
        progress, timeout_s = state.progress, limits.get_start_timeout(service.spec, self._plan)
        assert progress is not None, "the service was observed"
        if timeout_s is not None:
            is_undecided = (
                state.wants_diagnosis and reply is None and state.tasks_progress and state.tasks_progress.ended
            )
            if state.turn_at is not None and now - state.turn_at >= timeout_s and not is_undecided:
                self.fail(verdicts.build_timeout_error(progress.name, progress, timeout_s))
            return
        states = {each.state for each in progress.slots}
        is_working = TaskState.PREPARING in states or (progress.job and TaskState.RUNNING in states)
        limit_s = limits.get_stall_limit(service.spec, self._plan, is_working=is_working)
        if now - state.advanced_at >= limit_s:
            error = verdicts.build_timeout_error(progress.name, progress, round(limit_s))
            if reply is not None:
                for finding in reply.findings[:1]:
                    error.add_note(f"{finding.about} waits for {describe_finding(finding)}")
            error.add_note("use --timeout to wait longer")
            self.fail(error)

    # -- crashes

    def _has_failed_by_crashes(
        self,
        version: Version,
        now: float,
        snapshot: Snapshot,
        progress: Progress,
        tasks: Sequence[Task],
        others: OtherServices,
    ) -> bool:
        """Count new crashes, and fail the service if it doesn't recover. An update's own verdict comes first."""
        is_undone = has_rollback_state(snapshot.services[self.name]) and not version.is_rollback_expected
        if progress.job or is_undone:
            return False
        new = version.crashes.update(now, tasks)
        if progress.stage is Stage.FAILED:
            return False
        if (fatal := version.crashes.find_fatal(now, tasks, new, has_peer=others.has_peer)) is None:
            return False
        self.fail(TaskFailure(fatal[0].id, progress, fatal[1]))
        return True

    def _is_paused_by_crash(self, service: Service, tasks: Sequence[Task]) -> bool:
        """Return whether the release's own update is paused only because a task crashed, which may not happen again."""
        update = service.update_status
        if update is None or update.state is not UpdateState.PAUSED or self.step.verb is not PlanAction.UPDATE:
            return False
        reason = get_update_reason(update)
        is_default = update.on_failure is None and service.spec.update.failure_action is FailureAction.PAUSE
        failed = next((each for each in tasks if each.id == reason.task_id), None)
        return (
            is_default
            and isinstance(self.state, Converging)
            and reason.code is ReasonCode.TASK_FAILED
            and (failed is None or failed.status.state is TaskState.FAILED)
            and get_canary_status(service) is None
            and _can_restart(service, tasks)
        )

    def _resume_if_recovered(self, version: Version, snapshot: Snapshot, tasks: Sequence[Task]) -> None:
        """Resume an update whose new tasks have recovered. A start-first update retries only once it is resumed."""
        active = [each for each in tasks if each.desired_state <= TaskState.RUNNING]
        running = [each for each in active if each.status.state is TaskState.RUNNING]
        finished = [
            each for each in active if each.status.state is TaskState.COMPLETE and not version.crashes.has_crashed(each)
        ]
        if len(running) + len(finished) == len(active) and not any(
            version.crashes.get_time_left(each, snapshot.at) for each in running
        ):
            self.request = Resume(version.service)
            if active:
                self._note(f"warning: {self.name} crashed and has recovered, so its update continues")

    # -- verifying

    def _verify(self, state: Verifying, now: float, snapshot: Snapshot, others: OtherServices) -> None:
        crashes, (view, tasks) = state.version.crashes, self._read_tasks(state.version, snapshot)
        count, state.wants_diagnosis = crashes.total, False
        if not state.progress.job and self._has_failed_by_crashes(
            state.version, now, snapshot, view.progress(), tasks, others
        ):
            return
        watched = [each for each in tasks if each.id in state.watched]
        running = [each for each in watched if is_task_serving(each)]
        has_exited = any(each.status.state is TaskState.COMPLETE for each in watched)
        if crashes.total > count or (state.watched and not running and not has_exited):
            self._watch_again(state, now, is_crash=crashes.total > count)
            return
        state.watch_left_s = max((crashes.get_time_left(each, snapshot.at) for each in running), default=0.0)
        if snapshot.nodes is None:
            return
        if (
            state.steady_at is None
            and not state.watch_left_s
            and not self._may_still_fail(state, now, snapshot, running)
        ):
            state.steady_at = now
        if others.can_probe:
            self._check_ports(state, now, snapshot, tasks, others)

    def _watch_again(self, state: Verifying, now: float, *, is_crash: bool) -> None:
        """Wait for the tasks that replace the watched ones, as after a crash, a rotation, or a drain."""
        if not is_crash:  # Crashes have their own deadline, which a port's check must not extend.
            state.checks.restarts, state.checks.ports = state.checks.restarts + 1, None
        self.state = Converging(
            state.version, state.progress, state.tasks_progress, changed_at=now, advanced_at=now, checks=state.checks
        )
        if state.checks.restarts > WATCH_RESTARTS_MAX:
            self.fail(DeadlineExceeded(f"service {self.name!r} was not verified: its tasks keep being replaced"))

    def _may_still_fail(self, state: Verifying, now: float, snapshot: Snapshot, running: Sequence[Task]) -> bool:
        """Return whether a crash may not be stored yet, or a migration that is not a job is still running.

        A node's restart can take minutes, so it counts only for a service that has no watched task on another node.
        """
        states = {_get_node_state(snapshot, each) for each in running}
        if NodeState.UNKNOWN in states or states == {NodeState.DISCONNECTED}:
            state.checks.absent_at = now
        if state.checks.absent_at is not None and now - state.checks.absent_at < RECONNECT_S:
            return True
        spec = snapshot.services[self.name].spec
        if not (running and self.is_new and get_completion(spec, snapshot.tasks[self.name]) is Completion.ONCE):
            return False
        if now - state.converged_at < limits.get_deadline(spec, self._plan):
            self._report_wait(state.checks, "its task to finish, as it did in an earlier version")
            return True
        self._note(f"warning: {self.name} is still running; use `mode: replicated-job` to wait for its result")
        return False

    def _check_ports(
        self, state: Verifying, now: float, snapshot: Snapshot, tasks: Sequence[Task], others: OtherServices
    ) -> None:
        service, checks = state.version.service, state.checks
        if checks.ports is None:
            checks.ports = self._create_port_checks(state.version, snapshot)
        active = [each for each in tasks if each.desired_state <= TaskState.RUNNING and not each.status.state.terminal]
        active = [] if is_job(service.spec) else active
        targets = _list_targets(snapshot, active)
        errors, limit_s = self._find_errors(state.version, targets, others)
        failure = checks.ports.find_failure(can_retry=bool(active))
        if failure := failure or (errors if errors and errors.waited_s >= limit_s else None):
            self.fail(failure)
            return
        steady_at = state.steady_at
        self._send_probes(checks.ports.plan_probes(now, targets, steady_at), errors, limit_s)
        if steady_at is not None and (not active or checks.ports.is_finished(steady_at)):
            self._finish(state, checks.ports, now, snapshot)
        elif (
            now - state.converged_at >= limits.STALL_S + limits.get_deadline(service.spec, self._plan)
            and steady_at is not None
            and not targets
        ):
            self.fail(DeadlineExceeded(f"service {self.name!r} was not verified: none of its tasks can be reached"))

    def _finish(self, state: Verifying, ports: PortChecks, now: float, snapshot: Snapshot) -> None:
        """Accept the service, unless it still waits for a port, a volume's node, a certificate, or an eligible node."""
        service, reply, plan = snapshot.services[self.name], snapshot.diagnoses.get(self.name), self._plan
        problem, limit_s = "", 0.0
        if plan.is_app and isinstance(service.spec.mode, Global) and not state.progress.desired:
            problem = "an eligible node"
        elif state.progress.message or (plan.is_app and service.spec.endpoint.ports):
            state.wants_diagnosis = True
            if reply is None:
                return
            ports.lacks_certificate = bool(ports.domains) and any(each.certificate for each in reply.findings)
            needs_certificate = plan.is_app and not ports.domains
            findings = [
                each for each in reply.findings if each.port or each.volume or (needs_certificate and each.certificate)
            ]
            problem = "; ".join(dict.fromkeys(map(describe_finding, findings)))
            is_ordering = all(each.certificate and not each.remedy for each in findings)
            limit_s = limits.get_start_timeout(service.spec, plan) or (plan.idle_s if is_ordering else PORT_WAIT_S)
        state.checks.passed_at = now if state.checks.passed_at is None else state.checks.passed_at
        if problem and self.is_new and now - state.checks.passed_at < limit_s:
            self._report_wait(state.checks, problem)
            return
        stopped = (x for x in snapshot.tasks[self.name] if x.desired_state is TaskState.SHUTDOWN)
        is_stopping = any(
            x.status.state is TaskState.RUNNING and _get_node_state(snapshot, x) is NodeState.READY for x in stopped
        )
        if plan.is_app and is_stopping and now - state.converged_at < limits.OLD_TASKS_S:
            self._report_wait(state.checks, "its old tasks to finish their work")  # Only their exit shows a kill.
            return
        self._out += map(Note, (*ports.report(), *self._list_warnings(state.version, snapshot)))
        if not problem:
            self.accept()
        elif self.is_new:
            self.fail(DeadlineExceeded(f"service {self.name!r} runs, but is still waiting for {problem}"))
        else:
            self.tolerate(f"it waits for {problem}")

    def _recheck(self, state: Rechecking, now: float, snapshot: Snapshot) -> None:
        """Wait for a restored version's ports. Nothing is left to roll back, so a problem is only a warning."""
        if snapshot.nodes is None:
            return
        service, (_, tasks) = snapshot.services[self.name], self._read_tasks(state.version, snapshot)
        if state.ports is None:
            state.ports = PortChecks(
                service,
                list(snapshot.nodes.values()),
                self._plan,
                state.version.baseline.ports,
                has_allowed_hosts=self._has_allowed_hosts,
                is_new=False,
            )
        targets = _list_targets(snapshot, tasks)
        self._out += state.ports.plan_probes(now, targets, state.converged_at)
        is_late = now - state.converged_at >= limits.get_deadline(service.spec, self._plan)
        if state.ports.is_finished(state.converged_at) or (not targets and (is_late or is_asleep(service))):
            self._out += map(Note, state.ports.report())
            self.state = Restored(state.version, state.progress)

    def _list_warnings(self, version: Version, snapshot: Snapshot) -> Iterator[str]:
        container = version.service.spec.task.container
        for task in snapshot.tasks[self.name]:
            is_own = task.status.applied_at >= version.crashes.since
            if is_own and was_killed(task.status) and not container.stop_signal.endswith("KILL"):
                yield (
                    f"warning: task {task.id} of {self.name} was killed, because it still ran "
                    f"{container.stop_grace_period_s:g} s after its stop signal"
                )
        if total := version.crashes.total:
            details = "logs" if self._plan.is_app else "service ps"
            yield f"warning: {self.name} failed {format_occurrence_count(total)}, and has recovered; see `swarmctl {details} {self.name}`"
        if version.crashes.has_early_exit:
            hint = "; to run it only once, use `mode: replicated-job`" * self._plan.has_stack_file
            yield f"warning: {self.name} exited with code 0, and is restarted{hint}"

    def _report_wait(self, checks: Checks, reason: str) -> None:
        if reason != checks.reported_wait and not self._plan.quiet:
            self._note(f"{self.name}: waiting for {reason}")
        checks.reported_wait = reason


def _list_targets(snapshot: Snapshot, tasks: Sequence[Task]) -> list[TaskId]:
    """Return the tasks that a check can reach, newest first. An older one may respond while the newest warms up."""
    reachable = (each for each in tasks if is_reachable(snapshot, each))
    return [each.id for each in sorted(reachable, key=lambda each: (-each.status.applied_at, each.id))]


def _get_node_state(snapshot: Snapshot, task: Task) -> NodeState | None:
    node = None if snapshot.nodes is None or task.node_id is None else snapshot.nodes.get(task.node_id)
    return None if node is None else node.status.state


def is_reachable(snapshot: Snapshot, task: Task) -> bool:
    """Return whether a task runs, on a node that isn't restarting or looking for a new leader."""
    return is_task_serving(task) and _get_node_state(snapshot, task) not in _ABSENT


def _can_restart(service: Service, tasks: Sequence[Task]) -> bool:
    policy = service.spec.task.restart
    failures = sum(each.status.state is TaskState.FAILED for each in tasks)
    return policy.condition is not RestartCondition.NONE and not 0 < policy.max_attempts < failures
