"""Tests that a task is reachable only through its published ports, by connecting to every port of a three-node cluster.

The engines of n1 and n2 use Docker's iptables rules, and the engine of n3 uses the userland proxy. All clients are in
network namespaces that the test creates.
"""

from __future__ import annotations

import json
import re
import select
import socket
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, suppress
from typing import NamedTuple

import pytest

from swarmbus.agent.drivers.docker.spec import TASK_LABEL
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.networking.ip_addresses import derive_uplink_addresses
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.runtime.host.overlay_support import missing_overlay_requirement
from tests.support.clients.task_client import fetch
from tests.support.hosts.engine_hosts import EngineHosts
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.hosts.own_network import in_network
from tests.support.third_party import docker_engine, rootfs
from tests.support.third_party.docker_engine import IMAGE, IptablesEngine
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.ci, pytest.mark.docker, pytest.mark.netns, pytest.mark.timeout(600)]

NODES, OUTSIDE = range(3), 3
SERVE = ("sh", "-c", "echo ok >/tmp/index.html; exec httpd -f -p ${PORT:-80} -h /tmp")
NATIVE = """
import contextlib, os, select, socket, threading
tcp = socket.create_server(("::", int(os.environ["PORT"])), family=socket.AF_INET6, dualstack_ipv6=True)
udp = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
udp.bind(("::", int(os.environ["PORT_53_UDP"])))
def respond(client):
    with client:
        client.recv(999)
        client.sendall(b"HTTP/1.0 200 OK\\r\\n\\r\\nok\\n")
while True:
    if udp in select.select([tcp, udp], [], [])[0]:
        with contextlib.suppress(OSError):
            udp.sendto(*udp.recvfrom(99))
    else:
        threading.Thread(target=respond, args=tcp.accept()[:1]).start()
"""
WEB_PORTS = (*range(8001, 8009), *range(8010, 8015))
UDP_PORTS, HOST_MODE_PORT, UNRELATED_PORT = (8053, 8054, 8055), 8090, 25000
DOCUMENTED = {4240, 4242, 4243, 4244, *WEB_PORTS, *UDP_PORTS, HOST_MODE_PORT, UNRELATED_PORT}
RESPONSE_TIMEOUT_S = 0.5


class Target(NamedTuple):
    protocol: str
    address: str
    port: int


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EngineHosts]:
    if reason := docker_engine.missing() or unavailable_reason() or missing_overlay_requirement() or rootfs.missing():
        pytest.skip(reason)
    hosts = EngineHosts(tmp_path_factory.mktemp("hosts"), 3)
    hosts.cables = BridgedHosts(4)
    hosts.engines[:2] = [IptablesEngine(each.directory) for each in hosts.engines[:2]]
    with hosts:
        # A node that a test restarts must not be marked down, because its tasks would be replaced instead of adopted.
        hosts.nodes[0].swarmctl("cluster", "update", "--dispatcher-heartbeat", "60s")
        for number in (*NODES, OUTSIDE):
            hosts.cables.add_address(number, f"fd77::{number + 1}", 64)
        # A neighbor can route to the private addresses of a node's tasks.
        for subnet, router in (("10.0.0.0/8", "10.77.0.2"), ("172.29.0.0/16", "10.77.0.2"), ("fd29::/64", "fd77::2")):
            run_on(hosts, OUTSIDE, "ip", "route", "add", subnet, "via", router)
        hosts.engines[1].cli("run", "-d", "--name", "unrelated.1", "-p", f"{UNRELATED_PORT}:80", IMAGE, *SERVE)
        try:
            create_services(hosts, str(rootfs.make_rootfs(tmp_path_factory.mktemp("oci") / "image")))
            yield hosts
        finally:
            remove_services(hosts)


