"""The state machine of a release: it applies the steps in order, verifies the result, and rolls back what doesn't work.

``step`` takes an event, and returns actions. The last action is a request, whose result is the next event. A step
without a request ends the run. ``phases.py`` has the states of the run, and ``service_states.py`` those of a service.

Invariants:

- A service isn't changed until the jobs that its step waits for have succeeded.
- A release succeeds only if, at its end, the services still have the specs that it gave them. So of two concurrent
  releases of different versions, at most one succeeds.
- A service that a newer release supersedes, or that another client changes or removes, leaves the release: its failures
  don't count, and it isn't rolled back. The release can't succeed, but still verifies and rolls back the others.
- A run can be stopped at any point, and another can continue from the last status that it saved.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, assert_never

from msgspec.structs import replace

from swarmbus.kit.errors import Conflict, DeadlineExceeded, SwarmError
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.records import (
    PlanAction,
    ReleaseError,
    ReleasePlan,
    ReleaseState,
    ReleaseStatus,
    ReleaseStep,
    concurrent_change_error,
)
from swarmbus.kit.model.releases.steps import PROGRESS_VERBS
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.releases.core.rollout import events, holds, ownership, phases, rollback
from swarmbus.releases.core.rollout.baseline import (
    plan_baseline_probes,
    with_baseline,
)
from swarmbus.releases.core.rollout.earlier_runs import EarlierRuns
from swarmbus.releases.core.rollout.events import Action, Event, Note, Observe, Request, Snapshot
from swarmbus.releases.core.rollout.failures import encode_error
from swarmbus.releases.core.rollout.pacing import Pacing
from swarmbus.releases.core.rollout.phases import Phase
from swarmbus.releases.core.rollout.ports import HasAllowedHosts
from swarmbus.releases.core.rollout.precedent import Precedent
from swarmbus.releases.core.rollout.service import ServiceRelease
from swarmbus.releases.core.rollout.service_states import (
    Restored,
    Starting,
    Tolerated,
    Verifying,
)
from swarmbus.releases.core.rollout.stack import StackProgress

PROMOTION_POLL_S: Final = 2.0


class ReleaseMachine:
    """One run of a release, until it finishes or awaits a promotion. Without ``verifies``, it only applies the steps."""

    def __init__(
        self,
        plan: ReleasePlan,
        status: ReleaseStatus,
        precedent: Precedent,
        *,
        verifies: bool,
        has_settings: Callable[[ServiceSpec, ReleasePlan], bool] = lambda *_: False,
        has_allowed_hosts: HasAllowedHosts = lambda _: False,
    ) -> None:
        self._plan = plan
        self._status = self._saved = status
        self._precedent = precedent
        self._verifies = verifies
        self._has_settings = has_settings
        self._out: list[Action] = []
        self.stack = StackProgress(plan, precedent, self._out, has_allowed_hosts)
        first: dict[ReleaseState, Phase] = {
            ReleaseState.AWAITING_PROMOTION: phases.AwaitingPromotion(),
            ReleaseState.DEPLOYING: (
                phases.Rotating() if plan.rotations and not status.has_rotated else phases.Measuring(EarlierRuns(plan))
            ),
            ReleaseState.ROLLING_BACK: phases.Undoing(),
        }
        self._phase = first.get(status.state, phases.Ended())
        self._request: Request | None = None
        self._snapshot = Snapshot(at=0.0, services={})
        self._pacing = Pacing()
        self._stopped: list[ReleaseError] = [each for each in status.errors if not each.service]
        """The errors of requests that the cluster rejected."""

    def set_superseded(self, names: Iterable[str]) -> None:
        """Record the services for which a newer release has another result."""
        self.stack.superseded = frozenset(names)

    def step(self, now: float, event: Event | None) -> tuple[list[Action], Request | None]:
        """Return the actions that follow an event, and the next request. The first step has no event."""
        if event is not None:
            self._absorb(now, event)
        request = self._request = self._decide(now, event if isinstance(event, Snapshot) else None)
        if isinstance(request, Observe):
            self._pacing.expect(now + request.pause_s)
        actions = list(self._out)
        self._out.clear()
        return actions, request

    # -- events

    def _absorb(self, now: float, event: Event) -> None:
        request = self._request
        match event:
            case Snapshot():
                self._pacing.record(now, is_changed=_summarize(event) != _summarize(self._snapshot))
                self._snapshot = event
                self.stack.record_results(now, event)
            case events.Written(service=service):
                if isinstance(request, events.Apply):
                    self._on_applied(request.step, service)
                elif isinstance(request, events.Rotate):
                    self._phase = phases.Measuring(EarlierRuns(self._plan))
                elif isinstance(request, events.ApplyBackups):
                    self._status = replace(self._status, has_backups=True)
            case events.Pruned(removed=removed):
                self._status = replace(self._status, pruned=removed)
            case events.Explained(error=error):
                assert isinstance(request, events.Explain), "each event is the result of the last request"
                self.stack.report_failure(request.service.name, error)
            case events.Checked(reports=reports):
                self._status = replace(self._status, settings=reports)
            case events.Inspected():
                self._phase = self._decide_rollback(event)
            case events.Undone(restored=restored, rejections=rejections):
                self._phase = phases.Restoring()
                self._save(warnings=rejections)
                self.stack.restore(restored, self._status, self._snapshot.at)
            case events.Rejected(error=error):
                self._on_rejected(error)
            case _:
                assert_never(event)

    def _on_applied(self, step: ReleaseStep, service: Service | None) -> None:
        self.stack.start(step, service, self._status, self._snapshot.at)
        if service is not None and not self._plan.is_app:
            self._out.append(events.ReportApplied(service))
        if isinstance(self._phase, phases.Applying):
            self._status = replace(self._status, applied=self._status.applied + 1)

    def _on_rejected(self, error: SwarmError) -> None:
        request = self._request
        if isinstance(request, events.Explain):
            self.stack.report_failure(request.service.name, error)
        elif isinstance(request, events.Resume) and isinstance(error, Conflict):
            pass  # The next snapshot shows what has changed.
        elif isinstance(request, events.Resume):
            self.stack.services[request.service.name].fail(error)
        elif isinstance(request, events.Apply) and isinstance(error, Conflict):
            self.stack.record_conflict(error)
        elif isinstance(request, events.ApplyBackups):  # The services are still verified.
            self._stopped.append(encode_error(error))
            self._status = replace(self._status, errors=tuple(self._stopped))
        elif isinstance(self._phase, phases.Deciding):  # The user may have lost access.
            self._phase = self._end(ReleaseState.FAILED, errors=self._list_errors())
        elif isinstance(self._phase, phases.Undoing | phases.Restoring):
            self._phase = self._end(ReleaseState.FAILED, errors=(*self._status.errors, encode_error(error)))
        else:
            self._stopped.append(encode_error(error))
            self._phase = phases.Deciding()

    # -- decisions

    def _decide(self, now: float, fresh: Snapshot | None) -> Request | None:
        """Run the phases until one has a request. ``fresh`` is the last event, if that is a snapshot."""
        while not isinstance(phase := self._phase, phases.Ended):
            result = self.stack.find_request() or self._run_phase(phase, now, fresh)
            if isinstance(result, Request):
                return result
            if isinstance(phase, phases.Applying | phases.Verifying):
                fresh = None  # These phases judge services, and the next decision needs a snapshot of its own.
            self._phase = result
        return None

    def _run_phase(self, phase: phases.Active, now: float, fresh: Snapshot | None) -> Request | Phase:
        """Return the request that a phase waits for, or the next phase."""
        match phase:
            case phases.AwaitingPromotion():
                return self._await_promotion(fresh)
            case phases.Rotating():
                self._out.append(
                    events.SetInterruptText("interrupted: secrets may have changed. Deploy again to continue")
                )
                return events.Rotate()
            case phases.Measuring():
                return self._measure(phase, fresh)
            case phases.Probing():
                return self._record_baseline(phase, now)
            case phases.AwaitingEarlierRuns():
                return self._await_earlier_runs(phase, now)
            case phases.Applying():
                return self._apply(now, fresh)
            case phases.Verifying():
                return self._verify(phase, now, fresh)
            case phases.CleaningUp():
                return self._clean_up(phase)
            case phases.Deciding():
                return self._inspect(fresh)
            case phases.Undoing():
                return self._undo()
            case phases.Restoring():
                return self._restore(now, fresh)
            case _:
                assert_never(phase)

    def _save(self, **changes: Any) -> None:
        self._status = replace(self._status, **changes)
        if self._status != self._saved:
            self._saved = self._status
            self._out.append(events.Save(self._status))

    def _save_holds(self, undone: Sequence[str] | None = None) -> None:
        current = tuple(holds.update_holds(self._status.holds, self.stack.services.values(), undone))
        if undone is not None:  # The write that finishes the release or starts its rollback follows.
            self._status = replace(self._status, holds=current)
        elif current != self._status.holds:
            self._save(holds=current)

    def _end(self, state: ReleaseState, **changes: Any) -> phases.Ended:
        self._out.append(events.SetInterruptText(""))
        self._save(state=state, **changes)
        return phases.Ended()

    def _note(self, text: str) -> None:
        self._out.append(Note(text))

    def _observe(self, now: float, services: Sequence[ServiceRelease]) -> Observe:
        """Return the request for the next snapshot of these services."""
        names = frozenset(each.name for each in services if each.is_open)
        diagnosed = frozenset(
            each.name
            for each in services
            if isinstance(each.state, Starting | Verifying)
            and (each.state.wants_diagnosis or each.name in self.stack.switches.pending)
        )
        has_nodes = any(each.is_open and (each.task_checks or not each.is_converging) for each in services)
        last = self._snapshot
        is_new = not (names <= last.tasks.keys() and diagnosed <= last.diagnoses.keys()) or (
            has_nodes and last.nodes is None
        )
        left_s = (each.state.watch_left_s for each in services if isinstance(each.state, Verifying))
        due_s = min(filter(None, left_s), default=None)
        return Observe(self._pacing.get_pause(now, 0.0 if is_new else due_s), names, diagnosed, has_nodes)

    def _await_promotion(self, fresh: Snapshot | None) -> Request | Phase:
        """Wait until one of the canary releases has left its manual step. Only a user ends this wait."""
        if fresh is None:
            return Observe(0.0, frozenset())
        steps = (step for step in self._plan.steps if step.name in self._status.awaiting_promotion)
        if all(
            step.name not in self.stack.superseded
            and ownership.still_awaits_promotion(self._plan, step, fresh.services.get(step.name))
            for step in steps
        ):
            return Observe(PROMOTION_POLL_S, frozenset())
        # By now, a newer deployment may have declared an object that this plan would prune.
        self._save(state=ReleaseState.DEPLOYING, awaiting_promotion=(), watched_at=0.0, pruned=())
        return phases.Measuring(EarlierRuns(self._plan))

    def _measure(self, phase: phases.Measuring, fresh: Snapshot | None) -> Request | Phase:
        plan, is_measured = self._plan, self._status.already_failing is not None or not self._verifies
        if fresh is None:
            names = frozenset(step.name for step in plan.all_steps)
            has_ports = any(step.old is not None and step.old.endpoint.ports for step in plan.steps)
            return Observe(
                0.0, phase.earlier_runs.names if is_measured else names, with_nodes=has_ports and not is_measured
            )
        probes = [] if is_measured else list(plan_baseline_probes(plan, fresh))
        self._out += probes
        return phases.Probing(phase.earlier_runs, fresh, len(probes))

    def _record_baseline(self, phase: phases.Probing, now: float) -> Request | Phase:
        phase.results += self._snapshot.results
        if len(phase.results) < phase.probe_count:
            return Observe(PROMOTION_POLL_S, phase.earlier_runs.names)
        if self._status.already_failing is None:
            self._status = with_baseline(self._status, self._plan, self._precedent, phase.first, phase.results)
            if phase.first.services:  # Another leader would measure the new version.
                self._save()
        self.stack.load_applied(self._status, self._snapshot)
        if not self._status.applied:
            self._out += phase.earlier_runs.start(now, self._snapshot)
        return phases.AwaitingEarlierRuns(phase.earlier_runs)

    def _await_earlier_runs(self, phase: phases.AwaitingEarlierRuns, now: float) -> Request | Phase:
        try:
            if phase.earlier_runs.is_waiting(now, self._snapshot, self._out):
                return Observe(self._pacing.get_pause(now), phase.earlier_runs.names)
        except DeadlineExceeded as error:
            return self._end(ReleaseState.FAILED, errors=(encode_error(error),))
        return phases.Applying()

    def _apply(self, now: float, fresh: Snapshot | None) -> Request | Phase:
        stack, steps = self.stack, self._plan.steps[self._status.applied :]
        if not steps or stack.conflict or stack.failures:
            return self._finish_applying(steps)
        step = steps[0]
        if needed := stack.list_awaited(step):
            self._save()
            if fresh is not None and stack.is_observed(needed, fresh):
                stack.judge_prerequisites(now, fresh, step, _list_changing(steps))
                self._save_holds()
                return phases.Applying()
            return self._observe(now, needed)
        if step.spec is None and self._status.applied and not isinstance(self._request, Observe):
            return Observe(0.0, frozenset())
        is_removal = step.spec is None and step.name in self._snapshot.services
        existing = self._snapshot.services if is_removal else {}
        if conflict := ownership.find_step_conflict(steps if is_removal else steps[:1], existing, stack.superseded):
            stack.record_conflict(conflict)
            return phases.Applying()
        self._out.append(events.SetInterruptText(_format_interrupted_message(steps)))
        self._report_step(step)
        is_restored = self._plan.is_rollback and step.spec != step.old
        current = self._snapshot.services.get(step.name)
        if current is not None and (hold := holds.plan_hold(self._plan, self._status, step, current)):
            self._save(holds=(*self._status.holds, hold))
        return events.Apply(step, current, skips_canary=is_restored)

    def _report_step(self, step: ReleaseStep) -> None:
        if not self._plan.is_app or (step.spec is None and not self._plan.quiet):
            self._note(f"{PROGRESS_VERBS[step.verb]} service {step.name}")

    def _finish_applying(self, left: Sequence[ReleaseStep]) -> Request | Phase:
        if not left and self._plan.backups and not (self._status.has_backups or self._stopped):
            return events.ApplyBackups()
        if left and self.stack.failures:
            self._out += self.stack.describe_stop(_list_changing(left))
        self._save()
        if not left and self._verifies:
            self._out.append(events.ReportVerifying())
        self.stack.start_verification()
        return phases.Verifying()

    def _verify(self, phase: phases.Verifying, now: float, fresh: Snapshot | None) -> Request | Phase:
        stack = self.stack
        services = list(stack.services.values()) if self._verifies else []
        if fresh is None:
            return self._observe(now, services)
        stack.check_ownership(fresh)
        if self._verifies:
            stack.judge_all(now, fresh)
            self._save_holds()
            if stack.is_settled and not self._status.watched_at:
                self._out.append(events.SetInterruptText("interrupted: the services were deployed, but not verified"))
                self._save(watched_at=fresh.at)
            if request := stack.find_request():
                return request
            if stack.is_undecided(self._status):
                return self._observe(now, services)
            if not phase.has_checked_settings and (targets := stack.list_settings_targets(self._has_settings)):
                phase.has_checked_settings = True  # Another snapshot follows, so a change in the meantime is noticed.
                return events.CheckSettings(targets)
        stack.end_verification()
        return phases.CleaningUp(list(self._plan.removals))

    def _clean_up(self, phase: phases.CleaningUp) -> Request | Phase:
        stack, status = self.stack, self._status
        for name in (step.name for step in self._plan.all_steps if step.name in stack.superseded):
            stack.record_conflict(concurrent_change_error(name))
        has_failed, awaiting = bool(stack.failures or stack.conflict or self._stopped), stack.list_awaiting_promotion()
        if not (has_failed or awaiting):
            if self._plan.change and not self._plan.is_partial and not phase.has_stored_variables:
                phase.has_stored_variables = True
                return events.StoreVariables()
            if phase.removals:
                self._report_step(step := phase.removals.pop(0))
                return events.Apply(step, None)
            if self._plan.pruned and status.pruned is None:
                return events.Prune()
        for step in phase.removals:
            reason = "did not succeed" if has_failed else "is not complete until the promotion"
            self._note(f"{step.name} was not removed, because the deployment {reason}")
        if not (errors := self._list_errors()):
            state = ReleaseState.AWAITING_PROMOTION if awaiting else ReleaseState.SUCCEEDED
            responded = status.responded if awaiting else stack.list_results(status)
            tolerated = tuple(name for name, each in stack.services.items() if isinstance(each.state, Tolerated))
            return self._end(
                state,
                awaiting_promotion=awaiting,
                tolerated=tolerated,
                addresses=stack.list_addresses(),
                responded=responded,
            )
        if stack.conflict and not stack.failures:
            # A service that was removed early may lack its replacement. A failure retains the history to restore it.
            done = self._plan.steps[: status.applied]
            has_lost_service = len(done) < len(self._plan.steps) and any(step.spec is None for step in done)
            return self._end(ReleaseState.FAILED if has_lost_service else ReleaseState.SUPERSEDED, errors=errors)
        return phases.Deciding()

    def _list_errors(self) -> tuple[ReleaseError, ...]:
        stack = self.stack
        errors = (*(encode_error(error, name) for name, error in stack.errors.items()), *self._stopped)
        # The run that follows a promotion detects the conflict again.
        is_final = errors or not stack.list_awaiting_promotion() or self._status.applied < len(self._plan.steps)
        return (*errors, encode_error(stack.conflict)) if stack.conflict and is_final else errors

    def _inspect(self, fresh: Snapshot | None) -> Request:
        if fresh is None:
            return Observe(0.0, frozenset(self._plan.changed))
        return events.Inspect(tuple(rollback.list_restored_specs(self._plan, fresh.services)))

    def _decide_rollback(self, facts: events.Inspected) -> Phase:
        plan, stack = self._plan, self.stack
        release = rollback.FailedRelease(
            plan=plan,
            status=self._status,
            snapshot=self._snapshot,
            failures=stack.failures,
            superseded=stack.superseded,
            # An error after the last step doesn't show that the new version is broken, so it causes no rollback.
            is_rejected=bool(self._stopped) and self._status.applied < len(plan.steps),
        )
        undone = rollback.select_undone(release, facts, self._out)
        self._save_holds(undone or ())
        awaiting = tuple(name for name in stack.list_awaiting_promotion() if name not in (undone or ()))
        if undone is None:
            return self._end(ReleaseState.FAILED, errors=self._list_errors(), awaiting_promotion=awaiting)
        self._save(
            state=ReleaseState.ROLLING_BACK, errors=self._list_errors(), undone=undone, awaiting_promotion=awaiting
        )
        return phases.Undoing()

    def _undo(self) -> Request:
        if not self._snapshot.at:  # The cluster's time separates the crashes of the restored version.
            return Observe(0.0, frozenset())
        self._out.append(events.SetInterruptText("interrupted: some services may still run the version that failed"))
        return events.Undo(self._status)

    def _restore(self, now: float, fresh: Snapshot | None) -> Request | Phase:
        restored = list(self.stack.services.values())
        if fresh is not None:
            self.stack.judge_restored(now, fresh)
            if request := self.stack.find_request():
                return request
        if fresh is None or any(each.is_open for each in restored):
            request = self._observe(now, restored)
            return replace(request, with_tasks=request.with_tasks | self._plan.changed)
        is_running = all(isinstance(each.state, Restored) for each in restored)
        state, warnings = rollback.judge_rollback(
            self._plan, self._status, self._precedent, fresh, self._out, is_running=is_running
        )
        return self._end(state, warnings=(*self._status.warnings, *warnings))


def _list_changing(steps: Iterable[ReleaseStep]) -> list[str]:
    return [step.name for step in steps if step.verb is not PlanAction.LEAVE]


def _format_interrupted_message(steps: Sequence[ReleaseStep]) -> str:
    later = ", ".join(each.name for each in steps[1:])
    unchanged = later and f", and these services are unchanged: {later}"
    return f"interrupted: service {steps[0].name} may have changed{unchanged}. Deploy again to continue"


def _summarize(snapshot: Snapshot) -> object:
    """Return the state whose changes are progress. It omits the versions of tasks, which every probe increases."""
    tasks = {task.id: (task.desired_state, task.status) for each in snapshot.tasks.values() for task in each}
    return snapshot.services, tasks
