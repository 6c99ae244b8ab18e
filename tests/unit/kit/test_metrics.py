"""Tests metric recording, series limits, and the Prometheus exposition format."""

from __future__ import annotations

import re
import sys
import threading
from collections import Counter as Count

from swarmbus.kit.messages.supervise import MetricFamily, MetricSample
from swarmbus.kit.runtime.telemetry import metrics
from swarmbus.kit.runtime.telemetry.metrics import SERIES_MAX, Counter, Gauge, Histogram
from swarmbus.kit.runtime.telemetry.prometheus_format import format_prometheus_metrics
from swarmbus.supervisor.shell.metrics_server import merge_families

SAMPLE = re.compile(r'^[a-z_]+(\{([a-z_]+="([^"\\\n]|\\.)*",?)+\})? -?[0-9.e+-]+$')


def test_histogram_buckets_are_cumulative() -> None:
    histogram = Histogram("h_seconds", "H")
    for seconds in (0.001, 0.3, 99.0):
        histogram.observe(seconds)
    samples = histogram.to_metric_family().samples
    buckets = {each.bound: each.value for each in samples if each.suffix == "_bucket"}
    assert (buckets["0.001"], buckets["0.25"], buckets["0.5"], buckets["10.0"], buckets["+Inf"]) == (1, 1, 2, 2, 3)
    assert next(each.value for each in samples if each.suffix == "_count") == 3
    assert next(each.value for each in samples if each.suffix == "_sum") == 99.301


def test_metric_series_count_is_limited() -> None:
    counter = Counter("c_total", "C", "who")
    for number in range(SERIES_MAX + 50):
        counter.add(str(number))
    family = counter.to_metric_family()
    assert len(family.samples) == SERIES_MAX + 1
    assert sum(each.value for each in family.samples) == SERIES_MAX + 50


def test_metrics_can_be_read_during_concurrent_updates() -> None:
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        for _ in range(30):
            counter, histogram = Counter("c_total", "C", "who"), Histogram("h_seconds", "H", "who")
            measuring = threading.Thread(target=lambda: [_measure(counter, histogram, str(n)) for n in range(500)])  # noqa: B023
            measuring.start()
            while measuring.is_alive():
                assert counter.to_metric_family().name != histogram.to_metric_family().name
            measuring.join()
    finally:
        sys.setswitchinterval(interval)


def _measure(counter: Counter, histogram: Histogram, label: str) -> None:
    counter.add(label)
    histogram.observe(1.0, label)


def test_replacing_gauge_values_removes_old_series() -> None:
    gauge = Gauge("g", "G", "which")
    gauge.set(1, "a")
    gauge.replace({("b",): 2.0})
    assert [(each.labels, each.value) for each in gauge.to_metric_family().samples] == [(("b",), 2.0)]


def test_metric_names_are_unique_and_include_swarmkit_names() -> None:
    names = Count(metric.name for metric in metrics.ALL)
    assert max(names.values()) == 1
    assert {
        "swarm_node_info",
        "swarm_node_manager",
        "swarm_manager_leader",
        "swarm_manager_nodes",
        "swarm_manager_tasks_total",
        "swarm_manager_services_total",
        "swarm_manager_networks_total",
        "swarm_manager_secrets_total",
        "swarm_manager_configs_total",
        "swarm_dispatcher_scheduling_delay_seconds",
        "swarm_raft_transaction_latency_seconds",
        "swarm_raft_snapshot_latency_seconds",
        "swarm_store_write_tx_latency_seconds",
        "swarm_store_read_tx_latency_seconds",
        "swarm_store_batch_latency_seconds",
    } <= set(names)


def test_same_metric_from_several_processes_is_merged_into_one_family() -> None:
    def family(value: float) -> MetricFamily:
        return MetricFamily(name="process_open_fds", text="Open", kind="gauge", samples=(MetricSample(value=value),))

    text = format_prometheus_metrics(merge_families({"raft": (family(3),), "ca": (family(2.5),)}))
    assert text.splitlines() == [
        "# HELP process_open_fds Open.",
        "# TYPE process_open_fds gauge",
        'process_open_fds{process="ca"} 2.5',
        'process_open_fds{process="raft"} 3',
    ]


def test_swarmkit_metrics_have_only_swarmkit_labels() -> None:
    samples = (MetricSample(value=2, labels=("ready",)),)
    family = MetricFamily(name="swarm_manager_nodes", text="N", kind="gauge", labels=("state",), samples=samples)
    assert 'swarm_manager_nodes{state="ready"} 2' in format_prometheus_metrics(
        merge_families({"dispatcher": (family,)})
    )


def test_metric_label_values_are_escaped() -> None:
    samples = (MetricSample(value=1, labels=('a"} 9\nb\\',)),)
    family = MetricFamily(name="m", text="M", kind="gauge", labels=("x",), samples=samples)
    last = format_prometheus_metrics(merge_families({"p": (family,)})).splitlines()[-1]
    assert SAMPLE.match(last), last


def test_process_reports_memory_and_descriptor_metrics() -> None:
    figures = {family.name: family.samples[0].value for family in metrics.collect_metric_families()}
    assert figures["process_resident_memory_bytes"] > 1 << 20
    assert figures["process_open_fds"] >= 3
