"""Tests for network subnets, service and task addresses, and network removal."""

from __future__ import annotations

import msgspec
import pytest

from swarmbus.dispatcher.core.allocator.allocate import Allocator
from swarmbus.dispatcher.core.control.deployments import check_deployment
from swarmbus.dispatcher.core.control.filters import list_networks
from swarmbus.dispatcher.core.control.networks import create_network, remove_network
from swarmbus.kit.errors import AlreadyExists, FailedPrecondition, InvalidArgument
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.messages.deployments import CheckDeploymentRequest
from swarmbus.kit.messages.networks import CreateNetworkRequest, RemoveNetworkRequest
from swarmbus.kit.messages.quotas import PlannedService
from swarmbus.kit.model.cluster_specs import NetworkingConfig
from swarmbus.kit.model.ids import NetworkId, NodeId
from swarmbus.kit.model.networking.network_rules import INGRESS, ROUTER
from swarmbus.kit.model.networking.subnets import build_subnet_report
from swarmbus.kit.model.objects import NetworkAddresses
from swarmbus.kit.model.specs import (
    Annotations,
    DriverConfig,
    EndpointSpec,
    IpamConfig,
    NetworkAttachmentConfig,
    NetworkSpec,
    PortConfig,
    ServiceSpec,
    TaskSpec,
    UpdateConfig,
)
from swarmbus.kit.model.states import EndpointMode, FailureAction, PublishMode, TaskState, UpdateState
from swarmbus.kit.model.typed_data.node_reports import HOST_SUBNETS
from swarmbus.kit.state.transaction import ConflictReason, build_remove_op, build_update_op
from tests.support.oracles.core_invariants import check_address_leases
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.support.simulated.diagnosis import why

_replace = msgspec.structs.replace


def spec_on_networks(
    *networks: str, name: str = "web", replicas: int = 1, mode: EndpointMode = EndpointMode.VIP
) -> ServiceSpec:
    attachments = tuple(NetworkAttachmentConfig(target=NetworkId(each)) for each in networks)
    spec = a_service_spec(name, replicas=replicas, endpoint=EndpointSpec(mode=mode))
    return _replace(spec, task=_replace(spec.task, networks=attachments))


def set_pools(swarm: MemorySwarm, *pools: str, size: int = 24) -> None:
    cluster = swarm.state.cluster
    assert cluster is not None
    networking = NetworkingConfig(default_address_pools=pools, subnet_size=size)
    swarm.write(build_update_op(_replace(cluster, spec=_replace(cluster.spec, networking=networking))))


def addresses(swarm: MemorySwarm, name: str = "web") -> list[str]:
    return [address for task in swarm.tasks(name) for each in task.networks for address in each.addresses]


def virtual_ips(swarm: MemorySwarm, name: str = "web") -> list[str]:
    endpoint = swarm.service(name).endpoint
    assert endpoint is not None
    return [address for each in endpoint.virtual_ips for address in each.addresses]


def problem_paths(swarm: MemorySwarm, spec: NetworkSpec) -> list[str]:
    with pytest.raises(InvalidArgument) as caught:
        create_network(swarm.state, CreateNetworkRequest(spec=spec), NetworkId("new"))
    return [problem.path for problem in caught.value.details.problems]


def test_network_without_subnet_gets_next_subnet_from_pools() -> None:
    swarm = MemorySwarm(0)
    assert [each.subnet for each in swarm.create_network("a").ipam] == ["10.0.0.0/24"]
    assert [each.gateway for each in swarm.create_network("b").ipam] == ["10.0.1.1"]
    swarm.create_network("c", "10.0.2.0/25")
    assert [each.subnet for each in swarm.create_network("d").ipam] == ["10.0.3.0/24"]


def test_released_subnet_is_reused() -> None:
    swarm = MemorySwarm(0)
    for name in ("a", "b", "c"):
        swarm.create_network(name)
    swarm.remove_network("b")
    assert swarm.create_network("d").ipam[0].subnet == "10.0.1.0/24"


