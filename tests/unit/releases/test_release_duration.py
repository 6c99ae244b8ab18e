"""Checks in virtual time that a release waits only for the part of the crash watch that its tasks haven't yet run."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.kit.model.releases.records import ReleaseState
from swarmbus.kit.model.specs import ContainerSpec, HealthCheck, ServiceSpec, TaskSpec, UpdateConfig
from swarmbus.releases.core.rollout import limits
from swarmbus.releases.core.rollout.pacing import PAUSE_MAX_S
from swarmbus.releases.core.rollout.precedent import Precedent
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.unit.releases.test_release_machine import PORT, REFUSED, WORKS, Leader, crash_each, start

WATCH_S = 15.0
OVERHEAD_S = 0.5
"""The time for the snapshots and port checks of a release."""


@pytest.fixture(autouse=True)
def default_watch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "WATCH_S", WATCH_S)


def checked_spec(name: str = "web", image: str = "v1", **fields: object) -> ServiceSpec:
    container = ContainerSpec(image=image, health_check=HealthCheck(test=("CMD", "true")))
    return a_service_spec(name, task=TaskSpec(driver="fake", container=container), **fields)


def time_release(swarm: MemorySwarm, *specs: ServiceSpec) -> float:
    leader, started_at = Leader(swarm, *specs), swarm.now
    leader.responses = {"v1": WORKS, "v2": WORKS}
    leader.precedent = Precedent(accepted=frozenset(each.name for each in leader.plan.steps if each.spec == each.old))
    assert leader.run() is ReleaseState.SUCCEEDED
    return swarm.now - started_at


def test_unchanged_release_does_not_wait() -> None:
    specs = checked_spec(endpoint=PORT, replicas=3), a_service_spec("worker")
    assert time_release(start(*specs), *specs) < OVERHEAD_S


@pytest.mark.parametrize("changes", [{"replicas": 1}, {"replicas": 2, "update": UpdateConfig(parallelism=2)}])
def test_release_does_not_wait_when_change_starts_no_task(changes: dict[str, object]) -> None:
    assert time_release(start(checked_spec(replicas=2)), checked_spec(**changes)) < OVERHEAD_S


def test_unchanged_release_waits_only_for_rest_of_watch() -> None:
    swarm = start()
    swarm.create_service(spec := checked_spec())
    swarm.advance_time(10)
    assert time_release(swarm, spec) == pytest.approx(WATCH_S - 10, abs=OVERHEAD_S)


def test_watch_overlaps_other_services_and_update_monitor() -> None:
    swarm = start(checked_spec(endpoint=PORT), checked_spec("api"))
    new = checked_spec(image="v2", endpoint=PORT), checked_spec("api", image="v2")
    assert time_release(swarm, *new) == pytest.approx(WATCH_S, abs=OVERHEAD_S)


def test_watch_of_rolling_update_ends_with_that_of_its_last_task() -> None:
    swarm = start(old := checked_spec(replicas=3, update=UpdateConfig(delay_s=8)))
    time_release(swarm, replace(old, task=checked_spec(image="v2").task))
    last_at = max(each.status.applied_at for each in swarm.running())
    assert swarm.now - last_at == pytest.approx(WATCH_S, abs=OVERHEAD_S)


def test_monitor_period_replaces_watch() -> None:
    new = checked_spec(image="v2", update=UpdateConfig(monitor_s=3))
    assert time_release(start(checked_spec()), new) == pytest.approx(3, abs=PAUSE_MAX_S)


@pytest.mark.parametrize("after_s", [1, 6, 14])
def test_release_fails_when_task_crashes_after_passing_its_health_check(after_s: float) -> None:
    leader = Leader(swarm := start(checked_spec()), checked_spec(image="v2"))
    leader.on_pause = crash_each(swarm, "v2", 3, after_s=after_s)
    assert leader.run() is ReleaseState.FAILED


def test_failing_port_is_retried_without_reading_stack_in_between() -> None:
    leader, times = Leader(swarm := start(), checked_spec(endpoint=PORT)), list[float]()
    leader.responses, leader.on_pause = {"v1": REFUSED}, lambda: times.append(swarm.now)
    leader.run()
    assert len(leader.probed) > 20
    assert len(times) < 3 * len(leader.probed)
