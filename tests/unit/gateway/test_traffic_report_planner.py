"""Tests when a gateway reports traffic to the leader, and that the reports add up."""

from __future__ import annotations

from collections.abc import Container

from swarmbus.gateway.core.load_balancing.traffic_counters import TrafficSample
from swarmbus.gateway.core.load_balancing.traffic_reports import TrafficReportPlanner, merge_samples
from swarmbus.gateway.plane.messages import decode
from swarmbus.kit.messages.routes import TrafficReport
from swarmbus.kit.messages.service_load import ROWS_MAX, ResponseCounts, unpack_traffic

REQUEST = TrafficSample(1, 1, 0.5, [1, 0, 0, 1])
WATCHED = frozenset({"web"})


def run_seconds(
    seconds: int, busy: Container[int], watched: frozenset[str], interval_s: float = 1.0
) -> dict[int, TrafficReport]:
    """Return the reports by second, if two workers each have one request in the ``busy`` seconds."""
    planner, reports = TrafficReportPlanner(0.0), {}
    for now in range(1, seconds + 1):
        if report := planner.plan_report([{"web": REQUEST}] * 2 * (now in busy), watched, float(now)):
            reports[now] = report
            planner.set_interval(interval_s)
    return reports


def test_gateway_without_traffic_or_watched_route_reports_nothing() -> None:
    assert not run_seconds(60, (), frozenset())


def test_gateway_errors_of_workers_are_added_and_are_zero_for_retired_worker_of_0_5_0() -> None:
    failed = TrafficSample(2, 2, 0.0, [2, 2], gateway_errors=1)
    earlier = decode(b'["Traffic",{"web":[2,2,0.0,[2,2],0,0.0,[],[]]}]').services
    report = TrafficReportPlanner(0.0).plan_report([{"web": failed}, earlier, {"web": failed}], frozenset(), 10.0)
    (row,) = unpack_traffic(report.other_services)
    assert row.responses == ResponseCounts(total=6, errors=6, gateway_errors=2)


def test_lost_report_is_announced_until_leader_receives_notice() -> None:
    planner = TrafficReportPlanner(0.0)
    report = planner.plan_report([{"web": REQUEST}], frozenset(), 10.0)
    for now in (11.0, 12.0):
        planner.record_loss(report, now - 1)
        report = planner.plan_report([], frozenset(), now)
        assert report == TrafficReport(lost_s=now)
    planner.record_loss(TrafficReport(duration_s=5.0), 12.0)
    assert planner.plan_report([], frozenset(), 13.0) is None, "a report without traffic loses nothing"


def test_unwatched_service_is_reported_every_ten_seconds_only_after_traffic() -> None:
    reports = run_seconds(60, {3, 4, 45}, frozenset())
    assert {now: (each.duration_s, each.other_duration_s) for now, each in reports.items()} == {
        10: (0, 10),
        50: (0, 10),
    }
    (row,) = unpack_traffic(reports[10].other_services)
    assert (row.arrivals, row.completions, row.request_seconds, row.responses.latencies) == (4, 4, 2.0, {1: 4})


def test_watched_service_is_reported_every_second_and_once_more_when_load_stops() -> None:
    reports = run_seconds(21, {8, 9, 10}, WATCHED)
    assert {now: bool(each.services) for now, each in reports.items()} == {
        1: False, 6: False, 8: True, 9: True, 10: True, 11: False, 16: False, 21: False,
    }  # fmt: skip
    assert sum(each.duration_s for each in reports.values()) == 21


def test_busy_gateway_follows_leader_interval_but_quiet_one_reports_every_five_seconds() -> None:
    reports = run_seconds(28, range(18), WATCHED, interval_s=8.0)
    assert list(reports) == [1, 9, 17, 22, 27]
    assert sum(row.arrivals for each in reports.values() for row in unpack_traffic(each.services)) == 2 * 17


def test_first_report_of_newly_watched_service_covers_period_of_its_sample() -> None:
    planner = TrafficReportPlanner(0.0)
    planner.plan_report([], frozenset(), 10.0)
    report = planner.plan_report([{"web": REQUEST}], WATCHED, 17.0)
    assert report is not None
    assert report.duration_s == 7.0


def test_report_is_limited_to_rows_that_leader_accepts() -> None:
    samples = {f"s{number}": REQUEST for number in range(ROWS_MAX + 1)}
    report = TrafficReportPlanner(0.0).plan_report([samples], frozenset(samples), 1.0)
    assert report is not None
    assert len(unpack_traffic(report.services)) == ROWS_MAX


def test_canary_counts_of_different_steps_are_not_added() -> None:
    first = REQUEST._replace(canary_version=2, canary_percent=5.0, stable=[19, 0], canary=[1, 1])
    assert merge_samples(first, first).canary == [2, 2]
    merged = merge_samples(first, first._replace(canary_percent=50.0, canary=[]))
    assert (merged.arrivals, merged.canary_percent, merged.stable, merged.canary) == (2, 50.0, [19, 0], [])
