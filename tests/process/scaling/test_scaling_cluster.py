"""Autoscaling, scale to zero, canary releases, and the metrics history on three managers, with and without faults."""

from __future__ import annotations

import signal
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from swarmbus.kit.messages.metrics_history import MetricsPoint
from swarmbus.kit.model.states import Availability, UpdateState
from tests.support.nodes.scaled_website import (
    PAGE_S,
    Website,
    build_placement,
    get_address,
    join_on_own_address,
    wait_for_responses,
)
from tests.support.nodes.swarm import CLOCK, Swarm, SwarmNode, send
from tests.support.waiting import scaled, wait_until

pytestmark = pytest.mark.timeout(600)

DELAY_S = 5
AUTOSCALE = ("--target", "requests=3", "--scale-down-delay", f"{DELAY_S}s")
"""Eight requests in flight need three replicas, and two need one."""
SLEEP = ("--replicas", "0..1", "--scale-down-delay", "2s")
V1, V2 = "version 1\n", "version 2\n"
Managers = tuple[SwarmNode, SwarmNode, SwarmNode]


@pytest.fixture(scope="module")
def swarm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Swarm]:
    with Swarm(tmp_path_factory.mktemp("swarm")) as swarm:
        swarm.start("n1")
        for _ in range(2):
            join_on_own_address(swarm, "manager").start()
        yield swarm


@pytest.fixture
def managers(swarm: Swarm) -> Iterator[Managers]:
    """The leader and two followers, without services."""
    for node in swarm.nodes.values():
        if not node.running:
            node.start()
    leader = swarm.leader()
    first, second = (node for node in swarm.nodes.values() if node is not leader)
    yield leader, first, second
    with first.client() as client:
        for service in client.services.list():
            client.services.remove(service.id)


def read_points(website: Website) -> tuple[MetricsPoint, ...]:
    """Return the points with traffic in the copy of the website's manager."""
    with website.manager.client() as client:
        points = client.services.metrics(website.name, stale=True).services[0].points
    return tuple(point for point in points if point.requests_per_s)


def fetch_patiently(website: Website, gateway: SwarmNode, **headers: str) -> str:
    request = urllib.request.Request(f"http://{get_address(gateway)}:{website.port}/", headers=headers)
    with urllib.request.urlopen(request, timeout=scaled(90)) as response:
        return str(response.read(), "utf-8")


def create_sleeping_website_on_leader(managers: Managers) -> Website:
    """Create a service that last ran on the leader, but that can run anywhere."""
    _, *followers = managers
    with followers[0].client() as client:
        for node in followers:
            client.nodes.set_availability(node.name, Availability.PAUSE)
        website = Website(followers[0], "sleeping", *SLEEP)
        for node in followers:
            client.nodes.set_availability(node.name, Availability.ACTIVE)
    return website


def test_autoscaling_out_and_in_loses_no_request(managers: Managers) -> None:
    leader, first, second = managers
    website = Website(first, "web", "--replicas", "1..6", *AUTOSCALE)
    with website.under_load(leader) as light:
        with website.under_load(first, second, clients=2) as heavy:
            website.wait_for(lambda: len(website.list_running_task_ids()) >= 3, "the load of all gateways is added up")
            wait_for_responses(heavy, 100)
        website.wait_for_replicas(1)
        wait_for_responses(light, 10)
    assert light.responses.keys() == heavy.responses.keys() == {V1}


def test_request_wakes_service_through_node_without_its_task(managers: Managers) -> None:
    _, first, second = managers
    website = Website(first, "web", *SLEEP, *build_placement(first))
    website.wait_for_replicas(0)
    with ThreadPoolExecutor(20) as clients:
        assert list(clients.map(lambda _: fetch_patiently(website, second), range(20))) == [V1] * 20
    website.wait_for_replicas(0)


def test_bad_canary_is_rolled_back_without_stopping_stable_tasks(managers: Managers) -> None:
    _, first, second = managers
    website = Website(first, "web", "--replicas", "3", "--update-canary", "25%:5m")
    stable = website.list_running_task_ids()
    with website.under_load(first, second, clients=2) as load:
        error = website.update("--env-add", "VERSION=2", "--env-add", "ERROR_RATE=1", code=1)
        assert "the canary failed at 25%" in error
        website.wait_for(lambda: {task.id for task in website.list_live_tasks()} == stable, "the canary has stopped")
        errors = load.responses["status 500"]
        wait_for_responses(load, 100)
    assert load.responses.keys() == {V1, "status 500"}
    assert load.responses["status 500"] == errors