def test_subnet_is_reused_only_after_its_last_task_exits() -> None:
    """After `stack rm` and `stack deploy`, nodes keep the old network until its tasks have stopped."""
    swarm = MemorySwarm(1)
    swarm.create_network("old")
    on_it = TaskSpec(driver="fake", networks=(NetworkAttachmentConfig(target=NetworkId("id-old")),))
    swarm.create_service(a_service_spec(task=on_it))
    swarm.settle()
    swarm.responsive_nodes.clear()  # the task is slow to stop
    swarm.remove_service("web")
    swarm.settle()
    swarm.remove_network("id-old")
    assert swarm.create_network("new").ipam[0].subnet == "10.0.1.0/24"
    swarm.responsive_nodes.add(NodeId("n1"))
    swarm.settle()
    assert swarm.create_network("newer").ipam[0].subnet == "10.0.0.0/24"


def test_pools_are_configurable_and_can_be_exhausted() -> None:
    swarm = MemorySwarm(0)
    set_pools(swarm, "192.168.0.0/25", "172.30.0.0/26", size=26)
    subnets = [swarm.create_network(name).ipam[0].subnet for name in ("a", "b", "c")]
    assert subnets == ["192.168.0.0/26", "192.168.0.64/26", "172.30.0.0/26"]
    with pytest.raises(FailedPrecondition, match="no subnet is left"):
        swarm.create_network("d")


def test_allocated_subnets_avoid_node_addresses_and_nearby_ranges() -> None:
    swarm = MemorySwarm(1)
    node = swarm.state.nodes[NodeId("n1")]
    swarm.change_node("n1", status=_replace(node.status, addr="10.0.0.7"))
    assert swarm.create_network("a").ipam[0].subnet == "10.1.0.0/24", (
        "the subnet must avoid likely name servers, such as 10.0.0.2 and 10.0.4.2"
    )
    set_pools(swarm, "10.0.0.0/22", size=24)
    assert swarm.create_network("b").ipam[0].subnet == "10.0.1.0/24"


@pytest.mark.parametrize(
    ("pool", "used", "expected"),
    [
        ("10.0.0.0/8", ["10.0.0.0/24", "10.0.1.0/24", "fd00::/64"], "10.1.0.0/24"),
        ("10.0.0.0/8", ["10.0.0.0/12"], "10.16.0.0/24"),
        ("10.0.0.0/16", ["10.0.0.0/24", "10.0.1.7/32"], "10.0.2.0/24"),
        ("10.0.0.0/8", ["10.0.0.0/8"], "10.0.0.0/24"),
    ],
)
def test_allocated_subnets_avoid_engine_networks_and_routes(pool: str, used: list[str], expected: str) -> None:
    swarm = MemorySwarm(1)
    description = swarm.state.nodes[NodeId("n1")].description
    engine = _replace(description.engine, plugins=(*HOST_SUBNETS.encode(build_subnet_report(used)), "Subnet/malformed"))
    swarm.change_node("n1", description=_replace(description, engine=engine))
    set_pools(swarm, pool, size=24)
    assert swarm.create_network("a").ipam[0].subnet == expected


def test_overlapping_subnet_error_names_other_network() -> None:
    swarm = MemorySwarm(0)
    swarm.create_network("a", "10.1.0.0/16")
    spec = NetworkSpec(annotations=Annotations(name="b"), ipam=(IpamConfig(subnet="10.1.7.0/24"),))
    with pytest.raises(InvalidArgument, match=r"overlaps 10\.1\.0\.0/16 of network 'a'"):
        create_network(swarm.state, CreateNetworkRequest(spec=spec), NetworkId("b"))


