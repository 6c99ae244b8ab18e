"""Tests how the leader turns the results of status commands into issues and replies."""

from __future__ import annotations

import pytest

from swarmbus.dispatcher.core.health.context import IssueContext
from swarmbus.dispatcher.core.health.listing import list_issues
from swarmbus.dispatcher.core.health.placement import PlacementAnalyzer
from swarmbus.features.alerts.core.notifications import (
    QUIET_S,
    DeliveryState,
    IssueTracker,
    plan_next_notification,
)
from swarmbus.features.alerts.records import Alert, AlertFormat
from swarmbus.kit.errors import NotFound
from swarmbus.kit.messages.session import Heartbeat
from swarmbus.kit.messages.task_reports import (
    OUT_OF_MEMORY_S,
    MemoryKills,
    StatusResult,
    TaskReport,
    TaskReportsRequest,
)
from swarmbus.kit.model.ids import NodeId, SessionId
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.specs import Replicated
from swarmbus.kit.model.states import NodeState, TaskState
from swarmbus.kit.model.status.health_summary import WARN
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.workloads.task_reports import WARNINGS_MAX, StatusReport, StatusWarning, with_status_command
from tests.support.simulated.autoscaled_swarm import AutoscaledSwarm
from tests.support.simulated.convergence import a_service_spec


def warn(*codes: str, message: str = "the archive lags") -> StatusReport:
    return StatusReport(warnings=tuple(StatusWarning(code=code, message=message, remedy="wait") for code in codes))


class ReportingSwarm(AutoscaledSwarm):
    def __init__(self, command: str = "cat status.json") -> None:
        super().__init__(2)
        self.create_service(with_status_command(a_service_spec(mode=Replicated(replicas=2)), command))
        self.advance_time(1)
        self.first, self.second = sorted(self.running(), key=lambda task: task.slot)

    def send(self, task: Task, node: NodeId | None = None, **fields: object) -> None:
        heartbeat = Heartbeat(session_id=SessionId(""), status_results=(StatusResult(task_id=task.id, **fields),))
        self.intake.record_heartbeat(node or task.node_id, heartbeat, self.now)

    def list_issues(self) -> tuple[Issue, ...]:
        view, reports = self.planning.pending, self.intake.task_reports
        placements = PlacementAnalyzer(view)
        context = IssueContext(state=self.state, view=view, now=self.now, placements=placements, task_reports=reports)
        return list(list_issues(context))[-1].issues

    def list_reports(self, *refs: str) -> list[TaskReport]:
        parts = self.intake.task_reports.query(TaskReportsRequest(services=refs), self.now)
        return [report for part in parts for report in part.reports]


def test_status_warning_of_several_tasks_is_one_issue_until_all_resolve_it() -> None:
    swarm = ReportingSwarm()
    swarm.send(swarm.first, report=warn("lag"))
    swarm.send(swarm.second, report=warn("lag"))
    (issue,) = swarm.list_issues()
    assert (issue.text, issue.remedy) == ("service web reports: the archive lags", "the service suggests: wait")
    assert (issue.severity, issue.is_unavailable, issue.object_id) == (WARN, False, swarm.service().id)
    swarm.advance_time(10)
    swarm.send(swarm.first, report=warn())
    swarm.send(swarm.second, report=warn("lag", message="it lags more"))
    assert [(each.key, each.since) for each in swarm.list_issues()] == [(issue.key, issue.since)]
    swarm.send(swarm.second, report=warn())
    assert swarm.list_issues() == ()


def test_service_has_limited_number_of_status_warnings() -> None:
    swarm = ReportingSwarm()
    for task in (swarm.first, swarm.second):
        swarm.send(task, report=warn(*(f"{task.slot}-{index}" for index in range(50))))
    assert len(swarm.list_issues()) == WARNINGS_MAX


