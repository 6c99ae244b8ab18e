"""Tests that scaling in and canary releases let requests finish, although the port has no ``drain`` option."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.planning.time_slicing import run_to_completion
from swarmbus.dispatcher.core.routing.connection_draining import ACK_TIMEOUT_S, LEADER_DISCOVERY_S, MINIMUM_DRAIN_S
from swarmbus.dispatcher.core.tasks.lifecycle import CANARY_ENDED_REASON, IDLE_REASON, with_desired_state
from swarmbus.dispatcher.shell.routing import RoutingTablePublisher
from swarmbus.kit.messages.routes import AckRoutes
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import PortStatus, Task, UpdateStatus
from swarmbus.kit.model.scaling_specs import CanaryStep
from swarmbus.kit.model.specs import (
    ContainerSpec,
    EndpointSpec,
    IngressConfig,
    Mount,
    PortConfig,
    TaskSpec,
    UpdateConfig,
)
from swarmbus.kit.model.states import MountType, NodeState, Protocol, TaskState, UpdateOrder, UpdateState
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.transaction import build_update_op
from tests.support.fakes.clock_and_ids import ManualClock
from tests.support.inputs.node_messages import format_restarting_message
from tests.support.simulated.convergence import MemorySwarm

GATEWAY = NodeId("n1")
PORT = PortConfig(target_port=80, published_port=8080)


class BusyCluster:
    """A service with one task, and a gateway that reports the task's requests in flight."""

    def __init__(self, port: PortConfig = PORT, **fields: object) -> None:
        self.swarm, self.clock, self.released = MemorySwarm(1), ManualClock(), list[Task]()
        self.swarm.create_service(endpoint=EndpointSpec(ports=(port,)), **fields)
        self.swarm.settle()
        [self.task] = self.swarm.running()
        listening = PortStatus(target_port=80, port=20000, protocol=port.protocol)
        self.swarm.end_task(self.task, TaskState.RUNNING, ports=(listening,))
        self.swarm.settle()
        self.swarm.responsive_nodes.clear()
        self.start_term()
        self.swarm.on_events.append(self._forward_events)

    def start_term(self) -> None:
        self.routing = RoutingTablePublisher(
            self.swarm.state, self.clock, 0.0, wake=lambda: None, release=self.released.append
        )
        run_to_completion(self.routing.load())
        self.routing._gateways.on_gateway_connected(GATEWAY)
        for task in self.swarm.state.tasks.values():
            self.routing.defer_task_shutdown(None, task)

    def _forward_events(self, events: Sequence[ObjectChangeEvent]) -> None:
        for event in events:
            self.routing.on_store_event(event)

    def stop_task(self, reason: str) -> None:
        task = self.swarm.state.tasks[self.task.id]
        self.swarm.write(build_update_op(with_desired_state(task, TaskState.SHUTDOWN, reason)))

    def is_released_after(self, seconds: float, requests: int = 1) -> bool:
        self.swarm.settle()
        self.routing._gateways.record_route_table_ack(
            GATEWAY, AckRoutes(epoch=99, connections={self.task.id: requests})
        )
        for step_s in (0.0, seconds):
            self.clock.advance(step_s)
            self.routing.flush(self.clock.wall(), self.clock.wall())
        return bool(self.released)


def test_scaled_in_task_stops_as_soon_as_no_request_is_in_flight() -> None:
    cluster = BusyCluster()
    cluster.swarm.scale("web", 0)
    assert not cluster.is_released_after(10)
    assert cluster.is_released_after(0, requests=0)


@pytest.mark.parametrize(("drain_s", "limit_s"), [(0.0, MINIMUM_DRAIN_S), (5.0, MINIMUM_DRAIN_S), (90.0, 90.0)])
def test_scaled_in_task_with_open_connection_gets_longer_of_minimum_and_drain_option(
    drain_s: float, limit_s: float
) -> None:
    cluster = BusyCluster(replace(PORT, ingress=IngressConfig(drain_s=drain_s)))
    cluster.swarm.scale("web", 0)
    assert not cluster.is_released_after(limit_s - 1)
    assert cluster.is_released_after(1)


