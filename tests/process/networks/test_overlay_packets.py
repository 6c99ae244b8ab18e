"""Tests overlay network packet flow without an engine, using real kernel rules, routes, and tunnels on two simulated
hosts.

Requires root.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import select
import shutil
import socket
import subprocess
import threading
import time
from collections.abc import Iterator

import pytest
from msgspec.structs import replace

from swarmbus.kit.messages.overlay import NAMESPACE_ADDRESS_RANGE
from swarmbus.kit.model.ids import NetworkId
from swarmbus.overlay.shell import conntrack, task_namespaces
from tests.support.hosts.overlay_hosts import Machine, Machines, missing, network, opened, task_id
from tests.support.hosts.own_network import in_network
from tests.support.waiting import scaled

TIMEOUT_S = scaled(20)
pytestmark = [pytest.mark.netns, pytest.mark.timeout(24 * TIMEOUT_S)]
BLOCKED_TIMEOUT_S = 0.5
"""How long to wait before concluding that a packet was blocked."""
CHALLENGE_INTERVAL_S = 1.0
"""Longer than the minimum interval at which Linux responds to unexpected segments on a connection."""
BULK_BYTES = 1 << 20
LINK_MTU_BYTES = 1400


class OverlaySetup:
    """Two hosts with tasks on overlay networks.

    ``web`` and ``near`` are on the first host. ``far`` is on the second, whose link has a smaller MTU. ``isolated`` is
    on a separate, internal network. ``alone`` is on the first host and has no engine.
    """

    def __init__(self, machines: Machines) -> None:
        self.machines = machines
        self.web = machines.add_task("web", 0, {0: ("10.0.1.10", "fd05:1::10")})
        self.near = machines.add_task("near", 0, {0: ("10.0.1.11", "fd05:1::11")}, forwarded_ports={2004: 80})
        self.far = machines.add_task("far", 1, {0: ("10.0.1.12", "fd05:1::12")}, forwarded_ports={2000: 80})
        self.alone = machines.add_task("alone", 0, {0: ("10.0.1.13", "fd05:1::13")}, has_engine=False)
        self.isolated = machines.add_task("stranger", 0, {1: ("10.0.2.10",)})
        self.lone = machines.add_task(
            "lone", 1, {1: ("10.0.2.11",)}, has_engine=False, forwarded_ports={2001: 80, 2002: 81}
        )
        for name, host in (("web", "2"), ("near", "3"), ("far", "4")):
            machines.serve(f"{name}-service", (f"10.0.1.{host}", f"fd05:1::{host}"), name)
        machines.serve("none", ("10.0.1.5", "fd05:1::5"))
        self.is_unusable = False
        """Whether a test has left this setup unusable for other tests."""
        self._open: list[socket.socket] = []
        self.serve(self.lone, "10.0.2.11")
        for namespace, host in ((self.web, "10"), (self.near, "11"), (self.far, "12"), (self.alone, "13")):
            for address in (f"10.0.1.{host}", f"fd05:1::{host}"):
                self.serve(namespace, address)

    def serve(self, namespace: str, address: str) -> None:
        """Respond to connections and datagrams with the server's own address.

        A connection's first byte selects a bulk response or an echo instead.
        """
        streams = opened(namespace, socket.SOCK_STREAM, address, 80)
        streams.listen()
        datagrams = opened(namespace, socket.SOCK_DGRAM, address, 80)
        self._open += (streams, datagrams)

        def serve_streams() -> None:
            with contextlib.suppress(OSError):
                while True:
                    sock, _ = streams.accept()
                    with sock, contextlib.suppress(OSError):
                        sock.settimeout(TIMEOUT_S)
                        mode = sock.recv(1)
                        sock.sendall(address.encode() + b"\n" + bytes(BULK_BYTES if mode == b"b" else 0))
                        while mode == b"e" and (chunk := sock.recv(99)):
                            sock.sendall(chunk)

        def serve_datagrams() -> None:
            with contextlib.suppress(OSError):
                while (client := datagrams.recvfrom(2048)[1]) is not None:
                    datagrams.sendto(address.encode(), client)

        for work in (serve_streams, serve_datagrams):
            threading.Thread(target=work, daemon=True).start()

    def close(self) -> None:
        for sock in self._open:
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
            sock.close()


class SharedSetup:
    """The setup that tests share, in any order. If a test leaves it unusable, the next test gets a new one."""

    def __init__(self, *, encrypted: bool) -> None:
        self._encrypted = encrypted
        self._swarm: OverlaySetup | None = None
        self._stack = contextlib.ExitStack()

    def get(self) -> OverlaySetup:
        if self._swarm is None or self._swarm.is_unusable:
            self.close()
            networks = (network(1, has_ipv6=True), replace(network(2), internal=True))
            machines = self._stack.enter_context(Machines(2, networks, mtus={1: LINK_MTU_BYTES}))
            machines.switch(encrypted=self._encrypted)
            self._swarm = OverlaySetup(machines)
            self._stack.callback(self._swarm.close)
        return self._swarm

    def close(self) -> None:
        self._stack.close()


@pytest.fixture(scope="module", params=["encrypted", pytest.param("plain", marks=pytest.mark.slow)])
def shared(request: pytest.FixtureRequest) -> Iterator[SharedSetup]:
    if reason := missing():
        pytest.skip(reason)
    with contextlib.closing(SharedSetup(encrypted=request.param == "encrypted")) as shared:
        yield shared


@pytest.fixture
def setup(shared: SharedSetup) -> OverlaySetup:
    return shared.get()


def probe(namespace: str, address: str, *, port: int = 80, timeout_s: float = TIMEOUT_S, is_bulk: bool = False) -> str:
    """Connect, and return the address of the task that responded."""
    found: list[str] = []

    def run() -> None:
        with socket.create_connection((address, port), timeout_s) as sock:
            sock.sendall(b"b" if is_bulk else b"s")
            received = b""
            while chunk := sock.recv(1 << 16):
                received += chunk
        name, _, bulk = received.partition(b"\n")
        assert len(bulk) == (BULK_BYTES if is_bulk else 0)
        found.append(name.decode())

    in_network(namespace, run)
    return found[0]


@pytest.mark.parametrize("prefix", ["10.0.1.", "fd05:1::"])
def test_tasks_reach_each_other_and_themselves(setup: OverlaySetup, prefix: str) -> None:
    assert probe(setup.web, f"{prefix}12") == f"{prefix}12", "a task on another node must be reachable"
    assert probe(setup.web, f"{prefix}11") == f"{prefix}11", "a task on the same node must be reachable"
    assert probe(setup.web, f"{prefix}4") == f"{prefix}12", "a task on another node must be reachable by virtual IP"
    assert probe(setup.web, f"{prefix}3") == f"{prefix}11", "a task on the same node must be reachable by virtual IP"
    assert probe(setup.web, f"{prefix}2") == f"{prefix}10", "a task must reach itself by virtual IP"


@pytest.mark.ci
def test_encryption_follows_cluster_setting_and_connections_survive_change(setup: OverlaySetup) -> None:
    machines, is_over = setup.machines, threading.Event()
    one, pauses = machines.machines[0], []

    def talk() -> None:
        with socket.create_connection(("10.0.1.4", 80), TIMEOUT_S) as sock:
            sock.sendall(b"e")
            assert sock.recv(99) == b"10.0.1.12\n"
            while not is_over.is_set():
                since = time.monotonic()
                sock.sendall(b"x")
                assert sock.recv(99) == b"x"
                pauses.append(time.monotonic() - since)

    client = threading.Thread(target=in_network, args=(setup.web, talk))
    client.start()
    try:
        for _ in range(2):
            machines.switch(encrypted=not machines.encrypted)
            before = sent_bytes(one)
            assert probe(setup.far, "10.0.1.10", is_bulk=True) == "10.0.1.10"
            devices_used = {name for name, count in sent_bytes(one).items() if count - before.get(name, 0) > BULK_BYTES}
            assert devices_used == {"sbw" if machines.encrypted else "sbx"}
            assert (one.kernel.encapsulation == "vxlan") is not machines.encrypted
    finally:
        is_over.set()
        client.join()
    assert pauses
    assert max(pauses) < TIMEOUT_S


def sent_bytes(machine: Machine) -> dict[str, int]:
    """Return the number of bytes that a host has sent, by device type."""
    args = ["ip", "-n", machine.kernel.netns, "-s", "-j", "link"]
    devices = json.loads(subprocess.run(args, capture_output=True, check=True).stdout)
    return {each["ifname"][:3]: each["stats64"]["tx"]["bytes"] for each in devices if each["ifname"].startswith("sb")}


@pytest.mark.parametrize("prefix", ["10.0.1.", "fd05:1::"])
def test_native_process_task_reaches_other_tasks_over_overlay(setup: OverlaySetup, prefix: str) -> None:
    for host in ("11", "12", "13"):
        assert probe(setup.alone, f"{prefix}{host}") == f"{prefix}{host}"
    assert probe(setup.alone, f"{prefix}3") == f"{prefix}11", "a task must be reachable by virtual IP"
    for namespace in (setup.web, setup.far):
        assert probe(namespace, f"{prefix}13") == f"{prefix}13"
    with pytest.raises(ConnectionRefusedError):
        probe(setup.alone, f"{prefix}99")


@pytest.mark.ci
def test_native_process_task_is_reachable_from_node_and_reaches_external_networks(setup: OverlaySetup) -> None:
    one, two = setup.machines.machines
    assert probe(one.space, "10.0.1.13") == "10.0.1.13", "the gateway must be able to reach the task"
    setup.serve(two.space, two.addr)
    assert probe(setup.alone, two.addr) == two.addr
    subprocess.run(["ip", "netns", "exec", one.space, "nft", "flush", "ruleset"], check=True)
    assert not one.is_whole(), "isolation must survive a firewall reload"
    one.restart()
    setup.machines.publish_table()
    assert probe(setup.alone, two.addr) == two.addr


def test_bridge_mac_address_is_stable_when_interfaces_are_added_and_removed(setup: OverlaySetup) -> None:
    """A bridge without its own MAC address uses the lowest address of its ports."""
    one = setup.machines.machines[0]
    bridge = one.kernel.get_bridge_name(setup.machines.networks[0].id)

    def bridge_address() -> str:
        args = ["ip", "-n", one.space, "-j", "link", "show", "dev", bridge]
        return json.loads(subprocess.run(args, capture_output=True, check=True).stdout)[0]["address"]

    before, port = bridge_address(), ["ip", "-n", one.space, "link", "add", "lowest", "address", "02:00:00:00:00:01"]
    subprocess.run([*port, "type", "veth"], check=True)
    subprocess.run(["ip", "-n", one.space, "link", "set", "lowest", "master", bridge, "up"], check=True)
    try:
        assert bridge_address() == before
    finally:
        subprocess.run(["ip", "-n", one.space, "link", "del", "lowest"], check=True)


def test_connection_fails_immediately_to_service_without_tasks_or_to_unassigned_address(setup: OverlaySetup) -> None:
    for address in ("10.0.1.5", "fd05:1::5", "10.0.1.99"):
        with pytest.raises(ConnectionRefusedError):
            probe(setup.web, address)


def test_address_of_exited_task_rejects_connections_until_reused(setup: OverlaySetup) -> None:
    machines, addresses = setup.machines, ("10.0.1.14", "fd05:1::14")
    namespace = machines.add_task("brief", 0, {0: addresses})
    task = machines.tasks.pop("brief")
    subprocess.run(["ip", "-n", namespace, "link", "set", "eth0", "down"], check=True)
    machines.publish_table()
    for client in (setup.web, setup.far):
        for address in addresses:
            with pytest.raises(ConnectionRefusedError):
                probe(client, address)
    machines.tasks["brief"] = task
    machines.publish_table()
    overlay_namespace = machines.machines[0].kernel.netns
    output = subprocess.run(
        ["ip", "-n", overlay_namespace, "-6", "neigh", "show", "proxy"], capture_output=True, text=True, check=True
    )
    assert "fd05:1::12 " in output.stdout, "an address on another node must have a proxy entry"
    assert "fd05:1::14 " not in output.stdout, "an address on the local bridge must have no proxy entry"
    subprocess.run(["ip", "-n", namespace, "link", "set", "eth0", "up"], check=True)
    subprocess.run(["ip", "-n", namespace, "addr", "replace", "fd05:1::14/64", "dev", "eth0", "nodad"], check=True)
    for address in addresses:
        setup.serve(namespace, address)
        assert probe(setup.web, address) == address


@pytest.mark.ci
def test_gateway_reaches_only_published_ports_of_other_node(setup: OverlaySetup) -> None:
    one, two = setup.machines.machines
    assert probe(one.kernel.netns, two.row.room, port=2000) == "10.0.1.12"
    assert probe(one.kernel.netns, two.row.room, port=2000, is_bulk=True) == "10.0.1.12", (
        "a bulk transfer must work regardless of the path MTU"
    )
    assert probe(one.kernel.netns, two.row.room, port=2001) == "10.0.2.11", (
        "a native task on another network must be reachable"
    )
    for port in (80, 2003, 53):
        with pytest.raises(ConnectionRefusedError):
            probe(one.kernel.netns, two.row.room, port=port)
    with opened(one.kernel.netns, socket.SOCK_STREAM, one.row.room, 0) as sock:
        sock.settimeout(BLOCKED_TIMEOUT_S)
        with pytest.raises(OSError, match=r"timed out|refused|unreachable"):
            sock.connect(("10.0.1.12", 80))  # the task's own address, with the gateway as the source


@pytest.mark.ci
def test_only_gateways_can_connect_to_ports_forwarded_into_overlay_network(setup: OverlaySetup) -> None:
    """Neither a task nor the host can connect, although the host's packets reach the overlay namespace."""
    one, two = setup.machines.machines
    device = next(field for field in devices(one.space).split() if field.startswith("sbu")).partition("@")[0]
    subprocess.run(["ip", "-n", one.space, "route", "add", NAMESPACE_ADDRESS_RANGE, "dev", device], check=True)
    subprocess.run(
        ["ip", "-n", one.space, "neigh", "add", two.row.room, *_uplink_address(one), "dev", device], check=True
    )
    for namespace in (one.space, setup.web, setup.alone):
        for overlay_namespace, port in ((one.row.room, 2004), (two.row.room, 2000)):
            with pytest.raises(OSError, match=r"timed out|refused|unreachable"):
                probe(namespace, overlay_namespace, port=port, timeout_s=BLOCKED_TIMEOUT_S)
    assert probe(two.kernel.netns, one.row.room, port=2004) == "10.0.1.11", "the gateway must reach the forwarded port"


