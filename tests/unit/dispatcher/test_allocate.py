"""Tests for allocating, retaining, and releasing published ports. Tasks wait until their service has its ports."""

from __future__ import annotations

import msgspec

from swarmbus.dispatcher.core.allocator.allocate import Allocator
from swarmbus.dispatcher.core.allocator.ports import PORT_COUNT, compute_first_dynamic_port
from swarmbus.dispatcher.core.local_volumes.pinning import VolumePinningLoop
from swarmbus.dispatcher.core.planning.loop_runner import load_control_loop_runner
from swarmbus.dispatcher.core.planning.time_slicing import run_to_completion
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.objects import Endpoint
from swarmbus.kit.model.specs import EndpointSpec, PortConfig, ServiceSpec
from swarmbus.kit.model.states import Protocol, PublishMode, TaskState
from tests.support.simulated.convergence import MemorySwarm, a_service_spec

_replace = msgspec.structs.replace
FIRST = compute_first_dynamic_port(MemorySwarm(0).state.cluster.id)


def spec_with(name: str, *ports: PortConfig) -> ServiceSpec:
    return a_service_spec(name, endpoint=EndpointSpec(ports=ports))


def numbers(swarm: MemorySwarm, name: str = "web") -> list[int]:
    endpoint = swarm.service(name).endpoint
    assert endpoint is not None
    return [port.published_port for port in endpoint.ports]


def set_ports(swarm: MemorySwarm, *ports: PortConfig) -> None:
    swarm.update_service("web", _replace(swarm.service().spec, endpoint=EndpointSpec(ports=ports)))
    swarm.settle()


def test_dynamic_ports_come_from_range_and_are_unique() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(spec_with("a", PortConfig(target_port=80), PortConfig(target_port=81)))
    swarm.create_service(spec_with("b", PortConfig(target_port=80)))
    swarm.settle()
    allocated = numbers(swarm, "a") + numbers(swarm, "b")
    assert allocated == [FIRST, FIRST + 1, FIRST + 2]


def test_different_clusters_start_dynamic_port_allocation_at_different_ports() -> None:
    assert len({compute_first_dynamic_port(f"cluster-{n}") for n in range(10)}) == 10


def test_port_published_by_another_service_is_not_allocated() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(spec_with("a", PortConfig(target_port=80, published_port=FIRST)))
    swarm.create_service(spec_with("b", PortConfig(target_port=80)))
    swarm.create_service(spec_with("c", PortConfig(target_port=80, protocol=Protocol.UDP)))
    swarm.settle()
    assert numbers(swarm, "b") == [FIRST + 1]
    assert numbers(swarm, "c")[0] in {FIRST, FIRST + 2}, "each protocol has its own port range"


def test_dynamic_port_is_retained_when_another_port_of_service_changes() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(spec_with("web", PortConfig(name="x", target_port=80), PortConfig(name="y", target_port=81)))
    swarm.settle()
    set_ports(swarm, PortConfig(name="x", target_port=90), PortConfig(name="y", target_port=81))
    assert numbers(swarm)[1] == FIRST + 1
    assert numbers(swarm)[0] not in {FIRST, FIRST + 1}, "a different target port must get a different published port"


def test_allocated_port_stays_when_ports_are_added_and_removed() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(spec_with("web", PortConfig(target_port=80)))
    swarm.settle()
    set_ports(swarm, PortConfig(target_port=79), PortConfig(target_port=80))
    assert numbers(swarm) == [FIRST + 1, FIRST]
    set_ports(swarm, PortConfig(target_port=80))
    assert numbers(swarm) == [FIRST]


def test_dynamic_port_is_reallocated_when_another_port_explicitly_requests_its_number() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(spec_with("web", PortConfig(target_port=80)))
    swarm.settle()
    set_ports(swarm, PortConfig(target_port=80), PortConfig(target_port=81, published_port=FIRST))
    assert numbers(swarm)[1] == FIRST
    assert numbers(swarm)[0] != FIRST


def test_port_gets_new_dynamic_number_when_its_explicit_published_port_is_removed() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(spec_with("web", PortConfig(target_port=80, published_port=8080)))
    swarm.settle()
    set_ports(swarm, PortConfig(target_port=80))
    assert numbers(swarm) == [FIRST]


def test_host_mode_ports_are_not_allocated() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(spec_with("web", PortConfig(target_port=80, publish_mode=PublishMode.HOST)))
    swarm.settle()
    assert len(swarm.running()) == 1
    assert swarm.service().endpoint is None, "no port may be allocated"


def test_tasks_wait_while_ports_are_exhausted_and_resume_after_release() -> None:
    swarm = MemorySwarm(1)
    everything = tuple(PortConfig(target_port=n) for n in range(1, PORT_COUNT + 1))
    swarm.create_service(spec_with("all", *everything))
    swarm.settle()
    assert sorted(numbers(swarm, "all")) == list(range(30000, 32768))
    swarm.create_service(spec_with("web", PortConfig(target_port=80)))
    swarm.settle()
    assert [task.status.state for task in swarm.tasks()] == [TaskState.NEW]
    swarm.remove_service("all")
    swarm.settle()
    assert len(swarm.running()) == 1


def test_new_leader_keeps_allocated_ports() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(spec_with("web", PortConfig(target_port=80)))
    swarm.settle()
    swarm.become_leader()
    swarm.settle()
    swarm.create_service(spec_with("other", PortConfig(target_port=80)))
    swarm.settle()
    assert numbers(swarm) == [FIRST]
    assert numbers(swarm, "other") == [FIRST + 1]


def test_allocator_writes_nothing_when_service_ports_are_already_allocated() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(spec_with("web", PortConfig(target_port=80)))
    swarm.settle()
    service = swarm.service()
    assert service.endpoint == Endpoint(
        spec=service.spec.endpoint, ports=(PortConfig(target_port=80, published_port=FIRST),)
    )
    assert (
        run_to_completion(
            load_control_loop_runner(swarm.state, (Allocator(VolumePinningLoop(lambda: TaskId("unused"))),)).run(
                swarm.now
            )
        )
        == []
    )