def create_services(hosts: EngineHosts, oci_image: str) -> None:
    swarmctl = hosts.nodes[0].swarmctl

    def create(name: str, node: str, *args: str) -> None:
        common = ("--constraint", f"node.hostname=={node}", "--stop-grace-period", "1s")
        swarmctl("service", "create", "--detach", "--name", name, *common, *args)

    def publish(port: int) -> tuple[str, ...]:
        return ("--publish", f"published={port},target=80,allow=10.77.0.4/32", "--health-tcp", "80")

    for name, driver in (("shop", "overlay"), ("site", "overlay"), ("local", "bridge")):
        swarmctl("network", "create", "--driver", driver, name)
    for driver in ("overlay", "bridge"):
        swarmctl("network", "create", "--driver", driver, "--internal", f"internal-{driver}")
    native, idle = ("--driver", "process", "--", "python3", "-c", NATIVE), ("sleep", "1000000")
    create("default", "n2", *publish(8001), IMAGE, *SERVE)
    create("overlay", "n2", *publish(8002), "--network", "shop", IMAGE, *SERVE)
    create("bridged", "n2", *publish(8003), "--network", "local", IMAGE, *SERVE)
    create("proxied", "n3", *publish(8004), IMAGE, *SERVE)
    create("native", "n2", *publish(8005), "--publish", "8053:53/udp", *native)
    create("attached", "n2", *publish(8006), "--publish", "8054:53/udp", "--network", "shop", *native)
    create("oci", "n3", *publish(8007), "--driver", "oci", "--image", oci_image, "--", *SERVE)
    create("public", "n2", "--publish", "published=8008,target=80,plane=nft", IMAGE, *SERVE)
    create("loopback", "n1", "--publish", "published=8009,target=80,address=127.0.0.1", IMAGE, *SERVE)
    create("hostmode", "n1", "--publish", f"published={HOST_MODE_PORT},target=80,mode=host", IMAGE, *SERVE)
    create("inner-overlay", "n2", *publish(8010), "--network", "internal-overlay", IMAGE, *SERVE)
    create("inner-bridged", "n2", *publish(8011), "--network", "internal-bridge", IMAGE, *SERVE)
    create("inner-proxied", "n3", "--publish", "8012:80", "--network", "internal-overlay", IMAGE, *SERVE)
    create("inner-native", "n2", *publish(8013), "--publish", "8055:53/udp", "--network", "internal-overlay", *native)
    create("inner-and-outer", "n2", *publish(8014), "--network", "internal-overlay", "--network", "shop", IMAGE, *SERVE)
    create("peer", "n2", "--network", "shop", "--network", "local", IMAGE, *idle)
    create("near", "n2", IMAGE, *idle)
    create("far", "n1", "--network", "site", IMAGE, *idle)
    create("confined", "n2", "--network", "site", "--driver", "process", "--isolation", "confined", "--", *idle)
    wait_until(lambda: len(running_tasks(hosts)) == 19, lambda: swarmctl("task", "ls"), 120)
    wait_for_published_ports(hosts)


def remove_services(hosts: EngineHosts) -> None:
    if names := hosts.nodes[0].swarmctl("service", "ls", "-q").split():
        hosts.nodes[0].swarmctl("service", "rm", *names)
    containers = hosts.nodes[2].state_dir / "worker" / "oci"
    wait_until(lambda: not any(containers.iterdir()), "the OCI container is removed", 60)
    listing = ("ps", "-aq", "--filter", f"label={TASK_LABEL}")
    wait_until(lambda: not any(each.cli(*listing) for each in hosts.engines), "the tasks' containers are removed", 60)


def running_tasks(hosts: EngineHosts) -> dict[str, Task]:
    with hosts.nodes[0].client() as client:
        names = {each.id: each.name for each in client.services.list()}
        return {names[each.service_id]: each for each in client.tasks.list() if each.status.state is TaskState.RUNNING}


def run_on(hosts: EngineHosts, number: int, *command: str) -> str:
    return subprocess.run([*hosts.cables.wrapper(number), *command], capture_output=True, text=True, check=True).stdout


def find_responding(namespace: str, targets: Iterable[Target]) -> set[Target]:
    """Return the targets that accept a connection or respond to a datagram."""
    found: set[Target] = set()

    def connect() -> None:
        with ExitStack() as stack:
            poller, waiting = select.poll(), dict[int, Target]()
            for target in targets:
                is_tcp, family = target.protocol == "tcp", socket.AF_INET6 if ":" in target.address else socket.AF_INET
                sock = stack.enter_context(socket.socket(family, socket.SOCK_STREAM if is_tcp else socket.SOCK_DGRAM))
                sock.setblocking(False)
                with suppress(OSError):
                    sock.connect(target[1:])
                    if not is_tcp:
                        sock.send(b"hello")
                waiting[sock.fileno()] = target
                poller.register(sock, select.POLLOUT if is_tcp else select.POLLIN)
            while waiting and (events := poller.poll(RESPONSE_TIMEOUT_S * 1000)):
                for descriptor, event in events:
                    poller.unregister(descriptor)
                    target = waiting.pop(descriptor)
                    if not event & (select.POLLERR | select.POLLHUP):
                        found.add(target)

    in_network(namespace, connect)
    return found


def wait_for_responses(namespace: str, targets: set[Target]) -> None:
    pending = set(targets)

    def poll() -> bool:
        pending.difference_update(find_responding(namespace, pending))
        return not pending

    wait_until(poll, lambda: f"{pending} respond")