@pytest.mark.parametrize("table", ["routes", "overlay"])
@pytest.mark.parametrize("comes_back", [False, True])
def test_scaled_in_task_keeps_serving_while_restarting_node_has_old_table(table: str, comes_back: bool) -> None:
    cluster = BusyCluster(PORT if table == "routes" else replace(PORT, protocol=Protocol.UDP))
    draining = cluster.routing._gateways if table == "routes" else cluster.routing._overlay_nodes
    cluster.routing._overlays.builder.routes_to = lambda _task: table == "overlay"  # type: ignore[method-assign]
    other, now = cluster.swarm.add_node("other").id, cluster.clock.wall()
    draining.expect_gateways([other], now)
    ready = cluster.swarm.state.nodes[other].status
    restarting = replace(ready, state=NodeState.DISCONNECTED, message=format_restarting_message(now + 300))
    cluster.swarm.change_node(other, status=restarting)
    cluster.swarm.scale("web", 0)
    assert not cluster.is_released_after(LEADER_DISCOVERY_S, requests=0)
    assert not cluster.is_released_after(MINIMUM_DRAIN_S - 1, requests=0)
    if comes_back:
        cluster.swarm.change_node(other, status=ready)
        draining.on_gateway_connected(other)
        assert not cluster.is_released_after(0, requests=0)
        draining.record_route_table_ack(other, AckRoutes(epoch=99))
    assert cluster.is_released_after(0 if comes_back else 1, requests=0)


def test_new_leader_continues_drain_of_scaled_in_task() -> None:
    cluster = BusyCluster()
    cluster.swarm.scale("web", 0)
    assert not cluster.is_released_after(20)
    cluster.start_term()
    assert not cluster.is_released_after(20)
    assert cluster.is_released_after(0, requests=0)


@pytest.mark.parametrize(
    ("reason", "steps", "is_drained"),
    [(IDLE_REASON, (), True), (CANARY_ENDED_REASON, (), True), ("", (CanaryStep(percent=5),), True), ("", (), False)],
    ids=["idle", "canary task", "stable task", "rolling update"],
)
def test_minimum_drain_of_stop_first_service_applies_to_sleep_and_canary_releases(
    reason: str, steps: tuple[CanaryStep, ...], is_drained: bool
) -> None:
    cluster = BusyCluster(update=UpdateConfig(canary=steps))
    cluster.stop_task(reason)
    assert cluster.is_released_after(1) is not is_drained


@pytest.mark.parametrize("is_finished", [False, True])
def test_start_first_update_waits_briefly_for_requests_in_flight(is_finished: bool) -> None:
    cluster = BusyCluster(update=UpdateConfig(order=UpdateOrder.START_FIRST))
    cluster.stop_task("")
    assert not cluster.is_released_after(1)
    assert cluster.is_released_after(0, requests=0) if is_finished else cluster.is_released_after(1)


@pytest.mark.parametrize(("setting", "is_drained"), [("update", False), ("rollback", True)])
def test_rollback_waits_only_if_its_own_order_is_start_first(setting: str, is_drained: bool) -> None:
    cluster = BusyCluster(**{setting: UpdateConfig(order=UpdateOrder.START_FIRST)})
    service = cluster.swarm.state.services[cluster.task.service_id]
    status = UpdateStatus(state=UpdateState.ROLLBACK_STARTED)
    cluster.swarm.write(build_update_op(replace(service, update_status=status)))
    cluster.stop_task("")
    assert cluster.is_released_after(1) is not is_drained


def test_start_first_setting_does_not_prolong_outage_of_database() -> None:
    volume = Mount(type=MountType.VOLUME, source="data", target="/var/lib/postgresql/data")
    task = TaskSpec(driver="fake", container=ContainerSpec(image="postgres:17", mounts=(volume,)))
    cluster = BusyCluster(task=task, update=UpdateConfig(order=UpdateOrder.START_FIRST))
    cluster.stop_task("")
    assert cluster.is_released_after(0)


def test_udp_flows_do_not_delay_scaling_in() -> None:
    cluster = BusyCluster(replace(PORT, protocol=Protocol.UDP))
    cluster.swarm.scale("web", 0)
    assert cluster.is_released_after(0)


