"""The metrics of a process. Each process reports them to the supervisor, which serves them to Prometheus.

Every metric is declared here and listed in ``ALL``, with SwarmKit's name if there is one. Code updates a metric where
the event occurs.

Invariants:

- Updating a metric is cheap and never fails.
- The number of series is limited, regardless of the label values.
"""

from __future__ import annotations

import os
import resource
from abc import ABC, abstractmethod
from bisect import bisect_left
from collections.abc import Iterator, Mapping

from swarmbus.kit.messages.supervise import MetricFamily, MetricSample

BUCKETS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
SERIES_MAX = 1000
"""Maximum number of series per metric. Further label values are counted under ``other``."""
_OTHER = "other"

Labels = tuple[str, ...]


class _Metric(ABC):
    """Base class of all metric types. ``labels`` are the label names, and values are passed in the same order."""

    kind = "gauge"

    def __init__(self, name: str, text: str, *labels: str) -> None:
        self.name = name
        self.text = text
        self.labels = labels

    def to_metric_family(self) -> MetricFamily:
        samples = tuple(self._collect_samples())
        return MetricFamily(name=self.name, text=self.text, kind=self.kind, labels=self.labels, samples=samples)

    @abstractmethod
    def _collect_samples(self) -> Iterator[MetricSample]:
        """Yield the metric's current samples."""

    def _limit_label_cardinality(self, values: Labels, known: Mapping[Labels, object]) -> Labels:
        assert len(values) == len(self.labels), f"{self.name} has the labels {self.labels}"
        return values if values in known or len(known) < SERIES_MAX else (_OTHER,) * len(values)


class _ScalarMetric(_Metric):
    """A metric with one number for each combination of label values."""

    def __init__(self, name: str, text: str, *labels: str) -> None:
        super().__init__(name, text, *labels)
        self._values: dict[Labels, float] = {}

    def _collect_samples(self) -> Iterator[MetricSample]:
        # Iterate over a copy, because a debug dump reads the values from another thread.
        for labels, value in tuple(self._values.items()):
            yield MetricSample(labels=labels, value=value)


class Counter(_ScalarMetric):
    kind = "counter"

    def add(self, *labels: str, by: float = 1.0) -> None:
        key = self._limit_label_cardinality(labels, self._values)
        self._values[key] = self._values.get(key, 0.0) + by


class Gauge(_ScalarMetric):
    def set(self, value: float, *labels: str) -> None:
        self._values[self._limit_label_cardinality(labels, self._values)] = value

    def replace(self, values: Mapping[Labels, float]) -> None:
        """Replace all series. Series that aren't in ``values`` are removed."""
        self._values = dict(values)


class Histogram(_Metric):
    """A histogram of durations, in seconds."""

    kind = "histogram"

    def __init__(self, name: str, text: str, *labels: str) -> None:
        super().__init__(name, text, *labels)
        self._counts: dict[Labels, list[int]] = {}
        self._sums: dict[Labels, float] = {}

    def observe(self, seconds: float, *labels: str, times: int = 1) -> None:
        """Record a duration, ``times`` times."""
        key = self._limit_label_cardinality(labels, self._counts)
        counts = self._counts.get(key)
        if counts is None:
            counts = self._counts[key] = [0] * (len(BUCKETS_S) + 1)
        counts[bisect_left(BUCKETS_S, seconds)] += times
        self._sums[key] = self._sums.get(key, 0.0) + seconds * times

    def _collect_samples(self) -> Iterator[MetricSample]:
        for labels, counts in tuple(self._counts.items()):
            below = 0
            for bound, count in zip((*map(str, BUCKETS_S), "+Inf"), counts, strict=True):
                below += count
                yield MetricSample(suffix="_bucket", labels=labels, value=below, bound=bound)
            yield MetricSample(suffix="_sum", labels=labels, value=self._sums.get(labels, 0.0))
            yield MetricSample(suffix="_count", labels=labels, value=below)