def test_overlay_subnet_containing_node_address_is_rejected() -> None:
    swarm = MemorySwarm(1)
    node = swarm.state.nodes[NodeId("n1")]
    swarm.change_node("n1", status=_replace(node.status, addr="10.1.7.5"))
    spec = NetworkSpec(
        annotations=Annotations(name="b"), driver=DriverConfig(name="overlay"), ipam=(IpamConfig(subnet="10.1.7.0/24"),)
    )
    with pytest.raises(InvalidArgument, match="contains the address of node 'n1'"):
        create_network(swarm.state, CreateNetworkRequest(spec=spec), NetworkId("b"))


def test_concurrently_created_networks_cannot_share_subnet() -> None:
    swarm = MemorySwarm(0)
    both = [
        create_network(
            swarm.state, CreateNetworkRequest(spec=NetworkSpec(annotations=Annotations(name=name))), NetworkId(name)
        )
        for name in ("a", "b")
    ]
    assert swarm.write(*both[0].ops).conflict is None
    conflict = swarm.write(*both[1].ops).conflict
    assert conflict is not None
    assert conflict.reason is ConflictReason.ADDRESS


@pytest.mark.parametrize(
    ("spec", "path"),
    [
        (NetworkSpec(annotations=Annotations(name="bridge")), "annotations.name"),
        (NetworkSpec(annotations=Annotations(name="-")), "annotations.name"),
        (
            NetworkSpec(annotations=Annotations(name="x", labels={"com.docker.swarm.predefined": ""})),
            "annotations.labels",
        ),
        (NetworkSpec(annotations=Annotations(name="x"), driver=DriverConfig(name="host")), "driver.name"),
        (NetworkSpec(annotations=Annotations(name="x"), ingress=True, attachable=True), "attachable"),
        (NetworkSpec(annotations=Annotations(name="x"), ipam_driver=DriverConfig(name="mine")), "ipam_driver.name"),
        (NetworkSpec(annotations=Annotations(name="x"), ipam=(IpamConfig(gateway="10.0.0.1"),)), "ipam[0].subnet"),
        (NetworkSpec(annotations=Annotations(name="x"), ipam=(IpamConfig(subnet="10.0.0.1/24"),)), "ipam[0].subnet"),
        (NetworkSpec(annotations=Annotations(name="x"), ipam=(IpamConfig(subnet="10.0.0.0/31"),)), "ipam[0].subnet"),
        (
            NetworkSpec(
                annotations=Annotations(name="x"),
                driver=DriverConfig(name="overlay"),
                ipam=(IpamConfig(subnet="10.0.0.0/30"),),
            ),
            "ipam[0].subnet",
        ),
        (
            NetworkSpec(
                annotations=Annotations(name="x"), ipam=(IpamConfig(subnet="10.0.0.0/24", gateway="10.0.1.1"),)
            ),
            "ipam[0].gateway",
        ),
        (
            NetworkSpec(
                annotations=Annotations(name="x"), ipam=(IpamConfig(subnet="10.0.0.0/24", range="10.0.1.0/25"),)
            ),
            "ipam[0].range",
        ),
        (
            NetworkSpec(
                annotations=Annotations(name="x"),
                ipam=(IpamConfig(subnet="10.0.0.0/24"), IpamConfig(subnet="10.0.0.0/8")),
            ),
            "ipam[1].subnet",
        ),
        (
            NetworkSpec(
                annotations=Annotations(name="x"),
                ipam=(IpamConfig(subnet="10.0.0.0/24", reserved={"a": "10.0.0.9", "b": "10.0.1.9"}),),
            ),
            "ipam[0].reserved.b",
        ),
        (NetworkSpec(annotations=Annotations(name="x"), ipv6=True), "ipv6"),
        (NetworkSpec(annotations=Annotations(name="x"), ipam=(IpamConfig(subnet="fd00::/64"),)), "ipam"),
    ],
)
def test_invalid_network_spec_error_has_field_path(spec: NetworkSpec, path: str) -> None:
    assert path in problem_paths(MemorySwarm(0), spec)


