"""Tests a cluster over a WireGuard VPN with an MTU of 1280, whose worker is behind NAT.

The manager, the worker, and the worker's router are network namespaces that the test creates.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.runtime.host.overlay_support import missing_overlay_requirement
from swarmbus.kit.runtime.host.system_commands import find_command_path
from swarmbus.overlay.shell.task_namespaces import namespace_name
from swarmbus.overlay.shell.wireguard import UserspaceTunnel
from tests.support.clients.task_client import fetch
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.hosts.own_network import in_network
from tests.support.nodes.swarm import SUPERVISOR, Swarm, SwarmNode
from tests.support.waiting import scaled, wait_until

pytestmark = [pytest.mark.netns, pytest.mark.timeout(600)]

MANAGER, WORKER, ROUTER = range(3)
VPN_ADDRESSES, VPN_PORT, MTU = ("100.99.0.1", "100.99.0.2"), 51820, 1280
BODY = "0123456789" * 200_000
SERVER = """
import os, socket, threading
tcp = socket.create_server(("", int(os.environ.get("PORT", 80))))
udp = socket.socket(type=socket.SOCK_DGRAM)
udp.bind(("", int(os.environ.get("PORT_53_UDP", 53))))
def echo():
    while True:
        udp.sendto(*udp.recvfrom(65535))
def respond(client):
    with client:
        if client.recv(999):
            client.sendall(b"HTTP/1.0 200 OK\\r\\n\\r\\n" + b"0123456789" * 200_000)
threading.Thread(target=echo).start()
while True:
    threading.Thread(target=respond, args=tcp.accept()[:1]).start()