@pytest.mark.parametrize("is_draining", [False, True])
def test_service_removal_is_not_delayed_by_requests(is_draining: bool) -> None:
    cluster = BusyCluster()
    if is_draining:
        cluster.swarm.scale("web", 0)
        assert not cluster.is_released_after(1)
    cluster.swarm.remove_service("web")
    assert cluster.is_released_after(0)


@pytest.mark.parametrize(("drain_s", "limit_s"), [(0.0, ACK_TIMEOUT_S), (20.0, 20.0)])
def test_task_of_removed_service_is_held_after_its_route_is_gone(drain_s: float, limit_s: float) -> None:
    cluster = BusyCluster(replace(PORT, ingress=IngressConfig(drain_s=drain_s)))
    cluster.swarm.remove_service("web")
    cluster.routing.flush(cluster.clock.wall(), cluster.clock.wall())
    cluster.swarm.settle()
    if drain_s:
        assert not cluster.is_released_after(limit_s - 1)
    assert (
        cluster.routing.get_task_for_agent(cluster.swarm.state.tasks[cluster.task.id]).desired_state
        is TaskState.RUNNING
    )
    assert cluster.is_released_after(limit_s)


@pytest.mark.parametrize("is_new_leader", [False, True])
def test_new_allow_list_is_pending_until_gateway_acknowledges_it(is_new_leader: bool) -> None:
    cluster = BusyCluster()
    service = cluster.swarm.service()
    labels = replace(service.spec.annotations, labels={"swarmbus.ingress.80.allow": "192.0.2.0/24"})
    cluster.swarm.write(build_update_op(replace(service, spec=replace(service.spec, annotations=labels))))
    if is_new_leader:
        cluster.start_term()
        list(cluster.routing.load())
    cluster.routing.flush(cluster.clock.wall(), cluster.clock.wall())
    assert cluster.routing.is_access_change_pending(service.id)
    cluster.is_released_after(0)
    assert not cluster.routing.is_access_change_pending(service.id)


@pytest.mark.parametrize("comes_back", [False, True])
def test_access_change_waits_for_data_plane_of_crashed_node(comes_back: bool) -> None:
    cluster = BusyCluster()
    routing, service, node = cluster.routing, cluster.swarm.service(), cluster.swarm.add_node("crashed")

    def is_pending_after(seconds: float) -> bool:
        cluster.clock.advance(seconds)
        routing.flush(cluster.clock.wall(), cluster.clock.wall())
        return routing.is_access_change_pending(service.id)

    routing._gateways.on_gateway_connected(node.id)
    routing._gateways.on_gateway_disconnected(node.id, cluster.clock.wall())
    labels = replace(service.spec.annotations, labels={"swarmbus.ingress.80.allow": "192.0.2.0/24"})
    cluster.swarm.write(build_update_op(replace(service, spec=replace(service.spec, annotations=labels))))
    cluster.is_released_after(0)
    assert is_pending_after(10)
    cluster.swarm.set_node_state(node.name, NodeState.DOWN)
    routing.remove_node(node.id)
    assert is_pending_after(30)
    if comes_back:
        routing._gateways.on_gateway_connected(node.id)
        routing._gateways.record_route_table_ack(node.id, AckRoutes(epoch=99))
    assert not is_pending_after(0 if comes_back else 30)


def test_allow_list_in_port_is_pending_until_the_port_is_allocated() -> None:
    cluster = BusyCluster()
    service = cluster.swarm.service()
    endpoint = replace(service.spec.endpoint, ports=(replace(PORT, ingress=IngressConfig(allow=("192.0.2.0/24",))),))
    cluster.swarm.write(build_update_op(replace(service, spec=replace(service.spec, endpoint=endpoint))))
    cluster.routing._gateways.record_route_table_ack(GATEWAY, AckRoutes(epoch=99))
    cluster.routing.flush(cluster.clock.wall(), cluster.clock.wall())
    assert cluster.routing.is_access_change_pending(service.id)
    cluster.is_released_after(0)
    assert not cluster.routing.is_access_change_pending(service.id)


def test_scaling_up_from_zero_does_not_wait_for_idle_connection() -> None:
    cluster = BusyCluster()
    cluster.swarm.scale("web", 0)
    assert not cluster.is_released_after(1)
    cluster.swarm.scale("web", 1)
    assert cluster.is_released_after(0)