def _uplink_address(machine: Machine) -> tuple[str, str]:
    args = ["ip", "-n", machine.kernel.netns, "-j", "link", "show", "dev", "uplink"]
    return "lladdr", json.loads(subprocess.run(args, capture_output=True, check=True).stdout)[0]["address"]


def test_gateway_source_address_cannot_be_spoofed(setup: OverlaySetup) -> None:
    """A packet that is dropped on entry leaves no conntrack entry in the overlay namespace."""
    if shutil.which("conntrack") is None:
        pytest.skip("needs conntrack")
    one, two = setup.machines.machines
    seen = ["ip", "netns", "exec", one.kernel.netns, "conntrack", "-L", "-p", "tcp", "--dport", "2004"]

    def call(namespace: str, source: str) -> str:
        with opened(namespace, socket.SOCK_STREAM, source, 0) as sock, contextlib.suppress(OSError):
            sock.settimeout(BLOCKED_TIMEOUT_S)
            sock.connect((one.row.room, 2004))
        return subprocess.run([*seen, "-s", source], capture_output=True, text=True, check=True).stdout

    subprocess.run(["ip", "netns", "exec", one.kernel.netns, "conntrack", "-F"], capture_output=True, check=True)
    subprocess.run(["ip", "-n", setup.alone, "addr", "add", f"{two.row.room}/32", "dev", "lo"], check=True)
    try:
        assert two.row.room not in call(setup.alone, two.row.room)
    finally:
        subprocess.run(["ip", "-n", setup.alone, "addr", "del", f"{two.row.room}/32", "dev", "lo"], check=True)
    assert two.row.room in call(two.kernel.netns, two.row.room)


