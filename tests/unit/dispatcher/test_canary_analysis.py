"""Tests the canary analysis on short, seeded versions of the benchmark's scenarios."""

from __future__ import annotations

import pytest

from swarmbus.dispatcher.core.canary.analysis import CanaryAnalysis, Check
from swarmbus.kit.messages.service_load import CanaryCounts, ResponseCounts, ServiceTraffic
from swarmbus.kit.model.ids import ServiceId
from tests.bench.scaling_canary import run_release
from tests.support.seeds import SEED

BLUE_GREEN = "0%:10s,100%:20s"


@pytest.mark.parametrize(
    "scenario",
    [
        "identical",
        "both 2% errors",
        "both 5% 4xx",
        "shared outage",
        "cold start",
        "bimodal latency",
        "bursts",
        "stalls, bad reports",
        "sticky heavy client",
        "sticky failing client",
        "stable unavailable",
    ],
)
def test_canary_analysis_promotes_good_release(scenario: str) -> None:
    outcome = run_release(scenario, 1000, SEED, "5%:2m")
    assert not outcome.is_rolled_back, outcome.message
    assert not outcome.is_paused, outcome.message
    assert "judged only" not in outcome.message


def test_canary_analysis_tolerates_failing_client_that_moves_to_canary_in_later_step() -> None:
    outcome = run_release("sticky failing client", 10, SEED, "0.1%:60s,89%:30s")
    assert (outcome.is_rolled_back, outcome.is_paused) == (False, False), outcome.message


@pytest.mark.parametrize(("errors", "failure"), [(2, None), (8, Check.ERRORS)])
def test_canary_analysis_uses_share_of_current_step_when_clients_are_sticky(errors: int, failure: Check | None) -> None:
    analysis, stable = CanaryAnalysis(is_sticky=True, baseline_error_ratio=None), ResponseCounts(total=4, errors=1)
    verdict = None
    for percent, canary in [(0.1, ResponseCounts())] * 200 + [(60, ResponseCounts(total=8, errors=errors))] * 10:
        versions = CanaryCounts(version=1, percent=percent, stable=stable, canary=canary)
        analysis.add_row(ServiceTraffic(service_id=ServiceId("id-web"), versions=versions))
        verdict = verdict or analysis.evaluate(warm_s=0)
    assert verdict is failure
    assert analysis.is_in_doubt == (failure is not None)


@pytest.mark.parametrize(("errors", "doubt"), [(1, None), (3, Check.STABLE)])
def test_canary_analysis_is_in_doubt_after_single_burst_of_stable_errors(errors: int, doubt: Check | None) -> None:
    analysis = CanaryAnalysis(baseline_error_ratio=0.0, is_sticky=False)
    stable = ResponseCounts(total=errors, errors=errors)
    versions = CanaryCounts(version=1, percent=50, stable=stable, canary=ResponseCounts())
    analysis.add_row(ServiceTraffic(service_id=ServiceId("id-web"), versions=versions))
    assert analysis.evaluate(warm_s=0) is None
    assert analysis.find_doubt() is doubt


def test_canary_analysis_rolls_back_5_percent_errors_within_10_seconds_and_50_errors() -> None:
    outcomes = sorted((run_release("5% errors", 1000, SEED + n) for n in range(5)), key=lambda each: each.seconds)
    assert all(each.is_rolled_back and each.errors <= 50 for each in outcomes)
    assert outcomes[2].seconds <= 10


@pytest.mark.parametrize(
    ("scenario", "steps", "cause"),
    [
        ("twice as slow", "25%:40s", "at 25%: p"),
        ("5% ten times as slow", "25%:40s", "at 25%: p99 "),
        ("5% errors, delayed reports", "25%:40s", " requests failed"),
        ("sticky 5% errors", "25%:40s", " requests failed"),
        ("sticky only client", "25%:40s", " requests failed"),
        ("hangs", "25%:40s", "it returned 0 responses while stable returned "),
        ("hangs", BLUE_GREEN, "at 100%: it returned 0 responses to "),
        ("5% errors", BLUE_GREEN, " requests failed"),
        ("100% errors", "100%:20s", "at 100%: "),
    ],
)
def test_canary_analysis_rolls_back_bad_release(scenario: str, steps: str, cause: str) -> None:
    outcome = run_release(scenario, 1000, SEED, steps)
    assert outcome.is_rolled_back
    assert cause in outcome.message


@pytest.mark.parametrize("steps", [BLUE_GREEN, "100%:20s"])
def test_canary_with_all_traffic_tolerates_baseline_errors(steps: str) -> None:
    outcome = run_release("both 2% errors", 1000, SEED, steps)
    assert (outcome.is_rolled_back, outcome.is_paused) == (False, False), outcome.message
