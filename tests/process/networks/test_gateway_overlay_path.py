"""Tests that gateways reach remote tasks directly between overlay namespaces if possible, and otherwise fall back
without dropping clients.

Requires root.
"""

from __future__ import annotations

import contextlib
import select
import socket
import subprocess
import threading
import time
from collections.abc import Iterator

import pytest

from swarmbus.ca.shell.crypto import create_root_ca
from swarmbus.gateway.plane.ports import CHECK_LOST_S
from swarmbus.kit.messages.routes import Backend
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.specs import IngressConfig
from swarmbus.kit.model.states import ProxyVersion
from swarmbus.kit.runtime.clock import SystemClock
from tests.support.hosts.machine_planes import MachinePlane, plane_on
from tests.support.hosts.overlay_hosts import Machines, missing, network, opened
from tests.support.hosts.own_network import in_network
from tests.support.nodes.data_plane import route
from tests.support.waiting import scaled

pytestmark = [pytest.mark.netns, pytest.mark.timeout(600)]
PORT, TASK_PORT, FORWARDED_PORT = 8080, 7000, 2000
TASK = "10.0.1.12"
TIMEOUT_S = scaled(20)


class TwoNodes:
    """Two nodes. A task on the second reports how it was reached: through its node's gateway, or from the first node's
    overlay namespace.
    """

    def __init__(self, machines: Machines, near: MachinePlane, far: MachinePlane) -> None:
        self.machines, self.near, self.far = machines, near, far
        self.one, self.two = machines.machines
        self._open: list[socket.socket] = []
        namespace = machines.add_task("far", 1, {0: (TASK,)}, forwarded_ports={FORWARDED_PORT: 80})
        self._serve(namespace, TASK, 80, b"room")
        self._serve(self.two.space, self.two.addr, TASK_PORT, b"gateway")

    def show(self, *, forwarded_port: int = FORWARDED_PORT, ingress: IngressConfig | None = None) -> None:
        """Publish the task's port. Only the first node listens on it."""
        task = Backend(
            task_id=TaskId("far"),
            node_id=self.two.id,
            addr=self.two.addr,
            port=TASK_PORT,
            is_private=True,
            via=f"{self.two.addr}:{self.far.mesh_port}",
            entrance=f"{self.two.row.room}:{forwarded_port}",
        )
        for plane in (self.far, self.near):
            plane.do(lambda harness: harness.show(route(PORT, task, ingress=ingress, nodes=(self.one.id,))))

    def visit(self) -> str:
        """Connect as a client, and return the response, which names the route that was used."""
        found: list[bytes] = []

        def run() -> None:
            with socket.create_connection((self.one.addr, PORT), TIMEOUT_S) as sock:
                sock.sendall(b"?")
                found.append(sock.recv(999))

        in_network(self.one.space, run)
        return found[0].decode()

    def wait_for_route(self, route_name: str) -> None:
        """Connect repeatedly until this route is used. Every connection in the meantime must get a response too."""
        until = time.monotonic() + TIMEOUT_S
        while (received := self.visit()) != route_name:
            assert received in {"room", "gateway"}
            assert time.monotonic() < until, f"no client arrived through the {route_name}"

    def close(self) -> None:
        for sock in self._open:
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
            sock.close()

    def _serve(self, namespace: str, address: str, port: int, label: bytes) -> None:
        listener = opened(namespace, socket.SOCK_STREAM, address, port)
        listener.listen()
        self._open.append(listener)

        def respond() -> None:
            with contextlib.suppress(OSError):
                while True:
                    sock, _ = listener.accept()
                    threading.Thread(target=talk, args=(sock,), daemon=True).start()

        def talk(sock: socket.socket) -> None:
            with sock, contextlib.suppress(OSError):
                while received := sock.recv(999):
                    sock.sendall(label if received == b"?" else label + received)

        threading.Thread(target=respond, daemon=True).start()


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TwoNodes]:
    if reason := missing():
        pytest.skip(reason)
    directory, root = tmp_path_factory.mktemp("planes"), create_root_ca(SystemClock().wall())
    with Machines(2, (network(1),)) as machines:
        machines.switch(encrypted=machines.machines[0].kernel.endpoint.tunnel == "wireguard")
        one, two = machines.machines
        with plane_on(one, directory / "1", root) as near, plane_on(two, directory / "2", root) as far:
            nodes = TwoNodes(machines, near, far)
            yield nodes
            nodes.close()