@pytest.mark.ci
def test_packets_do_not_cross_networks_even_with_route(setup: OverlaySetup) -> None:
    """Each sender gets a route and sends a datagram, so that neither a missing route nor a lost reply hides a leak."""
    one, two = setup.machines.machines
    with pytest.raises(OSError, match="Network is unreachable"):
        probe(setup.lone, one.addr, timeout_s=BLOCKED_TIMEOUT_S)
    paths = {
        "to another network": (setup.isolated, "10.0.2.254", setup.near, "10.0.1.11"),
        "to another network on another node": (setup.isolated, "10.0.2.254", setup.far, "10.0.1.12"),
        "to another network through the host": (setup.web, "10.0.1.1", setup.isolated, "10.0.2.10"),
        "out of an internal network": (setup.lone, "10.0.2.254", one.space, one.addr),
        "from another host": (two.space, one.addr, setup.alone, "10.0.1.13"),
    }
    with contextlib.ExitStack() as stack:
        receivers = {}
        for name, (source, router, target, address) in paths.items():
            receiver = stack.enter_context(opened(target, socket.SOCK_DGRAM, address, 0))
            receivers[receiver] = name
            subprocess.run(["ip", "-n", source, "route", "add", address, "via", router], check=True)
            stack.callback(subprocess.run, ["ip", "-n", source, "route", "del", address], check=True)
            stack.enter_context(opened(source, socket.SOCK_DGRAM, "0.0.0.0", 0)).sendto(b"x", receiver.getsockname())
        assert [receivers[each] for each in select.select(receivers, [], [], BLOCKED_TIMEOUT_S)[0]] == []