def test_blue_green_release_switches_traffic_on_promote_and_back_on_abort(managers: Managers) -> None:
    _, first, second = managers
    website = Website(first, "web", "--replicas", "2", "--update-canary", "0%:manual,100%:manual")
    stable = website.list_running_task_ids()

    def wait_for_page(page: str) -> None:
        for gateway in managers:
            website.wait_for(lambda gateway=gateway: website.fetch(gateway) == page, f"{gateway.name} serves {page}")

    with website.under_load(first, second) as load:
        website.update("--env-add", "VERSION=2")
        wait_for_responses(load, 40)
        assert load.responses.keys() == {V1}
        assert [fetch_patiently(website, gateway, **{"X-Canary": "always"}) for gateway in managers] == [V2] * 3
        first.swarmctl("service", "promote", "web")
        wait_for_page(V2)
        first.swarmctl("service", "abort", "web")
        wait_for_page(V1)
        website.wait_for(lambda: {task.id for task in website.list_live_tasks()} == stable, "the canary has stopped")

        website.update("--env-add", "VERSION=2")
        first.swarmctl("service", "promote", "--full", "web")
        assert website.read_service().update_status.state is UpdateState.COMPLETED
        wait_for_page(V2)
        website.wait_for(lambda: not website.list_running_task_ids() & stable, "the old version has stopped")
    assert load.responses.keys() == {V1, V2}


def test_stopped_gateway_causes_no_scale_in_or_sleep(managers: Managers) -> None:
    """The gateway's data plane keeps serving all of the load, but the leader receives no reports of it."""
    leader, first, second = managers
    website = Website(leader, "web", "--replicas", "0..3", *AUTOSCALE, *build_placement(first))
    with website.under_load(second, clients=4) as load:
        website.wait_for_replicas(3)
        scale, gateway = website.read_scale(), second.status().pid_of("gateway")
        send(gateway, signal.SIGSTOP)
        try:
            wait_for_responses(load, 8 * 4 * DELAY_S / PAGE_S)
            explanation = website.explain()
            assert website.read_scale() == scale, explanation
            assert f"because node {second.name}" in explanation
        finally:
            send(gateway, signal.SIGCONT)
        wait_for_responses(load, 8 * 2 * DELAY_S / PAGE_S)
        assert website.read_scale() == scale
    assert load.responses.keys() == {V1}
    website.wait_for_replicas(0)


def test_killed_leader_causes_no_scale_in_no_early_promotion_and_no_lost_request(managers: Managers) -> None:
    """One election covers a service under steady load, a sleeping one, a canary release, and the history."""
    leader, first, second = managers
    step_s = scaled(10)
    sleeping = create_sleeping_website_on_leader(managers)
    steady = Website(first, "steady", "--replicas", "0..3", *AUTOSCALE, *build_placement(first))
    with steady.under_load(first, second, clients=2) as steady_load:
        released = Website(first, "released", "--update-canary", f"25%:{step_s}s,50%:manual", *build_placement(second))
        steady.wait_for_replicas(3)
        sleeping.wait_for_replicas(0)
        scale, history = steady.read_scale(), steady.wait_for(lambda: read_points(steady), "a follower has history")
        with released.under_load(first, second) as released_load:
            released.update("--detach", "--env-add", "VERSION=2")
            wait_until(lambda: released_load.responses[V2] >= 15, "the step is partly over")
            assert released.read_canary().step == 0
            killed_at = leader.kill()

            assert fetch_patiently(sleeping, second) == V1
            released.wait_for(lambda: released.read_canary().step == 1, "the new leader completes the step", 90)
            assert CLOCK.monotonic() - killed_at >= step_s, "the new leader observes the step from its start"
        steady.wait_for(lambda: "because node" not in steady.explain(), "the killed node no longer blocks scaling in")
        wait_for_responses(steady_load, 8 * 2 * DELAY_S / PAGE_S)
        assert steady.read_scale() == scale
        points = steady.wait_for(lambda: len(now := read_points(steady)) > len(history) + 1 and now, "history grows")
        assert points[: len(history)] == history
    assert steady_load.responses.keys() == {V1}
    assert released_load.responses.keys() == {V1, V2}
    steady.wait_for_replicas(0)