class _ProcessStatMetric(_Metric):
    """A process statistic that is read on demand."""

    def __init__(self, name: str, text: str, kind: str) -> None:
        super().__init__(name, text)
        self.kind = kind

    def _collect_samples(self) -> Iterator[MetricSample]:
        yield MetricSample(value=_read_process_stats()[self.name])


NODE_INFO = Gauge("swarm_node_info", "Cluster ID and node ID of this node", "swarm_id", "node_id")
NODE_MANAGER = Gauge("swarm_node_manager", "Whether this node is a manager")
MANAGER_LEADER = Gauge("swarm_manager_leader", "Whether this manager is the leader")
MANAGER_NODES = Gauge("swarm_manager_nodes", "Nodes by state", "state")
NODES_ARCHIVED = Gauge("swarmbus_nodes_archived", "Archived workers, which other metrics exclude")
MANAGER_TASKS = Gauge("swarm_manager_tasks_total", "Tasks by observed state", "state")
MANAGER_SERVICES = Gauge("swarm_manager_services_total", "Services")
MANAGER_NETWORKS = Gauge("swarm_manager_networks_total", "Networks")
MANAGER_SECRETS = Gauge("swarm_manager_secrets_total", "Secrets, with all of their versions")
MANAGER_CONFIGS = Gauge("swarm_manager_configs_total", "Configs, with all of their versions")
SCHEDULING_DELAY = Histogram("swarm_dispatcher_scheduling_delay_seconds", "Time from task creation to running")
RAFT_TRANSACTION = Histogram("swarm_raft_transaction_latency_seconds", "Time from proposal to apply")
RAFT_SNAPSHOT = Histogram("swarm_raft_snapshot_latency_seconds", "Time to write a snapshot")
STORE_WRITE = Histogram(
    "swarm_store_write_tx_latency_seconds", "Transaction latency, measured by the requesting process"
)
STORE_READ = Histogram("swarm_store_read_tx_latency_seconds", "Time that a read waits before it can access the store")
STORE_DROPPED = Counter("swarmbus_store_dropped_total", "Leader writes that the store permanently rejected")
STORE_BATCH = Histogram("swarm_store_batch_latency_seconds", "Latency of transaction batches")
CALLS = Histogram("swarmbus_call_seconds", "Latency of handled calls, by method and outcome", "method", "code")
RAFT_TERM = Gauge("swarmbus_raft_term", "Current Raft term of this member")
RAFT_APPLIED = Gauge("swarmbus_raft_applied_index", "Index of the last entry that this member has applied")
CHILD_RESTARTS = Gauge("swarmbus_process_restarts", "Number of restarts of each of the node's processes", "child")
CERTIFICATE_END = Gauge(
    "swarmbus_node_certificate_expiry_seconds", "When this node's certificate expires, in seconds since the epoch"
)

ALL: tuple[_Metric, ...] = (
    *(declared for declared in [*globals().values()] if isinstance(declared, _Metric)),
    _ProcessStatMetric("process_cpu_seconds_total", "CPU time used", "counter"),
    _ProcessStatMetric("process_resident_memory_bytes", "Resident memory", "gauge"),
    _ProcessStatMetric("process_open_fds", "Open file descriptors", "gauge"),
)


def collect_metric_families() -> tuple[MetricFamily, ...]:
    return tuple(family for metric in ALL if (family := metric.to_metric_family()).samples)


def _read_process_stats() -> dict[str, float]:
    usage = resource.getrusage(resource.RUSAGE_SELF)
    with open("/proc/self/statm", encoding="ascii") as file:
        pages = int(file.read().split()[1])
    return {
        "process_cpu_seconds_total": round(usage.ru_utime + usage.ru_stime, 3),
        "process_resident_memory_bytes": float(pages * os.sysconf("SC_PAGESIZE")),
        "process_open_fds": float(len(os.listdir("/proc/self/fd"))),
    }