@pytest.mark.ci
def test_source_address_of_remote_task_cannot_be_spoofed(setup: OverlaySetup) -> None:
    """A datagram needs no reply, so a spoofed source would work.

    The genuine datagram that follows shows that the path is open.
    """
    receiver = opened(setup.near, socket.SOCK_DGRAM, "10.0.1.11", 90)
    receiver.settimeout(TIMEOUT_S)

    def send_datagram(namespace: str, source: str, payload: bytes) -> None:
        with opened(namespace, socket.SOCK_DGRAM, source, 0) as mouth:
            mouth.sendto(payload, ("10.0.1.11", 90))

    with receiver:
        for namespace, source in ((setup.web, "10.0.1.12"), (setup.far, "10.0.1.10")):
            subprocess.run(["ip", "-n", namespace, "addr", "add", f"{source}/32", "dev", "lo"], check=True)
            try:
                send_datagram(namespace, source, b"false")
            finally:
                subprocess.run(["ip", "-n", namespace, "addr", "del", f"{source}/32", "dev", "lo"], check=True)
            send_datagram(namespace, "10.0.1.10" if namespace == setup.web else "10.0.1.12", b"true")
            assert receiver.recv(9) == b"true"


@pytest.mark.ci
def test_source_address_of_started_local_task_cannot_be_spoofed(setup: OverlaySetup) -> None:
    """Both tasks are on one bridge, so only the bridge port distinguishes them."""
    machines = setup.machines
    machines.machines[0].report_task_started(machines.tasks["near"], machines.networks, setup.near)
    receiver = opened(setup.far, socket.SOCK_DGRAM, "10.0.1.12", 90)
    receiver.settimeout(TIMEOUT_S)
    with receiver:
        subprocess.run(["ip", "-n", setup.web, "addr", "add", "10.0.1.11/32", "dev", "lo"], check=True)
        try:
            with opened(setup.web, socket.SOCK_DGRAM, "10.0.1.11", 0) as mouth:
                mouth.sendto(b"false", ("10.0.1.12", 90))
        finally:
            subprocess.run(["ip", "-n", setup.web, "addr", "del", "10.0.1.11/32", "dev", "lo"], check=True)
        for namespace, source in ((setup.web, "10.0.1.10"), (setup.near, "10.0.1.11")):
            with opened(namespace, socket.SOCK_DGRAM, source, 0) as mouth:
                mouth.sendto(source.encode(), ("10.0.1.12", 90))
            assert receiver.recv(99).decode() == source
    assert probe(setup.web, "10.0.1.11") == "10.0.1.11"
    assert probe(setup.near, "fd05:1::10") == "fd05:1::10"


