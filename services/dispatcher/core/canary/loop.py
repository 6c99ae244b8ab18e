"""The canary loop. It takes an update through its canary steps, and then hands it to the rolling update loop.

Each step starts new tasks alongside the stable tasks. When they are running, gateways send them the step's share of the
traffic, and the step's timer starts. If the canary fails, the update is rolled back, and the stable tasks are still
running. If evidence of harm remains but doesn't justify a rollback, the update is paused.

Invariant: the loop promotes a canary only with evidence that it works. Its tasks must outlast a release's crash watch
in the last step. A service with ports also needs enough HTTP responses, or else to pass the releases feature's check.

The loop's work queue is keyed by service ID.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from math import floor

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.object_lookup import format_name_list
from swarmbus.dispatcher.core.base.stack_history import find_check_plan
from swarmbus.dispatcher.core.canary.analysis import RESPONSES_MIN, CanaryAnalysis, Check
from swarmbus.dispatcher.core.canary.observation import CanaryObservation
from swarmbus.dispatcher.core.canary.slots import CanarySlotPlanner
from swarmbus.dispatcher.core.orchestrator import rolling_update
from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, Key, PlannerView, ReconcilePlan
from swarmbus.dispatcher.core.planning.time_slicing import Slices, iter_batches
from swarmbus.dispatcher.core.tasks.held_tasks import list_changed_holds
from swarmbus.dispatcher.core.tasks.lifecycle import (
    NewId,
)
from swarmbus.dispatcher.core.versions import canary_transitions as transitions
from swarmbus.kit.messages.service_load import ServiceTraffic
from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.liveness import is_node_up
from swarmbus.kit.model.objects import Node, Object, Resource, Service, Task
from swarmbus.kit.model.releases.canary_results import CanaryCheck, CheckOutcome, CheckResult
from swarmbus.kit.model.retained_objects import is_retained
from swarmbus.kit.model.scaling_specs import CanaryStatus, CanaryStep
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import (
    UNREACHABLE_STATES,
    BalanceAlgorithm,
    FailureAction,
    Protocol,
    UpdateState,
)
from swarmbus.kit.model.status.reasons import ReasonCode, UpdateReason
from swarmbus.kit.model.status.status_reasons import get_update_reason
from swarmbus.kit.model.status.status_text import (
    CANARY_FAILED,
    NO_EVIDENCE,
    NOT_COMPARED,
    format_update_failure,
    strip_numbers_from_message,
    with_update_reason,
)
from swarmbus.kit.model.workloads.canary import (
    get_canary_step,
)
from swarmbus.kit.model.workloads.completion import has_health_check
from swarmbus.kit.model.workloads.constraints import parse_constraints, satisfies_all_constraints
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.kit.model.workloads.spec_equivalence import is_same_code
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table
from swarmbus.releases.core.rollout.limits import get_watch_period

EXTRA_STEPS_MAX = 5
"""A step without a clear result is extended by up to this multiple of its duration."""
MANUAL_DOUBT_S = 30.0
"""A manual step is paused when its doubt has lasted this long."""
UNREPORTED_S = 60.0
"""A step is paused when gateways haven't reported on this much time, in addition to its longest extension."""
CHECK_PICKUP_S = 30.0
"""A check counts as skipped if no shell has taken it for this long."""
RETAINED_S = 5.0
"""How long an observation outlives its release, in case the store rejects the write that ended the release."""
HEALTH_CHECK_HINT = "; if its tasks need time before they accept requests, add a health check"


