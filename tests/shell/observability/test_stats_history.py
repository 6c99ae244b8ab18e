"""Tests ``swarmctl stats --since`` against a control server, and the merging of points into rows."""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.cli.formatting.metrics_table import build_history_table
from swarmbus.cli.swarmctl import main
from swarmbus.kit.errors import NotFound
from swarmbus.kit.messages.metrics_history import METRICS, MetricsMark, MetricsPoint, ServiceMetrics
from swarmbus.kit.model.ids import ServiceId
from swarmbus.operations.metrics_summary import ROWS_MAX, summarize_history
from tests.support.fakes.control_server import ServedSocket

Capture = pytest.CaptureFixture[str]
NOON = 1_700_049_600.0
POINT = MetricsPoint(
    at=NOON,
    requests_per_s=412,
    errors_per_s=0.5,
    p50_s=0.04,
    p95_s=0.095,
    p99_s=0.18,
    cpu_cores=2.31,
    memory_bytes=812 << 20,
    replicas=7,
)
WEB = ServiceMetrics(service_id=ServiceId("s1"), name="web", step_s=10)


@pytest.fixture
def served(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ServedSocket]:
    server = ServedSocket(tmp_path / "control.sock")
    monkeypatch.setenv("SWARM_SOCKET", server.path)
    yield server
    server.close()


def test_shortened_list_of_changes_includes_rollback() -> None:
    changes = (("deploy", "deployed 3"), ("canary", "canary"), ("rollback", "rolled back"), ("deploy", "deployed 4"))
    marks = [MetricsMark(at=POINT.at, kind=kind, text=text) for kind, text in changes]
    _, (row,) = build_history_table([POINT], 10.0, marks)
    assert row[-1] == "deployed 3, rolled back, 1 more, deployed 4"


def test_stats_since_prints_values_gaps_and_marks(served: ServedSocket, capsys: Capture) -> None:
    idle = MetricsPoint(at=NOON + 20, requests_per_s=0, errors_per_s=0, replicas=0, metrics={"jobs": 1234567})
    marks = (MetricsMark(at=NOON + 45, kind="scale", text="scaled from 0 to 1"),)
    served.server.metrics = (replace(WEB, points=(POINT, idle), marks=marks),)
    assert main(["stats", "--since", "1h", "web"]) == 0
    assert [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()] == [
        "TIME REPLICAS REQ/S ERRORS P50 P95 P99 CPU MEMORY JOBS CHANGES",
        "12:00:00 7 412 0.1% 40ms 95ms 180ms 2.31 812MiB -",
        "12:00:10 - - - - - - - - -",
        "12:00:20 0 0 - - - - - - 1234567 scaled from 0 to 1",
    ]
    assert main(["stats", "--since", "1h", "--json", "web"]) == 0
    points = json.loads(capsys.readouterr().out)["points"]
    assert [(point["requests_per_s"], point["p99_s"]) for point in points] == [(412, 0.18), (0, None)]


def test_stats_since_explains_missing_history(served: ServedSocket, capsys: Capture) -> None:
    served.server.metrics = (WEB, replace(WEB, name="api", notice="service api has no history"))
    assert main(["stats", "--since", "1h", "web", "api"]) == 0
    errors = capsys.readouterr().err
    assert "service web has no metrics for the last 1h" in errors
    assert "warning: service api has no history" in errors


def test_stats_since_reports_errors_with_hints(served: ServedSocket, capsys: Capture) -> None:
    served.server.fail_before[METRICS.name] = deque((NotFound("no such service"),))
    for since, message in (
        ("yesterday", "is not a duration"),
        ("0", "must be more than 0"),
        ("8d", "must be at most 7d"),
        ("7d", "name a service and not a task"),
    ):
        assert main(["stats", "--since", since, "web.1"]) != 0
        assert message in capsys.readouterr().err


@pytest.mark.parametrize(("step_s", "count"), [(10, 60), (10, 61), (10, 360), (300, 289), (3600, 169)])
def test_history_rows_are_limited_and_cover_every_point(step_s: int, count: int) -> None:
    points = tuple(replace(POINT, at=NOON + step_s * (number + 1)) for number in range(count))
    row_s, rows = summarize_history(replace(WEB, step_s=step_s, points=points))
    assert ROWS_MAX / 2 <= len(rows) <= ROWS_MAX
    assert rows[0].at <= points[0].at
    assert points[-1].at < rows[-1].at + row_s
    assert (rows[1].requests_per_s, rows[1].p50_s, rows[1].p99_s) == pytest.approx((412, 0.04, 0.18))


def test_merged_row_shows_short_latency_spike_in_p99_but_not_in_p50() -> None:
    points = [replace(POINT, at=NOON + 10 * number) for number in range(360)]
    points[0] = replace(points[0], p50_s=2, p95_s=3, p99_s=4)
    row = summarize_history(replace(WEB, points=tuple(points)))[1][0]
    assert (row.p50_s, row.p99_s) == pytest.approx((0.048, 3), rel=0.05)
