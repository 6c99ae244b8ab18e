"""Tests that canary tasks receive traffic only from gateways that can divide it, and survive a scale-in."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.routing.overlay_table import OverlayTableBuilder
from swarmbus.dispatcher.core.routing.routes import RouteTableBuilder
from swarmbus.dispatcher.core.versions.specs import roll_back_service
from swarmbus.gateway.core.discovery import render_prometheus_targets
from swarmbus.gateway.core.dns import Zone
from swarmbus.kit.messages.routes import Route
from swarmbus.kit.model.ids import NetworkId, TaskId
from swarmbus.kit.model.objects import PortStatus, UpdateStatus
from swarmbus.kit.model.specs import DriverConfig, EndpointSpec, NetworkAttachmentConfig
from swarmbus.kit.model.states import TaskState, UpdateState
from swarmbus.kit.state.transaction import build_update_op
from tests.support.simulated.canary_releases import CanarySwarm, build_http_endpoint
from tests.support.simulated.convergence import a_service_spec


def start_release() -> CanarySwarm:
    """Return a cluster with four stable tasks and one canary task, which all listen on their port."""
    swarm = CanarySwarm()
    swarm.release(steps="25%:manual")
    for number, task in enumerate(swarm.running()):
        swarm.end_task(task, TaskState.RUNNING, ports=(PortStatus(target_port=8000, port=20000 + number),))
    swarm.settle()
    return swarm


def list_tasks_of(swarm: CanarySwarm, image: str) -> list[TaskId]:
    return sorted(task.id for task in swarm.running() if swarm.images([task]) == [image])


def build_route(swarm: CanarySwarm) -> Route:
    [route] = RouteTableBuilder(swarm.state).build_full_table().routes
    return route


def test_route_marks_canary_tasks_and_has_their_share() -> None:
    swarm = start_release()
    route = build_route(swarm)
    assert (route.is_watched, route.canary_version, route.canary_percent) == (True, 2, 25.0)
    assert [each.task_id for each in route.backends if each.is_canary] == list_tasks_of(swarm, "v2")


def test_discovery_and_dns_omit_canary_tasks() -> None:
    swarm = start_release()
    route = replace(build_route(swarm), is_listed=True)
    [canary] = (each for each in route.backends if each.is_canary)
    assert f":{canary.port}".encode() not in render_prometheus_targets([route])
    found = Zone([route]).find(("_8080", "_tcp", "web"))
    assert found is not None
    assert sorted(each.task_id for each in found.backends) == list_tasks_of(swarm, "v1")


def test_rolled_back_canary_task_drains_before_it_is_stopped() -> None:
    swarm = start_release()
    restored = roll_back_service(swarm.service(), keep_previous=False, now=swarm.now)
    status = UpdateStatus(state=UpdateState.ROLLBACK_STARTED, started_at=swarm.now)
    swarm.write(build_update_op(replace(restored, update_status=status)))
    assert [each.task_id for each in build_route(swarm).backends if each.draining] == list_tasks_of(swarm, "v2")


def test_scaling_during_release_keeps_canary_task_and_adds_stable_tasks() -> None:
    swarm = start_release()
    canary = list_tasks_of(swarm, "v2")
    for replicas in (1, 3):
        swarm.scale("web", replicas)
        swarm.settle()
        assert (len(list_tasks_of(swarm, "v1")), list_tasks_of(swarm, "v2")) == (replicas, canary)


@pytest.mark.parametrize("is_published", [True, False])
def test_overlay_names_include_canary_task_before_promotion_only_without_published_port(is_published: bool) -> None:
    swarm = CanarySwarm()
    swarm.remove_service("web")
    swarm.enable_overlay_networks()
    swarm.settle()
    network = swarm.create_network("back", driver=DriverConfig(name="overlay"))
    task = replace(a_service_spec().task, networks=(NetworkAttachmentConfig(target=network.id),))
    swarm.create_service(task=task, endpoint=build_http_endpoint() if is_published else EndpointSpec())
    swarm.advance_time(1)
    builder = OverlayTableBuilder(swarm.state)
    swarm.on_events.append(lambda events: [builder.on_store_event(event) for event in events])

    def list_named_tasks() -> tuple[list[TaskId], list[TaskId]]:
        """Return the tasks of the service's name and of the slot's name."""
        builder.refresh(swarm.state)
        table = builder.build_full_table(frozenset({NetworkId(network.id)}))
        return sorted(table.services[0].tasks), [each.id for each in table.tasks if each.slot]

    swarm.release(steps="25%:manual")
    stable, canary = list_tasks_of(swarm, "v1"), list_tasks_of(swarm, "v2")
    assert list_named_tasks() == ((stable, stable) if is_published else (sorted(stable + canary), canary))
    swarm.update_service("web", promote=True, promote_fully=True)
    assert list_named_tasks() == (sorted(stable + canary), canary)