class CanaryLoop:
    name = "canary"
    tables = frozenset({Table.SERVICE, Table.TASK, Table.NODE, Table.RESOURCE})

    def __init__(self, new_id: NewId) -> None:
        self._new_id = new_id
        self.get_baseline_error_ratio: Callable[[ServiceId, float], float | None] = lambda service, before: None
        """Returns a service's error ratio before the given time, if known."""
        self._releases: dict[ServiceId, CanaryObservation | None] = {}
        """The services with a canary, with the observation once they have been planned."""
        self._seen_at: dict[NodeId, float] = {}
        self._interval_s = 1.0

    def load(self, view: PlannerView) -> Slices[list[Key]]:
        for batch in iter_batches(view.services.values()):
            yield
            self._releases.update({service.id: None for service in batch if get_canary_status(service)})
        return list(self._releases)

    # -- inputs

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        obj = event.object
        if isinstance(obj, Node):
            is_lost = event.new is None or obj.status.state in UNREACHABLE_STATES
            if event.new is None:
                self._seen_at.pop(obj.id, None)
            hosting = [key for key, each in self._releases.items() if each and obj.id in each.slots.running.values()]
            if is_lost:
                for service_id in hosting:
                    if (observation := self._releases[service_id]) is not None:
                        observation.discard_evidence()
            return [*self._mark_slots_stale(service_id) for service_id in self._releases]
        if isinstance(obj, Resource):
            return [*self._mark_slots_stale(service_id) for service_id in list_changed_holds(event)]
        assert isinstance(obj, Service)
        canary, old = get_canary_status(obj), event.old
        if canary is not None:
            self._releases.setdefault(obj.id)
            if isinstance(old, Service) and get_canary_status(old) is None and old.meta.version != obj.meta.version:
                self._releases[obj.id] = None  # A new release can reuse a failed release's version number.
            elif isinstance(old, Service) and (observation := self._releases[obj.id]):
                if is_same_code(old.spec, obj.spec):
                    observation.version = canary.version  # A secret's rotation doesn't erase the evidence.
                if _is_continued(old, obj):
                    observation.discard_evidence(is_accepted=True)
        return self._mark_slots_stale(obj.id)

    def on_task_change(self, view: PlannerView, task: Task, old: Task | None, new: Task | None) -> Iterable[Key]:
        return self._mark_slots_stale(task.service_id) if self._releases else ()

    def _mark_slots_stale(self, service_id: ServiceId) -> tuple[Key, ...]:
        if service_id not in self._releases:
            return ()
        if (observation := self._releases[service_id]) is not None:
            observation.are_slots_stale = True
        return (service_id,)

    def record_traffic(
        self, node: NodeId, duration_s: float, rows: Sequence[ServiceTraffic], now: float, interval_s: float = 1.0
    ) -> list[Key]:
        """Record a gateway's report, and return the keys to plan. ``interval_s`` is the current report interval."""
        if not self._releases:
            return []
        self._interval_s = interval_s
        for observation in self._releases.values():
            if observation is not None:
                observation.record_report(node, duration_s, now)
        for row in rows:
            observation = self._releases.get(row.service_id) if row.versions is not None else None
            if observation is not None and row.versions is not None and row.versions.version >= observation.version:
                observation.analysis.add_row(row)
        return self.record_contact(node, now)

    def record_contact(self, node: NodeId, now: float) -> list[Key]:
        """Record that a node is alive, and return the keys whose failure may now be confirmed."""
        if not self._releases:
            return []
        self._seen_at[node] = now
        return [key for key, observation in self._releases.items() if observation and observation.failure]

    def take_checks(self) -> list[CanaryCheck]:
        """Return each requested check once."""
        checks = [each.check for each in self._releases.values() if each and each.check and not each.check.is_taken]
        for check in checks:
            check.is_taken = True
        return checks

    # -- queries

    def get_observation(self, service: Service) -> CanaryObservation | None:
        canary, observation = get_canary_status(service), self._releases.get(service.id)
        return observation if canary and observation and observation.version == canary.version else None

    def list_gateways(self, view: PlannerView, service: Service) -> list[NodeId]:
        """Return the nodes that serve a service's analyzed ports."""
        ports = {port.ingress.nodes for port in transitions.list_analyzed_ports(service.spec)}
        rules = [parse_constraints(each) for each in ports]
        return [
            node.id
            for node in view.nodes.values()
            if is_node_up(node) and any(satisfies_all_constraints(node, each) for each in rules)
        ]

    # -- planning

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> Slices[ReconcilePlan]:
        steps: list[AtomicWriteStep] = []
        wakes: dict[Key, float] = {}
        for key in keys:
            yield
            service = view.services.get(ServiceId(str(key)))
            if service is None or get_canary_status(service) is None:
                ended = self._releases.get(ServiceId(str(key)))
                if ended is not None and now < ended.next_evaluation + RETAINED_S:
                    wakes[key] = ended.next_evaluation + RETAINED_S
                else:
                    self._releases.pop(ServiceId(str(key)), None)
                continue
            observation = self.get_observation(service) or self._start_observation(service, now)
            if observation.are_slots_stale or observation.slots.writes:
                slots = yield from CanarySlotPlanner(view, service, self._new_id, now).plan_slots()
                observation.set_slots(slots, now)
            steps += (
                AtomicWriteStep(key=key, puts=puts) for puts in self._plan_release(view, service, observation, now)
            )
            wakes[key] = observation.next_evaluation
        return ReconcilePlan(steps=steps, wakes=wakes)

    def _start_observation(self, service: Service, now: float) -> CanaryObservation:
        status = service.update_status
        assert status is not None
        assert status.canary is not None
        baseline = self.get_baseline_error_ratio(service.id, status.started_at)
        analysis = CanaryAnalysis(is_sticky=_is_sticky(service.spec), baseline_error_ratio=baseline)
        observation = self._releases[service.id] = CanaryObservation(status.canary.version, analysis, now)
        return observation

    def _plan_release(
        self, view: PlannerView, service: Service, observation: CanaryObservation, now: float
    ) -> list[tuple[Object, ...]]:
        """Return the groups of writes that are due for one release."""
        status, step, slots = service.update_status, get_canary_step(service), observation.slots
        assert status is not None
        assert status.canary is not None
        assert step is not None, "the steps can't be removed during a release"
        is_paused = status.state is UpdateState.PAUSED
        is_evaluation_due = now >= observation.next_evaluation
        if is_evaluation_due:
            observation.next_evaluation = now + self._interval_s
            observation.analysis.is_sticky = _is_sticky(service.spec)
            observation.evaluate(step, self._seen_at, self._interval_s, now)
        if cause := self._find_failure(view, service, step, observation):
            # A surge of 4xx responses can be intended, so it is for a user to judge.
            is_proven = slots.failed is not None or observation.failed_check is not Check.CLIENT_ERRORS
            may_roll_back = is_proven and not is_retained(service.spec.annotations)
            if may_roll_back and rolling_update.get_failure_action(service) is not FailureAction.CONTINUE:
                restored, *others = rolling_update.build_rollback_writes(view, service, cause, now)
                assert isinstance(restored, Service)
                return [(restored, *others, *transitions.stop_abandoned_canary_tasks(view, service, restored))]
            if status.canary.started_at or not _is_paused_for_harm(service):
                # A failed task is the only record of the failure until the status has it, so replace it afterward.
                return [(_pause_release(service, cause),)]
        canary = _update_share(status.canary, step, observation, now, is_paused=is_paused)
        is_counting = slots.is_ready and not is_paused and canary.percent == step.percent and canary.started_at > 0
        observation.set_step((status.started_at, canary.step, canary.started_at), now, is_counting=is_counting)
        waiting_for_node = slots.unplaced if slots.needed and not slots.is_ready else ""
        changed = transitions.with_canary_status(service, canary, _describe_wait(step, observation), waiting_for_node)
        if is_counting and is_evaluation_due:
            changed = self._finish_step_if_due(view, changed, step, observation, now)
        return [(changed,), *slots.writes] if _has_status_changed(service, changed) else slots.writes

    def _find_failure(
        self, view: PlannerView, service: Service, step: CanaryStep, observation: CanaryObservation
    ) -> UpdateReason | None:
        """Return the reason that the canary failed, or None if it hasn't."""
        if observation.slots.failed is not None:
            cause = rolling_update.build_task_failure_reason(view, observation.slots.failed.id)
            detail = f"{CANARY_FAILED} at {step.percent:g}% {format_update_failure(cause)}"
            return replace(cause, code=ReasonCode.CANARY_FAILED, detail=detail)
        if not observation.is_failure_confirmed(self._seen_at, self._interval_s):
            return None
        check = service.spec.task.container.health_check
        needs_check = observation.may_have_started_too_early and (check is None or check.test[:1] == ("NONE",))
        canary = get_canary_status(service)
        percent = canary.percent if canary is not None and canary.percent else step.percent
        hint = HEALTH_CHECK_HINT if needs_check else ""
        return _build_failure_reason(f"{CANARY_FAILED} at {percent:g}%: {observation.failure}{hint}")

    def _finish_step_if_due(
        self, view: PlannerView, service: Service, step: CanaryStep, observation: CanaryObservation, now: float
    ) -> Service:
        """Return the service at its next step if the current one has passed, paused if it can't pass, or unchanged."""
        canary, analysis = get_canary_status(service), observation.analysis
        assert canary is not None
        observed_s = observation.get_elapsed_s(now)
        if observed_s >= step.duration_s and transitions.list_analyzed_ports(service.spec):
            observed_s = observation.get_observed_s(self.list_gateways(view, service), now)
        is_overdue = observed_s >= step.duration_s * (1 + EXTRA_STEPS_MAX)
        if (check := analysis.find_doubt()) is not None:
            if not (min(observed_s, now - observation.clear_at) >= MANUAL_DOUBT_S if step.is_manual else is_overdue):
                return service
            failure = f"{CANARY_FAILED} at {step.percent:g}%: {analysis.describe_failure(check)}"
            return _pause_release(service, _build_failure_reason(failure), keeps_share=check is Check.STABLE)
        unreported_s = observation.get_elapsed_s(now) - observed_s
        if not step.is_manual and unreported_s >= UNREPORTED_S + step.duration_s * EXTRA_STEPS_MAX:
            return _pause_without_evidence(service, self._describe_missing_reports(view, service, observation, now))
        if step.is_manual or observed_s < step.duration_s or observation.failure:
            return service
        has_http = transitions.has_http_port(service.spec)
        if canary.step + 1 < len(service.spec.update.canary):
            return transitions.advance_canary(service)
        if observation.get_elapsed_s(now) < get_watch_period(service.spec, find_check_plan(view, service)):
            return service
        if has_http and analysis.canary.total >= RESPONSES_MIN:
            return transitions.advance_canary(service)
        return service if has_http and not is_overdue else _decide_by_check(service, observation, now)

    def _describe_missing_reports(
        self, view: PlannerView, service: Service, observation: CanaryObservation, now: float
    ) -> str:
        lagging = observation.list_lagging_gateways(self.list_gateways(view, service), UNREPORTED_S / 2, now)
        if not lagging:
            return "no gateway can send it traffic"
        names = sorted(view.nodes[node].name or node for node in lagging)
        return f"traffic reports from {format_name_list(names)} are missing"


