"""Tests the data of the dashboard's charts, and the check that protects promote and abort from a stale page."""

from __future__ import annotations

from typing import Any

import pytest

from swarmbus import service_spec
from swarmbus.kit.messages.metrics_history import MetricsMark, MetricsPoint, ServiceMetrics
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Service, UpdateStatus
from swarmbus.kit.model.scaling_specs import CanaryStatus
from swarmbus.kit.model.states import UpdateState
from swarmbus.web.core.metrics_charts import build_chart_data, summarize_current_usage
from swarmbus.web.core.scaling_view import find_stale_request_reason

HISTORY = ServiceMetrics(
    service_id=ServiceId("s"),
    name="web",
    step_s=10.0,
    points=(
        MetricsPoint(at=950.0, requests_per_s=1.0),
        MetricsPoint(at=960.0, requests_per_s=0.0, errors_per_s=0.0, metrics={"jobs": 3.0}),
        MetricsPoint(at=990.0, requests_per_s=200.0, errors_per_s=5.0, cpu_cores=1 / 3),
    ),
    marks=tuple(MetricsMark(at=at, kind="deploy") for at in (900.0, 975.0, 1015.0)),
)


def build_data(*ports: str) -> dict[str, Any]:
    return build_chart_data(HISTORY, service_spec("web", image="a", ports=ports), range_s=40.0, until=1000.0)


def test_chart_data_distinguishes_gaps_from_zero() -> None:
    data = build_data()
    assert (data["start"], data["count"]) == (960.0, 4)
    assert data["series"]["rps"] == [0.0, None, None, 200.0]
    assert data["series"]["errors"] == [None, None, None, 0.025]
    assert data["custom"] == {"jobs": [3.0, None, None, None]}


def test_chart_shows_mark_on_last_point_when_it_is_newer_than_history() -> None:
    assert [mark["index"] for mark in build_data()["marks"]] == [1, 3]


@pytest.mark.parametrize(
    ("port", "protocol"),
    [("published=80,target=80,http", "http"), ("80:80", "tcp"), ("53:53/udp", ""), ("target=80,mode=host", "")],
)
def test_chart_data_names_protocol_that_gateways_measure(port: str, protocol: str) -> None:
    assert build_data(port)["protocol"] == protocol


def test_current_usage_is_latest_point_of_services_that_have_one() -> None:
    empty = ServiceMetrics(service_id=ServiceId("new"), name="new", step_s=10.0)
    latest = {"cpus": 0.33333, "memory": None, "rps": 200.0, "errors": 0.025, "p99": None}
    assert summarize_current_usage((HISTORY, empty), ())["services"] == {"s": latest}


def test_promotion_is_stale_when_version_or_step_has_changed() -> None:
    status = UpdateStatus(state=UpdateState.UPDATING, canary=CanaryStatus(step=1))
    service = Service(id=ServiceId("s"), spec=service_spec("web", image="a"), spec_version=4, update_status=status)
    assert find_stale_request_reason(service, version=4, step=1) == ""
    assert find_stale_request_reason(service, version=4, step=None) == ""
    assert "already at step 2" in find_stale_request_reason(service, version=4, step=0)
    assert "has changed" in find_stale_request_reason(service, version=3, step=None)