"""


class Cluster(NamedTuple):
    cables: BridgedHosts
    nodes: list[SwarmNode]

    def find_task(self, service: str) -> Task:
        with self.nodes[MANAGER].client() as client:
            return next(each for each in client.services.tasks(service) if each.status.state is TaskState.RUNNING)

    def count_fragments(self) -> int:
        """Return the number of IPv4 fragments that both hosts have sent."""
        tables = (run_on(self.cables, each, "cat /proc/net/snmp").splitlines() for each in (MANAGER, WORKER))
        return sum(int(values.split()[names.split().index("FragCreates")]) for names, values, *_ in tables)


def run_on(cables: BridgedHosts, number: int, script: str) -> str:
    return subprocess.run(
        [*cables.wrapper(number), "sh", "-ec", script], capture_output=True, text=True, check=True
    ).stdout


def put_worker_behind_nat(cables: BridgedHosts) -> None:
    run_on(
        cables,
        ROUTER,
        "ip address add 192.168.50.1/24 dev eth0; sysctl -w net.ipv4.ip_forward=1; nft 'add table nat; "
        "add chain nat out { type nat hook postrouting priority srcnat; }; add rule nat out ip saddr 192.168.50.2 masquerade'",
    )
    run_on(cables, WORKER, "ip -4 address flush dev eth0; ip address add 192.168.50.2/24 dev eth0")
    run_on(cables, WORKER, "ip route add 10.77.0.0/24 via 192.168.50.1")


def start_vpn(cables: BridgedHosts, cleanup: ExitStack) -> None:
    keys = [X25519PrivateKey.generate() for _ in VPN_ADDRESSES]
    for number, address in enumerate(VPN_ADDRESSES):
        device, other = f"vpn{os.getpid()}-{number}", 1 - number
        command = [*cables.wrapper(number), str(find_command_path("wireguard-go")), "-f", device]
        process = cleanup.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))
        cleanup.callback(process.terminate)
        path = Path("/var/run/wireguard", f"{device}.sock")
        wait_until(path.exists, "wireguard-go listens")
        tunnel, peer = UserspaceTunnel(path), keys[other].public_key().public_bytes_raw()
        run_on(cables, number, f"ip address add {address}/24 dev {device}; ip link set {device} mtu {MTU} up")
        tunnel.configure(keys[number].private_bytes_raw(), VPN_PORT)
        tunnel.add(
            {peer: (cables.address(MANAGER), VPN_PORT)} if number == WORKER else {}, {VPN_ADDRESSES[other]: peer}
        )


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    if reason := unavailable_reason() or missing_overlay_requirement():
        pytest.skip(reason)
    if find_command_path("wireguard-go") is None:
        pytest.skip("needs wireguard-go")
    with BridgedHosts(3) as cables, ExitStack() as cleanup:
        put_worker_behind_nat(cables)
        start_vpn(cables, cleanup)
        swarm, nodes = cleanup.enter_context(Swarm(tmp_path_factory.mktemp("vpn"))), list[SwarmNode]()
        for number, address in enumerate(VPN_ADDRESSES):
            options = ["--advertise-remote-api", f"{address}:4242"]
            if nodes:
                options += ["--join-addr", f"{VPN_ADDRESSES[MANAGER]}:4242", "--join-token", swarm.token("worker")]
            node = swarm.node(f"n{number + 1}", *options)
            node.remote_api, node.wrapper = "0.0.0.0:4242", ("nsenter", f"--net=/run/netns/{cables.namespace(number)}")
            nodes.append(node.start())
        swarmctl = nodes[MANAGER].swarmctl
        swarmctl("network", "create", "--driver", "overlay", "shop")
        for name, node_name, options in (
            ("plain", "n2", ["-p", "8001:80", "-p", "8051:53/udp"]),
            ("attached", "n2", ["-p", "8002:80", "-p", "8052:53/udp", "--network", "shop"]),
            ("peer", "n1", ["--network", "shop"]),
        ):
            options += ["--constraint", f"node.hostname=={node_name}", "--driver", "process", "--stable", "0s"]
            swarmctl("service", "create", "--name", name, *options, "--", sys.executable, "-c", SERVER)
        yield Cluster(cables, nodes)


def is_echoed(namespace: str, address: str, port: int, size: int) -> bool:
    received: list[bytes] = []

    def send() -> None:
        with socket.socket(type=socket.SOCK_DGRAM) as client, suppress(OSError):
            client.settimeout(scaled(1))
            client.sendto(bytes(size), (address, port))
            received.append(client.recv(65535))

    in_network(namespace, send)
    return received == [bytes(size)]


def check_large_transfers(cluster: Cluster, namespace: str, address: str, tcp_port: int, udp_port: int) -> None:
    wait_until(lambda: is_echoed(namespace, address, udp_port, 10), "the task is reachable", 60)
    before = cluster.count_fragments()
    assert fetch(namespace, address, tcp_port) == BODY
    assert cluster.count_fragments() == before, "TCP segments fit into the VPN's packets"
    for size in (1200, 1252, 1400, 8000):
        wait_until(lambda size=size: is_echoed(namespace, address, udp_port, size), f"{size} bytes are echoed", 10)


@pytest.mark.parametrize("ports", [(8001, 8051), (8002, 8052)], ids=["plain", "attached"])
def test_published_port_carries_large_packets_to_node_behind_nat(cluster: Cluster, ports: tuple[int, int]) -> None:
    check_large_transfers(cluster, cluster.cables.namespace(ROUTER), cluster.cables.address(MANAGER), *ports)


def test_doctor_reports_no_problem_with_packet_sizes(cluster: Cluster) -> None:
    node = cluster.nodes[MANAGER]
    command = [*node.wrapper, *SUPERVISOR, "doctor", "--state-dir", str(node.state_dir)]
    output = subprocess.run(command, capture_output=True, text=True, check=False).stdout
    assert f"{VPN_ADDRESSES[WORKER]} receives packets of {MTU} bytes" in output, output


@pytest.mark.parametrize("encryption", ["on", "off"])
def test_overlay_network_carries_large_packets_in_both_directions(cluster: Cluster, encryption: str) -> None:
    cluster.nodes[MANAGER].swarmctl("cluster", "update", "--overlay-encryption", encryption)
    tasks = [cluster.find_task(each) for each in ("peer", "attached")]
    for source, target in (tasks, reversed(tasks)):
        address = target.networks[0].addresses[0].partition("/")[0]
        check_large_transfers(cluster, namespace_name(source.id), address, 80, 53)