def test_repeated_request_creates_one_network() -> None:
    swarm = MemorySwarm(0)
    request = CreateNetworkRequest(spec=NetworkSpec(annotations=Annotations(name="a")), request_id="r")
    swarm.write(*create_network(swarm.state, request, NetworkId("x")).ops)
    again = create_network(swarm.state, request, NetworkId("y"))
    assert not again.ops
    assert len([each for each in swarm.state.networks.values() if not each.spec.ingress]) == 1


def test_exactly_one_ingress_network_exists() -> None:
    swarm = MemorySwarm(1)
    swarm.settle()

    def names() -> list[str]:
        swarm.settle()
        return [each.spec.annotations.name for each in swarm.state.networks.values() if each.spec.ingress]

    def make(name: str) -> None:
        spec = NetworkSpec(annotations=Annotations(name=name), ingress=True)
        swarm.write(*create_network(swarm.state, CreateNetworkRequest(spec=spec), NetworkId(name)).ops)

    def drop(name: str) -> None:
        swarm.write(*remove_network(swarm.state, RemoveNetworkRequest(network_id=NetworkId(name))).ops)

    assert names() == [INGRESS]
    drop(INGRESS)
    assert names() == [INGRESS]
    make("mine")
    with pytest.raises(AlreadyExists):
        make("another")
    swarm.become_leader()
    assert names() == ["mine"]
    drop("mine")
    assert names() == [INGRESS]
    make(INGRESS)
    assert names() == [INGRESS]


def test_network_list_is_sorted_and_filtered() -> None:
    swarm = MemorySwarm(0)
    swarm.create_network("b")
    swarm.create_network("a")
    assert [each.spec.annotations.name for each in list_networks(swarm.state, Filters())] == ["a", "b"]
    assert [each.spec.annotations.name for each in list_networks(swarm.state, Filters(names=("b",)))] == ["b"]


def test_service_gets_virtual_ip_and_each_task_gets_address() -> None:
    swarm = MemorySwarm(2)
    swarm.create_network("back")
    swarm.create_service(spec_on_networks("back", replicas=3))
    swarm.settle()
    assert virtual_ips(swarm) == ["10.0.0.2"]
    assert addresses(swarm) == ["10.0.0.3", "10.0.0.4", "10.0.0.5"]
    assert len(swarm.running()) == 3


def test_dnsrr_service_tasks_get_addresses_without_virtual_ip() -> None:
    swarm = MemorySwarm(1)
    swarm.create_network("back")
    swarm.create_service(spec_on_networks("back", mode=EndpointMode.DNSRR))
    swarm.settle()
    assert swarm.service().endpoint is None
    assert addresses(swarm) == ["10.0.0.2"]


def test_addresses_come_from_ip_range_and_skip_gateway() -> None:
    swarm = MemorySwarm(1)
    config = IpamConfig(subnet="10.9.0.0/24", range="10.9.0.128/30", gateway="10.9.0.129")
    swarm.create_network("back", ipam=(config,))
    swarm.create_service(spec_on_networks("back", replicas=2))
    swarm.settle()
    assert virtual_ips(swarm) + addresses(swarm) == ["10.9.0.128", "10.9.0.130", "10.9.0.131"]


def test_reserved_addresses_are_not_allocated() -> None:
    swarm = MemorySwarm(1)
    reserved = {"router": "10.9.0.3", "printer": "10.9.0.4"}
    swarm.create_network("back", ipam=(IpamConfig(subnet="10.9.0.0/24", reserved=reserved),))
    swarm.create_service(spec_on_networks("back", replicas=2))
    swarm.settle()
    assert virtual_ips(swarm) + addresses(swarm) == ["10.9.0.2", "10.9.0.5", "10.9.0.6"]