def _decide_by_check(service: Service, observation: CanaryObservation, now: float) -> Service:
    """Return the service after its last step, if the gateways' counts don't show that the canary works."""
    spec, total = service.spec, observation.analysis.canary.total
    limits = transitions.describe_limited_analysis(spec)
    if not any(port.protocol is Protocol.TCP for port in spec.endpoint.ports):
        if spec.endpoint.ports and not has_health_check(spec):
            return _pause_without_evidence(service, "it has no TCP port and no health check")
        return transitions.advance_canary(service, note=limits)
    check = observation.request_check(service, now)
    result = check.result
    if not check.is_taken and now >= check.requested_at + CHECK_PICKUP_S:
        result = CheckResult(CheckOutcome.SKIPPED, "its check could not be sent")
    if result is None:
        return service
    if result.outcome is CheckOutcome.FAILED:
        observation.record_failed_check(result.text, now)  # Like any failure, it counts once its nodes prove alive.
        return service
    if result.outcome is CheckOutcome.PASSED:
        return transitions.advance_canary(service, note=f"{NOT_COMPARED}its check: {result.text}")
    if result.outcome is CheckOutcome.SKIPPED and total >= RESPONSES_MIN:
        return transitions.advance_canary(service, note=limits)
    traffic = f"{total:,} {'connection' if limits else 'response'}{'' if total == 1 else 's'}"
    return _pause_without_evidence(service, f"it had {traffic}, and {result.text}")


