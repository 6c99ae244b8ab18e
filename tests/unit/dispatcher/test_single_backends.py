"""Tests the ports and virtual IPs that lead only to one slot, or to the lease holder."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.routing.overlay_table import OverlayTableBuilder
from swarmbus.dispatcher.core.routing.routes import RouteTableBuilder
from swarmbus.dispatcher.core.tasks.lifecycle import stop_task
from swarmbus.gateway.core.dns import list_discoverable_backends
from swarmbus.kit.messages.overlay import OverlayTable
from swarmbus.kit.messages.routes import Route
from swarmbus.kit.model import parsing
from swarmbus.kit.model.objects import PortStatus
from swarmbus.kit.model.previous_release.spec_features import list_removed_features
from swarmbus.kit.model.scaling_specs import CanaryStep
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    DriverConfig,
    EndpointSpec,
    Global,
    NetworkAttachmentConfig,
    ServiceSpec,
    TaskSpec,
    UpdateConfig,
)
from swarmbus.kit.model.states import NodeState, TaskState
from swarmbus.kit.model.validation.validate import find_service_errors
from swarmbus.kit.model.workloads.leases import LEASE_HOLDER, ROUTE_TO_LABEL
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.transaction import build_update_op
from tests.support.inputs.stored_leases import with_lease
from tests.support.simulated.convergence import a_service_spec
from tests.support.simulated.lease_groups import LeaseSwarm, a_group_spec

SHARED, SLOT_PORTS = 8000, (8001, 8002, 8003)


def publish(*texts: str) -> EndpointSpec:
    return EndpointSpec(ports=tuple(parsing.port(text, "--publish") for text in texts))


PORTS = publish("8000:80", *(f"published=800{slot},target=80,slot={slot},name=s{slot}" for slot in (1, 2, 3)))


class RoutedGroup(LeaseSwarm):
    """Three starting tasks, and tables that are checked against those of a new leader."""

    def __init__(self, *, is_routed_to_holder: bool = True) -> None:
        super().__init__()
        self.network = self.create_network("back", "10.0.1.0/24", driver=DriverConfig(name="overlay"))
        networks = (NetworkAttachmentConfig(target=self.network.id),)
        task = TaskSpec(driver="fake", container=ContainerSpec(image="v1"), networks=networks)
        build = a_group_spec if is_routed_to_holder else a_service_spec
        self.behavior = lambda task: TaskState.STARTING
        self.create_service(build(task=task, endpoint=PORTS, replicas=3))
        self.settle()
        self.responsive_nodes.clear()
        self.routes, self.overlays = RouteTableBuilder(self.state), OverlayTableBuilder(self.state)
        self.on_events.append(self._forward)
        for slot in (1, 2, 3):
            # A native process gets a number for each name, but listens only on the first one for its target.
            ports = (PortStatus(name=name, target_port=80, port=20000 + n) for n, name in enumerate(("", f"s{slot}")))
            self.report(slot, TaskState.STARTING, ports=tuple(ports))

    def _forward(self, events: Sequence[ObjectChangeEvent]) -> None:
        for event in events:
            self.routes.on_store_event(self.state, event)
            self.overlays.on_store_event(event)

    def report(self, slot: int, state: TaskState, **status: object) -> None:
        self.end_task(self.get_slot_task(slot), state, **status)
        self.settle()

    def get_route(self, port: int) -> Route:
        self.routes.refresh(self.state)
        routes = self.routes.build_full_table().routes
        assert routes == RouteTableBuilder(self.state).build_full_table().routes
        return next(route for route in routes if route.published_port == port)

    def list_slots(self, port: int) -> list[int]:
        backends = self.get_route(port).backends
        assert all(each.port == 20000 for each in backends)
        return [each.slot for each in backends if not each.draining]

    def get_overlay(self) -> OverlayTable:
        self.overlays.refresh(self.state)
        networks = frozenset({self.network.id})
        table = self.overlays.build_full_table(networks)
        assert table.services == OverlayTableBuilder(self.state).build_full_table(networks).services
        return table

    def assert_holder(self, slot: int | None) -> None:
        tasks = () if slot is None else (self.get_slot_task(slot).id,)
        assert self.list_slots(SHARED) == ([] if slot is None else [slot])
        assert self.get_route(SHARED).holder_id == "".join(tasks)
        assert [(each.tasks, each.is_routed_to_holder) for each in self.get_overlay().services] == [(tasks, True)]


def test_routes_follow_lease_holder_in_every_state() -> None:
    group = RoutedGroup()
    group.assert_holder(None)
    group.give_lease(2)
    assert group.routes.is_urgent
    group.assert_holder(2)
    for slot in (1, 2, 3):
        group.report(slot, TaskState.RUNNING)
    group.assert_holder(2)
    group.write(build_update_op(stop_task(group.get_slot_task(2))))
    group.settle()
    group.assert_holder(2)
    group.give_lease(3)
    group.assert_holder(3)
    group.give_lease(None)
    group.assert_holder(None)
    group.give_lease(1)
    group.report(1, TaskState.FAILED)
    group.assert_holder(None)


def test_routes_keep_holder_while_its_node_is_disconnected() -> None:
    group = RoutedGroup()
    group.give_lease(1)
    group.set_node_state(group.get_slot_task(1).node_id or "", NodeState.DISCONNECTED)
    group.assert_holder(1)


def test_routes_drop_holder_when_scope_changes() -> None:
    group = RoutedGroup()
    group.give_lease(1)
    group.assert_holder(1)
    group.update_service("web", with_lease(group.service().spec, scope="next"))
    group.assert_holder(None)


@pytest.mark.parametrize("is_routed_to_holder", [False, True])
def test_slot_port_routes_to_its_task_from_start_until_exit(is_routed_to_holder: bool) -> None:
    group = RoutedGroup(is_routed_to_holder=is_routed_to_holder)
    assert [group.list_slots(port) for port in (SHARED, *SLOT_PORTS)] == [[], [1], [2], [3]]
    assert group.get_route(8002).holder_id is None
    assert not list_discoverable_backends(group.get_route(8002))
    group.report(2, TaskState.RUNNING)
    old = group.get_slot_task(2)
    group.write(build_update_op(stop_task(old)))
    group.settle()
    assert [(each.task_id, each.draining) for each in group.get_route(8002).backends] == [(old.id, False)]
    assert [task.id for task in group.get_overlay().tasks if task.slot == 2] == [old.id]
    group.report(2, TaskState.SHUTDOWN)
    assert group.list_slots(8002) == []


@pytest.mark.parametrize("is_routed_to_holder", [False, True])
def test_shutdown_waits_for_connection_draining_only_with_balanced_routes(is_routed_to_holder: bool) -> None:
    group = RoutedGroup(is_routed_to_holder=is_routed_to_holder)
    group.report(1, TaskState.RUNNING)
    group.get_route(SHARED)
    group.get_overlay()
    task = group.get_slot_task(1)
    assert group.routes.routes_to(task) is group.overlays.routes_to(task) is (not is_routed_to_holder)
    assert group.routes.get_drain_timeout_s(task.service_id, 30.0) == (0.0 if is_routed_to_holder else 30.0)


def test_slot_ports_with_one_target_keep_their_allocated_numbers() -> None:
    swarm = LeaseSwarm()
    ports = "target=80,slot=1", "target=80,slot=2"
    swarm.create_service(endpoint=publish(*ports))
    swarm.settle()
    before = swarm.service().endpoint
    swarm.update_service("web", replace(swarm.service().spec, endpoint=publish(*ports, "target=81")))
    swarm.settle()
    after = swarm.service().endpoint
    assert before is not None
    assert after is not None
    assert after.ports[:2] == before.ports


def test_update_must_name_removed_slot_of_port() -> None:
    assert list_removed_features(a_service_spec(endpoint=PORTS), a_service_spec()) == ("slot-ports",)


def label(value: str) -> Annotations:
    return Annotations(name="web", labels={ROUTE_TO_LABEL: value})


CANARY = UpdateConfig(canary=(CanaryStep(percent=10, duration_s=60),))
MISPLACED = TaskSpec(driver="fake", container=ContainerSpec(image="v1", labels={ROUTE_TO_LABEL: LEASE_HOLDER}))


@pytest.mark.parametrize(
    ("spec", "reason"),
    [
        (a_group_spec(annotations=label("leader")), "must be lease-holder"),
        (a_service_spec(annotations=label(LEASE_HOLDER)), "needs a lease"),
        (a_service_spec(task=MISPLACED), "must be a service label"),
        (a_group_spec(endpoint=publish("published=80,target=80,mode=host")), "host mode bypasses"),
        (a_group_spec(endpoint=publish("published=80,target=80,plane=nft")), "cannot close connections"),
        (a_group_spec(update=CANARY), "canary release"),
        (a_service_spec(endpoint=PORTS, update=CANARY), "canary release"),
        (a_service_spec(endpoint=PORTS, mode=Global()), "requires a replicated service"),
    ],
)
def test_invalid_routing_is_rejected(spec: ServiceSpec, reason: str) -> None:
    assert any(reason in problem.reason for problem in find_service_errors(spec))