def test_dual_stack_network_allocates_one_address_per_family() -> None:
    swarm = MemorySwarm(1)
    swarm.create_network("back", "10.9.0.0/24", "fd00:9::/64", ipv6=True)
    swarm.create_service(spec_on_networks("back"))
    swarm.settle()
    assert swarm.tasks()[0].networks == (
        NetworkAddresses(network_id=NetworkId("id-back"), addresses=("10.9.0.3", "fd00:9::3")),
    )


def test_network_names_in_spec_are_stored_as_ids() -> None:
    swarm = MemorySwarm(1)
    swarm.create_network("back")
    service = swarm.create_service(spec_on_networks("back"))
    assert service.spec.task.networks[0].target == "id-back"


@pytest.mark.parametrize(
    ("driver", "network", "expected"),
    [
        ("process", "back", "the process driver attaches tasks to overlay networks only"),
        ("oci", "back", "the oci driver attaches tasks to overlay networks only"),
        ("docker", "wide", "container engines do not support overlay networks with multiple subnets"),
        ("fake", "ingress", "services cannot attach to the ingress network"),
        ("fake", "none-such", "no such network"),
    ],
)
def test_unusable_network_error_names_network(driver: str, network: str, expected: str) -> None:
    swarm = MemorySwarm(1)
    swarm.settle()
    swarm.create_network("back")
    swarm.create_network("wide", "10.61.0.0/24", "10.62.0.0/24", driver=DriverConfig(name="overlay"))
    spec = spec_on_networks(network)
    task = _replace(spec.task, driver=driver, container=_replace(spec.task.container, image="v1", command=("x",)))
    with pytest.raises(InvalidArgument, match=expected):
        swarm.create_service(_replace(spec, task=task))


def spec_with_port(mode: PublishMode, *networks: str) -> ServiceSpec:
    spec = spec_on_networks(*networks)
    task = _replace(spec.task, driver="docker", container=_replace(spec.task.container, image="v1"))
    return _replace(spec, task=task, endpoint=EndpointSpec(ports=(PortConfig(target_port=80, publish_mode=mode),)))


@pytest.mark.parametrize("driver", ["bridge", "overlay"])
def test_host_mode_port_is_rejected_when_container_has_only_internal_networks(driver: str) -> None:
    swarm = MemorySwarm(1)
    swarm.create_network("inner", internal=True, driver=DriverConfig(name=driver))
    swarm.create_network("outer", driver=DriverConfig(name=driver))
    with pytest.raises(InvalidArgument, match="only on internal networks"):
        swarm.create_service(spec_with_port(PublishMode.HOST, "inner"))
    swarm.create_service(spec_with_port(PublishMode.INGRESS, "inner"))
    swarm.update_service("web", spec_with_port(PublishMode.HOST, "inner", "outer"))
    with pytest.raises(InvalidArgument, match="only on internal networks"):
        swarm.update_service("web", spec_with_port(PublishMode.HOST, "inner"))


def test_plan_rejects_host_mode_port_on_new_internal_network() -> None:
    request = CheckDeploymentRequest(
        stack="shop",
        networks=(NetworkSpec(annotations=Annotations(name="inner"), internal=True),),
        services=(PlannedService(name="web", spec=spec_with_port(PublishMode.HOST, "inner")),),
    )
    with pytest.raises(InvalidArgument, match="only on internal networks"):
        list(check_deployment(MemorySwarm(1).state, request, 0.0, None))


def test_stored_service_with_host_mode_port_on_internal_network_can_be_scaled() -> None:
    swarm = MemorySwarm(1)
    swarm.create_network("inner", internal=True)
    service = swarm.create_service(spec_with_port(PublishMode.INGRESS, "inner"))
    swarm.write(build_update_op(_replace(service, spec=spec_with_port(PublishMode.HOST, "id-inner"))))
    swarm.scale("web", 2)


