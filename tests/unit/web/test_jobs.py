"""Tests the dashboard's job data: schedules, run results, and upcoming runs."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus import service_spec
from swarmbus.kit.messages.control import ServiceStatus
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.objects import Meta, Service, Task, TaskStatus
from swarmbus.kit.model.specs import CronSchedule, ReplicatedJob
from swarmbus.kit.model.states import TaskState
from swarmbus.web.core.dashboard_state import build_dashboard_state
from swarmbus.web.core.jobs import describe_cron

NOW = 1_700_000_000.0  # 22:13:20 UTC
SPEC = service_spec("report", command=["make-report"])


@pytest.mark.parametrize(
    ("cron", "expected"),
    [
        ("* * * * *", "every minute"),
        ("*/15 * * * *", "every 15 minutes"),
        ("0 * * * *", "every hour"),
        ("@hourly", "every hour"),
        ("5 * * * *", "every hour at 5 past"),
        ("30 2 * * *", "every night at 02:30"),
        ("0 14 * * *", "every day at 14:00"),
        ("0 4 * * sun", "on Sundays at 04:00"),
        ("0 8 * * mon-fri", "from Monday to Friday at 08:00"),
        ("0 3 1 * *", "on day 1 of each month at 03:00"),
        ("0 3 1 1 *", "0 3 1 1 *"),
        ("0 3,15 * * *", "0 3,15 * * *"),
        ("*/7 * * * *", "*/7 * * * *"),
        ("0 3 1 * mon", "0 3 1 * mon"),
        ("10 0 3 * * *", "10 0 3 * * *"),
    ],
)
def test_cron_schedule_is_described_in_english(cron: str, expected: str) -> None:
    assert describe_cron(cron) == expected


def task(iteration: int, state: TaskState, *, attempt: int = 0, error: str = "") -> Task:
    started_at = NOW - 3600.0 * (10 - iteration) + 10.0 * attempt
    return Task(
        id=TaskId(f"t{iteration}-{attempt}"),
        meta=Meta(created_at=started_at),
        service_id=ServiceId("s"),
        spec_version=1,
        slot=1,
        node_id=NodeId("n"),
        attempt=attempt,
        job_iteration=iteration,
        desired_state=TaskState.COMPLETE if state is TaskState.RUNNING else TaskState.SHUTDOWN,
        status=TaskStatus(state=state, error=error, timestamp=started_at + 4),
    )


def drawn(*tasks: Task, schedule: CronSchedule | None = None) -> dict[str, Any]:
    job = Service(id=ServiceId("s"), spec=replace(SPEC, mode=ReplicatedJob(schedule=schedule)))
    return build_dashboard_state(
        (), (job,), (ServiceStatus(service_id=job.id, desired=1, running=0),), tasks, (), now=NOW
    )


def test_job_runs_are_listed_newest_first_with_result_of_last_attempt() -> None:
    failed = "task: non-zero exit (3)"
    tasks = (
        task(1, TaskState.FAILED, error=failed),
        task(1, TaskState.COMPLETE, attempt=1),
        task(2, TaskState.FAILED, error=failed),
        task(3, TaskState.RUNNING),
    )
    (job,) = drawn(*tasks)["services"]
    runs = [(run["standing"], run["why"], run["took"]) for run in job["schedule"]["runs"]]
    assert runs == [("wait", "", 0), ("bad", "exit code 3", 4.0), ("good", "", 14.0)]


def test_next_run_uses_schedule_time_zone() -> None:
    nightly = CronSchedule(cron="30 23 * * *", time_zone="Europe/Berlin")
    seen = drawn(schedule=nightly)
    at = NOW + 16 * 60 + 40  # 22:30 UTC
    assert seen["services"][0]["schedule"]["next"] == at
    assert seen["next"] == [{"at": at, "kind": "service", "id": "s", "name": "report", "text": "runs"}]
    assert drawn(schedule=replace(nightly, suspended=True))["next"] == []
    assert drawn()["services"][0]["schedule"]["words"] == "once"