def _build_failure_reason(failure: str) -> UpdateReason:
    return UpdateReason(code=ReasonCode.CANARY_FAILED, detail=failure)


def _pause_without_evidence(service: Service, why: str) -> Service:
    return _pause_release(service, UpdateReason(detail=NO_EVIDENCE + why))


def _pause_release(service: Service, cause: UpdateReason, *, keeps_share: bool = False) -> Service:
    """Return the service with its release paused. Unless ``keeps_share`` is set, the canary gets no more traffic."""
    status, canary = service.update_status, get_canary_status(service)
    assert status is not None and canary is not None  # noqa: PT018
    canary = canary if keeps_share else CanaryStatus(step=canary.step, version=canary.version)
    status = with_update_reason(replace(status, state=UpdateState.PAUSED, canary=canary), cause)
    return replace(service, update_status=status)


def _is_paused_for_harm(service: Service) -> bool:
    status = service.update_status
    return status is not None and status.state is UpdateState.PAUSED and get_update_reason(status).has_failed


def _is_continued(old: Service, new: Service) -> bool:
    """Return whether a release was resumed after a failure, or passed a step. With doubt, only a user does either."""
    before, after = get_canary_status(old), get_canary_status(new)
    return bool(before and after and after.step > before.step) or _is_paused_for_harm(old) > _is_paused_for_harm(new)