def test_first_client_is_relayed_by_remote_gateway_and_later_clients_use_overlay(nodes: TwoNodes) -> None:
    nodes.show()
    assert nodes.visit() == "gateway", "the gateway must be used until the overlay path is verified"
    nodes.wait_for_route("room")
    assert [nodes.visit() for _ in range(5)] == ["room"] * 5


def test_task_receives_client_address_through_overlay_and_through_remote_gateway(nodes: TwoNodes) -> None:
    own = nodes.one.addr
    nodes.show()
    nodes.wait_for_route("room")
    for route_name, header in (("room", ProxyVersion.V1), ("gateway", ProxyVersion.V1)):
        nodes.show(
            forwarded_port=FORWARDED_PORT if route_name == "room" else FORWARDED_PORT + 1,
            ingress=IngressConfig(proxy_to=header),
        )
        assert nodes.visit().startswith(f"{route_name}PROXY TCP4 {own} {own} ")


def test_port_with_transparent_proxying_is_relayed_by_remote_gateway_instead_of_overlay(nodes: TwoNodes) -> None:
    nodes.show(ingress=IngressConfig(transparent=True))
    assert nodes.visit() == "gateway"


def test_client_falls_back_to_remote_gateway_when_overlay_port_is_closed(nodes: TwoNodes) -> None:
    nodes.show(forwarded_port=FORWARDED_PORT + 1)
    assert [nodes.visit() for _ in range(3)] == ["gateway"] * 3


def test_idle_connection_to_removed_task_is_reset_only_when_its_host_stops_responding(nodes: TwoNodes) -> None:
    nodes.show()
    nodes.wait_for_route("room")
    found: list[socket.socket] = []
    in_network(nodes.one.space, lambda: found.append(socket.create_connection((nodes.one.addr, PORT), TIMEOUT_S)))
    set_link = ["ip", "-n", nodes.two.space, "link", "set", "eth0"]
    with found[0] as sock:
        sock.sendall(b"?")
        assert sock.recv(99) == b"room"
        nodes.near.do(lambda harness: harness.show(route(PORT, nodes=(nodes.one.id,))))
        assert not select.select([sock], [], [], 4 * CHECK_LOST_S)[0], "the host still responds"
        subprocess.run([*set_link, "down"], check=True)
        try:
            with pytest.raises(ConnectionResetError):
                sock.recv(99)
        finally:
            subprocess.run([*set_link, "up"], check=True)
    nodes.show()
    nodes.wait_for_route("room")


def test_connections_to_removed_node_are_reset(nodes: TwoNodes) -> None:
    nodes.show()
    found: list[socket.socket] = []
    in_network(nodes.one.space, lambda: found.append(socket.create_connection((nodes.one.addr, PORT), TIMEOUT_S)))
    with found[0] as sock:
        sock.sendall(b"?")
        assert sock.recv(99) == b"room"
        nodes.near.do(lambda harness: harness.show(removed_nodes=(nodes.two.id,)))
        with pytest.raises(ConnectionResetError):
            sock.recv(99)


def test_client_falls_back_to_remote_gateway_when_overlay_drops_packets(nodes: TwoNodes) -> None:
    """Packets are dropped silently. This must be the last test, because the route isn't retried for a while."""
    nodes.show()
    assert nodes.visit() == "room"
    drop = ["ip", "netns", "exec", nodes.two.space, "nft"]
    subprocess.run([*drop, "add table inet lost"], check=True)
    try:
        subprocess.run([*drop, "add chain inet lost in { type filter hook input priority 0; }"], check=True)
        subprocess.run([*drop, "add rule inet lost in meta l4proto udp drop"], check=True)
        assert [nodes.visit() for _ in range(3)] == ["gateway"] * 3
    finally:
        subprocess.run([*drop, "delete table inet lost"], check=True)
