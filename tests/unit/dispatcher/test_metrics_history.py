"""Tests the intake of load reports, and the metrics history that the leader builds from them."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from itertools import pairwise
from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.metrics.history import MetricsHistory
from swarmbus.dispatcher.core.metrics.intake import ReportIntake
from swarmbus.dispatcher.core.metrics.marks import MARKS_MAX, add_marks, derive_marks, unpack_marks
from swarmbus.dispatcher.core.metrics.pacing import ReportPacer
from swarmbus.dispatcher.core.metrics.query import query_metrics
from swarmbus.dispatcher.core.metrics.recorder import get_next_finish_time
from swarmbus.dispatcher.core.metrics.series import build_totals
from swarmbus.dispatcher.core.planning.time_slicing import run_to_completion
from swarmbus.kit.errors import InvalidArgument, NotFound
from swarmbus.kit.messages.metrics_history import HISTORY_MAX_S, MetricsMark, MetricsRequest, ServiceMetrics
from swarmbus.kit.messages.routes import TrafficReport
from swarmbus.kit.messages.service_load import MetricValue, ResponseCounts, ServiceTraffic, ServiceUsage, pack_rows
from swarmbus.kit.messages.session import Heartbeat
from swarmbus.kit.model.ids import NodeId, ServiceId, SessionId
from swarmbus.kit.model.objects import UpdateStatus
from swarmbus.kit.model.scaling_specs import CanaryStatus
from swarmbus.kit.model.specs import EndpointSpec, PortConfig
from swarmbus.kit.model.status.latency import BOUNDS_S, BUCKETS
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table
from swarmbus.kit.wire.chunking import join_parts
from tests.support.seeds import SEED
from tests.support.simulated.convergence import MemorySwarm, a_service_spec

N1, N2 = NodeId("n1"), NodeId("n2")
ENDPOINT = EndpointSpec(ports=(PortConfig(target_port=80, published_port=8080),))
FAST, SLOW = BOUNDS_S.index(0.01), BOUNDS_S.index(1.0)


class Leader:
    """A leader whose service ``web`` has a published port and one task on each of two nodes."""

    def __init__(self, series_max: int = 2000) -> None:
        self.swarm, self.history = MemorySwarm(2), MetricsHistory(series_max)
        self.now, self.monotonic, self.clock_speed = self.swarm.now, 0.0, 1.0
        self.start_term()
        self.swarm.on_events.append(self._on_events)
        self.web = self.swarm.create_service(a_service_spec(replicas=2, endpoint=ENDPOINT, metrics={"jobs": "true"})).id
        self.swarm.settle()

    def start_term(self) -> None:
        self.intake = ReportIntake(self.swarm.state, self.swarm.planning, self.history)
        run_to_completion(self.intake.recorder.load())
        self.intake.recorder.start(self.now, self.monotonic)
        for node in (N1, N2):
            self.intake.recorder.on_gateway_connected(node)

    def _on_events(self, events: list[ObjectChangeEvent]) -> None:
        for event in events:
            self.intake.on_store_event(event)
            if event.table is Table.SERVICE:
                self.history.on_service_change(event)

    def run(self, seconds: int, act: Callable[[int], object] = lambda second: None) -> None:
        """Advance the time, and call ``act`` after every second."""
        for second in range(1, seconds + 1):
            due = get_next_finish_time(self.now)
            self.now, self.monotonic = self.now + self.clock_speed, self.monotonic + 1
            act(second)
            if self.now >= due:
                run_to_completion(self.intake.recorder.finish_steps(self.now, self.monotonic))

    def report(self, total: int, *, errors: int = 0, duration_s: float = 1.0, bucket: int = FAST) -> None:
        responses = ResponseCounts(total=total, errors=errors, latencies={bucket: total})
        rows = pack_rows([ServiceTraffic(service_id=self.web, responses=responses)])
        self.intake.record_traffic(N1, TrafficReport(duration_s=duration_s, services=rows), self.now)

    def beat(self, node: NodeId, usage: bytes | None = None, metrics: Sequence[MetricValue] = ()) -> None:
        heartbeat = Heartbeat(session_id=SessionId("s"), usage=usage, metrics=tuple(metrics))
        self.intake.record_heartbeat(node, heartbeat, self.now)

    def query(self, since_s: float = 3600, name: str = "web", history: MetricsHistory | None = None) -> ServiceMetrics:
        request = MetricsRequest(services=(name,), since_s=since_s)
        (found,) = join_parts(query_metrics(self.swarm.state, history or self.history, request, self.now)).services
        return found

    def get_rates(self) -> list[float | None]:
        return [point.requests_per_s for point in self.query().points]

    def fill(self, seconds: float, rate: float = 1.0, history: MetricsHistory | None = None) -> None:
        """Add steps directly, up to the newest one that a query covers, which is faster than ``run``."""
        end = int((self.now - 12) // 10)
        for step in range(end - int(seconds // 10), end):
            totals = build_totals((rate, 0, None, None, 2), [0] * BUCKETS)
            (history or self.history).add_step(self.web, "", step, totals)


def pack_usage(service_id: ServiceId, cores: float) -> bytes:
    return pack_rows([ServiceUsage(service_id=service_id, tasks=1, cpu_cores=cores, memory_bytes=1000)])


# -- intake


@pytest.mark.parametrize(
    ("gateways", "rows", "interval_s"), [(3, 1000, 1), (100, 30, 5.3), (10, 4000, 4.5), (500, 1, 10), (100, 0, 1)]
)
def test_report_interval_grows_with_busy_gateways_and_rows(gateways: int, rows: int, interval_s: float) -> None:
    pacer = ReportPacer()
    for now in (0.0, 1.0):
        for number in range(gateways):
            pacer.record_report(NodeId(f"n{number}"), rows, now)
    assert pacer.interval_s == interval_s
    pacer.record_report(N1, 1, 20.0)
    assert pacer.interval_s == 1, "gateways that stopped reporting no longer count"


@pytest.mark.parametrize("duration_s", [-1.0, 1e-9, 61.0, float("nan"), float("inf")])
def test_traffic_report_with_implausible_duration_is_dropped(duration_s: float) -> None:
    leader = Leader()
    leader.run(60, lambda second: leader.report(10, duration_s=duration_s))
    assert set(leader.get_rates()) == {0}


def test_undecodable_traffic_report_is_rejected() -> None:
    leader = Leader()
    with pytest.raises(InvalidArgument, match="invalid rows"):
        leader.intake.record_traffic(N1, TrafficReport(duration_s=1, other_services=b"\xc1"), leader.now)


@pytest.mark.parametrize("usage", [b"\xc1", b"\x91\x01", msgspec.msgpack.encode([["x", -1]])])
def test_invalid_usage_does_not_fail_heartbeat_and_leaves_gap(usage: bytes) -> None:
    leader = Leader()
    leader.run(40, lambda second: [leader.beat(node, usage) for node in (N1, N2)])
    assert [(point.cpu_cores, point.replicas) for point in leader.query().points] == [(None, 2)]


def test_usage_and_metrics_count_only_from_node_that_runs_task() -> None:
    leader = Leader()
    leader.swarm.add_node("n3")
    task = leader.swarm.running()[0]
    value = MetricValue(task_id=task.id, name="jobs", value=7)

    def send_heartbeats(second: int) -> None:
        for node in (N1, N2):
            leader.beat(node, pack_usage(leader.web, 0.25 * (second % 2)), (value, replace(value, name="other")))
        leader.beat(NodeId("n3"), pack_usage(leader.web, 100), (replace(value, value=1000),))

    leader.run(60, lambda second: second % 5 or send_heartbeats(second))
    point = leader.query().points[-1]
    assert (point.cpu_cores, point.memory_bytes, point.metrics) == (0.25, 2000, {"jobs": 7})
    leader.run(60, lambda second: leader.beat(N1, pack_usage(leader.web, 1), (replace(value, error="failed"),)))
    point = leader.query().points[-1]
    assert (point.cpu_cores, point.memory_bytes, point.metrics) == (None, None, {}), "a partial total is a gap"


def test_repeated_rows_and_metric_values_are_processed_once(monkeypatch: pytest.MonkeyPatch) -> None:
    leader, recorder = Leader(), Mock()
    monkeypatch.setattr(leader.intake, "recorder", recorder)
    row, task = ServiceTraffic(service_id=leader.web), leader.swarm.running()[0]
    leader.intake.record_traffic(N1, TrafficReport(duration_s=1, services=pack_rows([row] * 100)), leader.now)
    recorder.record_traffic.assert_called_once_with(1, [row], leader.now)
    leader.beat(task.node_id, metrics=[MetricValue(task_id=task.id, name="jobs", value=n % 2) for n in range(100)])
    recorder.record_metric.assert_called_once()


# -- rates and gaps


@pytest.mark.parametrize("clock_speed", [1.0, 0.9, 1.1])
def test_rates_are_constant_when_reports_straddle_points(clock_speed: float) -> None:
    leader, rng = Leader(), random.Random(SEED)
    leader.clock_speed = clock_speed
    gateways = [(duration, rng.randrange(duration)) for duration in (1, 2, 3, 5, 7, 9, 10, 10)]

    def send_reports(second: int) -> None:
        for duration, phase in gateways:
            if second % duration == phase:
                leader.report(10 * duration, errors=duration, duration_s=duration)

    leader.run(300, send_reports)
    points = leader.query().points
    assert len(points) >= 24
    for point in points[1:]:
        assert (point.requests_per_s, point.errors_per_s) == pytest.approx(
            (80, 8), rel=max(0.001, abs(clock_speed - 1) / 2)
        )


def test_late_part_of_report_moves_to_next_point() -> None:
    leader = Leader()
    leader.run(43)
    leader.report(150, duration_s=15)
    leader.run(30)
    assert sum(10 * (rate or 0) for rate in leader.get_rates()) == pytest.approx(150)


def test_idle_service_has_zero_requests_only_while_every_gateway_is_connected() -> None:
    leader = Leader()
    leader.swarm.create_service(a_service_spec("worker", replicas=0))
    leader.run(45)
    leader.intake.recorder.on_gateway_disconnected(N2)
    leader.run(20)
    leader.intake.recorder.on_gateway_connected(N2)
    leader.run(30)
    assert leader.get_rates() == [0, 0, None, None, None, 0, 0]
    worker = leader.query(name="worker").points[-1]
    assert (worker.requests_per_s, worker.cpu_cores, worker.replicas) == (None, 0, 0), "it has no published port"


def test_history_has_gap_for_lost_traffic_report() -> None:
    def report(second: int) -> None:
        if second == 46:
            leader.intake.record_traffic(N1, TrafficReport(lost_s=2.0), leader.now)
        if second != 45:
            leader.report(10)

    leader = Leader()
    leader.run(95, report)
    assert leader.get_rates() == [10, 10, 10, None, 10, 10, 10]


def test_history_has_gap_for_leader_pause_and_leader_change() -> None:
    leader = Leader()
    for interrupt in (lambda: None, leader.start_term):
        leader.run(60, lambda second: leader.report(10))
        leader.now, leader.monotonic = leader.now + 100, leader.monotonic + 100
        interrupt()
    leader.run(60, lambda second: leader.report(10))
    points = leader.query().points
    assert [round(later.at - point.at) > 100 for point, later in pairwise(points)].count(True) == 2
    assert set(leader.get_rates()) == {10}


@pytest.mark.parametrize("step_s", [-300.0, -1e8, 1e8])
def test_history_continues_when_new_leader_has_different_clock(step_s: float) -> None:
    leader, follower = Leader(), MetricsHistory()
    leader.now += 2e8
    leader.fill(3600)
    copy_history(leader, follower)
    leader.now += step_s
    leader.start_term()
    leader.run(60, lambda second: leader.report(10))
    copy_history(leader, follower, leader.now - 100)
    for history in (leader.history, follower):
        points = leader.query(history=history).points
        assert [point.requests_per_s for point in points[-3:]] == [10] * 3
        assert (len(points) > 300) is (step_s == -300)


# -- rings


def test_each_ring_takes_percentiles_from_its_own_histogram() -> None:
    leader = Leader()
    leader.now += 3600 - leader.now % 3600 - 5
    leader.start_term()
    leader.run(330, lambda second: leader.report(100, bucket=SLOW if 105 < second <= 114 else FAST))
    assert max(point.p50_s or 0 for point in leader.query().points) > 0.7
    for since_s, step_s in ((3601, 300), (86_401, 3600)):
        found = leader.query(since_s)
        point = found.points[0]
        assert (found.step_s, point.at % step_s, point.requests_per_s) == (step_s, 0, 100)
        assert point.p95_s is not None
        assert point.p99_s is not None
        assert point.p95_s <= 0.01 < 0.7 < point.p99_s <= 1


def test_history_retains_week_in_fixed_memory() -> None:
    leader = Leader()
    for _ in range(8 * 24):
        leader.now += 3600
        leader.fill(20)
    assert len(leader.query(HISTORY_MAX_S).points) in {168, 169}
    assert len(leader.query(86_400).points) in {24, 25}
    assert sum(map(len, next(leader.history.iter_copies()).rings)) == (360 + 288 + 168) * 32


def test_series_limit_is_explained_and_removal_frees_series() -> None:
    leader = Leader(series_max=1)
    leader.swarm.create_service(a_service_spec("api"))
    leader.run(40)
    assert leader.query().notice.startswith("metric jobs of service web has no history")
    found = leader.query(name="api")
    assert not found.points
    assert "service api has no history: the cluster has reached its limit of 1 series" in found.notice
    leader.swarm.remove_service("web")
    leader.run(10)
    found = leader.query(name="api")
    assert (len(found.points), found.notice, len(leader.history.services)) == (1, "", 1)


@pytest.mark.parametrize(
    ("services", "since_s"),
    [(("web",), 0), (("web",), float("nan")), (("web",), HISTORY_MAX_S + 1), ((), 301), (("web",) * 101, 60)],
)
def test_metrics_query_beyond_limits_is_rejected(services: tuple[str, ...], since_s: float) -> None:
    leader = Leader()
    with pytest.raises(InvalidArgument):
        next(query_metrics(leader.swarm.state, leader.history, MetricsRequest(services=services, since_s=since_s), 0))


def test_metrics_query_for_unknown_service_is_rejected() -> None:
    with pytest.raises(NotFound):
        Leader().query(name="missing")


# -- copies


def copy_history(leader: Leader, follower: MetricsHistory, since: float = 0.0) -> None:
    for batch in leader.history.iter_copy_batches(since):
        for copy in batch:
            follower.merge_copy(copy, leader.now - 12)


def test_incremental_copies_let_follower_finish_unfinished_points() -> None:
    leader, follower = Leader(), MetricsHistory()
    leader.run(200, lambda second: leader.report(100, bucket=SLOW))
    copy_history(leader, follower)
    for _ in range(40):
        since = leader.now - 12
        leader.run(10, lambda second: leader.report(10))
        copy_history(leader, follower, since)
    for since_s in (3600, 86_400, HISTORY_MAX_S):
        assert leader.query(since_s, history=follower) == leader.query(since_s)
    assert sum(len(ring) for copy in leader.history.iter_copies(leader.now - 22) for ring in copy.rings) <= 3 * 32


def test_follower_retains_points_that_leader_lacks() -> None:
    leader, follower = Leader(), MetricsHistory()
    leader.now += 10_000
    leader.fill(100, rate=5)
    leader.now += 1000
    leader.fill(500, rate=7, history=follower)
    copy_history(leader, follower)
    leader.now += 50
    leader.fill(30, rate=9)
    copy_history(leader, follower)
    assert [point.requests_per_s for point in leader.query(history=follower).points] == [5] * 10 + [7] * 50 + [9] * 3


def test_copy_with_unknown_layout_is_ignored() -> None:
    leader, follower = Leader(), MetricsHistory()
    leader.fill(100)
    (copy,) = leader.history.iter_copies()
    for invalid in ({"rings": ()}, {"rings": (b"x", b"", b"")}, {"totals": (b"", b"x", b"")}):
        follower.merge_copy(replace(copy, **invalid))
    assert not follower.services


# -- marks


def test_marks_record_deployments_rollbacks_and_scaling() -> None:
    leader = Leader()
    swarm = leader.swarm
    for change in (
        lambda: swarm.set_image("web", "v2"),
        lambda: swarm.update_service("web", rollback=True),
        lambda: swarm.scale("web", 3),
    ):
        swarm.advance_time(60)
        change()
    assert [(mark.kind, mark.text) for mark in leader.query().marks] == [
        ("deploy", "created"),
        ("deploy", "deployed version 2"),
        ("rollback", "rolled back to version 1"),
        ("scale", "scaled from 2 to 3"),
    ]


def test_marks_record_each_canary_step_once() -> None:
    service = Leader().swarm.service()
    started = CanaryStatus(percent=5, started_at=1)
    statuses = (
        CanaryStatus(),
        started,
        started,
        CanaryStatus(step=1, percent=5),
        replace(started, step=1, percent=50),
        None,
    )
    versions = [replace(service, update_status=UpdateStatus(canary=each)) for each in statuses]
    texts = [mark.text for old, new in pairwise(versions) for mark in derive_marks(old, new)]
    assert texts == ["canary at 5%", "canary at 50%", "canary promoted"]


def test_frequent_scaling_marks_are_thinned_and_do_not_displace_deployments() -> None:
    packed = add_marks(b"", [MetricsMark(at=1.0, kind="deploy")], 0)
    times = range(2, int(HISTORY_MAX_S), 1200)
    for at in times:
        packed = add_marks(packed, [MetricsMark(at=float(at), kind="scale")], 0)
    marks = unpack_marks(packed)
    assert (len(marks), marks[0].kind) == (MARKS_MAX, "deploy")
    assert {int(mark.at // 86_400) for mark in marks[1:]} == set(range(7))
    assert [mark.at for mark in marks[-5:]] == list(times[-5:])
