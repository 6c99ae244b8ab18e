"""Decides one autoscaled service's number of replicas, including when it sleeps and wakes.

Invariant: a service scales in or sleeps only if its load is known, and has been observed for the whole scale-down
delay in this leadership term.
"""

from __future__ import annotations

from functools import partial
from math import ceil, inf
from typing import Final

from msgspec import Struct

from swarmbus.dispatcher.core.autoscaling import law, targets
from swarmbus.dispatcher.core.autoscaling.measurements import QUIET_INTERVAL_S, UNIT, ServiceLoad
from swarmbus.dispatcher.core.autoscaling.metric_readings import MetricReading, MetricReadings
from swarmbus.dispatcher.core.autoscaling.readiness import count_slots
from swarmbus.dispatcher.core.autoscaling.report_gaps import ReportGap, ReportGapFinder
from swarmbus.dispatcher.core.local_volumes.autoscaled_hooks import count_replicas_for_hooks
from swarmbus.dispatcher.core.planning.control_loop import PlannerView
from swarmbus.dispatcher.core.versions.replica_counts import WOKEN_BY_UPDATE
from swarmbus.kit.model.networking.port_coverage import list_written_ports
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.scaling_specs import Autoscale, ScaleTarget
from swarmbus.kit.model.states import UPDATES_IN_PROGRESS, PublishMode
from swarmbus.kit.model.syntax.value_parsing import format_duration
from swarmbus.kit.model.workloads.scaling import CPU, MEMORY, REQUEST_RATE, REQUESTS, get_desired_replicas
from swarmbus.kit.state.transaction_checks import is_being_updated

EVALUATION_S: Final = 4.75
"""The time between evaluations without a burst. Reports trigger them, so it is just under the quiet report interval."""
GROWTH_FACTOR: Final = 10.0
METRIC_GROWTH_FACTOR: Final = 4.0
"""The largest scale-out, as a multiple of the ready tasks. A queue can be arbitrarily long, so its steps are smaller."""
STARTUP_LAG_S: Final = 4.0
"""The time until a running task has its share of requests. Reporting them takes two more report intervals."""
BUSY_CPU_SHARE: Final = 0.1
"""The share of its CPU target above which a service isn't idle. Even an idle task uses some CPU."""
_COUNTED: Final = frozenset({REQUESTS, REQUEST_RATE})
_MEASURED: Final = frozenset({CPU, MEMORY})

Decision = tuple[int, str]
"""A new number of replicas, and the reason."""


class ScalingContext(Struct, frozen=True):
    view: PlannerView
    now: float
    gaps: ReportGapFinder
    metrics: MetricReadings

    def find_reading(self, metric: str) -> MetricReading:
        return self.metrics.find_reading(self.view, metric, self.gaps.timeout_s + QUIET_INTERVAL_S, self.now)


class TargetState(Struct):
    target: ScaleTarget
    scaler: law.TargetScaler
    known_at: float
    """When the target's load was last known, or when the leader started to track it."""
    per_task: float = 0.0
    load: float | None = None
    """The average load before the latest evaluation, or None if it is unknown."""
    current: float = 0.0
    valid_at: float = -inf
    """For a metric, when its latest value arrived. The reading itself is lost if the metric's service is removed."""

    @property
    def is_metric(self) -> bool:
        return "." in self.target.metric

    def read_metric(self, context: ScalingContext) -> MetricReading:
        reading = context.find_reading(self.target.metric)
        self.valid_at = max(self.valid_at, reading.valid_at)
        return reading


