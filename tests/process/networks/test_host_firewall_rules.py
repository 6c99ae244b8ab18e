"""Compares the report about a host's firewall with real connections, and runs the commands that open the ports.

The host and its client are network namespaces that each test creates.
"""

from __future__ import annotations

import asyncio
import select
import socket
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.kit.model.firewall.report import (
    find_container_block,
    find_firewall_block,
    find_redirect_block,
    format_open_command,
)
from swarmbus.kit.model.states import Protocol
from swarmbus.kit.model.typed_data.node_reports import HOST_FIREWALL
from swarmbus.kit.model.typed_data.report_types import FirewallReport
from swarmbus.kit.runtime.host.host_firewall import read_firewall_report, read_rules_generation
from tests.support.hosts.firewalled_host import HostShell, find_missing_requirement
from tests.support.hosts.netns import BridgedHosts
from tests.support.hosts.own_network import in_network
from tests.support.waiting import scaled

pytestmark = [pytest.mark.netns, pytest.mark.timeout(300)]

Target = tuple[int, Protocol, int]
"""An IP version, a protocol, and a port."""
PORTS = (22, 80, 443, 5432, 6000, 6005, 6010, 6011, 8080, 9000)
TARGETS = {
    (version, protocol, port) for version in (4, 6) for protocol in (Protocol.TCP, Protocol.UDP) for port in PORTS
}
ADDRESSES = {4: "10.77.0.1", 6: "fd77::1"}


class Host:
    def __init__(self, cables: BridgedHosts, directory: Path) -> None:
        self._cables = cables
        self.run = HostShell(cables.wrapper(0), directory).run

    def read_report(self) -> FirewallReport:
        found: list[str] = []
        in_network(self._cables.namespace(0), lambda: found.extend(asyncio.run(read_firewall_report())))
        return HOST_FIREWALL.decode(found)

    def read_generation(self) -> int | None:
        found: list[int | None] = []
        in_network(self._cables.namespace(0), lambda: found.append(read_rules_generation()))
        return found[0]

    def find_reachable(self, expected: set[Target]) -> set[Target]:
        """Return the targets that the client's packets reach. Wait longer only for the expected ones."""
        listeners: dict[socket.socket, Target] = {}
        with ExitStack() as sockets:

            def open_socket(version: int, protocol: Protocol) -> socket.socket:
                kind = socket.SOCK_STREAM if protocol is Protocol.TCP else socket.SOCK_DGRAM
                family = socket.AF_INET if version == 4 else socket.AF_INET6
                return sockets.enter_context(socket.socket(family, kind | socket.SOCK_NONBLOCK))

            def listen() -> None:
                for version, protocol, port in TARGETS:
                    listeners[listener := open_socket(version, protocol)] = version, protocol, port
                    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                    listener.bind((ADDRESSES[version], port))
                    if protocol is Protocol.TCP:
                        listener.listen()

            def connect() -> None:
                for version, protocol, port in TARGETS:
                    with suppress(BlockingIOError):
                        (client := open_socket(version, protocol)).connect((ADDRESSES[version], port))
                        client.send(b"hello")

            in_network(self._cables.namespace(0), listen)
            in_network(self._cables.namespace(1), connect)
            reached: set[Target] = set()
            while ready := select.select(list(listeners), [], [], scaled(5) if expected - reached else 0.3)[0]:
                reached.update(listeners.pop(each) for each in ready)
        return reached


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    if reason := find_missing_requirement():
        pytest.skip(reason)
    with BridgedHosts(2) as cables:
        for number in range(2):
            cables.add_address(number, f"fd77::{number + 1}", 64)
        yield Host(cables, tmp_path)


UFW = """
printf '[Site]\ntitle=Site\ndescription=Site\nports=80,443/tcp\n' >/etc/ufw/applications.d/site
ufw limit 22/tcp; ufw allow Site; ufw allow 6000:6010/udp; ufw deny 9000; ufw deny from 192.0.2.7
ufw allow from 192.0.2.0/24 to any port 5432 proto tcp; ufw allow in on wg0 to any port 6011 proto tcp
ufw allow in on eth0 to any port 6005 proto tcp; ufw --force enable
"""
NFTABLES = """nft -f - <<'END'
table inet filter {
  set web { type inet_service; flags interval; elements = { 80, 443 comment "https" }; }
  set office { type ipv4_addr; flags interval; elements = { 192.0.2.0/24 }; }
  map actions { type inet_proto . inet_service : verdict; elements = { udp . 8080 : accept, tcp . 9000 : drop }; }
  chain input {
    type filter hook input priority 0; policy drop;
    ct state vmap { established : accept, related : accept, invalid : drop }
    iif lo accept
    iifname "docker*" accept
    meta l4proto ipv6-icmp accept
    ip protocol icmp accept
    ip saddr @office tcp dport 5432 accept
    iifname vmap { "eth0" : jump public, "wg0" : goto private }
    log prefix "dropped" counter
  }
  chain public {
    tcp dport @web counter accept
    tcp dport 22 ct state new limit rate 100/second accept
    udp dport 6005 return
    udp dport 6000-6010 accept
    meta l4proto . th dport vmap @actions
    meta nfproto ipv6 tcp dport > 8080 accept
  }
  chain private { tcp dport 6011 accept; }
}
table ip early { chain raw { type filter hook prerouting priority -300; tcp dport { 443, 8080 } drop; }; }
END"""
IPTABLES = """
for command in iptables-BACKEND ip6tables-BACKEND; do
  $command -N services
  $command -A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
  $command -A INPUT -i lo -j ACCEPT
  $command -A INPUT -p ipv6-icmp -j ACCEPT
  $command -A INPUT -p tcp ! --syn -j ACCEPT
  $command -A INPUT ! -i docker+ -m comment --comment '-j ACCEPT "all"' -j services
  $command -A INPUT -j LOG
  $command -A INPUT -j REJECT
  $command -A services -p tcp -m multiport --dports 22,80,6000:6010 -m state --state NEW -j ACCEPT
  $command -A services -p udp ! --dport 1:8080 -j ACCEPT
  $command -A services -i wg+ -p tcp --dport 6011 -j ACCEPT
  $command -t raw -A PREROUTING -p tcp --dport 6005 -j DROP
done
iptables-BACKEND -A services -s 192.0.2.0/24 -p tcp --dport 5432 -j ACCEPT
"""
RULES = {
    "ufw": UFW,
    "nftables": NFTABLES,
    "iptables-nft": IPTABLES.replace("BACKEND", "nft"),
    "iptables-legacy": IPTABLES.replace("BACKEND", "legacy"),
}