def test_released_addresses_are_not_reused_immediately() -> None:
    swarm = MemorySwarm(1, history=1)
    swarm.create_network("back")
    swarm.create_service(spec_on_networks("back"))
    swarm.settle()
    swarm.end_task(swarm.running()[0], TaskState.FAILED)
    swarm.advance_time(10)
    assert [task.networks[0].addresses for task in swarm.running()] == [("10.0.0.4",)]
    assert not swarm.state.addresses.get_address_owner_ids(NetworkId("id-back")) & {
        task.id for task in swarm.tasks() if task.status.state.terminal
    }


def test_task_waits_for_free_ip_address_and_why_command_reports_it() -> None:
    swarm = MemorySwarm(1)
    swarm.create_network("small", "10.9.0.0/29")
    swarm.create_service(spec_on_networks("small", replicas=6))
    swarm.settle()
    waiting = swarm.tasks(where=lambda task: task.status.state is TaskState.NEW)
    assert [task.status.message for task in waiting] == ["waiting for a free address in network small"] * 2
    findings = why(swarm.planning.pending, waiting[0].id, swarm.now).findings
    assert "a free address in network small" in findings[0].waits_for
    swarm.scale("web", 3)
    swarm.settle()
    assert len(swarm.running()) == 3
    swarm.scale("web", 4)
    swarm.settle()
    assert len(swarm.running()) == 4


def test_waiting_task_gets_address_released_by_another_service() -> None:
    swarm = MemorySwarm(1)
    swarm.create_network("small", "10.9.0.0/29")
    swarm.create_service(spec_on_networks("small", name="a", replicas=2))
    swarm.settle()
    swarm.create_service(spec_on_networks("small", name="b", replicas=2))
    swarm.settle()
    assert len(swarm.running("b")) == 1
    swarm.scale("a", 1)
    swarm.settle()
    assert len(swarm.running("b")) == 2


def test_new_leader_allocates_no_duplicate_addresses() -> None:
    swarm = MemorySwarm(2)
    swarm.create_network("back")
    swarm.create_service(spec_on_networks("back", replicas=3))
    swarm.settle()
    before = addresses(swarm)
    swarm.become_leader()
    swarm.settle()
    assert addresses(swarm) == before
    swarm.scale("web", 5)
    swarm.settle()
    assert len(set(addresses(swarm) + virtual_ips(swarm))) == 6


def test_store_rejects_address_held_by_another_task() -> None:
    swarm = MemorySwarm(1)
    swarm.create_network("back")
    swarm.create_service(spec_on_networks("back", replicas=2))
    swarm.settle()
    one, other = swarm.running()
    conflict = swarm.write(build_update_op(_replace(one, networks=other.networks))).conflict
    assert conflict is not None
    assert conflict.reason is ConflictReason.ADDRESS


def test_address_is_released_when_its_write_is_rejected() -> None:
    swarm = MemorySwarm(1)
    swarm.create_network("small", "10.9.0.0/29")
    swarm.create_service(spec_on_networks("small", mode=EndpointMode.DNSRR))
    while not any(task.networks for task in swarm.planning.pending.tasks.values()):
        for proposal in swarm.plan()[:]:
            if not any(task.networks for task in swarm.planning.pending.tasks.values()):
                swarm.commit(proposal)
    swarm.write(build_remove_op(swarm.tasks()[0]))
    swarm.settle()
    allocate = next(loop for loop in swarm.planning._loops if isinstance(loop, Allocator))
    check_address_leases(allocate.leases)
    assert allocate.leases.free(NetworkId("id-small")) == 4
    assert len(swarm.running()) == 1


def test_changing_networks_replaces_tasks() -> None:
    swarm = MemorySwarm(1)
    swarm.create_network("front")
    swarm.create_network("back")
    swarm.create_service(spec_on_networks("front", replicas=2))
    swarm.settle()
    original_ips = virtual_ips(swarm)
    swarm.update_service("web", spec_on_networks("id-front", "id-back", replicas=2))
    swarm.advance_time(60)
    assert virtual_ips(swarm) == [*original_ips, "10.0.1.2"]
    assert all(len(task.networks) == 2 for task in swarm.running())