class ServiceScaler:
    """The leader's in-memory state for one service. It is replaced when the service's autoscaling settings change."""

    def __init__(self, service: Service, autoscale: Autoscale, load: ServiceLoad, now: float, ticked_at: float) -> None:
        """``ticked_at`` is the time from which the loop adds to the load's time integrals."""
        self.autoscale = autoscale
        self.load = load
        self.in_flight_sum = self.arrivals_sum = 0.0
        """The time integrals of the load's rates since the previous evaluation."""
        self.in_flight_threshold = self.arrivals_threshold = inf
        """The rates above which the service is evaluated every second."""
        self.targets = [
            TargetState(each, law.TargetScaler(autoscale.scale_down_delay_s), now) for each in autoscale.targets
        ]
        self.has_metrics = any(each.is_metric for each in self.targets)
        self.average_demand = 0.0
        """The highest demand of any target, averaged over about ``STABLE_S``."""
        self.at_maximum_since = 0.0
        """Since when the load has needed more than the maximum number of replicas, or 0."""
        self.scale_out_blocker = ""
        self._has_usage = any(each.metric in _MEASURED for each in autoscale.targets)
        self._averaged_s = min(law.STABLE_S, autoscale.scale_down_delay_s)
        self._backlog = law.BacklogLimiter()
        self._window = law.ScaleDownWindow(autoscale.scale_down_delay_s)
        self._evaluated_at, self._active_at = ticked_at, now
        self.update_service(service)
        self.restart_delay(now)
        load.due_at = 0.0

    def update_service(self, service: Service) -> None:
        """Adopt the service's current spec and number of replicas."""
        spec, self.service = service.spec, service
        replicas = self.replicas = get_desired_replicas(service)
        ports = list_written_ports(spec)
        served = (port.ingress.nodes for port in ports if port.publish_mode is PublishMode.INGRESS)
        self._port_constraints = tuple(dict.fromkeys(served))
        self.in_flight_threshold = self.arrivals_threshold = inf if replicas else 0
        self.load.cpu_threshold = inf
        for state in self.targets:
            state.per_task = targets.resolve_target_value(state.target, spec)
            if replicas >= self.autoscale.max_replicas:
                continue
            if state.target.metric == REQUESTS:
                self.in_flight_threshold = replicas * state.per_task * law.BURST_FACTOR * UNIT
            elif state.target.metric == REQUEST_RATE:
                self.arrivals_threshold = replicas * state.per_task * law.BURST_FACTOR * UNIT
            elif state.target.metric == CPU:
                self.load.cpu_threshold = state.per_task * (1 + law.TOLERANCE)

    def restart_delay(self, now: float) -> None:
        """Start the scale-down delay again, because the load until now is unknown."""
        self._window.record_recommendation(self.replicas, now)
        self._active_at = now

    # -- decisions

    def decide_wake(self, context: ScalingContext) -> Decision | None:
        """Return the replicas with which a sleeping service wakes, or None if it has no reason to."""
        decision: Decision | None = None
        update = self.service.update_status
        if self.load.requested_at > -inf:
            decision = 1, "woken by a request"
        elif update is not None and update.state in UPDATES_IN_PROGRESS:
            decision = 1, WOKEN_BY_UPDATE
        for state in self.targets:
            if state.is_metric and (value := state.read_metric(context).value) > 0:
                replicas = min(max(1, ceil(min(value / state.per_task, law.STEP_MIN))), self.autoscale.max_replicas)
                if decision is None or replicas > decision[0]:
                    decision = replicas, f"woken because {targets.describe_load(state.target, value)}"
        return decision

    def evaluate(self, context: ScalingContext) -> Decision | None:
        """Run the control law on the load since the previous evaluation. Return None if nothing changes."""
        now, replicas, autoscale = context.now, self.replicas, self.autoscale
        duration_s, self._evaluated_at = now - self._evaluated_at, now
        self.load.due_at = now + EVALUATION_S
        if not replicas:
            return self.decide_wake(context)
        if duration_s <= 0:
            return None
        self.scale_out_blocker = ""
        wanted, deciding = self._recommend_replicas(context, duration_s)
        wanted = min(max(wanted, autoscale.min_replicas, 1), autoscale.max_replicas)
        self._window.record_recommendation(wanted, now)
        if deciding is not None and wanted > replicas:
            for state in self.targets:
                state.scaler.restart_window()
            return wanted, targets.describe_load(deciding.target, max(deciding.current, deciding.load or 0.0))
        may_sleep = not autoscale.min_replicas
        if (wanted == replicas and not may_sleep) or self._hold_scale_in(context):
            return None
        is_unused = may_sleep and now >= self.get_sleep_time() and self.is_idle()
        if is_unused and self.has_healthy_task(context) and not count_replicas_for_hooks(context.view, self.service):
            self.load.requested_at = -inf
            return 0, self._describe_idleness()
        if deciding is None or any(state.load is None for state in self.targets):
            return None
        if context.gaps.had_gateway_gap(self._port_constraints, now - self._averaged_s - duration_s):
            return None  # The averages still include a time in which a gateway's load was missing.
        lower = self._window.choose_replicas(replicas, max(autoscale.min_replicas, 1), now)
        if lower == replicas or (lower := max(lower, count_replicas_for_hooks(context.view, self.service))) >= replicas:
            return None
        delay = format_duration(autoscale.scale_down_delay_s)
        return lower, f"lower load for {delay}: {targets.describe_load(deciding.target, deciding.load or 0.0)}"

    def _recommend_replicas(self, context: ScalingContext, duration_s: float) -> tuple[int, TargetState | None]:
        """Return the highest number of replicas that a target with a known load needs, and that target."""
        now, replicas, maximum = context.now, self.replicas, self.autoscale.max_replicas
        wanted, demand_max, deciding = -1, 0.0, None
        for state in self.targets:
            self._measure_load(context, state, duration_s)
            if state.load is None:
                if now - state.known_at > context.gaps.timeout_s:
                    self._window.record_recommendation(replicas, now)
                continue
            state.known_at, per_task = now, state.per_task
            counted = per_task if state.target.metric in _COUNTED else 0.0
            demand = law.Demand(state.current / per_task, state.load / per_task, duration_s, counted)
            needed = state.scaler.recommend_replicas(replicas, demand, partial(self._find_limit, context, state))
            if needed > wanted or (needed == wanted and demand.mean > demand_max):
                wanted, deciding = needed, state
            demand_max = max(demand_max, demand.mean)
            if state.scaler.is_bursting and replicas < maximum:
                self.load.due_at = 0.0
        self.in_flight_sum = self.arrivals_sum = 0.0
        self.average_demand += (demand_max - self.average_demand) * min(1.0, duration_s / law.STABLE_S)
        if replicas < maximum or self.average_demand <= maximum:
            self.at_maximum_since = 0.0
        elif not self.at_maximum_since and self.average_demand > maximum * (1 + law.TOLERANCE):
            self.at_maximum_since = now
        return (replicas if deciding is None else wanted), deciding

    def read_current_load(self, context: ScalingContext, state: TargetState) -> float | None:
        """Return a target's load according to the latest reports, or None if it is unknown."""
        metric, load = state.target.metric, self.load
        if metric in _COUNTED:
            return (load.in_flight if metric == REQUESTS else load.arrivals) / UNIT
        if metric == CPU:
            return targets.compute_cpu_load(load, state.per_task)
        if metric == MEMORY:
            return targets.compute_memory_load(load.usage.values(), self.replicas) if state.per_task else None
        reading = state.read_metric(context)
        return None if reading.problem else reading.value

    def _measure_load(self, context: ScalingContext, state: TargetState, duration_s: float) -> None:
        metric = state.target.metric
        state.load = self.read_current_load(context, state)
        state.current = state.load or 0.0
        if metric in _COUNTED:
            state.load = (self.in_flight_sum if metric == REQUESTS else self.arrivals_sum) / duration_s / UNIT
        elif state.is_metric:
            positive_at = state.read_metric(context).positive_at
            is_unknown = context.now - max(state.valid_at, self.load.tracked_at) > context.gaps.timeout_s
            self._active_at = max(self._active_at, context.now if is_unknown else positive_at)
        elif self._is_busy(state):
            self._active_at = context.now

    def _is_busy(self, state: TargetState) -> bool:
        """Return whether a target other than requests needs a replica. An idle task retains its memory."""
        if state.target.metric == CPU:  # Young tasks count too, because a request can wake one to start a long job.
            return sum(row.cpu_cores for row in self.load.usage.values()) > BUSY_CPU_SHARE * state.per_task
        if state.target.metric == MEMORY:
            return state.current > state.per_task
        return state.is_metric and state.load != 0

    def _find_limit(self, context: ScalingContext, state: TargetState) -> float:
        """Return the most replicas that a target can scale the service out to now."""
        load, metric = self.load, state.target.metric
        if self.replicas >= self.autoscale.max_replicas:
            return self.replicas
        lag_s = STARTUP_LAG_S + 2 * load.report_s
        slots = count_slots(context.view, self.service.id, lag_s, context.now)
        self.scale_out_blocker = slots.describe_problem()
        limit = slots.compute_growth_limit(METRIC_GROWTH_FACTOR if state.is_metric else GROWTH_FACTOR)
        if metric == REQUESTS and state.scaler.is_bursting:
            latest = law.Throughput(context.now, load.arrivals / UNIT, load.completions / UNIT, slots.running)
            backlog = state.current - self.replicas * state.per_task
            limit = min(limit, self._backlog.compute_limit(latest, backlog, lag_s))
        elif metric == MEMORY and slots.proven < self.replicas:
            return self.replicas  # A new task's memory usage shows whether it helped only after its startup.
        return min(limit, self.autoscale.max_replicas)

    def _hold_scale_in(self, context: ScalingContext) -> bool:
        """Return whether an update or missing reports prevent scaling in, and restart the timers that they affect."""
        is_updating, gap = is_being_updated(self.service), self.find_report_gap(context)
        if is_updating:
            self._active_at = context.now
        if gap is not None and gap.restarts_delay:
            self.restart_delay(context.now)
        return is_updating or gap is not None

    def find_report_gap(self, context: ScalingContext) -> ReportGap | None:
        gap = context.gaps.find_gateway_gap(self._port_constraints)
        if self._has_usage and (gap is None or not gap.restarts_delay):
            gap = context.gaps.find_usage_gap(context.view, self.service.id) or gap
        measured = context.view.tasks_of_service(self.service.id).values() if self._has_usage else ()
        return gap or context.gaps.find_lost_node_gap(self._port_constraints, measured, self._averaged_s)

    def get_sleep_time(self) -> float:
        """Return when the service sleeps if it stays idle."""
        return max(self._active_at, self.load.requested_at) + self.autoscale.scale_down_delay_s

    def get_scale_in_time(self) -> float | None:
        return self._window.get_scale_in_time(self.replicas, max(self.autoscale.min_replicas, 1))

    def is_idle(self) -> bool:
        """Return whether the service has no requests now, and no other target needs a replica."""
        return not (self.load.in_flight or self.load.arrivals or any(map(self._is_busy, self.targets)))

    def has_healthy_task(self, context: ScalingContext) -> bool:
        """Return False if all tasks fail or can't start. Sleeping would hide that, because it counts as healthy."""
        slots = count_slots(context.view, self.service.id, 0.0, context.now)
        return bool(slots.working) or not (slots.starting or slots.failing)

    def _describe_idleness(self) -> str:
        absent = ["no request"] if self._port_constraints else []
        absent += [f"{state.target.metric} at 0" for state in self.targets if state.is_metric]
        return f"{' and '.join(absent) or 'idle'} for {format_duration(self.autoscale.scale_down_delay_s)}"
