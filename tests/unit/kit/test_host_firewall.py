"""Tests which of a service's ports the nodes' firewall reports block, and how that is described."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.client.build import service_spec
from swarmbus.kit.model.firewall.blocked_ports import NodeFirewalls
from swarmbus.kit.model.firewall.iptables import parse_iptables
from swarmbus.kit.model.firewall.report import build_firewall_report, find_firewall_block, format_open_command
from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.objects import Endpoint, EngineDescription, Node, NodeDescription, NodeStatus, Service
from swarmbus.kit.model.published_addresses import (
    describe_address,
    is_public_host,
    list_published_addresses,
    with_blocked_ports,
)
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import NodeState, Protocol
from swarmbus.kit.model.typed_data.node_reports import HOST_FIREWALL

UFW = ("HostFirewall/4/tcp/closed/1-21,23-442,444-5431/ufw allow", "HostFirewall/4/tcp/limited/5432-5432/ufw allow")
FIREWALLD = """*filter
:INPUT ACCEPT [0:0]
:IN_allow-host-ipv6_allow - [0:0]
:IN_public - [0:0]
:IN_public_allow - [0:0]
:IN_public_pre - [0:0]
:IN_trusted_allow - [0:0]
-A INPUT -m conntrack --ctstate RELATED,ESTABLISHED,DNAT -j ACCEPT
-A INPUT -j IN_allow-host-ipv6_allow
-A INPUT -i docker0 -g IN_trusted_allow
-A INPUT -j IN_public
-A IN_public -j IN_public_pre
-A IN_public -p tcp -m tcp --dport 9000 -j DROP
-A IN_public -j IN_public_allow
-A IN_public -j REJECT --reject-with icmp-port-unreachable
-A IN_trusted_allow -j ACCEPT
COMMIT
"""


def node(number: int, *plugins: str, address: str = "", state: NodeState = NodeState.READY) -> Node:
    description = NodeDescription(hostname=f"n{number}", engine=EngineDescription(plugins=plugins))
    status = NodeStatus(state=state, addr=address or f"10.0.0.{number}")
    return Node(id=NodeId(f"id{number}"), description=description, status=status)


def publish(*ports: str, driver: str = "process") -> ServiceSpec:
    spec = service_spec("web", command=["true"], ports=ports)
    return replace(spec, task=replace(spec.task, driver=driver))


def describe(spec: ServiceSpec, *nodes: Node) -> list[str]:
    return [each.text for each in NodeFirewalls(nodes).find_blocked_ports(spec)]


@pytest.mark.parametrize(
    ("port", "expected"),
    [
        ("80:80", "the firewall of node n1 blocks port 80/tcp"),
        ("442:2 440:4 441:1 443:3", "the firewall of node n1 blocks ports 440-442/tcp"),
        ("5432:5432", "the firewall of node n1 allows port 5432/tcp only from some sources or interfaces"),
        ("published=443,target=80,host=a.example.org,tls=auto", "the firewall of node n1 blocks port 80/tcp"),
        ("published=80,target=80,address=10.0.0.1", "the firewall of node n1 blocks port 80/tcp"),
        ("published=80,target=80,mode=host", "the firewall of node n1 blocks port 80/tcp"),
        ("443:80", ""),
        ("80:80/udp", ""),
        ("published=80,target=80,address=127.0.0.1", ""),
        ("published=80,target=80,address=10.0.0.2", ""),
        ("published=80,target=80,address=192.0.2.1", ""),
        ("published=80,target=80,node=node.hostname==n2", ""),
    ],
)
def test_port_is_blocked_only_on_nodes_that_serve_it(port: str, expected: str) -> None:
    others = (
        node(2),
        node(3, *UFW, state=NodeState.DOWN),
        node(4, *UFW, address="127.0.0.1"),
        node(5, *UFW, address="fd::5"),
    )
    assert describe(publish(*port.split()), node(1, *UFW), *others) == [expected] * bool(expected)


def test_container_in_host_mode_bypasses_firewall_only_with_dockers_dnat() -> None:
    spec = publish("published=80,target=80,mode=host", driver="docker")
    assert describe(spec, node(1, *UFW))
    assert not describe(spec, node(1, "HostFirewall/4/docker-nat", *UFW))
    assert describe(publish("80:80", driver="docker"), node(1, "HostFirewall/4/docker-nat", *UFW))


def test_port_is_deliberately_limited_only_when_rule_names_it() -> None:
    rules = "*filter\n:INPUT DROP [0:0]\n-A INPUT {} -j ACCEPT\nCOMMIT\n"
    for rule, expected in (
        ("-s 10.0.0.2/32", False),
        ("-i tailscale0", False),
        ("-s 10.0.0.2/32 -p tcp -m tcp --dport 80", True),
    ):
        report = build_firewall_report(parse_iptables(rules.format(rule), "iptables", 4), "eth0", ())
        block = find_firewall_block(report, 80, Protocol.TCP)
        assert (block.is_limited, block.is_deliberate) == (True, expected), rule


@pytest.mark.parametrize(("edge", "problem"), [((), ""), (UFW, "the firewall of nodes n1, n2 blocks port 80/tcp")])
def test_site_name_is_available_while_one_node_admits_port(edge: tuple[str, ...], problem: str) -> None:
    spec, nodes = publish("published=80,target=80,host=shop.test"), [node(1, *edge), node(2, *UFW)]
    service = Service(id=ServiceId("s"), spec=spec, endpoint=Endpoint(ports=spec.endpoint.ports))
    (blocked,) = NodeFirewalls(nodes).find_blocked_ports(spec)
    (address,) = list_published_addresses(service, nodes)
    assert (blocked.is_served_elsewhere, with_blocked_ports(address, [blocked], nodes).problem) == (
        not problem,
        problem,
    )


def test_many_nodes_share_one_description() -> None:
    nodes = [node(number, *UFW) for number in range(1, 10)]
    assert describe(publish("80:80"), *nodes) == ["the firewall of nodes n1, n2, n3, and 6 more blocks port 80/tcp"]


@pytest.mark.parametrize("tool", ["ufw allow; reboot", "nft inet $(id) input", "rm -rf x", "iptables filter INPUT\n"])
def test_node_cannot_put_other_commands_into_remedy(tool: str) -> None:
    assert (
        find_firewall_block(HOST_FIREWALL.decode([f"HostFirewall/4/tcp/closed/1-99/{tool}"]), 80, Protocol.TCP) is None
    )


@pytest.mark.parametrize(
    ("port", "option"),
    [(80, "--add-port=80/tcp"), (9000, "--add-rich-rule='rule priority=-32768 port port=9000 protocol=tcp accept'")],
)
def test_firewalld_command_names_zone_of_interface(port: int, option: str) -> None:
    report = build_firewall_report(parse_iptables(FIREWALLD, "iptables", 4), "eth0", ())
    block = find_firewall_block(report, port, Protocol.TCP)
    assert block is not None
    command = format_open_command(block.tools, Protocol.TCP, port)
    assert command == f"firewall-cmd --zone=public {option} && firewall-cmd --permanent --zone=public {option}"


@pytest.mark.parametrize(
    ("public_hosts", "expected"),
    [
        ({}, "It is available at http://10.0.0.1"),
        ({"id2": "b.test"}, "It is published at http://b.test, but the firewall of node n2 blocks port 80/tcp"),
        ({"id1": "2001:db8::1"}, "It is available at http://[2001:db8::1]"),
    ],
)
def test_address_is_available_only_on_node_that_admits_port(public_hosts: dict[NodeId, str], expected: str) -> None:
    spec, nodes = publish("80:80"), [node(1), node(2, *UFW)]
    service = Service(id=ServiceId("s"), spec=spec, endpoint=Endpoint(ports=spec.endpoint.ports))
    (address,) = list_published_addresses(service, nodes, public_hosts)
    blocked = NodeFirewalls(nodes).find_blocked_ports(spec)
    assert describe_address(with_blocked_ports(address, blocked, nodes), "It", is_ready=True) == expected


@pytest.mark.parametrize("host", ["", "localhost", "127.0.0.1", "::1", "a b", "a.test\r\nCookie: x", "fe80::1%eth0"])
def test_tunnel_end_or_malformed_host_is_not_public(host: str) -> None:
    assert not is_public_host(host)
