"""Turns the reports that the leader receives into the history's points.

A traffic report covers up to 10 seconds before its arrival, so its counts are spread over the steps that it overlaps,
and a step stays open until every gateway has had time to report it. ``finish_steps`` runs once per step. It samples the
usage and replicas for the step that has just ended, and closes the step before that.

Invariant: a value is 0 only if it was measured as 0. Otherwise, it is a gap.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Iterator, Sequence
from math import ceil

from msgspec import Struct, field

from swarmbus.dispatcher.core.base.pacing import get_heartbeat_period_s
from swarmbus.dispatcher.core.metrics.history import MetricsHistory
from swarmbus.dispatcher.core.metrics.series import STEP_S, build_totals
from swarmbus.dispatcher.core.planning.time_slicing import Slices, iter_batches
from swarmbus.kit.messages.service_load import ServiceTraffic, ServiceUsage
from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.liveness import is_node_up, is_task_running
from swarmbus.kit.model.objects import Object, Service, Task
from swarmbus.kit.model.status.latency import BUCKETS
from swarmbus.kit.model.validation.validate_scaling import list_counted_ports
from swarmbus.kit.state.state import StoreState

GRACE_S = 2.0
"""``finish_steps`` is due this long after each step, for reports that are in transit."""
CLOSE_DELAY_S = STEP_S + GRACE_S
RECONNECT_S = 2.0
"""The time that gateways need to reach a new leader. A step that starts earlier would lack some of their traffic."""
LATE_MAX_S = 5.0
"""Up to this much of a report's period is moved from a closed step to the next one, so that totals stay correct."""
OPEN_STEPS_MAX = 8
SAMPLES_MAX = 4
"""The maximum number of usage samples of one node in one step."""
METRIC_MAX_AGE_S = 15.0

_RESPONSES, _ERRORS = BUCKETS, BUCKETS + 1
"""The positions after the histogram in a service's counts."""
_NO_COUNTS = (0.0,) * (BUCKETS + 2)


class _OpenStep(Struct):
    counts: dict[ServiceId, list[float]] = field(default_factory=dict)
    replicas: dict[ServiceId, int] | None = None
    """None until the step is sampled. A step that is never sampled is a gap."""
    usage: dict[ServiceId, list[float]] = field(default_factory=dict)
    """The CPU cores and memory bytes of each service whose nodes all reported."""
    metrics: dict[tuple[ServiceId, str], float] = field(default_factory=dict)
    length_s: float = STEP_S
    """The real length of the step. The cluster's clock runs faster or slower after the host's clock was set."""
    has_all_gateways: bool = True
    has_lost_report: bool = False


class _NodeUsage(Struct):
    at: float = 0.0
    samples: deque[Sequence[ServiceUsage]] = field(default_factory=lambda: deque(maxlen=SAMPLES_MAX))
    is_used: bool = False
    """Whether the samples were already counted in an earlier step."""