def wait_for_published_ports(hosts: EngineHosts) -> None:
    outside = hosts.cables.namespace(OUTSIDE)

    def is_served(address: str, port: int) -> bool:
        with suppress(OSError, IndexError):
            return fetch(outside, address, port) == "ok\n"
        return False

    for address in map(hosts.cables.address, NODES):
        for port in WEB_PORTS:
            wait_until(lambda target=(address, port): is_served(*target), f"{address}:{port} is served")
        wait_for_responses(outside, {Target("udp", address, port) for port in UDP_PORTS})


def list_node_ports(hosts: EngineHosts) -> set[Target]:
    """Return every port that has a listener or a DNAT rule, on each global address of its node."""
    found: set[Target] = set()
    for number in NODES:
        ports = re.findall(
            r"^(tcp|udp) +\S+ +\d+ +\d+ +\S+:(\d+) ", run_on(hosts, number, "ss", "-Hlntu"), re.MULTILINE
        )
        ports += re.findall(r"-m (tcp|udp) --dport (\d+) -j DNAT", run_on(hosts, number, "iptables-save", "-t", "nat"))
        addresses = re.findall(r"inet6? ([^/]+)", run_on(hosts, number, "ip", "-o", "addr", "show", "scope", "global"))
        found |= {Target(protocol, address, int(port)) for protocol, port in ports for address in addresses}
    return found


def list_task_addresses(hosts: EngineHosts, *services: str) -> set[Target]:
    """Return the target port on the own addresses of some tasks on n2."""
    addresses: list[str] = []
    for task in map(running_tasks(hosts).__getitem__, services):
        addresses += [address for each in task.networks for address in each.addresses]
        if not task.networks:
            own = json.loads(hosts.engines[1].cli("inspect", task.status.container_id))[0]["NetworkSettings"]
            addresses += [own["Networks"]["bridge"][key] for key in ("IPAddress", "GlobalIPv6Address")]
    return {Target("tcp", address, 80) for address in addresses}


def find_undocumented(hosts: EngineHosts, client: str = "outside") -> set[Target]:
    targets = list_node_ports(hosts)
    if client != "far":  # The same private addresses belong to other containers on its node.
        targets |= list_task_addresses(hosts, "default", "overlay", "bridged", "attached")
        targets |= list_task_addresses(hosts, "inner-overlay", "inner-bridged", "inner-native")
    return {each for each in find_responding(get_namespace(hosts, client), targets) if each.port not in DOCUMENTED}


def get_namespace(hosts: EngineHosts, client: str) -> str:
    if client == "outside":
        return hosts.cables.namespace(OUTSIDE)
    task = running_tasks(hosts)[client]
    return f"/proc/{task.status.pid}/ns/net" if task.status.container_id else f"swarmbus-task-{task.id}"


def get_firewall_table(hosts: EngineHosts, number: int) -> str:
    return f"swarmbus_{hosts.nodes[number].status().node_id}_tasks"


@pytest.mark.parametrize("client", ["outside", "near", "far", "confined"])
def test_only_documented_ports_respond(hosts: EngineHosts, client: str) -> None:
    wait_for_responses(
        get_namespace(hosts, client), {Target("tcp", hosts.cables.address(each), 4240) for each in NODES}
    )
    assert find_undocumented(hosts, client) == set()


def test_default_bridge_is_filtered_without_bridge_netfilter(hosts: EngineHosts) -> None:
    settings = [f"net.bridge.bridge-nf-call-{name}" for name in ("iptables", "ip6tables")]
    run_on(hosts, 1, "sysctl", *(f"{each}=0" for each in settings))
    try:
        assert find_undocumented(hosts, "near") == set()
    finally:
        run_on(hosts, 1, "sysctl", *(f"{each}=1" for each in settings))


def test_granted_paths_and_unrelated_containers_stay_open(hosts: EngineHosts) -> None:
    direct = {Target("tcp", "10.77.0.1", HOST_MODE_PORT), Target("tcp", "10.77.0.2", UNRELATED_PORT)}
    wait_for_responses(get_namespace(hosts, "outside"), direct)
    wait_for_responses(get_namespace(hosts, "peer"), list_task_addresses(hosts, "overlay", "bridged", "attached"))
    unrelated = hosts.engines[1].cli("inspect", "-f", "{{.NetworkSettings.Networks.bridge.IPAddress}}", "unrelated.1")
    wait_for_responses(get_namespace(hosts, "near"), {Target("tcp", unrelated, 80)})
    wait_for_responses(hosts.cables.namespace(0), {Target("tcp", "127.0.0.1", 8009)})


