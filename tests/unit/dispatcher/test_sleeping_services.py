"""Tests for the slots, history, placement, dependents, and volumes of a service that scales to zero."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.local_volumes.requests import volume_to_remove
from swarmbus.dispatcher.core.routing.routes import RouteTableBuilder
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.service_load import ServiceTraffic
from swarmbus.kit.messages.volumes import RemoveLocalVolumeRequest
from swarmbus.kit.model.scaling_specs import Autoscale, ScaleStatus, ScaleTarget
from swarmbus.kit.model.specs import (
    ContainerSpec,
    Dependency,
    EndpointSpec,
    HttpConfig,
    IngressConfig,
    Mount,
    Placement,
    PortConfig,
    RestartPolicy,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.states import (
    DependencyCondition,
    MountType,
    NodeState,
    PublishMode,
    RestartCondition,
    TaskState,
)
from swarmbus.kit.model.workloads.scaling import with_autoscale
from swarmbus.kit.state.transaction import build_update_op
from tests.support.simulated.autoscaled_swarm import AutoscaledSwarm, an_autoscaled_spec
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.unit.volume_moves.test_volume_moves import copy_task, receiver_spec, report, sender_spec

PORT = PortConfig(target_port=80, published_port=8080)
HOST_PORT = PortConfig(target_port=81, published_port=8081, publish_mode=PublishMode.HOST)
VOLUME = Mount(type=MountType.VOLUME, source="data", target="/data")


def build_spec(*mounts: Mount, most: int = 1, ports: tuple[PortConfig, ...] = (PORT,), **fields: object) -> ServiceSpec:
    task = TaskSpec(driver="process" if mounts else "fake", container=ContainerSpec(command=("serve",), mounts=mounts))
    spec = a_service_spec(task=task, endpoint=EndpointSpec(ports=ports), **fields)
    targets = (ScaleTarget(metric="requests", value=10.0),)
    return with_autoscale(spec, Autoscale(min_replicas=0, max_replicas=most, targets=targets, scale_down_delay_s=9000))


def start_service(spec: ServiceSpec, nodes: int = 3) -> MemorySwarm:
    swarm = MemorySwarm(nodes)
    swarm.create_service(spec)
    swarm.advance_time(1)
    return swarm


def set_replicas(swarm: MemorySwarm, replicas: int, *, agents: bool = True) -> None:
    """Write the number of replicas as the autoscaler does."""
    swarm.now += 1
    swarm.write(build_update_op(replace(swarm.service(), scale=ScaleStatus(replicas=replicas, changed_at=swarm.now))))
    swarm.settle(agents=agents)


def list_active_slots(swarm: MemorySwarm) -> list[tuple[int, TaskState]]:
    return [(task.slot, task.desired_state) for task in swarm.tasks() if task.desired_state <= TaskState.RUNNING]


def test_last_tasks_stay_as_idle_history_of_limited_length() -> None:
    swarm = start_service(build_spec())
    for _ in range(9):
        set_replicas(swarm, 0)
        set_replicas(swarm, 1)
    set_replicas(swarm, 0)
    history = [(task.slot, task.desired_state, task.status.state, task.reason) for task in swarm.tasks()]
    assert history == [(1, TaskState.SHUTDOWN, TaskState.SHUTDOWN, "idle")] * 5


def test_wake_removes_history_of_slots_that_it_does_not_reuse() -> None:
    swarm = start_service(build_spec(most=3))
    for replicas in (3, 0):
        set_replicas(swarm, replicas)
    swarm.become_leader()
    swarm.settle()
    assert [task.slot for task in swarm.tasks()] == [1, 2, 3]
    set_replicas(swarm, 1)
    assert [task.slot for task in swarm.tasks()] == [1, 1]


def test_wake_takes_free_slot_while_last_task_is_stopping_up_to_twice_the_maximum() -> None:
    swarm, found = start_service(build_spec()), []
    for _ in range(3):
        set_replicas(swarm, 0, agents=False)
        set_replicas(swarm, 1, agents=False)
        found += list_active_slots(swarm)
    assert found == [(2, TaskState.RUNNING), (2, TaskState.READY), (2, TaskState.READY)]
    swarm.advance_time(1)
    assert len(swarm.running()) == 1


@pytest.mark.parametrize(
    "spec",
    [
        build_spec(VOLUME),
        build_spec(Mount(type=MountType.BIND, source="/srv", target="/srv")),
        build_spec(ports=(PORT, HOST_PORT)),
    ],
    ids=["volume", "bind mount", "host port"],
)
def test_wake_waits_for_stopping_task_when_slot_has_data_or_host_port(spec: ServiceSpec) -> None:
    swarm = start_service(spec)
    set_replicas(swarm, 0, agents=False)
    set_replicas(swarm, 1, agents=False)
    assert list_active_slots(swarm) == [(1, TaskState.READY)]


def test_wake_returns_to_slot_that_has_its_own_volume() -> None:
    swarm = start_service(build_spec())
    set_replicas(swarm, 0, agents=False)
    set_replicas(swarm, 1, agents=False)
    swarm.update_service("web", build_spec(replace(VOLUME, source="data-{{.Task.Slot}}")))
    swarm.advance_time(60)
    for replicas in (0, 1):
        set_replicas(swarm, replicas)
    assert [task.slot for task in swarm.running()] == [2]
    assert [volume.name for volume in swarm.state.local_volumes.values()] == ["data-2"]


@pytest.mark.parametrize("finishes_first", [False, True])
def test_service_wakes_although_restart_policy_would_not_replace_its_last_task(finishes_first: bool) -> None:
    swarm = start_service(build_spec(restart=RestartPolicy(condition=RestartCondition.ON_FAILURE)))
    [task] = swarm.running()
    if not finishes_first:
        set_replicas(swarm, 0, agents=False)
    swarm.end_task(task, TaskState.COMPLETE)
    swarm.settle()
    for replicas in (0, 1):
        set_replicas(swarm, replicas)
    assert len(swarm.running()) == 1


def test_update_loop_starts_no_task_in_slots_of_sleeping_service() -> None:
    swarm = start_service(build_spec())
    swarm.set_image("web", "v2")
    swarm.advance_time(60)
    set_replicas(swarm, 0)
    service, before = swarm.service(), swarm.tasks()
    assert service.previous_spec is not None
    swarm.write(build_update_op(replace(service, spec=service.previous_spec, spec_version=1)))
    swarm.advance_time(60)
    assert swarm.tasks() == before


def test_wake_prefers_last_node_unless_it_is_down() -> None:
    swarm = start_service(build_spec(), nodes=6)
    [first] = swarm.running()
    assert first.node_id is not None
    set_replicas(swarm, 0)
    placement = Placement(constraints=(f"node.id=={first.node_id}",))
    swarm.create_service(name="other", replicas=5, task=replace(a_service_spec().task, placement=placement))
    set_replicas(swarm, 1)
    assert [task.node_id for task in swarm.running()] == [first.node_id]
    set_replicas(swarm, 0)
    swarm.lose_node(first.node_id)
    set_replicas(swarm, 1)
    assert [task.node_id != first.node_id for task in swarm.running()] == [True]


def test_service_with_pinned_volume_wakes_only_on_its_node() -> None:
    swarm = start_service(build_spec(VOLUME))
    [first] = swarm.running()
    assert first.node_id is not None
    set_replicas(swarm, 0)
    swarm.lose_node(first.node_id)
    set_replicas(swarm, 1)
    assert not swarm.running()
    swarm.responsive_nodes.add(first.node_id)
    swarm.set_node_state(first.node_id, NodeState.READY)
    swarm.advance_time(1)
    assert [task.node_id for task in swarm.running()] == [first.node_id]


def test_volume_of_sleeping_service_moves_and_wake_waits_for_move() -> None:
    swarm = start_service(build_spec(VOLUME))
    target = next(node for node in sorted(swarm.state.nodes) if node != swarm.running()[0].node_id)
    set_replicas(swarm, 0)
    swarm.create_service(receiver_spec(target))
    swarm.create_service(sender_spec(target))
    swarm.advance_time(5)
    set_replicas(swarm, 1)
    assert not swarm.running()
    report(swarm, copy_task(swarm), TaskState.COMPLETE)
    swarm.advance_time(5)
    assert [task.node_id for task in swarm.running()] == [target]


def test_volume_of_sleeping_service_cannot_be_removed() -> None:
    swarm = start_service(build_spec(VOLUME))
    request = RemoveLocalVolumeRequest(name="data", node=swarm.running()[0].node_id or "")
    set_replicas(swarm, 0)
    with pytest.raises(FailedPrecondition, match="used by web, which is asleep"):
        volume_to_remove(swarm.state, request)


@pytest.mark.parametrize("replicas", [0, 1, 3])
def test_dependency_on_autoscaled_service_is_met_by_sleep_or_one_task(replicas: int) -> None:
    swarm = start_service(build_spec(most=5))
    set_replicas(swarm, replicas, agents=replicas == 0)
    swarm.create_service(name="app", depends_on=(Dependency(service="web", condition=DependencyCondition.HEALTHY),))
    swarm.settle(agents=False)
    assert [task.status.state for task in swarm.tasks("app")] == [TaskState.ASSIGNED]


def test_dependency_on_waking_service_waits_for_its_task() -> None:
    swarm = start_service(build_spec())
    set_replicas(swarm, 0)
    set_replicas(swarm, 1, agents=False)
    swarm.create_service(name="app", depends_on=(Dependency(service="web", condition=DependencyCondition.HEALTHY),))
    swarm.settle(agents=False)
    assert [task.status.state for task in swarm.tasks("app")] == [TaskState.NEW]


def test_sleeping_service_keeps_its_route_and_count_changes_send_no_route() -> None:
    swarm = start_service(build_spec(most=5))
    builder = RouteTableBuilder(swarm.state)
    swarm.on_events.append(lambda events: [builder.on_store_event(swarm.state, event) for event in events])
    [route] = builder.build_full_table().routes
    assert (route.is_watched, route.hold_s, route.is_asleep) == (True, 60.0, False)
    set_replicas(swarm, 2, agents=False)
    assert not builder.is_stale
    set_replicas(swarm, 0)
    table = builder.refresh(swarm.state)
    assert table is not None
    assert [(route.is_asleep, route.backends) for route in table.routes] == [(True, ())]


def test_long_response_timeout_extends_wait_for_sleeping_service() -> None:
    for timeout_s, hold_s in ((5.0, 60.0), (300.0, 300.0)):
        port = replace(PORT, ingress=IngressConfig(http=HttpConfig(answer_timeout_s=timeout_s)))
        [route] = RouteTableBuilder(start_service(build_spec(ports=(port,))).state).build_full_table().routes
        assert route.hold_s == hold_s


def test_partial_load_does_not_cause_scale_in_when_gateway_reports_late_to_new_leader() -> None:
    for late_s in range(4, 15):
        swarm = AutoscaledSwarm(2)
        swarm.create_service(an_autoscaled_spec(1, 8, "requests=10", delay_s=3))
        set_replicas(swarm, 4)
        swarm.become_leader()
        row = ServiceTraffic(service_id=swarm.service().id, arrivals=190, completions=190, request_seconds=19.0)
        for second in range(late_s + 12):
            for node in ("n1", "n2") if second >= late_s else ("n1",):
                swarm.report_traffic(node, [row])
            swarm.advance_time(1)
            assert swarm.get_replicas() == 4, (late_s, second)