def test_bulk_transfer_works_when_nodes_have_different_tunnel_mtus(setup: OverlaySetup) -> None:
    assert [each.kernel.mtu for each in setup.machines.machines] == [1420, LINK_MTU_BYTES - 80]
    assert probe(setup.web, "10.0.1.12", is_bulk=True) == "10.0.1.12"
    assert probe(setup.far, "10.0.1.3", is_bulk=True) == "10.0.1.11"


def test_udp_client_follows_task_replacement(setup: OverlaySetup) -> None:
    if shutil.which("conntrack") is None:
        pytest.skip("needs conntrack")
    sock = opened(setup.web, socket.SOCK_DGRAM, "10.0.1.10", 0)
    sock.settimeout(0.2)
    sock.connect(("10.0.1.6", 80))

    def expect_reply_from(address: str) -> None:
        until = time.monotonic() + TIMEOUT_S
        while time.monotonic() < until:
            with contextlib.suppress(OSError):
                sock.send(b"x")
                if sock.recv(99).decode() == address:
                    return
        pytest.fail(f"{address} does not respond")

    with sock:
        machines = setup.machines
        machines.serve("voice", ("10.0.1.6",))
        sock.send(b"x")
        with pytest.raises(ConnectionRefusedError):
            sock.recv(9)
        machines.serve("voice", ("10.0.1.6",), "far")
        expect_reply_from("10.0.1.12")
        gone = machines.tasks.pop("far")
        try:
            machines.serve("voice", ("10.0.1.6",), "near")
            expect_reply_from("10.0.1.11")
        finally:
            machines.tasks["far"] = gone
            machines.publish_table()