def _update_share(
    canary: CanaryStatus, step: CanaryStep, observation: CanaryObservation, now: float, *, is_paused: bool
) -> CanaryStatus:
    """Return the status with the share of traffic that the running canary tasks can take."""
    slots = observation.slots
    if slots.is_ready and (canary.started_at or not is_paused):
        return replace(canary, percent=step.percent, started_at=canary.started_at or now)
    # Canary tasks were lost, or the service has grown. No canary task gets more traffic than a stable task would.
    running = len(slots.running)
    affordable = floor(10_000 * running / max(1, running, slots.stable_running)) / 100
    return replace(canary, percent=min(canary.percent, affordable))


def _describe_wait(step: CanaryStep, observation: CanaryObservation) -> str:
    """Return the condition that a step waits for, other than a node, as the end of its status message."""
    slots = observation.slots
    if not slots.needed:
        return ": waiting for the service to have replicas"
    if not slots.is_ready:
        return "" if slots.unplaced else transitions.STARTING
    return ": waiting for promotion" if step.is_manual else ""


def _has_status_changed(old: Service, new: Service) -> bool:
    """Return whether a new status is worth a store write. The node counts in a scheduler's message aren't."""
    before, after = (
        None if status is None else (status.canary, strip_numbers_from_message(status.message))
        for status in (old.update_status, new.update_status)
    )
    return before != after


def _is_sticky(spec: ServiceSpec) -> bool:
    """Return whether any of a service's clients keep their version, instead of getting a random one each time."""
    return any(
        port.ingress.algorithm is BalanceAlgorithm.MAGLEV or (port.ingress.http and port.ingress.http.sticky_cookie)
        for port in transitions.list_analyzed_ports(spec)
    )
