"""Tests what ``why`` and the list of issues report about canary releases, and the analysis's use of the history."""

from __future__ import annotations

import pytest

from swarmbus.dispatcher.core.health.context import IssueContext
from swarmbus.dispatcher.core.health.placement import PlacementAnalyzer
from swarmbus.dispatcher.core.health.services import find_service_issues
from swarmbus.dispatcher.core.metrics.canary_baseline import compute_baseline_error_ratio
from swarmbus.dispatcher.core.metrics.history import MetricsHistory
from swarmbus.dispatcher.core.metrics.series import STEP_S, build_totals
from swarmbus.kit.messages.diagnosis import WhyReply
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.specs import ContainerSpec, Placement, TaskSpec
from swarmbus.kit.model.states import FailureAction
from swarmbus.kit.model.status.latency import BUCKETS
from tests.support.simulated.canary_releases import HEALTHY, Behavior, CanarySwarm
from tests.support.simulated.diagnosis import why


def explain(swarm: CanarySwarm) -> WhyReply:
    return why(swarm.planning.pending, "web", swarm.now, canaries=swarm.loop)


def list_issue_texts(swarm: CanarySwarm) -> list[str]:
    view = swarm.planning.pending
    placements = PlacementAnalyzer(view, None)
    context = IssueContext(state=swarm.state, view=view, now=swarm.now, placements=placements, canaries=swarm.loop)
    return [issue.text for issue in find_service_issues(context, swarm.service())]


def test_why_compares_canary_with_stable_version() -> None:
    swarm = CanarySwarm()
    swarm.release()
    swarm.run_traffic(20)
    reply = explain(swarm)
    assert [each.waits_for for each in reply.findings] == ["the update to complete: canary at 5% (step 1 of 3)"]
    assert all(part in reply.notes[0] for part in ("% errors, p50 ", " responses; stable "))
    assert not list_issue_texts(swarm)


def test_why_suggests_promotion_at_manual_canary_step() -> None:
    swarm = CanarySwarm()
    swarm.release(steps="0%:manual,100%")
    (finding,) = explain(swarm).findings
    assert "`swarmctl service promote web`" in finding.remedy
    assert not list_issue_texts(swarm)


@pytest.mark.parametrize("action", [FailureAction.PAUSE, FailureAction.CONTINUE])
def test_failed_canary_raises_issue_until_next_update(action: FailureAction) -> None:
    swarm = CanarySwarm()
    swarm.traffic.behavior = lambda *_: (HEALTHY, Behavior(errors=0.3))
    swarm.release(steps="25%:20s", failure_action=action)
    swarm.run_traffic(30)
    swarm.advance_time(30)
    (text,) = list_issue_texts(swarm)
    assert "the canary failed at 25%: " in text
    assert ("paused" in text) == (action is FailureAction.CONTINUE)
    (finding,) = explain(swarm).findings
    assert "the canary failed at 25%: " in finding.waits_for
    swarm.release("v3")
    assert not list_issue_texts(swarm)


def test_missing_traffic_reports_raise_canary_issue_that_names_node() -> None:
    swarm = CanarySwarm()
    swarm.traffic.silent = {"n3"}
    swarm.release()
    swarm.run_traffic(40)
    assert list_issue_texts(swarm) == [
        "service web waits for traffic reports from node n3: a canary step counts only reported time"
    ]


def test_canary_without_suitable_node_raises_issue() -> None:
    task = TaskSpec(driver="fake", container=ContainerSpec(image="v1"), placement=Placement(max_replicas=1))
    swarm = CanarySwarm(replicas=3, task=task)
    swarm.release()
    assert any("canary at 5% (step 1 of 3); old tasks run on" in text for text in list_issue_texts(swarm))


def test_why_reports_canary_that_was_only_checked_after_update() -> None:
    swarm = CanarySwarm()
    swarm.traffic.rate = lambda second: 0
    swarm.release(steps="50%:5s")
    swarm.run_traffic(10)
    assert explain(swarm).notes[-1] == "the step is extended until the canary has had 300 responses"
    swarm.run_traffic(30)
    swarm.advance_time(30)
    assert explain(swarm).notes == ("canary judged only by its check: GET / returned 200",)


def test_baseline_error_ratio_ignores_past_outage_and_canary_itself() -> None:
    history, service = MetricsHistory(), ServiceId("web")
    assert compute_baseline_error_ratio(history, service, 0) is None
    for step in range(1000, 1040):
        errors = 1.0 if 1020 <= step < 1030 else 50.0
        history.add_step(service, "", step, build_totals([100.0, errors, None, None, None], [0] * BUCKETS))
    assert compute_baseline_error_ratio(history, service, 1030 * STEP_S) == pytest.approx(0.01)