@pytest.mark.parametrize("client", ["web", "alone"])
def test_idle_connection_is_reset_only_when_its_task_is_gone(setup: OverlaySetup, client: str) -> None:
    if shutil.which("conntrack") is None:
        pytest.skip("needs conntrack")
    machines, sockets = setup.machines, []
    with contextlib.ExitStack() as stack:
        for address in ("10.0.1.12", "fd05:1::12"):
            stack.enter_context(opened(setup.far, socket.SOCK_STREAM, address, 81)).listen()
        # Connect to the task's own addresses and to its service's virtual IPs.
        for address in ("10.0.1.12", "fd05:1::12", "10.0.1.4", "fd05:1::4"):
            sock = stack.enter_context(
                opened(getattr(setup, client), socket.SOCK_STREAM, "::" if ":" in address else "0.0.0.0", 0)
            )
            sock.settimeout(TIMEOUT_S)
            sock.connect((address, 81))
            sockets.append(sock)
        asyncio.run(conntrack.reset_flows(machines.machines[0].kernel.netns, ("10.0.1.12", "fd05:1::12")))
        assert select.select(sockets, [], [], CHALLENGE_INTERVAL_S)[0] == [], "a working connection must stay open"
        gone = machines.tasks.pop("far")
        stack.callback(machines.publish_table)
        stack.callback(machines.tasks.update, far=gone)
        machines.publish_table()
        for sock in sockets:
            with pytest.raises(ConnectionResetError):
                sock.recv(9)


def test_tunnel_sockets_have_large_buffers(setup: OverlaySetup) -> None:
    if setup.machines.machines[0].kernel.encapsulation != "wireguard-go":
        pytest.skip("the kernel's own tunnel has what it needs")
    found = subprocess.run(
        ["ip", "netns", "exec", setup.machines.machines[0].space, "ss", "-ulmnH"],
        capture_output=True,
        text=True,
        check=True,
    )
    assert "rb14680064" in found.stdout, found.stdout


def test_restarted_overlay_process_adopts_state_and_removes_stale_entries(setup: OverlaySetup) -> None:
    machines, setup.is_unusable = setup.machines, True
    one = machines.machines[0]
    before, mtu = one.held, one.kernel.mtu
    one.restart()
    assert one.kernel.mtu == mtu, "task interfaces must not affect the path MTU"
    assert probe(setup.web, "10.0.1.4") == "10.0.1.12", "traffic must continue after the restart"
    assert (one.held.routes, one.held.ends) == (before.routes, before.ends)
    assert before.allowed.items() <= one.held.allowed.items()
    assert one.held.balanced.keys() == before.balanced.keys()
    assert one.held.networks.keys() == before.networks.keys()
    bridge = one.kernel.get_bridge_name(machines.networks[1].id)
    assert bridge in devices(one.space)
    recreated = replace(machines.networks[1], id=NetworkId(f"anew{os.getpid()}"))
    machines.networks = (*machines.networks, recreated)
    machines.publish_table()
    del machines.tasks["stranger"]
    machines.networks = (machines.networks[0], recreated)
    machines.publish_table()
    assert bridge not in devices(one.space)
    show = ["ip", "-n", one.kernel.netns, "route", "show", "table", "local"]
    routes = subprocess.run(show, capture_output=True, text=True, check=True).stdout
    assert "local 10.0.2.0/24 " in routes, "a new network with the same subnet must keep its routes"
    machines.networks = machines.networks[:1]
    machines.publish_table()