def test_network_in_use_cannot_be_removed() -> None:
    swarm = MemorySwarm(1)
    swarm.create_network("back")
    swarm.create_service(spec_on_networks("back"))
    swarm.settle()
    with pytest.raises(FailedPrecondition, match="used by: web"):
        swarm.remove_network("back")
    conflict = swarm.write(build_remove_op(swarm.state.networks[NetworkId("id-back")])).conflict
    assert conflict is not None
    assert conflict.reason is ConflictReason.REFERENCE
    swarm.remove_service("web")
    swarm.remove_network("back")
    swarm.settle()
    assert NetworkId("id-back") not in swarm.state.networks


def test_network_needed_for_rollback_cannot_be_removed_during_update() -> None:
    swarm = MemorySwarm(1)
    swarm.create_network("back")
    config = UpdateConfig(failure_action=FailureAction.ROLLBACK)
    swarm.create_service(_replace(spec_on_networks("back"), update=config))
    swarm.settle()
    swarm.behavior = lambda task: TaskState.FAILED
    swarm.update_service("web", _replace(a_service_spec("web", image="v2"), update=config))
    conflict = swarm.write(build_remove_op(swarm.state.networks[NetworkId("id-back")])).conflict
    assert conflict is not None
    assert "service 'web' uses the network" in conflict.message
    swarm.settle()
    with pytest.raises(FailedPrecondition, match="used by: web"):
        swarm.remove_network("back")
    swarm.behavior = lambda task: None
    swarm.advance_time(120)
    status = swarm.service().update_status
    assert status is not None
    assert status.state is UpdateState.ROLLBACK_COMPLETED
    assert swarm.service().spec.task.networks[0].target == "id-back"


def test_network_used_by_older_tasks_cannot_be_removed() -> None:
    swarm = MemorySwarm(1)
    swarm.create_network("back")
    swarm.create_service(spec_on_networks("back", replicas=3))
    swarm.settle()
    swarm.update_service("web", _replace(a_service_spec("web", replicas=3), update=UpdateConfig(delay_s=1000)))
    swarm.settle()
    swarm.update_service("web", paused_spec(swarm))
    swarm.settle()
    with pytest.raises(FailedPrecondition, match="tasks of an earlier version"):
        swarm.remove_network("back")


def paused_spec(swarm: MemorySwarm) -> ServiceSpec:
    """Return the spec with a changed label, so that the spec from before the update is no longer the previous spec."""
    return _replace(swarm.service().spec, annotations=Annotations(name="web", labels={"a": "b"}))


def test_large_service_gets_unique_address_per_task() -> None:
    swarm = MemorySwarm(1, seed=3)
    swarm.create_network("wide", "10.8.0.0/22")
    swarm.create_service(spec_on_networks("wide", replicas=300))
    swarm.settle()
    assert len(set(addresses(swarm))) == 300


def test_static_address_in_task_template_is_rejected() -> None:
    swarm = MemorySwarm(1)
    swarm.create_network("back")
    attachment = NetworkAttachmentConfig(target=NetworkId("back"), addresses=("10.0.0.9",))
    with pytest.raises(InvalidArgument, match="cannot be set"):
        swarm.create_service(a_service_spec(task=TaskSpec(driver="fake", networks=(attachment,))))


def test_overlay_router_gets_address_that_docker_engine_can_reserve() -> None:
    """In a /64, engines can allocate every address except the last."""
    ipam = (IpamConfig(subnet="fd05::/64"), IpamConfig(subnet="10.9.0.0/24"))
    spec = NetworkSpec(annotations=Annotations(name="back"), driver=DriverConfig(name="overlay"), ipv6=True, ipam=ipam)
    made = create_network(MemorySwarm(0).state, CreateNetworkRequest(spec=spec), NetworkId("back")).obj
    assert [each.reserved[ROUTER] for each in made.ipam] == ["fd05::ffff:ffff:ffff:fffe", "10.9.0.254"]