@pytest.mark.parametrize("name", RULES)
def test_report_matches_real_connections_and_its_commands_open_ports(host: Host, name: str) -> None:
    host.run(RULES[name])
    report = host.read_report()
    blocks = {each: block for each in TARGETS if (block := find_firewall_block(report, each[2], each[1], each[0]))}
    admitted = TARGETS - blocks.keys()
    assert host.find_reachable(admitted) == admitted
    limited = {each for each, block in blocks.items() if block.is_limited}
    assert limited == {(4, Protocol.TCP, 5432), (4, Protocol.TCP, 6011), (6, Protocol.TCP, 6011)}
    assert host.read_report() == report, "traffic doesn't change the report"

    chosen = {each for each in blocks if each[2] in {8080, 9000} or each[1:] == (Protocol.TCP, 6005)}
    commands = {format_open_command(blocks[each].tools, *each[1:]) for each in chosen}
    if name == "ufw":
        assert {"ufw allow 8080/tcp", "ufw prepend allow 9000/udp"} < commands
    host.run("\n".join(commands))
    assert host.find_reachable(admitted | chosen) == admitted | chosen
    report = host.read_report()
    assert {each for each in TARGETS if not find_firewall_block(report, each[2], each[1], each[0])} == admitted | chosen


@pytest.mark.parametrize(
    "script",
    [
        "true",
        "nft 'add table ip t; add chain ip t c { type filter hook input priority 0; policy drop; }; add table ip t { flags dormant; }'",
        "iptables-nft -P INPUT DROP; iptables-nft -A INPUT -m ttl --ttl-gt 5 -j ACCEPT",
        "iptables-legacy -A INPUT -m mark --mark 7 -j DROP; iptables-legacy -A INPUT -s 192.0.2.7 -j DROP",
        "nft 'add table ip t; add chain ip t c { type filter hook input priority 0; policy drop; }; add rule ip t c meta length > 9 accept'",
        "iptables-nft -P INPUT DROP; iptables-nft -A INPUT -m addrtype --dst-type LOCAL -j ACCEPT; nft insert rule ip filter INPUT ct state invalid drop",
    ],
    ids=["none", "dormant", "unknown-accept", "unknown-drop", "unknown-nft", "mixed"],
)
def test_report_is_empty_when_rules_may_admit_every_port(host: Host, script: str) -> None:
    host.run(script)
    assert host.read_report() == FirewallReport()
    assert host.find_reachable(TARGETS) == TARGETS


@pytest.mark.parametrize("name", RULES)
def test_command_opens_port_that_is_redirected_to_task_port(host: Host, name: str) -> None:
    """The test's listener on port 9000 stands for a task, because the rules block it like the task ports."""
    host.run(RULES[name])
    host.run("nft 'add table ip n; add chain ip n c { type nat hook prerouting priority -110; }'")
    host.run(f"nft add rule ip n c tcp dport 80 dnat to {ADDRESSES[4]}:9000")
    task = (4, Protocol.TCP, 9000)
    assert task not in host.find_reachable(set())
    block = find_redirect_block(host.read_report(), 80, Protocol.TCP, 4)
    assert block is not None
    host.run(format_open_command(block.tools, Protocol.TCP, 80))
    assert task in host.find_reachable({task})
    assert find_redirect_block(host.read_report(), 80, Protocol.TCP, 4) is None


def test_generation_changes_only_with_rules(host: Host) -> None:
    first = host.read_generation()
    assert first is not None
    host.read_report()
    assert host.read_generation() == first
    host.run("iptables-nft -P INPUT DROP")
    assert host.read_generation() not in {first, None}
    host.run("iptables-legacy -P INPUT DROP")
    assert host.read_generation() is None


def test_dockers_dnat_bypasses_input_chain_but_not_forward_chain(host: Host) -> None:
    host.run("iptables-nft -P INPUT DROP")
    assert find_container_block(host.read_report(), 80, Protocol.TCP, 4) is not None, "Docker's proxy is a listener"
    host.run("iptables-nft -t nat -N DOCKER; iptables-nft -N DOCKER; iptables-nft -P FORWARD DROP")
    report = host.read_report()
    assert find_container_block(report, 80, Protocol.TCP, 4) is None
    host.run(
        "iptables-nft -t nat -A DOCKER -p tcp --dport 80 -j DNAT --to 172.17.0.2; iptables-nft -A DOCKER -j ACCEPT"
    )
    assert host.read_report() == report, "containers don't change the report"
    host.run("nft 'add table inet t; add chain inet t c { type filter hook forward priority 0; policy drop; }'")
    block = find_container_block(host.read_report(), 80, Protocol.TCP, 4)
    assert block is not None
    host.run(format_open_command(block.tools, Protocol.TCP, 80))
    assert host.read_report() == replace(report, blocking_chains=("inet t c",)), "outbound packets are still dropped"