@pytest.mark.parametrize("name", ["inner-overlay", "inner-bridged", "inner-native"])
def test_task_with_published_port_cannot_leave_internal_network(hosts: EngineHosts, name: str) -> None:
    assert running_tasks(hosts)[name].status.ports[0].address
    targets = {Target("tcp", "10.77.0.1", 4240)}
    if name == "inner-native":
        targets.add(Target("tcp", derive_uplink_addresses(NodeId(hosts.nodes[1].status().node_id))[0], WEB_PORTS[0]))
    assert not find_responding(get_namespace(hosts, name), targets)


def test_unencrypted_mesh_opens_only_unrestricted_ports(hosts: EngineHosts) -> None:
    tasks = running_tasks(hosts)
    unrestricted = {tasks["public"].status.ports[0].port, tasks["native"].status.ports[1].port}
    hosts.nodes[0].swarmctl("cluster", "update", "--ingress-encrypted", "false")
    try:
        wait_until(
            lambda: {each.port for each in find_undocumented(hosts)} == unrestricted,
            lambda: f"only {unrestricted} are open",
        )
        wait_for_published_ports(hosts)
    finally:
        hosts.nodes[0].swarmctl("cluster", "update", "--ingress-encrypted", "true")
    wait_until(lambda: not find_undocumented(hosts), "the ports close")


def test_adding_control_ends_direct_udp_flow_and_keeps_port_order(hosts: EngineHosts) -> None:
    swarmctl, task = hosts.nodes[0].swarmctl, running_tasks(hosts)["native"]
    opened: list[socket.socket] = []
    in_network(get_namespace(hosts, "outside"), lambda: opened.append(socket.socket(type=socket.SOCK_DGRAM)))

    def is_echoed() -> bool:
        flow.sendto(b"hello", ("10.77.0.2", task.status.ports[1].port))
        return bool(select.select([flow], [], [], RESPONSE_TIMEOUT_S)[0] and flow.recv(99))

    with opened[0] as flow:
        swarmctl("cluster", "update", "--ingress-encrypted", "false")
        try:
            wait_until(is_echoed, "the unrestricted port responds")
            for port in ("published=8053,target=53,protocol=udp", "published=8005,target=80"):
                swarmctl("service", "update", "--detach", "--publish-add", f"{port},allow=10.77.0.4/32", "native")
            wait_until(lambda: not is_echoed(), "the flow is blocked")
        finally:
            swarmctl("cluster", "update", "--ingress-encrypted", "true")
    with hosts.nodes[0].client() as client:
        assert [port.target_port for port in client.services.get("native").spec.endpoint.ports] == [80, 53]
    wait_until(lambda: not find_undocumented(hosts), "the ports close")


def test_restarted_container_of_finished_task_is_killed(hosts: EngineHosts) -> None:
    task, docker = running_tasks(hosts)["near"], hosts.engines[1].cli
    docker("kill", task.status.container_id)
    wait_until(lambda: running_tasks(hosts).get("near", task).id != task.id, "the task is replaced", 60)
    docker("start", task.status.container_id)
    state = ("inspect", "-f", "{{.State.Status}}", task.status.container_id)
    wait_until(lambda: docker(*state) == "exited", "the container is killed", 60)


def test_rules_outlive_node_and_cover_adopted_tasks(hosts: EngineHosts) -> None:
    node, table, outside = hosts.nodes[2], get_firewall_table(hosts, 2), get_namespace(hosts, "outside")
    tasks = running_tasks(hosts)
    targets = {Target("tcp", "10.77.0.3", tasks[name].status.ports[0].port) for name in ("proxied", "oci")}
    assert targets <= list_node_ports(hosts)
    node.stop()
    try:
        assert not find_responding(outside, targets)
        # Leave the tasks as a release without the firewall does.
        run_on(hosts, 2, "nft", "delete", "table", "inet", table)
        (node.state_dir / "worker" / "firewall.json").unlink()
        wait_for_responses(outside, targets)
    finally:
        node.start()
    wait_until(lambda: not find_responding(outside, targets), "the adopted tasks are protected")
    wait_for_published_ports(hosts)


def test_rules_are_restored_after_flush(hosts: EngineHosts) -> None:
    run_on(hosts, 1, "nft", "flush", "ruleset")
    for client in ("outside", "near", "confined"):
        wait_until(lambda client=client: not find_undocumented(hosts, client), f"{client} is blocked again")


def test_rules_are_deleted_with_last_task(hosts: EngineHosts) -> None:
    remove_services(hosts)
    wait_until(
        lambda: not any("_tasks" in run_on(hosts, each, "nft", "list", "tables") for each in NODES),
        "no table is left",
        60,
    )