class HistoryRecorder:
    """Records the history during one leadership term."""

    def __init__(
        self, state: StoreState, history: MetricsHistory, get_node_services: Callable[[NodeId], Collection[ServiceId]]
    ) -> None:
        self._state = state
        self._history = history
        self._get_node_services = get_node_services
        self._first_open: int | None = None
        self._steps: dict[int, _OpenStep] = {}
        self._running: Counter[ServiceId] = Counter()
        self._usage: defaultdict[NodeId, _NodeUsage] = defaultdict(_NodeUsage)
        self._metrics: dict[tuple[ServiceId, str], tuple[float, float]] = {}
        """The time and the value of each custom metric's latest result."""
        self._gateways: Counter[NodeId] = Counter()
        """The number of route table streams of each gateway that reports traffic."""
        self._has_lost_gateway = False
        self._finished_at = (0.0, 0.0)
        """The cluster time and the monotonic time of the last call to ``finish_steps``."""
        self._counted: dict[ServiceId, tuple[int, bool]] = {}
        """A cache of whether gateways count each service's traffic, with the version of the service."""

    def load(self) -> Slices[None]:
        """Count the running tasks. The state must not change until this finishes."""
        for batch in iter_batches(self._state.tasks.values().iter_task_summaries()):
            yield
            self._running.update(service_id for task, service_id, _ in batch if is_task_running(task))

    # -- inputs

    def on_task_change(self, old: Object | None, new: Object | None) -> None:
        if isinstance(old, Task) and is_task_running(old):
            self._running[old.service_id] -= 1
            if self._running[old.service_id] <= 0:
                del self._running[old.service_id]
        if isinstance(new, Task) and is_task_running(new):
            self._running[new.service_id] += 1

    def on_gateway_connected(self, node: NodeId) -> None:
        """Record that a gateway that reports traffic has opened its route table stream."""
        self._gateways[node] += 1

    def on_gateway_disconnected(self, node: NodeId) -> None:
        self._gateways[node] -= 1
        if self._gateways[node] <= 0:
            del self._gateways[node]
            self._has_lost_gateway = True

    def record_traffic(self, duration_s: float, rows: Sequence[ServiceTraffic], now: float) -> None:
        if not rows:
            return
        for step, share in self._split_period(now - duration_s, now):
            services = self._open_step(step).counts
            for row in rows:
                counts = services.get(row.service_id)
                if counts is None:
                    counts = services[row.service_id] = list(_NO_COUNTS)
                responses = row.responses
                counts[_RESPONSES] += responses.total * share
                if responses.errors:
                    counts[_ERRORS] += responses.errors * share
                for bucket, count in responses.latencies.items():
                    counts[bucket] += count * share

    def record_loss(self, duration_s: float, now: float) -> None:
        """Record that some of the traffic of a recent period is missing, so that the period has no rates."""
        for step, _ in self._split_period(now - duration_s, now):
            self._open_step(step).has_lost_report = True

    def record_usage(self, node: NodeId, rows: Sequence[ServiceUsage], now: float) -> None:
        usage = self._usage[node]
        if usage.is_used:
            usage.samples.clear()
        usage.at, usage.is_used = now, False
        usage.samples.append(rows)

    def record_metric(self, service_id: ServiceId, name: str, value: float | None, now: float) -> None:
        """Record the result of a metric command, or None if it failed."""
        if value is None:
            self._metrics.pop((service_id, name), None)
        else:
            self._metrics[service_id, name] = (now, value)

    # -- steps

    def start(self, now: float, monotonic: float) -> None:
        """Start recording, with the first step that this leader can observe completely."""
        self._first_open = ceil((now + RECONNECT_S) / STEP_S)
        self._finished_at = (now, monotonic)
        self._steps.clear()

    def finish_steps(self, now: float, monotonic: float) -> Slices[None]:
        """Sample the step that has just ended, and close the earlier ones. The state can change during a pause."""
        assert self._first_open is not None, "recording has started"
        elapsed_s, real_s = now - self._finished_at[0], monotonic - self._finished_at[1]
        if elapsed_s > STEP_S + LATE_MAX_S:  # The leader was paused, so reports were lost or arrived in a burst.
            self.start(now, monotonic)
            return
        self._finished_at = (now, monotonic)
        ended = int((now - GRACE_S) // STEP_S) - 1
        has_all_gateways = not self._has_lost_gateway and all(
            node in self._gateways for node in self._iter_live_nodes()
        )
        self._has_lost_gateway = False
        for step in self._steps.values():
            step.has_all_gateways &= has_all_gateways or step.replicas is None
        closing = {number: self._steps.pop(number) for number in sorted(self._steps) if number < ended}
        self._first_open = max(self._first_open, ended)
        if ended == self._first_open and (step := self._open_step(ended)).replicas is None:
            step.has_all_gateways = has_all_gateways
            step.length_s = STEP_S * real_s / elapsed_s if min(elapsed_s, real_s) > 0 else STEP_S
            yield from self._sample_step(step, now)
        for number, step in closing.items():
            yield from self._close_step(number, step)

    def _split_period(self, start: float, end: float) -> Iterator[tuple[int, float]]:
        """Yield each open step that a period overlaps, with its share of the period."""
        if self._first_open is None:
            return
        opened_at = self._first_open * STEP_S
        previous = self._steps.get(self._first_open)
        is_late = previous is not None and previous.replicas is not None and start < opened_at
        for step in range(max(self._first_open, int(start // STEP_S)), ceil(end / STEP_S)):
            since = max(start, step * STEP_S - (LATE_MAX_S if is_late and step == self._first_open else 0.0))
            yield step, (min(end, (step + 1) * STEP_S) - since) / (end - start)

    def _open_step(self, number: int) -> _OpenStep:
        step = self._steps.get(number)
        if step is None:
            if len(self._steps) >= OPEN_STEPS_MAX:
                del self._steps[min(self._steps)]
            step = self._steps[number] = _OpenStep()
        return step

    def _iter_live_nodes(self) -> Iterator[NodeId]:
        return (node.id for node in self._state.nodes.values() if is_node_up(node))

    def _sample_step(self, step: _OpenStep, now: float) -> Slices[None]:
        step.replicas = dict(self._running)
        oldest = now - max(METRIC_MAX_AGE_S, 2 * get_heartbeat_period_s(self._state))
        self._metrics = {key: latest for key, latest in self._metrics.items() if latest[0] >= oldest}
        step.metrics = {key: value for key, (_, value) in self._metrics.items()}
        for node in [node for node, usage in self._usage.items() if usage.at < oldest]:
            del self._usage[node]
        incomplete: set[ServiceId] = set()
        for node in list(self._iter_live_nodes()):
            yield
            if node in self._usage:
                _add_node_usage(step.usage, self._usage[node])
            else:
                incomplete.update(self._get_node_services(node))
        for service_id in incomplete:
            step.usage.pop(service_id, None)

    def _close_step(self, number: int, step: _OpenStep) -> Slices[None]:
        if step.replicas is None:
            return
        services, counted, self._counted = self._state.services, self._counted, {}
        for service_id in list(services):
            yield
            service = services.get(service_id)
            if service is None or service.meta.created_at >= (number + 1) * STEP_S:
                continue
            counts: Sequence[float] | None = step.counts.get(service_id)
            if step.has_lost_report:
                counts = None
            elif counts is None and step.has_all_gateways and self._is_counted(service, counted):
                counts = _NO_COUNTS
            rates = (None, None) if counts is None else [counts[each] / step.length_s for each in (_RESPONSES, _ERRORS)]
            replicas = step.replicas.get(service_id, 0)
            usage = step.usage.get(service_id) or ((None, None) if replicas else (0.0, 0.0))
            totals = build_totals((*rates, *usage, replicas), (counts or _NO_COUNTS)[:BUCKETS])
            self._history.add_step(service_id, "", number, totals)
            for name in service.spec.metrics:
                if (value := step.metrics.get((service_id, name))) is not None:
                    self._history.add_step(service_id, name, number, build_totals((value,)))

    def _is_counted(self, service: Service, cached: dict[ServiceId, tuple[int, bool]]) -> bool:
        known = cached.get(service.id)
        if known is None or known[0] != service.meta.version:
            known = (service.meta.version, bool(list_counted_ports(service.spec)))
        self._counted[service.id] = known
        return known[1]


def get_next_finish_time(now: float) -> float:
    """Return when ``HistoryRecorder.finish_steps`` is due next."""
    return ((now - GRACE_S) // STEP_S + 1) * STEP_S + GRACE_S


def _add_node_usage(totals: dict[ServiceId, list[float]], usage: _NodeUsage) -> None:
    """Add the average of a node's samples. Without a new sample, its latest one still applies."""
    samples = [usage.samples[-1]] if usage.is_used else usage.samples
    usage.is_used, share = True, 1 / len(samples)
    for rows in samples:
        for row in rows:
            total = totals.get(row.service_id) or totals.setdefault(row.service_id, [0.0, 0.0])
            total[0] += row.cpu_cores * share
            total[1] += row.memory_bytes * share