def test_overlay_detects_that_native_process_task_has_exited_from_its_network_namespace(setup: OverlaySetup) -> None:
    overlay_namespace, processes = setup.machines.machines[0].kernel.netns, list[subprocess.Popen[bytes]]()
    in_network(setup.alone, lambda: processes.append(subprocess.Popen(["sleep", "60"])))
    with processes[0] as process:
        assert asyncio.run(task_namespaces.find_exited_tasks(overlay_namespace)) == ()
        process.kill()
    assert asyncio.run(task_namespaces.find_exited_tasks(overlay_namespace)) == (task_id("alone"),)


def devices(namespace: str) -> str:
    return subprocess.run(["ip", "-n", namespace, "-o", "link"], capture_output=True, text=True, check=True).stdout


def test_tunnel_is_recreated_after_its_process_dies(setup: OverlaySetup) -> None:
    machines = setup.machines
    one = machines.machines[0]
    assert one.is_whole()
    key = one.row.public_key
    subprocess.run(["ip", "-n", one.kernel.netns, "link", "set", one.tunnel, "netns", one.space], check=True)
    one.restart()
    assert one.row.public_key == key, "a tunnel that isn't in the overlay namespace yet must be adopted"
    subprocess.run(["ip", "-n", one.kernel.netns, "link", "del", one.tunnel], check=True)
    assert not one.is_whole()
    one.restart()
    assert one.row.public_key != key
    machines.publish_table()
    assert probe(setup.web, "10.0.1.4") == "10.0.1.12"


def test_leaving_cluster_removes_all_overlay_state_from_host(setup: OverlaySetup) -> None:
    setup.is_unusable = True
    two = setup.machines.machines[1]
    assert "sbb" in devices(two.space)
    assert asyncio.run(task_namespaces.remove(task_id("lone"))) == ("10.0.2.11",), (
        "the node's route to the task must also be removed"
    )
    two.end()
    left = [sock.split()[1] for sock in devices(two.space).splitlines()]
    assert [
        name.partition("@")[0].rstrip(":") for name in left if not name.startswith("swb") and "far" not in name
    ] == ["lo", "eth0"], left
    rules = subprocess.run(
        ["ip", "netns", "exec", two.space, "nft", "list", "tables"], capture_output=True, text=True, check=True
    )
    assert "swarmbus" not in rules.stdout


@pytest.mark.parametrize("client", ["web", "alone"])
@pytest.mark.parametrize(("old", "new"), [("far", ("near",)), ("near", ("far",)), ("far", ())])
def test_virtual_ip_connection_is_reset_when_lease_holder_changes(
    setup: OverlaySetup, client: str, old: str, new: tuple[str, ...]
) -> None:
    if shutil.which("conntrack") is None:
        pytest.skip("needs conntrack")
    virtual, host = ("10.0.1.7", "fd05:1::7"), {"near": 11, "far": 12}[old]
    own, sockets = (f"10.0.1.{host}", f"fd05:1::{host}"), []
    setup.machines.serve("group", virtual, old, is_holder=True)
    with contextlib.ExitStack() as stack:
        for address in own:
            stack.enter_context(opened(getattr(setup, old), socket.SOCK_STREAM, address, 82)).listen()
        for address in (*virtual, *own):
            sock = stack.enter_context(
                opened(getattr(setup, client), socket.SOCK_STREAM, "::" if ":" in address else "0.0.0.0", 0)
            )
            sock.settimeout(TIMEOUT_S)
            sock.connect((address, 82))
            sockets.append(sock)
        setup.machines.serve("group", virtual, *new, is_holder=True)
        for sock in sockets[:2]:
            with pytest.raises(ConnectionResetError):
                sock.recv(9)
        assert select.select(sockets[2:], [], [], BLOCKED_TIMEOUT_S)[0] == [], "a direct connection must stay open"
