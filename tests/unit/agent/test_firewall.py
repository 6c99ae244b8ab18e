"""Tests for the addresses that the task firewall covers, and for the warnings about nodes without it."""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.agent.core.firewall_rules import TaskEndpoint, build_firewall_script
from swarmbus.agent.core.node_description import DriverFacts, HostFacts, describe_node
from swarmbus.agent.drivers.docker.networks import list_free_address_ranges
from swarmbus.agent.drivers.docker.state import ContainerNetworkEndpoint
from swarmbus.cli.doctor.checks import check_task_firewall
from swarmbus.kit.model.networking.port_policies import find_bypass_warnings
from swarmbus.kit.model.specs import EndpointSpec, IngressConfig, PortConfig, TaskSpec
from swarmbus.kit.model.states import Protocol
from tests.support.simulated.convergence import a_node, a_service_spec

RESTRICTED = IngressConfig(allow=("192.0.2.0/24",))


def get_warnings(
    ingress: IngressConfig, *, has_firewall: bool, network: str = "bridge", driver: str = "process"
) -> str:
    host = HostFacts(hostname="n1", architecture="x86_64", os="linux", nano_cpus=1, memory_bytes=1)
    description = describe_node(host, (), {driver: DriverFacts()}, has_firewall=has_firewall)
    endpoint = EndpointSpec(ports=(PortConfig(target_port=80, ingress=ingress),))
    spec = a_service_spec("web", task=TaskSpec(driver=driver, driver_options={"network": network}), endpoint=endpoint)
    return "\n".join(find_bypass_warnings([spec], [replace(a_node("n1"), description=description)]))


def test_plan_warns_only_when_access_controls_can_be_bypassed() -> None:
    assert "without a firewall for task ports (n1)" in get_warnings(RESTRICTED, has_firewall=False)
    assert "host's network" in get_warnings(RESTRICTED, has_firewall=True, network="host", driver="docker")
    assert not get_warnings(RESTRICTED, has_firewall=False, driver="docker")
    assert not get_warnings(RESTRICTED, has_firewall=True)
    assert not get_warnings(IngressConfig(), has_firewall=False)


def test_doctor_warns_when_firewall_is_unavailable() -> None:
    assert "bypass" in str(check_task_firewall("the firewall requires root"))
    assert "bypass" not in str(check_task_firewall(""))


def test_free_ranges_exclude_gateway_and_running_containers() -> None:
    network = {
        "IPAM": {"Config": [{"Subnet": "172.17.0.0/24"}, {"Subnet": "fd00::/120", "Gateway": "fd00::1"}]},
        "Containers": {"a": {"IPv4Address": "172.17.0.3/24", "IPv6Address": "fd00::2/120"}},
    }
    expected = ["172.17.0.2-172.17.0.2", "172.17.0.4-172.17.0.254", "fd00::3-fd00::fe"]
    assert list(list_free_address_ranges(network)) == expected


def test_container_with_ipv6_has_link_local_address() -> None:
    endpoint = ContainerNetworkEndpoint(ipv6_address="fd00::2", mac_address="02:42:ac:11:00:02")
    assert endpoint.list_addresses() == ["fd00::2", "fe80::42:acff:fe11:0002"]


def test_rule_count_does_not_grow_with_ports() -> None:
    endpoints = [TaskEndpoint(protocol=Protocol.UDP, port=port, address="172.17.0.2") for port in range(1, 5001)]
    assert build_firewall_script("n1", endpoints).count("drop") == 3
