"""The services of a release, and the rules that involve more than one of them."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Sequence

from msgspec.structs import replace

from swarmbus.kit.errors import Conflict, FailedPrecondition, SwarmError
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.published_addresses import PublishedAddress
from swarmbus.kit.model.releases.records import (
    PlanAction,
    ReleasePlan,
    ReleaseStatus,
    ReleaseStep,
    concurrent_change_error,
)
from swarmbus.kit.model.releases.steps import has_rollback_state, is_unverified_change
from swarmbus.kit.model.specs import GlobalJob, ReplicatedJob, ServiceSpec
from swarmbus.kit.model.states import DependencyCondition
from swarmbus.kit.model.status.progress import Progress, Stage
from swarmbus.kit.model.syntax.image_names import identify_repository
from swarmbus.kit.model.workloads.app_variables import RELEASE
from swarmbus.kit.model.workloads.completion import (
    Completion,
    get_permitted_completion,
    has_health_check,
    is_unscheduled_job,
)
from swarmbus.kit.state.transaction_checks import is_being_updated
from swarmbus.releases.core.references import refers_to
from swarmbus.releases.core.rollout import rollback
from swarmbus.releases.core.rollout.baseline import list_previous_results, uses_rotated_object
from swarmbus.releases.core.rollout.display import ProgressQueue
from swarmbus.releases.core.rollout.events import (
    Action,
    Explain,
    Note,
    ReportFailure,
    Request,
    SettingsTarget,
    Snapshot,
)
from swarmbus.releases.core.rollout.failures import Failure, PortFailure, StartupFailed, is_broken
from swarmbus.releases.core.rollout.holds import checks_new_tasks
from swarmbus.releases.core.rollout.ownership import find_foreign_change
from swarmbus.releases.core.rollout.ports import HasAllowedHosts
from swarmbus.releases.core.rollout.precedent import Precedent
from swarmbus.releases.core.rollout.service import OtherServices, ServiceRelease, is_reachable
from swarmbus.releases.core.rollout.service_states import (
    Baseline,
    Converging,
    Failed,
    Followed,
    Left,
    Removed,
    Restored,
    Tolerated,
    Verified,
    Verifying,
)
from swarmbus.releases.core.rollout.task_checks import TaskChecks
from swarmbus.releases.core.rollout.traffic import TrafficSwitches


class StackProgress:
    """The state of each service of a release. The resulting actions are appended to ``out``."""

    def __init__(
        self, plan: ReleasePlan, precedent: Precedent, out: list[Action], has_allowed_hosts: HasAllowedHosts
    ) -> None:
        self._plan = plan
        self._has_allowed_hosts = has_allowed_hosts
        self._precedent = precedent
        self._out = out
        self._changed = plan.changed
        self._needed = {need.service for step in plan.steps for need in step.needs}
        self._display = ProgressQueue(out)
        self._waived: set[str] = set()
        """The backing services that a release job no longer waits for."""
        self._announced: set[str] = set()
        self.services = {step.name: ServiceRelease(step, plan, out, has_allowed_hosts) for step in plan.all_steps}
        self.switches = TrafficSwitches()
        self.superseded = frozenset[str]()
        self.errors: dict[str, SwarmError] = {}
        """The error of each service that failed, in the order in which they were detected."""
        self.conflict: Conflict | None = None
        """The first change by another client, which keeps the release from succeeding."""

    @property
    def failures(self) -> dict[str, Failure]:
        return {name: each.state.failure for name, each in self.services.items() if isinstance(each.state, Failed)}

    @property
    def is_settled(self) -> bool:
        """Whether all services with a new version have converged once."""
        return not any(each.is_new and each.is_converging and not each.has_converged for each in self.services.values())

    def record_conflict(self, conflict: Conflict) -> None:
        self.conflict = self.conflict or conflict

    def report_failure(self, name: str, error: SwarmError) -> None:
        self.errors[name] = error
        self._out.append(ReportFailure(name, error))

    def find_request(self) -> Request | None:
        """Report new failures, and return the request that a service needs before the release continues."""
        for each in self.services.values():
            if isinstance(state := each.state, Failed) and each.name not in self.errors:
                if not isinstance(state.failure, SwarmError):
                    return Explain(state.version.service, state.failure)
                self.report_failure(each.name, state.failure)
            elif request := each.request:
                each.request = None
                return request
        return None

    # -- applying

    def load_applied(self, status: ReleaseStatus, snapshot: Snapshot) -> None:
        """Start the services whose steps an earlier run has applied."""
        for step in self._plan.steps[: status.applied]:
            if step.spec is None:
                self.start(step, None, status, snapshot.at)
            elif step.name in snapshot.services:
                self.start(step, replace(snapshot.services[step.name], spec=step.spec), status, snapshot.at)
            else:
                self._leave(self.services[step.name], "removed")

    def start(self, step: ReleaseStep, service: Service | None, status: ReleaseStatus, since: float) -> None:
        """Record that a step was applied."""
        each = self.services[step.name]
        if service is None:
            each.state = Removed()
            return
        is_new = not is_unverified_change(self._plan, step) and (
            step.name in self._changed
            or step.name not in self._precedent.accepted
            or uses_rotated_object(self._plan, service)
            or is_being_updated(service)
        )
        baseline = Baseline(
            ports=list_previous_results(self._plan, status, step.name),
            had_rejected_host=step.name in status.had_rejected_host,
            is_new=is_new,
            is_optional=not is_new and step.name in status.was_down,
        )
        each.start(service, baseline, since)
        hold = next((hold for hold in status.holds if hold.service_id == service.id), None)
        if hold is not None or (is_new and checks_new_tasks(self._plan, status, step)):
            each.task_checks = TaskChecks(hold)
        mode = service.spec.mode
        if isinstance(mode, ReplicatedJob | GlobalJob) and mode.schedule is not None and step.name not in self._needed:
            # Ignore a run that has failed or is in progress, because the release applies to the next run.
            progress = Progress(
                service_id=service.id,
                name=step.name,
                stage=Stage.CONVERGED,
                done=0,
                desired=0,
                job=True,
                message="waiting for its next run",
            )
            each.accept(progress)

    def list_awaited(self, step: ReleaseStep) -> list[ServiceRelease]:
        """Return the services that a step still waits for."""
        if step.verb is PlanAction.LEAVE:
            return []
        needs = ((self.services[need.service], need.condition) for need in step.needs if need.service in self.services)
        awaited = [
            each
            for each, condition in needs
            if each.awaits_promotion
            or (
                each.is_converging
                and not (condition is DependencyCondition.STARTED and each.has_started and not each.has_canary)
            )
        ]
        backing = (
            self.services[name] for name in step.after_backing if name in self.services and name not in self._waived
        )
        return list(
            {each.name: each for each in (*awaited, *(each for each in backing if each.is_converging))}.values()
        )

    def is_observed(self, services: Iterable[ServiceRelease], snapshot: Snapshot) -> bool:
        return all(each.name in snapshot.tasks or each.name not in snapshot.services for each in services)

    def judge_prerequisites(self, now: float, snapshot: Snapshot, step: ReleaseStep, pending: Sequence[str]) -> None:
        """Judge the services that a step waits for. A job needs them, so even an existing problem is a failure."""
        awaited, required = self.list_awaited(step), {need.service for need in step.needs}
        self.check_ownership(snapshot, awaited)
        self._display.add(awaited)
        for each in awaited:
            if not isinstance(wait := each.state, Converging):
                continue
            each.observe(now, snapshot, self._describe_others(each, awaited))
            if each.name not in required and (each.has_crashed or isinstance(each.state, Failed)):
                self._out.append(
                    Note(f"warning: running {step.name} although {each.name} is not ready: {each.describe_problem()}")
                )
                self._waived.add(each.name)
                each.reopen(wait)
        for each in (each for each in awaited if each.name in required and each.awaits_promotion):
            error = FailedPrecondition(f"{step.name} needs the new version of {each.name}, which is a canary")
            error.add_note(f"run `swarmctl service promote {each.name}`, and then deploy again")
            each.fail(error)
        self._display.show(now, pending)
        for each in {*awaited} - {*self.list_awaited(step)}:
            self._display.drop(each)

    def describe_stop(self, unchanged: Sequence[str]) -> Iterator[Note]:
        """Describe a release that a failure has stopped before its last step."""
        failed = next(iter(self.errors))
        applied = (
            each for each in self.services.values() if isinstance(each.last_own_state, Followed) and each.name != failed
        )
        changed = (*self._plan.rotated, *(each.name for each in applied if each.step.verb is not PlanAction.LEAVE))
        if changed:
            yield Note(f"{failed} failed, so these services were not changed: {', '.join(unchanged)}")
            yield Note(f"already changed: {', '.join(changed)}")
        else:
            yield Note(f"{failed} failed, so no other services were changed")
        if missing := self._list_uncreated_servers(failed, unchanged):
            yield Note(f"if {failed} needs one of {', '.join(missing)}, add that service to its depends_on")

    def _list_uncreated_servers(self, job: str, unchanged: Sequence[str]) -> list[str]:
        """Return the new services with other code that wait for a release job, which may use one without naming it."""
        specs = self._plan.specs
        if job != f"{self._plan.stack}_{RELEASE}" or job not in specs:
            return []
        image = identify_repository(specs[job].task.container.image)
        return [
            step.name
            for step in self._plan.steps
            if step.verb is PlanAction.CREATE and step.name in unchanged
            if step.spec and identify_repository(step.spec.task.container.image) != image
            if all(each.service != job for each in step.spec.depends_on)
        ]

    # -- verifying

    def start_verification(self) -> None:
        """Queue the services for display: first the changed ones, with the services that they depend on."""
        first = set(self._changed)
        for name, spec in reversed(self._plan.specs.items()):
            if name in first:
                first.update(each.service for each in spec.depends_on)
        waiting = (each for each in self.services.values() if each.is_converging or isinstance(each.state, Verified))
        self._display.add(sorted(waiting, key=lambda each: (each.is_optional, each.name not in first)))

    def check_ownership(self, snapshot: Snapshot, services: Sequence[ServiceRelease] = ()) -> None:
        """Let go of the services that no longer have the planned spec."""
        applied = [each for each in self.services.values() if isinstance(each.state, Followed)]
        has_others = any(each.step.spec and not is_unscheduled_job(each.step.spec) for each in applied)
        for each in services or applied:
            current = snapshot.services.get(each.name)
            if each.name in self.superseded:
                self._leave(each, "changed")
            elif has_others and each.has_converged and each.step.spec and is_unscheduled_job(each.step.spec):
                each.accept()  # Changing a job after it has completed doesn't undo its work.
            elif each.awaits_promotion and current and current.update_status and has_rollback_state(current):
                error = StartupFailed(f"{each.name}: {current.update_status.message}")
                error.add_note(f"  hint: run `swarmctl why {each.name}` for details")
                each.fail(error)
            elif change := find_foreign_change(self._plan, each, current):
                self._leave(each, change)

    def _leave(self, each: ServiceRelease, change: str) -> None:
        self.record_conflict(concurrent_change_error(each.name, change))
        each.leave()
        self.errors.pop(each.name, None)

    def record_results(self, now: float, snapshot: Snapshot) -> None:
        for probe, result in (each for each in snapshot.results if each[0].address.service in self.services):
            each = self.services[probe.address.service]
            task = next((task for task in snapshot.tasks.get(each.name, ()) if task.id == probe.task_id), None)
            # A task that was stopped or disconnected in the meantime can't respond, whatever its version.
            is_void = result is None or (not result.status and (task is None or not is_reachable(snapshot, task)))
            each.record_result(now, probe, None if is_void else result)

    def judge_all(self, now: float, snapshot: Snapshot) -> None:
        observed = [each for each in self.services.values() if each.is_open and each.name in snapshot.tasks]
        self._judge_each(now, snapshot, [each for each in observed if each.is_new], can_probe=self.is_settled)
        is_decided = not any(each.is_new and each.is_open for each in self.services.values())
        self._judge_each(now, snapshot, [each for each in observed if not each.is_new], can_probe=is_decided)
        self._display.add(each for each in observed if isinstance(each.state, Converging))
        self._display.show(now)
        if self._plan.is_app and not (self._plan.quiet or self.failures):
            live = [each.name for each in observed if self.switches.has_become_live(now, snapshot, each)]
            self._out += (Note(f"{name} is live: the new version receives its traffic") for name in live)
        self._announce_watch()

    def _judge_each(
        self, now: float, snapshot: Snapshot, services: Sequence[ServiceRelease], *, can_probe: bool
    ) -> None:
        everything = set(self.services.values())
        for each in services:
            each.observe(now, snapshot, self._describe_others(each, everything, can_probe=can_probe))
            # An unchanged service fails a release only with a port that got worse, or with tasks that started to crash.
            failure = each.state.failure if isinstance(each.state, Failed) else None
            is_worse = isinstance(failure, PortFailure) or (is_broken(failure) and not each.is_optional)
            if failure is not None and not each.is_new and not is_worse:
                each.tolerate()
            if isinstance(each.state, Converging):
                self._announced.discard(each.name)

    def _describe_others(
        self, each: ServiceRelease, observed: Container[ServiceRelease], *, can_probe: bool = False
    ) -> OtherServices:
        spec = each.step.spec or each.step.old
        needed = [
            self.services[need.service] for need in (spec.depends_on if spec else ()) if need.service in self.services
        ]
        return OtherServices(
            has_turn=self._display.first_converging is each,
            awaits_dependency=any(other.is_converging and other in observed for other in needed),
            lost_dependencies=tuple(
                sorted(other.name for other in needed if isinstance(other.state, Failed | Left | Tolerated))
            ),
            has_peer=lambda: any(_may_be_awaited(other, each) for other in self.services.values()),
            # Two services that both return errors would otherwise wait for each other.
            has_unready_peer=lambda: any(
                _may_be_awaited(other, each) and not (other.has_responded or other.has_server_errors)
                for other in self.services.values()
            ),
            is_stack_ready=lambda: (
                not any(
                    other.is_new and other.is_converging and not (other.task_checks and other.task_checks.is_waiting)
                    for other in self.services.values()
                    if other is not each and other in observed
                )
            ),
            can_probe=can_probe,
        )

    def _announce_watch(self) -> None:
        watched = {
            name: each.state.watch_left_s for name, each in self.services.items() if isinstance(each.state, Verifying)
        }
        left_s = max(watched.values(), default=0.0)
        if (
            self._display.first_converging is None
            and left_s >= 1
            and any(watched[name] for name in watched.keys() - self._announced)
        ):
            self._announced = set(watched)
            if not self._plan.quiet:
                self._out.append(Note(f"watching for early crashes for {left_s:.0f} s"))

    def is_undecided(self, status: ReleaseStatus) -> bool:
        """Return whether further checks can affect the outcome or the rollback of a service."""
        plan, failures = self._plan, self.failures
        # A service that was down before the release doesn't delay it.
        unfinished = [
            each
            for each in self.services.values()
            if each.is_open and not (each.is_optional and each.is_converging and each.progress)
        ]
        changed = [each.step for each in unfinished if each.name in self._changed]
        if not failures:
            return bool(changed if self.conflict else unfinished)
        broken = (name for name, each in failures.items() if is_broken(each))
        if plan.rolls_back and any(
            name in self._changed and name not in (status.already_failing or ()) for name in broken
        ):
            return False  # All services are rolled back.
        if any(each.is_held and not each.has_crashed for each in unfinished):
            return True  # Its update would continue without the checks.
        if any(rollback.may_roll_back(plan, step) and rollback.is_restorable(plan, step) for step in plan.steps):
            return any(rollback.may_roll_back(plan, step) for step in changed)
        # No rollback is delayed, so report the other services that don't start. A crashing service may need the failed one.
        return any(each.is_converging and not each.has_crashed for each in unfinished)

    def end_verification(self) -> None:
        for each in self.services.values():
            if each.is_optional and each.is_converging and each.progress:
                each.tolerate()

    def list_awaiting_promotion(self) -> tuple[str, ...]:
        return tuple(sorted(each.name for each in self.services.values() if each.awaits_promotion))

    def list_addresses(self) -> tuple[PublishedAddress, ...]:
        found = (each.ports for each in self.services.values() if isinstance(each.state, Verified))
        return tuple(*ports.list_addresses() for ports in found if ports is not None)

    def list_settings_targets(
        self, has_settings: Callable[[ServiceSpec, ReleasePlan], bool]
    ) -> tuple[SettingsTarget, ...]:
        """Return a running task of each service whose settings can be checked, unless its tasks have failed."""
        states = (
            each.last_own_state if isinstance(each.last_own_state, Failed) else each.state
            for each in self.services.values()
        )
        targets = (
            SettingsTarget(each.version.service, each.version.running_task, tuple(each.checks.ports.list_addresses()))
            for each in states
            if (isinstance(each, Verified) or (isinstance(each, Failed) and isinstance(each.failure, PortFailure)))
            and each.checks is not None
            and each.checks.ports is not None
            and each.version.running_task is not None
            and has_settings(each.version.service.spec, self._plan)
        )
        return tuple(targets)

    def list_results(self, status: ReleaseStatus) -> tuple[tuple[str, int, int], ...]:
        """Return the current result of each port. A port that wasn't checked keeps its result from before the release."""
        results = (*each.ports.list_results() for each in self.services.values() if each.ports)
        names = self._plan.specs.keys()
        merged = {(name, port): reach for name, port, reach in (*status.responded, *results) if name in names}
        return tuple((name, port, reach) for (name, port), reach in sorted(merged.items()))

    # -- restoring

    def restore(self, restored: Sequence[Service], status: ReleaseStatus, since: float) -> None:
        """Follow only the services that are returning to their previous version."""
        steps = {name: each.step for name, each in self.services.items()}
        self.services = {
            each.name: ServiceRelease(steps[each.name], self._plan, self._out, self._has_allowed_hosts)
            for each in restored
        }
        self.errors, self._display = {}, ProgressQueue(self._out)
        for service in restored:
            baseline = Baseline(ports=list_previous_results(self._plan, status, service.name))
            self.services[service.name].start(service, baseline, since, is_restored=True)
        self._display.add(self.services.values())

    def judge_restored(self, now: float, snapshot: Snapshot) -> None:
        everything = list(self.services.values())
        waiting = [each for each in everything if each.is_open]
        for each in waiting:
            if each.name not in snapshot.services:
                each.fail(FailedPrecondition(f"service {each.name!r} was removed during its rollback"))
            else:
                each.observe(now, snapshot, self._describe_others(each, everything))
        self._display.show(now)
        for each in (each for each in waiting if isinstance(each.state, Restored)):
            self._out += rollback.describe_restored(self._plan, each.step, snapshot.services[each.name])


def _may_be_awaited(other: ServiceRelease, crashing: ServiceRelease) -> bool:
    """Return whether a service that crashes may be waiting for another one, as an application does for its database."""
    if other is crashing or other.step.verb not in {PlanAction.CREATE, PlanAction.UPDATE} or other.has_crashed:
        return False
    is_alive = other.is_open or isinstance(other.state, Verified)
    if not is_alive or other.step.spec is None or crashing.step.spec is None:
        return False
    progress, spec, own = other.progress, other.step.spec, crashing.step.spec
    is_converged = progress is not None and progress.ended
    if progress is not None and is_converged and (progress.job or progress.has_finished or has_health_check(spec)):
        return False
    # Each attempt prolongs an outage, so neither a worker with the same code nor a proxy in front is a reason to wait.
    is_other_image = identify_repository(spec.task.container.image) != identify_repository(own.task.container.image)
    is_migration = get_permitted_completion(spec) is Completion.ONCE
    return refers_to(own, spec) or ((is_migration or is_other_image) and not refers_to(spec, own))