def test_failing_or_stale_status_is_one_issue_and_keeps_warnings() -> None:
    swarm = ReportingSwarm()
    swarm.send(swarm.first, report=warn("status"), is_stale=True, age_s=300.0)
    before = swarm.list_issues()
    assert len(before) == 2
    assert any("hasn't updated its status report for 5 minutes" in each.text for each in before)
    swarm.send(swarm.first, error="exit code 1:\n\x1b[2Jgone")
    assert {each.key for each in swarm.list_issues()} == {each.key for each in before}
    assert "service web has a failing status command: exit code 1: [2Jgone" in [e.text for e in swarm.list_issues()]
    assert [(each.age_s, each.is_stale) for each in swarm.list_reports()] == [(300.0, True)]


def test_leader_sanitizes_status_reports_again() -> None:
    swarm = ReportingSwarm()
    swarm.send(swarm.first, report=warn("lag", message="a\nresolved: b"))
    swarm.send(swarm.second, report=warn("a:b"))
    assert all(each.text.isprintable() for each in swarm.list_issues())
    assert [each.task_id for each in swarm.list_reports()] == [swarm.first.id]


def test_status_result_is_ignored_from_other_node_or_without_command() -> None:
    swarm, plain = ReportingSwarm(), ReportingSwarm(command="")
    swarm.send(swarm.first, swarm.second.node_id, report=warn("lag"))
    plain.send(plain.first, report=warn("lag"))
    assert swarm.list_issues() == plain.list_issues() == ()


def test_status_report_ages_and_ends_with_its_task() -> None:
    swarm = ReportingSwarm()
    swarm.send(swarm.first, report=StatusReport(facts={"size": "5"}), age_s=2.0)
    swarm.now += 3
    (found,) = swarm.list_reports("web")
    assert (found.service_name, found.report.facts, found.age_s, found.is_stale) == ("web", {"size": "5"}, 5.0, False)
    with pytest.raises(NotFound):
        swarm.list_reports("other")
    swarm.end_task(swarm.first, TaskState.FAILED)
    swarm.advance_time(1)
    swarm.send(swarm.first, report=warn("lag"))
    assert swarm.list_reports() == []


def test_status_report_is_not_current_when_its_node_is_down() -> None:
    swarm = ReportingSwarm()
    swarm.send(swarm.first, report=warn())
    swarm.set_node_state(swarm.first.node_id, NodeState.DOWN)
    assert all(each.is_stale for each in swarm.list_reports())


def test_leader_change_neither_resolves_nor_repeats_status_alert() -> None:
    swarm = ReportingSwarm()
    swarm.send(swarm.first, report=warn("lag"))
    alert, tracker = (
        Alert(name="ops", to="hooks.test", format=AlertFormat.JSON, notified=swarm.list_issues()),
        IssueTracker(),
    )
    swarm.depose()
    swarm.become_leader()
    for step_s in (0, QUIET_S - 1, 0, 600):
        swarm.now += step_s
        tracked = tracker.update(swarm.list_issues(), alert.notified, swarm.now)
        assert plan_next_notification(alert, tracked, DeliveryState(), swarm.now, notices=()) is None
        if step_s:
            swarm.send(swarm.first, report=warn("lag"))


def test_memory_kills_are_one_warning_until_withdrawn_or_expired() -> None:
    swarm = ReportingSwarm(command="")

    def send(node: NodeId, *tasks: Task, age_s: float = 0.0) -> None:
        kills = tuple(MemoryKills(task_id=each.id, count=7, age_s=age_s) for each in tasks)
        swarm.intake.record_heartbeat(node, Heartbeat(session_id=SessionId(""), memory_kills=kills), swarm.now)

    send(swarm.first.node_id, swarm.second)
    send(swarm.second.node_id, swarm.second, age_s=float("nan"))
    assert swarm.list_issues() == ()
    for task in (swarm.first, swarm.second):
        send(task.node_id, task)
    (issue,) = swarm.list_issues()
    assert "killed 14 of its processes" in issue.text
    assert (issue.severity, issue.is_unavailable) == (WARN, False)
    send(swarm.first.node_id)
    assert [(each.key, "killed 7" in each.text) for each in swarm.list_issues()] == [(issue.key, True)]
    swarm.now += OUT_OF_MEMORY_S + 1
    assert swarm.list_issues() == ()
