"""The canary loop. It takes an update through its canary steps, and then hands it to the rolling update loop.

Each step starts new tasks alongside the stable tasks. When they are running, gateways send them the step's share of the
traffic, and the step's timer starts. If the canary fails, the update is rolled back, and the stable tasks are still
running.

The loop's work queue is keyed by service ID.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from math import floor

from msgspec.structs import replace

from swarmbus.dispatcher.core.canary.analysis import CanaryAnalysis
from swarmbus.dispatcher.core.canary.observation import CanaryObservation
from swarmbus.dispatcher.core.canary.slots import CanarySlotPlanner
from swarmbus.dispatcher.core.canary.transitions import (
    STARTING,
    advance_canary,
    describe_limited_analysis,
    list_analyzed_ports,
    stop_abandoned_canary_tasks,
    with_canary_status,
)
from swarmbus.dispatcher.core.orchestrator.rolling_update import (
    WAITING,
    build_rollback_writes,
    describe_task_failure,
    get_failure_action,
    strip_numbers_from_message,
)
from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, Key, PlannerView, ReconcilePlan, is_node_up
from swarmbus.dispatcher.core.planning.time_slicing import Slices, iter_batches
from swarmbus.dispatcher.core.tasks import NewId
from swarmbus.kit.messages.service_load import ServiceTraffic
from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.objects import Node, Object, Service, Task
from swarmbus.kit.model.scaling_specs import CanaryStatus, CanaryStep
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import BalanceAlgorithm, FailureAction, NodeState, UpdateState
from swarmbus.kit.model.workloads.canary import CANARY_FAILED, INCONCLUSIVE, get_canary_step
from swarmbus.kit.model.workloads.constraints import parse_constraints, satisfies_all_constraints
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table

RESPONSES_MIN = 300
"""The number of canary responses that the last step waits for."""
EXTRA_STEPS_MAX = 5
"""A step without a clear result is extended by up to this multiple of its duration."""
RETAINED_S = 5.0
"""How long an observation outlives its release, in case the store rejects the write that ended the release."""
HEALTH_CHECK_HINT = "; if its tasks need time before they accept requests, add a health check"


class CanaryLoop:
    name = "canary"
    tables = frozenset({Table.SERVICE, Table.TASK, Table.NODE})

    def __init__(self, new_id: NewId) -> None:
        self._new_id = new_id
        self.gateways_without_reports: Collection[NodeId] = frozenset()
        """The nodes whose gateways are too old to split traffic. They send all of it to the stable version."""
        self.get_baseline_error_ratio: Callable[[ServiceId, float], float | None] = lambda service, before: None
        """Returns a service's error ratio before the given time, if known."""
        self._releases: dict[ServiceId, CanaryObservation | None] = {}
        """The services with a canary, with the observation once they have been planned."""
        self._seen_at: dict[NodeId, float] = {}
        self._interval_s = 1.0

    def load(self, view: PlannerView) -> Slices[list[Key]]:
        self._releases = {}
        for batch in iter_batches(view.services.values()):
            yield
            self._releases.update({service.id: None for service in batch if get_canary_status(service)})
        return list(self._releases)

    # -- inputs

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        obj = event.object
        if isinstance(obj, Node):
            is_lost = event.new is None or obj.status.state in {NodeState.DOWN, NodeState.DISCONNECTED}
            if event.new is None:
                self._seen_at.pop(obj.id, None)
            hosting = [key for key, each in self._releases.items() if each and obj.id in each.slots.running.values()]
            for service_id in hosting if is_lost else ():
                if (observation := self._releases[service_id]) is not None:
                    observation.discard_evidence()
            return [key for service_id in self._releases for key in self._mark_slots_stale(service_id)]
        assert isinstance(obj, Service)
        canary, old = get_canary_status(obj), event.old
        if canary is not None:
            self._releases.setdefault(obj.id)
            if isinstance(old, Service) and get_canary_status(old) is None and old.meta.version != obj.meta.version:
                self._releases[obj.id] = (
                    None  # A new release can reuse the version number of a release that just failed.
                )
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

    # -- queries

    def get_observation(self, service: Service) -> CanaryObservation | None:
        canary, observation = get_canary_status(service), self._releases.get(service.id)
        return observation if canary and observation and observation.version == canary.version else None

    def list_gateways(self, view: PlannerView, service: Service) -> tuple[list[NodeId], list[NodeId]]:
        """Return the nodes that serve a service's analyzed ports: those that report traffic, and those too old to."""
        ports = {port.ingress.nodes for port in list_analyzed_ports(service.spec)}
        rules = [parse_constraints(each) for each in ports]
        serving = [
            node.id
            for node in view.nodes.values()
            if is_node_up(node) and any(satisfies_all_constraints(node, each) for each in rules)
        ]
        outdated = self.gateways_without_reports
        return [node for node in serving if node not in outdated], [node for node in serving if node in outdated]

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
        canary = status.canary
        if not canary.failure:
            canary = replace(canary, failure=self._describe_failure(view, service, step, observation))
        if canary.failure and get_failure_action(service) is not FailureAction.CONTINUE:
            restored, *others = build_rollback_writes(view, service, f"after {canary.failure}", now)
            assert isinstance(restored, Service)
            return [(restored, *others, *stop_abandoned_canary_tasks(view, service, restored))]
        if canary.failure:
            observation.failure = ""  # The failure is recorded, so heartbeats no longer need to confirm it.
        canary = _update_share(canary, step, observation, now, is_paused=is_paused)
        is_counting = slots.is_ready and not is_paused and canary.percent == step.percent and canary.started_at > 0
        observation.set_step((status.started_at, canary.step, canary.started_at), now, is_counting=is_counting)
        changed = with_canary_status(service, canary, _describe_wait(step, observation))
        if is_counting and is_evaluation_due and not step.is_manual:
            changed = self._finish_step_if_due(view, changed, step, observation, now)
        if not _has_status_changed(service, changed):
            return slots.writes
        # A failed task is the only record of the failure until the status has it, so replace the task afterward.
        is_failure_new = canary.failure != status.canary.failure and slots.failed is not None
        return [(changed,)] + ([] if is_failure_new else slots.writes)

    def _describe_failure(
        self, view: PlannerView, service: Service, step: CanaryStep, observation: CanaryObservation
    ) -> str:
        """Return the reason that the canary failed, or an empty string if it hasn't."""
        if observation.slots.failed is not None:
            return f"{CANARY_FAILED} at {step.percent:g}% {describe_task_failure(view, observation.slots.failed.id)}"
        if not observation.is_failure_confirmed(self._seen_at, self._interval_s):
            return ""
        check = service.spec.task.container.health_check
        needs_check = observation.may_have_started_too_early and (check is None or check.test[:1] == ("NONE",))
        canary = get_canary_status(service)
        percent = canary.percent if canary is not None and canary.percent else step.percent
        return f"{CANARY_FAILED} at {percent:g}%: {observation.failure}{HEALTH_CHECK_HINT if needs_check else ''}"

    def _finish_step_if_due(
        self, view: PlannerView, service: Service, step: CanaryStep, observation: CanaryObservation, now: float
    ) -> Service:
        """Return the service at its next step if the current one has passed, or else unchanged."""
        canary, analysis = get_canary_status(service), observation.analysis
        assert canary is not None
        observed_s = observation.get_elapsed_s(now)
        if observed_s >= step.duration_s and list_analyzed_ports(service.spec):
            observed_s = observation.get_observed_s(self.list_gateways(view, service)[0], now)
        if observed_s < step.duration_s or observation.failure:
            return service
        limits = describe_limited_analysis(service.spec)
        is_last = canary.step + 1 >= len(service.spec.update.canary)
        doubt = ""
        if is_last and not limits and analysis.canary.total < RESPONSES_MIN:
            doubt = f"only {analysis.canary.total} response{'' if analysis.canary.total == 1 else 's'}"
        elif analysis.is_in_doubt:
            doubt = f"it may be worse than the stable version ({analysis.describe_totals()})"
        if doubt and not canary.failure and observed_s < step.duration_s * (1 + EXTRA_STEPS_MAX):
            return service
        return advance_canary(service, note=INCONCLUSIVE + doubt if doubt else limits)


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
    """Return the condition that a step waits for, as the end of its status message."""
    slots = observation.slots
    if not slots.needed:
        return ": waiting for the service to have replicas"
    if not slots.is_ready:
        return WAITING + slots.unplaced if slots.unplaced else STARTING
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
        for port in list_analyzed_ports(spec)
    )
