"""The autoscaling loop. It writes ``Service.scale`` when a service needs a different number of replicas.

Its work queue is keyed by service ID, plus ``TICK``. Reports from nodes cause a tick at most once per second. A tick
compares every service's load with its burst threshold, and runs the control law only for the services that exceed it
or haven't been evaluated for 5 seconds.

Invariants:

- The loop never writes a spec, and writes nothing while no count changes.
- Without reports, as in a dry run, the loop has no timer and changes no count.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from math import inf
from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.autoscaling.measurements import LoadTracker, ServiceLoad
from swarmbus.dispatcher.core.autoscaling.metric_readings import MetricReadings
from swarmbus.dispatcher.core.autoscaling.report_gaps import ReportGapFinder
from swarmbus.dispatcher.core.autoscaling.service_scaler import Decision, ScalingContext, ServiceScaler
from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, Key, PlannerView, ReconcilePlan
from swarmbus.dispatcher.core.planning.time_slicing import Slices, iter_batches
from swarmbus.kit.messages.service_load import MetricValue, ServiceTraffic, ServiceUsage
from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.objects import Node, Service
from swarmbus.kit.model.scaling_specs import ScaleStatus
from swarmbus.kit.model.workloads.scaling import get_active_autoscale, get_desired_replicas
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table

TICK: Final[Key] = ("autoscale", "tick")
TICK_S: Final = 0.95
"""The minimum time between ticks. It is just under the report interval, so that one gateway's reports don't wait."""


class AutoscaleLoop:
    name = "autoscale"
    tables = frozenset({Table.SERVICE, Table.NODE})

    def __init__(self) -> None:
        self._tracker = LoadTracker()
        self.gaps = ReportGapFinder(self._tracker)
        self.metrics = MetricReadings()
        self.scalers: dict[ServiceId, ServiceScaler] = {}
        self._changed: set[ServiceId] = set()
        """The services whose scaler is out of date, because their key is still queued."""
        self._ticked_at = -inf
        self._is_tick_queued = False

    # -- store changes

    def load(self, view: PlannerView) -> Slices[list[Key]]:
        keys: list[Key] = []
        for nodes in iter_batches(view.nodes.values()):
            yield
            for node in nodes:
                self.gaps.update_node(node.id, node)
        for services in iter_batches(view.services.values()):
            yield
            keys += (service.id for service in services if service.spec.autoscale is not None)
        return keys

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        obj = event.object
        if isinstance(obj, Node):
            self.gaps.update_node(obj.id, None if event.new is None else obj)
            return ()
        assert isinstance(obj, Service)
        self.metrics.remove_unused(obj.id, None if event.new is None else obj)
        if obj.spec.autoscale is None and obj.id not in self.scalers:
            return ()
        self._changed.add(obj.id)
        return (obj.id,)

    # -- reports; each method returns the keys to plan

    def record_traffic(
        self, node: NodeId, duration_s: float, rows: Sequence[ServiceTraffic], now: float
    ) -> Sequence[Key]:
        self._tracker.record_traffic(node, duration_s, rows, now)
        return self._queue_tick()

    def record_usage(self, node: NodeId, rows: Sequence[ServiceUsage], now: float) -> Sequence[Key]:
        self._tracker.record_usage(node, rows, now)
        return self._queue_tick()

    def record_metric(self, service_id: ServiceId, value: MetricValue, now: float) -> Sequence[Key]:
        if self.metrics.record_value(service_id, value, now):
            for scaler in self.scalers.values():
                if scaler.has_metrics and not scaler.replicas:
                    scaler.load.due_at = 0.0
        return self._queue_tick()

    def record_wake(self, waiting: Sequence[ServiceId], timed_out: Sequence[ServiceId], now: float) -> Sequence[Key]:
        loads = self._tracker.loads
        for service_id in timed_out:
            if service_id in loads:
                loads[service_id].timed_out_at = now
        known = [service_id for service_id in waiting if service_id in loads]
        for service_id in known:
            loads[service_id].requested_at = now
        return [service_id for service_id in known if not self.scalers[service_id].replicas]

    def _queue_tick(self) -> Sequence[Key]:
        if self._is_tick_queued or not self.scalers:
            return ()
        self._is_tick_queued = True
        return (TICK,)

    # -- planning

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> Slices[ReconcilePlan]:
        context = ScalingContext(view, now, self.gaps, self.metrics)
        decisions: dict[ServiceId, Decision] = {}
        for key in keys:
            yield
            scaler = None if key == TICK else self._track_service(view, ServiceId(str(key)), now)
            if scaler is not None and not scaler.replicas and (decision := scaler.decide_wake(context)) is not None:
                decisions[scaler.service.id] = decision
        wakes: dict[Key, float] = {}
        if TICK in keys and now < self._ticked_at + TICK_S:
            wakes[TICK] = self._ticked_at + TICK_S
        elif TICK in keys:
            for scaler in self._start_tick(context):
                yield
                if scaler.service.id not in self._changed and (decision := scaler.evaluate(context)) is not None:
                    decisions[scaler.service.id] = decision
        steps = []
        for service_id, (replicas, reason) in decisions.items():
            status = ScaleStatus(replicas=replicas, reason=reason, changed_at=now)
            steps.append(AtomicWriteStep(key=service_id, puts=(replace(view.services[service_id], scale=status),)))
        return ReconcilePlan(steps=steps, wakes=wakes)

    def _track_service(self, view: PlannerView, service_id: ServiceId, now: float) -> ServiceScaler | None:
        """Create, update, or remove a service's scaler."""
        self._changed.discard(service_id)
        service, scaler = view.services.get(service_id), self.scalers.get(service_id)
        autoscale = None if service is None else get_active_autoscale(service.spec)
        if service is None or autoscale is None:
            self.scalers.pop(service_id, None)
            self._tracker.loads.pop(service_id, None)
            return None
        if not self.scalers:
            self.gaps.expect_reports(now)
            self._ticked_at = now - TICK_S
        has_woken = scaler is not None and not scaler.replicas and get_desired_replicas(service) > 0
        if scaler is None or scaler.autoscale != autoscale or has_woken:
            load = self._tracker.loads.setdefault(service_id, ServiceLoad(now))
            scaler = self.scalers[service_id] = ServiceScaler(service, autoscale, load, now, self._ticked_at)
        else:
            scaler.update_service(service)
        return scaler

    def _start_tick(self, context: ScalingContext) -> list[ServiceScaler]:
        """Add the current load to each service's averages, and return the services to evaluate."""
        now = context.now
        elapsed_s, self._ticked_at, self._is_tick_queued = now - self._ticked_at, now, False
        self.gaps.refresh(context.view, now)
        if elapsed_s > self.gaps.timeout_s:  # The leader was paused, or received no reports.
            for scaler in self.scalers.values():
                scaler.restart_delay(now)
        due = []
        for scaler in self.scalers.values():
            load = scaler.load
            scaler.in_flight_sum += load.in_flight * elapsed_s
            scaler.arrivals_sum += load.arrivals * elapsed_s
            if (
                now >= load.due_at
                or load.in_flight > scaler.in_flight_threshold
                or load.arrivals > scaler.arrivals_threshold
            ):
                due.append(scaler)
        return due
