"""Tests the downtime that a stopping node announces."""

from __future__ import annotations

import pytest

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.messages.supervise import StopRequest
from swarmbus.supervisor.config import parse_grace_period_s
from swarmbus.supervisor.core.shutdown_notice import build_shutdown_notice


def test_announced_downtime_comes_from_stop_request_or_defaults_to_node_setting() -> None:
    assert build_shutdown_notice(StopRequest(), grace_s=300, tasks_keep_running=True, failed=False).back_within_s == 300
    assert (
        build_shutdown_notice(
            StopRequest(back_within_s=60), grace_s=300, tasks_keep_running=True, failed=False
        ).back_within_s
        == 60
    )


@pytest.mark.parametrize(
    ("request_", "tasks_keep_running", "failed"),
    [(StopRequest(ends_tasks=True), True, False), (StopRequest(), False, False), (StopRequest(), True, True)],
)
def test_shutdown_announces_no_planned_restart_when_tasks_are_stopped_or_node_fails(
    request_: StopRequest, tasks_keep_running: bool, failed: bool
) -> None:
    assert (
        build_shutdown_notice(request_, grace_s=300, tasks_keep_running=tasks_keep_running, failed=failed).back_within_s
        == 0
    )


def test_downtime_duration_is_range_checked() -> None:
    assert parse_grace_period_s("20m", "--grace-period") == 1200
    for wrong in ("0s", "25h", "-5m", "soon"):
        with pytest.raises(InvalidArgument, match="--grace-period"):
            parse_grace_period_s(wrong, "--grace-period")
