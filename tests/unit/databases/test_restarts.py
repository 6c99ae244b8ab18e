"""Tests the issue of a database that keeps restarting."""

from __future__ import annotations

from swarmbus.features.databases.task_contract import CRASHES_FACT
from swarmbus.kit.messages.task_reports import StatusResult
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.task_reports import StatusReport
from tests.unit.databases.test_database_members import Cluster


def fail_members(cluster: Cluster, *slots: int) -> None:
    for slot in slots:
        cluster.end_task(cluster.member(slot), TaskState.FAILED, error="task: non-zero exit (1)")
    cluster.advance_time(60)


def test_slow_task_failures_are_issue_until_database_stays_up() -> None:
    cluster = Cluster()
    for _ in range(3):
        cluster.advance_time(3600)
        assert "restarts" not in cluster.list_issues()
        fail_members(cluster, 1)
    cluster.advance_time(7000)
    assert "crashed at least 3 times" in cluster.list_issues()["restarts"].text
    cluster.advance_time(600)
    assert "restarts" not in cluster.list_issues()


def test_shared_failure_counts_once_and_adds_to_crashes_inside_tasks() -> None:
    cluster = Cluster()
    cluster.advance_time(600)
    fail_members(cluster, 1, 2, 3)
    for task in map(cluster.member, (1, 2)):
        assert "restarts" not in cluster.list_issues()
        report = StatusReport(facts={CRASHES_FACT: f"nan 99999999999 {'9' * 400} {int(cluster.now)}"})
        cluster.reports.record_results(task.node_id, [StatusResult(task_id=task.id, report=report)], cluster.now)
    assert "crashed at least 3 times" in cluster.list_issues()["restarts"].text
